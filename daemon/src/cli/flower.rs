//! The options of `serve` that run a Flower app, and the `trainer` subcommand, which manages machines that
//! only train.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use axum::http::Method;
use clap::{ArgGroup, Args, Subcommand};
use tokio::sync::watch;
use transport::identity::generate_key;

use super::operate::name_uninformed_hosts;
use super::{Connection, print_line};
use crate::cli::paths::own_path;
use crate::client::{Client, RETRY_TIMEOUT};
use crate::cluster::{ClusterFile, TrainerFile, Trainers};
use crate::daemon::Running;
use crate::flower::{
    App, Apps, Bystander, Dispatcher, Environment, Loaded, Options, Participants, RunConfig, Runtime,
    Settings, WORK_DIR,
};
use crate::http::TrainerKey;
use crate::jobs::JobName;
use crate::{BadInput, view};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Flower", group = ArgGroup::new("apps").args(["flower", "accept_runs"]))]
pub(super) struct FlowerArgs {
    /// Run the Flower app in this folder, which contains its pyproject.toml.
    ///
    /// Every host must have the same app code. If the host that runs the ServerApp fails, another host
    /// resumes from the last finished round.
    #[arg(long, value_name = "APP_DIR")]
    flower: Option<PathBuf>,
    /// Run the Flower apps that `submit` sends from any host. This executes their code on this machine.
    #[arg(long, conflicts_with_all = ["run_config", "job", "Settings"])]
    accept_runs: bool,
    /// Override the app's run config, as with `flwr run`. Must be the same on every host. Repeatable.
    ///
    /// For secrets, name a TOML file instead.
    #[arg(long, value_name = "KEY=VALUE", requires = "flower")]
    run_config: Vec<String>,
    /// Set Flower's node config for this host's ClientApp. Repeatable.
    ///
    /// By default, each machine gets a unique partition-id, and num-partitions is the number of machines that
    /// train.
    #[arg(long, value_name = "KEY=VALUE", requires = "apps")]
    node_config: Vec<String>,
    /// The job name for the app's checkpoints [default: the project name in pyproject.toml].
    #[arg(long, value_name = "NAME", requires = "flower")]
    job: Option<JobName>,
    /// The Python interpreter that has the app's dependencies.
    ///
    /// If this program is installed in a virtual environment, the default is that environment's Python.
    /// Otherwise it is python3.
    #[arg(long, value_name = "PROGRAM", requires = "apps")]
    python: Option<PathBuf>,
    /// Do not run the ClientApp on this host. The host can still run the ServerApp.
    #[arg(long, requires = "apps", conflicts_with = "node_config")]
    no_train: bool,
    /// Run only the ClientApp, and connect to the cluster with this credential file from `trainer add`.
    ///
    /// Such a machine stores no checkpoints and needs no cluster file.
    #[arg(long, value_name = "FILE", requires = "apps", conflicts_with_all =
        ["node", "key", "listen", "monitor", "bind", "advertise", "bootstrap", "no_train", "run_config", "Settings"])]
    pub(super) trainer: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

impl FlowerArgs {
    /// Returns the apps that this machine runs, if any. `key_file` holds its private key.
    pub(super) fn apps(&self, state_dir: &Path, key_file: &Path) -> Result<Option<Apps<App>>, BadInput> {
        let environment = Environment {
            python: self.python.clone().unwrap_or_else(common::flower::default_python),
            node_config: self.node_config.clone(),
            trains: !self.no_train,
            state_dir: state_dir.into(),
            work_dir: is_in_current_dir(key_file).then(|| WORK_DIR.into()),
        };
        let Some(dir) = &self.flower else {
            return Ok(self.accept_runs.then_some(Apps::Submitted(environment)));
        };
        if !dir.join("pyproject.toml").is_file() {
            let remedy = "name the folder that `flwr run` takes";
            return Err(BadInput(format!("--flower {}: it has no pyproject.toml; {remedy}", dir.display())));
        }
        let options = Options { overrides: RunConfig::parse(&self.run_config)?, settings: self.settings };
        Ok(Some(Apps::Own(App::read(environment, dir.clone(), self.job.clone(), options)?)))
    }
}

/// Says where apps start, if that is not where the user would expect.
pub(super) fn announce_work_dir(work_dir: Option<&Path>) {
    if let Some(dir) = work_dir {
        print_line(format_args!(
            "apps start in ./{}, because this folder holds the machine's key",
            dir.display()
        ));
    }
}

/// Returns whether `file`, which need not exist yet, or the target of that link is in the working directory.
fn is_in_current_dir(file: &Path) -> bool {
    let current = Path::new(".").canonicalize().ok();
    let mut paths = [std::path::absolute(file), file.canonicalize()].into_iter().flatten();
    paths.any(|path| path.parent().and_then(|folder| folder.canonicalize().ok()) == current)
}

/// Runs `apps` alongside a daemon, and keeps their list of participants in step with the cluster's hosts
/// and trainers.
pub(super) async fn run_beside(
    daemon: Running,
    apps: Option<Apps<Loaded>>,
    started: &OnceLock<Arc<Runtime>>,
) -> anyhow::Result<()> {
    let Running { jobs, cluster, log } = daemon;
    let of = |ClusterFile { roster, .. }: &ClusterFile| Participants {
        // Skip hosts that are still joining. A host that replaces another takes over the old host's data
        // partition, so it must not train until the old host is removed.
        nodes: roster
            .hosts
            .iter()
            .filter(|host| !host.joining)
            .map(|host| host.node)
            .chain(roster.trainers.nodes())
            .collect(),
    };

    let mut file = cluster.watch();
    let (participants, watched) = watch::channel(of(&file.borrow_and_update()));

    let running = async {
        match apps {
            Some(Apps::Own(app)) => {
                let (runtime, running) = app.start(jobs, watched, log, Arc::new(drop));
                cluster.application.get_or_init(|| started.get_or_init(|| runtime).clone());
                running.await
            }
            None => {
                cluster.application.get_or_init(|| Arc::new(Bystander));
                std::future::pending().await
            }
            Some(Apps::Submitted(environment)) => {
                let dispatcher = Arc::<Dispatcher>::default();
                cluster.application.get_or_init(|| dispatcher.clone());
                dispatcher.follow_queue(&environment, &jobs, &watched, &log).await
            }
        }
    };

    let following = async {
        while file.changed().await.is_ok() {
            participants.send_replace(of(&file.borrow_and_update()));
        }
        Ok(())
    };

    tokio::select! {
        never = running => match never {},
        ended = following => ended,
    }
}

#[derive(Debug, Args)]
pub(super) struct IssueArgs {
    /// The credential file to write. It must not exist [default: trainer-N.toml].
    #[arg(long, value_name = "FILE", value_parser = own_path())]
    out: Option<PathBuf>,
}

impl IssueArgs {
    /// Writes a file with a new key for trainer `number`, and has the cluster accept that key.
    async fn run(&self, client: Client, number: u32, renews: bool) -> anyhow::Result<()> {
        let out = self.out.clone().unwrap_or_else(|| TrainerFile::name(number).into());
        let shown = out.display();
        let file = TrainerFile {
            number,
            private_key: generate_key()?,
            directory: client.get("/v1/directory").await?,
        };
        file.write(&out, false).map_err(|error| {
            BadInput(format!("--out {shown}: cannot be written ({error}); name another file"))
        })?;

        let key = TrainerKey { public_key: file.private_key.public_key(), renews };
        let path = format!("/v1/trainers/{number}");
        let accepted = client.retrying(RETRY_TIMEOUT).call::<Trainers>(Method::PUT, &path, &key).await;
        accepted.inspect_err(|_| _ = std::fs::remove_file(&out))?;

        if renews {
            // The folder with the trainer's state is named after its file.
            print_line(format_args!(
                "{shown}: move it over the trainer's old file, keeping that name, and restart it"
            ));
            name_uninformed_hosts(&client, None).await;
        } else {
            print_line(format_args!(
                "{shown}: move it to the trainer, and start `checkpoint-store serve --trainer {shown}` with --flower APP_DIR or --accept-runs"
            ));
        }
        Ok(())
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum TrainerCommand {
    /// List the trainers (machines that only train a Flower app), and whether they are online.
    List(Connection),
    /// Add a machine that only trains, and write its credential file.
    ///
    /// A trainer cannot vote or become the leader. It cannot read checkpoints or the model updates of other
    /// machines.
    Add {
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Write a new credential file for a trainer, and revoke its old one.
    Renew {
        /// The trainer's number, as shown by `trainer list`.
        number: u32,
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Disconnect a trainer, and refuse its credential file from now on.
    Remove {
        /// The trainer's number, as shown by `trainer list`.
        number: u32,
        #[command(flatten)]
        connection: Connection,
    },
}

impl TrainerCommand {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::List(connection) => {
                print_line(view::trainers(&connection.client().get("/v1/status").await?))
            }
            Self::Add { issue, connection } => {
                let trainers: Trainers = connection.client().get("/v1/trainers").await?;
                issue.run(connection.client(), trainers.last.saturating_add(1), false).await?;
            }
            Self::Renew { number, issue, connection } => issue.run(connection.client(), number, true).await?,
            Self::Remove { number, connection } => {
                let path = format!("/v1/trainers/{number}");
                connection
                    .client()
                    .retrying(RETRY_TIMEOUT)
                    .call::<Trainers>(Method::DELETE, &path, &())
                    .await?;
                print_line(format_args!("removed trainer {number}"));
                name_uninformed_hosts(&connection.client(), None).await;
            }
        }
        Ok(())
    }
}
