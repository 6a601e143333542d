//! The `serve` and `cluster` subcommands.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use common::flower::MAX_TRAINERS;
use common::user::{User, own_uid};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use http_server::Access;
use http_server::peer::listener_uid;
use replication::NodeId;
use replication::node::Bootstrap;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use transport::identity::{IdentityError, PrivateKey, generate_key};

use super::flower::{FlowerArgs, announce_work_dir, run_beside};
use super::host::HostArgs;
use super::terminal::Stderr;
use super::{CLUSTER_FILE, ignore_trainer_signals, print_line, stop_signal};
use crate::cli::paths::{check_own, create_own_dir, own_path};
use crate::cluster::key::{exposure_warning, leftover_warning};
use crate::cluster::{AddressList, ClusterFile, Directory, KeyFile, Roster, TrainerFile, Trainers};
use crate::daemon::{Daemon, Exit};
use crate::flower::trainer::Trainer;
use crate::flower::{App, Apps, WORK_DIR};
use crate::http::{DEFAULT_PORT, Endpoint, Monitor};
use crate::{BadInput, durable};

/// The log filter that applies if `RUST_LOG` is not set. It hides the transport's warnings about refused
/// connections, because the daemon logs each such problem once, with a remedy.
const DEFAULT_LOG: &str = "warn,openraft=off,quinn_udp=off,transport::quic=error,checkpoint_store=info";
const IO_THREADS: usize = 2;
/// Together with those of the API, they leave the store room within the usual limit of 1024 open files.
const MAX_MONITOR_CONNECTIONS: usize = 256;

/// Options of `cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ClusterArgs {
    /// The name or IP address of each host, optionally with a port. Node ids are assigned in this order, from
    /// 1.
    ///
    /// Separate several addresses of one host by commas; see `member address --help`.
    #[arg(value_name = "ADDRESS", required = true)]
    hosts: Vec<AddressList>,
    /// Also write credentials for N machines that only train a Flower app.
    ///
    /// The files are named trainer-1.toml to trainer-N.toml, and are written next to the cluster file.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=MAX_TRAINERS as i64))]
    trainers: u32,
    /// The cluster file to write. It must not exist. The hosts' keys are written next to it.
    #[arg(long, value_name = "FILE", default_value = CLUSTER_FILE, value_parser = own_path())]
    out: PathBuf,
}

impl ClusterArgs {
    /// Writes the cluster file and the machines' keys, and prints the next steps for the user.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.check_reachable()?;
        let host_keys = generate_keys(self.hosts.len())?;
        let trainer_keys = generate_keys(self.trainers as usize)?;
        let mut roster =
            Roster::new(self.hosts.iter().cloned().zip(host_keys.iter().map(PrivateKey::public_key)));
        roster.trainers = Trainers {
            public_keys: (1..).zip(trainer_keys.iter().map(PrivateKey::public_key)).collect(),
            last: self.trainers,
        };

        let file = ClusterFile::new(roster)?;
        self.write_cluster_file(&file)?;
        print_line(format_args!("{}: copy it to every host", self.out.display()));

        for (host, private_key) in file.roster.hosts.iter().zip(host_keys) {
            let path = KeyFile::path(&self.out, host.node);
            KeyFile { private_key }
                .write(&path)
                .with_context(|| format!("cannot write {}", path.display()))?;
            print_line(format_args!(
                "{}: move it to {}, next to the cluster file",
                path.display(),
                host.address.first()
            ));
        }

        for (number, private_key) in (1..).zip(trainer_keys) {
            let path = self.trainer_path(number);
            let trainer = TrainerFile { number, private_key, directory: Directory::from(&file.roster) };
            trainer.write(&path, false).with_context(|| format!("cannot write {}", path.display()))?;
            print_line(format_args!(
                "{}: move it to trainer {number}, for `serve --trainer`",
                path.display()
            ));
        }

        print_line(format_args!(
            "Then start `checkpoint-store serve --cluster {}` on each host.",
            self.out.display()
        ));
        if self.hosts.len() == 2 {
            eprintln!(
                "warning: two hosts tolerate no failure, because a write needs both. Add a third; it need not train"
            );
        }
        Ok(())
    }

    /// A host with a loopback address listens on no other, so all hosts must then be on its machine.
    fn check_reachable(&self) -> Result<(), BadInput> {
        let is_loopback = |host: &&AddressList| host.first().is_loopback();
        match self.hosts.iter().find(is_loopback) {
            Some(local) if !self.hosts.iter().all(|host| is_loopback(&host)) => Err(BadInput(format!(
                "the other hosts cannot reach {local}; use an address of their network"
            ))),
            _ => Ok(()),
        }
    }

    fn trainer_path(&self, number: u32) -> PathBuf {
        self.out.with_file_name(TrainerFile::name(number))
    }

    /// Writes `file`, unless it or one of its machines' files exists.
    fn write_cluster_file(&self, file: &ClusterFile) -> Result<(), BadInput> {
        let hosts = file.roster.hosts.iter().map(|host| KeyFile::path(&self.out, host.node));
        let trainers = (1..=self.trainers).map(|number| self.trainer_path(number));
        let mut paths = [self.out.clone()].into_iter().chain(hosts).chain(trainers);
        if let Some(taken) = paths.find(|path| path.symlink_metadata().is_ok()) {
            return Err(BadInput(format!("{} exists; use --out in another folder", taken.display())));
        }

        file.write(&self.out, false).map_err(|error| {
            BadInput(format!("--out {}: cannot be written ({error}); name another file", self.out.display()))
        })
    }
}

fn generate_keys(count: usize) -> Result<Vec<PrivateKey>, IdentityError> {
    std::iter::repeat_with(generate_key).take(count).collect()
}

/// Options of `serve`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ServeArgs {
    #[command(flatten)]
    host: HostArgs,
    /// The address at which local programs reach the daemon: a loopback IP:PORT or unix:PATH [default:
    /// 127.0.0.1:9465].
    ///
    /// Only the daemon's user and root can use it, and those named by --allow-user.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<Endpoint>,
    /// Let another user of this host read, change and delete all jobs. Can be repeated.
    ///
    /// That user must set CHECKPOINT_STORE_OWNER to your name, and cannot submit apps or change the cluster's machines.
    #[arg(long, value_name = "USER", conflicts_with = "trainer")]
    allow_user: Vec<User>,
    /// Also serve the status, the list of machines, health checks and /metrics at this address, without authentication.
    #[arg(long, value_name = "IP:PORT")]
    monitor: Option<SocketAddr>,
    /// How long training programs may take to save and stop after the daemon gets SIGTERM.
    ///
    /// The daemon waits for this host's training programs, and for those on other hosts if they have no quorum
    /// without it.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    grace: u32,
    /// Replace the addresses at which hosts and trainers dial this host, as `member address` does.
    ///
    /// A host that starts without a cluster file and without this option has a loopback address.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<AddressList>,
    /// Start a new cluster as soon as a majority of its hosts is running, instead of waiting for all.
    ///
    /// Pass this flag once, on one host, and only if the missing hosts have no checkpoints. This host then does not
    /// listen for an existing cluster first.
    #[arg(long)]
    bootstrap: bool,
    #[command(flatten)]
    flower: FlowerArgs,
}

impl ServeArgs {
    /// Runs the daemon, or a trainer, until SIGINT or SIGTERM.
    ///
    /// # Errors
    /// Returns [`BadInput`] for invalid options or files. Also fails if the node cannot start, if its store
    /// fails, if the cluster was recovered without this host, or if the Flower ServerApp keeps failing on
    /// this host.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        ignore_trainer_signals();
        let had_work_dir = Path::new(WORK_DIR).exists();

        let outcome = self.run_machine();
        if !had_work_dir && outcome.as_ref().is_err_and(anyhow::Error::is::<BadInput>) {
            // Bad input leaves nothing behind. This fails if the app has written there.
            let _ = std::fs::remove_dir(WORK_DIR);
        }
        outcome
    }

    fn run_machine(&self) -> anyhow::Result<()> {
        if let Some(file) = &self.flower.trainer {
            let dir = self.host.store.clone().unwrap_or_else(|| file.with_extension("state"));
            let Some(apps) = self.flower.apps(&dir, file)? else { return Ok(()) };
            return block_on(Box::pin(train(apps, file.clone(), self.host.cluster.as_deref())));
        }

        block_on(Box::pin(self.run_host()))
    }

    async fn run_host(&self) -> anyhow::Result<()> {
        let mut stop = stop_signal()?.map(drop).boxed();
        let monitor = Monitor::default();
        if let Some(address) = self.monitor {
            let listener = Endpoint::Tcp(address).bind(Access::Public).await?;
            tokio::spawn(listener.serve_displacing(monitor.router(), MAX_MONITOR_CONNECTIONS));
        }

        let mut is_new = self.host.has_no_cluster();
        let mut daemon = tokio::select! {
            daemon = self.prepare(is_new) => Daemon { monitor, ..daemon? },
            () = &mut stop => return Ok(()),
        };

        let key_path = self.host.key_path(daemon.node);
        loop {
            let apps = self.flower.apps(&daemon.store_dir, &key_path)?;
            let exit = serve(&daemon, &key_path, std::mem::take(&mut is_new), apps, &mut stop).await?;
            if !daemon.follow(exit).await? {
                return Ok(());
            }
        }
    }

    /// Returns the daemon's configuration. If the cluster `is_new`, it has only this host.
    async fn prepare(&self, is_new: bool) -> anyhow::Result<Daemon> {
        let daemon = if is_new {
            let key = generate_key()?;
            let loopback = Ipv4Addr::LOCALHOST.to_string().parse().map_err(BadInput)?;
            let roster = Roster::new([(self.advertise.clone().unwrap_or(loopback), key.public_key())]);
            self.host.daemon(ClusterFile::new(roster)?, NodeId(1), key)?
        } else {
            self.host.load(self.advertise.as_ref()).await?
        };

        // Nodes that share a machine each use their own loopback address.
        let listed = daemon.file.roster.host(daemon.node).map(|own| &own.address);
        let own_ip = daemon.advertised.as_ref().or(listed).and_then(|address| address.first().ip());
        let loopback = own_ip.filter(|ip| ip.is_ipv4() && ip.is_loopback());
        let default = SocketAddr::new(loopback.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), DEFAULT_PORT);
        let listen = self.listen.clone().unwrap_or(Endpoint::Tcp(default));
        if let Endpoint::Tcp(address) = listen {
            check_listen(address, is_new)?;
        }

        Ok(Daemon {
            bootstrap: if self.bootstrap { Bootstrap::Majority } else { Bootstrap::Unanimous },
            page: self.monitor.or(match listen {
                Endpoint::Tcp(address) => Some(address),
                Endpoint::Unix(_) => None,
            }),
            listen: Some(listen),
            guests: self.allow_user.clone(),
            grace: Duration::from_secs(self.grace.into()),
            ..daemon
        })
    }
}

/// Checks that the API can listen at `address`. `is_new` says that there is no cluster file yet.
fn check_listen(address: SocketAddr, is_new: bool) -> Result<(), BadInput> {
    if !address.ip().is_loopback() {
        return Err(BadInput(format!(
            "--listen {address}: the API is only for this host; use a loopback address, and --monitor for the status"
        )));
    }
    let Some(owner) = listener_uid(address).filter(|uid| *uid != own_uid()) else { return Ok(()) };

    // Suggest three ports that differ between users, below the ephemeral range.
    let api_port = 10_000 + own_uid() % 3000 * 3;
    let node_port = api_port + 1;
    let rest = if is_new {
        format!(" --advertise 127.0.0.1:{node_port}")
    } else {
        format!("\nYour cluster needs its own ports too: create it with addresses like HOST:{node_port}.")
    };
    Err(BadInput(format!(
        "user {} already listens at {address}. To use other ports:\n  \
         export CHECKPOINT_STORE_URL=http://127.0.0.1:{api_port}\n  \
         checkpoint-store serve --listen 127.0.0.1:{api_port}{rest}",
        User::from_uid(owner)
    )))
}

/// Checks the folders of this machine, which no option need have named, before an app starts in them.
fn check_folders(store_dir: &Path, work_dir: Option<&Path>) -> Result<(), BadInput> {
    check_own(store_dir)?;
    work_dir.map_or(Ok(()), check_own)
}

fn create_store_dir(dir: &Path) -> Result<(), BadInput> {
    let created = create_own_dir(dir);
    created.and_then(|()| durable::sync(dir)).map_err(|error| {
        BadInput(format!(
            "--store {}: cannot be created ({error}); name a folder that can be written",
            dir.display()
        ))
    })
}

/// Syncs a file without which this machine cannot start again, because `cp` and `scp` do not sync their copies.
/// Warns if other users have access to it.
fn secure_credentials(path: &Path) -> anyhow::Result<()> {
    if let Some(warning) = exposure_warning(path) {
        print_line(warning);
    }
    durable::sync(path).with_context(|| format!("cannot sync {}", path.display()))
}

/// Runs `daemon` once. If its cluster `is_new`, first writes the cluster file and the key.
async fn serve(
    daemon: &Daemon,
    key_path: &Path,
    is_new: bool,
    app: Option<Apps<App>>,
    stop: &mut BoxFuture<'_, ()>,
) -> anyhow::Result<Exit> {
    let work_dir = app.as_ref().and_then(|app| app.environment().work_dir.clone());
    check_folders(&daemon.store_dir, work_dir.as_deref())?;
    let app = match app {
        Some(app) => tokio::select! {
            loaded = app.load() => Some(loaded?),
            () = &mut *stop => return Ok(Exit::Stopped),
        },
        None => None,
    };
    create_store_dir(&daemon.store_dir)?;
    let path = &daemon.files.cluster_file;
    let unwritable = |path: &Path, error| {
        BadInput(format!("{} cannot be written ({error}); start in a writable folder", path.display()))
    };
    if is_new {
        let key_file = KeyFile { private_key: daemon.key.clone() };
        key_file.write(key_path).map_err(|error| unwritable(key_path, error))?;
        daemon.file.write(path, false).map_err(|error| unwritable(path, error))?;
        print_line(format_args!(
            "wrote {}: a single-host cluster; add hosts with `checkpoint-store member add`",
            path.display()
        ));
    }

    secure_credentials(path)?;
    secure_credentials(key_path)?;
    if let Some(warning) = leftover_warning(path, &daemon.file.roster, daemon.node) {
        print_line(warning);
    }

    announce_work_dir(work_dir.as_deref());
    let runtime = OnceLock::new();
    let exit = daemon
        .run(Box::pin(stop), print_line, Box::new(|running| Box::pin(run_beside(running, app, &runtime))))
        .await?;
    let failure = runtime.get().and_then(|runtime| runtime.failure());
    failure.map_or(Ok(exit), |reason| Err(anyhow!("the ServerApp failed permanently: {reason}")))
}

async fn train(app: Apps<App>, file: PathBuf, cluster_file: Option<&Path>) -> anyhow::Result<()> {
    let mut stop = pin!(stop_signal()?.map(drop));
    let dir = app.environment().state_dir.clone();
    let work_dir = app.environment().work_dir.clone();
    check_folders(&dir, work_dir.as_deref())?;
    let trainer = tokio::select! {
        loaded = Trainer::load(app, &file, cluster_file) => loaded?,
        () = &mut stop => return Ok(()),
    };
    create_store_dir(&dir)?;
    secure_credentials(&file)?;
    announce_work_dir(work_dir.as_deref());
    Box::pin(trainer.run(stop, Arc::new(print_line))).await
}

/// Runs `serving` on the daemon's runtime, with its log.
pub(super) fn block_on(serving: LocalBoxFuture<'_, anyhow::Result<()>>) -> anyhow::Result<()> {
    let filter = std::env::var("RUST_LOG").ok().and_then(|levels| levels.parse::<Targets>().ok());
    let filter = filter.unwrap_or_else(|| DEFAULT_LOG.parse().expect("the default filter is valid"));
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).without_time();
    tracing_subscriber::registry().with(filter).with(format.with_writer(|| Stderr)).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(IO_THREADS).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(serving);
    // Limit the wait, because a blocking DNS lookup may still be running.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}
