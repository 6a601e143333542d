//! The programs of Flower on a host. They end with the node, however it ends.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use schema::plan::workload::flower::FlowerApp;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::service::Host;
use crate::place::process::dependent_command;

/// Pause before a program that ended is started again; it doubles while it ends at once.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The exit code that says that the app cannot run.
const BAD_INPUT: i32 = 2;
/// The file, among Flower's own, in which the SuperLink's process says why.
const REFUSAL: &str = "refusal";
/// The port of a SuperNode for its own processes.
const SUPERNODE_PORT: u16 = 9094;
/// How often Flower looks whether it has to start a process, in seconds. Its own is 1.
const TASK_POLL: &str = "FLWR_SUPEREXEC_TASK_POLL_INTERVAL";
/// A SuperNode starts one for every message.
const SUPERNODE_POLL_S: &str = "0.5";
/// A SuperLink starts one for the app, which then stands by.
const STANDBY_POLL_S: &str = "3";

/// The app that this program brings along, by path.
const BUILT_IN: [(&str, &str); 5] = [
    ("pyproject.toml", include_str!("../../../../../python/examples/flower_app/pyproject.toml")),
    (
        "flower_app/__init__.py",
        include_str!("../../../../../python/examples/flower_app/flower_app/__init__.py"),
    ),
    (
        "flower_app/client_app.py",
        include_str!("../../../../../python/examples/flower_app/flower_app/client_app.py"),
    ),
    (
        "flower_app/server_app.py",
        include_str!("../../../../../python/examples/flower_app/flower_app/server_app.py"),
    ),
    ("flower_app/task.py", include_str!("../../../../../python/examples/flower_app/flower_app/task.py")),
];

/// The server's side of the built-in app without a store, by path.
const PLAIN: (&str, &str) = ("flower_app/server_app.py", include_str!("plain_server_app.py"));

/// What it takes to start the programs of a host.
pub(super) struct Programs {
    app: FlowerApp,
    /// Where Flower unpacks apps. Nodes of one machine must not do that in the same place.
    home: TempDir,
    path: OsString,
    http: String,
    /// Where this node serves Flower's own processes.
    own: String,
    /// The SuperLink to start, if this node has one.
    superlink: Option<SocketAddr>,
    /// What the SuperNode is given as its SuperLink.
    fleet: SocketAddr,
    /// Which part of the data is this node's.
    partition: String,
    /// Why the app is not started any more.
    refused: OnceLock<String>,
}

impl Programs {
    pub(super) fn new(host: &Host, app: &FlowerApp) -> anyhow::Result<Self> {
        // A mere name is on the PATH already.
        let folder = app.python.parent().filter(|folder| !folder.as_os_str().is_empty());
        let others = std::env::var_os("PATH").unwrap_or_default();
        let folders = folder.map(Path::to_path_buf).into_iter().chain(std::env::split_paths(&others));
        let path = std::env::join_paths(folders)
            .with_context(|| format!("{} cannot be on the PATH", app.python.display()))?;
        let (node, at) = (host.node, |port| host.address(port));
        let (mut superlink, mut fleet) = (Some(at(app.superlink_port)), at(app.fleet_port));
        if let Some(port) = host.plain_port {
            let server = host.members.iter().min_by_key(|member| member.node).context("no members")?;
            fleet = SocketAddr::from((server.ip, port));
            superlink = Some(fleet).filter(|_| server.node == node);
        }
        let place = host.members.iter().position(|member| member.node == node).unwrap_or(0);
        let home = tempfile::tempdir().context("no temporary folder for Flower")?;
        let mut app = app.clone();
        if app.is_built_in() {
            app.dir = home.path().join("built-in");
            for (path, text) in BUILT_IN.into_iter().chain(host.plain_port.map(|_| PLAIN)) {
                let file = app.dir.join(path);
                fs::create_dir_all(file.parent().unwrap_or(&app.dir))?;
                fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
            }
        }
        Ok(Self {
            home,
            path,
            http: host.jobs.to_string(),
            own: at(SUPERNODE_PORT).ip().to_string(),
            superlink,
            fleet,
            partition: format!("partition-id={place} num-partitions={}", host.partitions),
            refused: OnceLock::new(),
            app,
        })
    }

    /// Keeps them running. What they say goes to standard error.
    ///
    /// # Errors
    /// If the app cannot run.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let supernode = async {
            if self.app.supernodes {
                return keep("the SuperNode", || self.supernode()).await;
            }
            std::future::pending().await
        };
        let superlink = async {
            let Some(at) = self.superlink else {
                return std::future::pending::<anyhow::Result<Infallible>>().await;
            };
            let Err(error) = keep("the SuperLink", || self.superlink(at)).await;
            let error = match fs::read_to_string(self.home.path().join(REFUSAL)) {
                Ok(reason) => anyhow!("the Flower app is not started again: {reason}"),
                Err(_) => error,
            };
            if self.app.supernodes {
                return Err(error);
            }
            // Other jobs of this host use the store, too.
            let reason = self.refused.get_or_init(|| format!("{error:#}"));
            tracing::error!("{reason}. The store goes on; restart `harness serve` once that is mended");
            std::future::pending().await
        };
        tokio::try_join!(superlink, supernode).map(drop)
    }

    /// What became of the app, once the node has ended.
    ///
    /// # Errors
    /// If it was refused meanwhile.
    pub(super) fn outcome(&self) -> anyhow::Result<()> {
        self.refused.get().map_or(Ok(()), |reason| Err(anyhow!("{reason}")))
    }

    fn superlink(&self, at: SocketAddr) -> Command {
        let mut command = self.python();
        command.args([
            "-m",
            "checkpoint_store.superlink",
            "--host",
            &at.ip().to_string(),
            "--port",
            &at.port().to_string(),
            "--app",
        ]);
        command.arg(&self.app.dir).env("CHECKPOINT_STORE_REFUSAL", self.home.path().join(REFUSAL));
        if self.fleet != at {
            command.env(TASK_POLL, STANDBY_POLL_S);
        }
        for change in &self.app.run_config {
            command.args(["--run-config", change]);
        }
        command
    }

    fn supernode(&self) -> Command {
        let mut command = self.python();
        // Its script may be anywhere.
        command.args(["-c", "from flwr.supernode.cli import flower_supernode; flower_supernode()"]);
        let (fleet, port) = (self.fleet.to_string(), SUPERNODE_PORT.to_string());
        command.args(["--insecure", "--superlink", &fleet, "--host", &self.own, "--port", &port]);
        command.args(["--node-config", &self.partition]).env(TASK_POLL, SUPERNODE_POLL_S);
        command
    }

    fn python(&self) -> Command {
        let mut command = dependent_command(&self.app.python, None);
        command
            .env("PATH", &self.path)
            .env("FLWR_HOME", self.home.path())
            .env("CHECKPOINT_STORE_URL", &self.http)
            .env("CHECKPOINT_STORE_STANDBY", "1")
            // What an app depends on is installed by whoever prepares the hosts: a take-over does not wait for PyPI.
            .env("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", "1")
            .env("FLWR_DISABLE_UPDATE_CHECK", "1")
            .env("FLWR_TELEMETRY_ENABLED", "0")
            .stdin(Stdio::null())
            // A node's standard output is its controller's.
            .stdout(std::io::stderr());
        command
    }
}

/// Starts a program again whenever it ends.
async fn keep(name: &str, command: impl Fn() -> Command) -> anyhow::Result<Infallible> {
    let mut pause = SHORTEST_PAUSE;
    loop {
        let begun = Instant::now();
        let mut child = command().spawn().with_context(|| {
            let program = command().as_std().get_program().to_owned();
            format!(
                "cannot start {name}, {}; install flwr there, or name another --python",
                program.display()
            )
        })?;
        let status = child.wait().await?;
        if status.code() == Some(BAD_INPUT) {
            bail!("{name} cannot run: the reason is above");
        }
        tracing::warn!("{name} ended ({status}); it is started again after {pause:?}");
        if begun.elapsed() > LONGEST_PAUSE {
            pause = SHORTEST_PAUSE;
        }
        sleep(pause).await;
        pause = (2 * pause).min(LONGEST_PAUSE);
    }
}
