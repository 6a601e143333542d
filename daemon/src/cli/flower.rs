//! The options of `serve` for a Flower app, and the command `trainer`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::bail;
use axum::http::Method;
use clap::{Args, Subcommand};
use tokio::sync::watch;

use super::{Connection, PATIENCE, say, say_table};
use crate::BadInput;
use crate::client::patiently;
use crate::cluster::{ClusterFile, TrainerFile, Trainers};
use crate::daemon::Running;
use crate::flower::{App, Loaded, Participants, Runtime};
use crate::jobs::JobName;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Flower")]
pub(super) struct FlowerArgs {
    /// Run this Flower app: the folder with its pyproject.toml, with the same code on every host.
    #[arg(long, value_name = "APP_DIR")]
    flower: Option<PathBuf>,
    /// Override the app's run config, as with `flwr run`. Must be the same on every host. Repeatable.
    #[arg(long, value_name = "KEY=VALUE", requires = "flower")]
    run_config: Vec<String>,
    /// This host's node config. Repeatable [default: a unique partition-id, and num-partitions].
    #[arg(long, value_name = "KEY=VALUE", requires = "flower")]
    node_config: Vec<String>,
    /// The job name for the app's checkpoints [default: the project name].
    #[arg(long, value_name = "NAME", requires = "flower")]
    job: Option<JobName>,
    /// The Python that has the app's dependencies [default: the one beside this program, or python3].
    #[arg(long, value_name = "PROGRAM", requires = "flower")]
    python: Option<PathBuf>,
    /// Act as a standby for the ServerApp, but do not run the ClientApp.
    #[arg(long, requires = "flower", conflicts_with = "node_config")]
    no_train: bool,
    /// Only run the ClientApp, and connect with this credential file from `trainer add` instead of the
    /// cluster file.
    #[arg(long, value_name = "FILE", requires = "flower", conflicts_with_all =
        ["cluster", "node", "listen", "monitor", "bind", "advertise", "bootstrap", "recover", "no_train", "run_config"])]
    pub(super) trainer: Option<PathBuf>,
}

impl FlowerArgs {
    pub(super) fn app(&self, state_dir: &Path) -> Result<Option<App>, BadInput> {
        let Some(dir) = &self.flower else { return Ok(None) };
        if !dir.join("pyproject.toml").is_file() {
            let remedy = "name the folder that `flwr run` takes";
            return Err(BadInput(format!("--flower {}: it has no pyproject.toml; {remedy}", dir.display())));
        }
        // Prefer the Python next to this executable: a system service does not activate the virtual
        // environment into which the wheel was installed.
        let beside = std::env::current_exe().ok().map(|program| program.with_file_name("python3"));
        let in_environment = |python: &PathBuf| python.with_file_name("../pyvenv.cfg").is_file();
        Ok(Some(App {
            dir: dir.clone(),
            python: self.python.clone().or(beside.filter(in_environment)).unwrap_or_else(|| "python3".into()),
            job: self.job.clone(),
            run_config: self.run_config.clone(),
            node_config: self.node_config.clone(),
            trains: !self.no_train,
            state_dir: state_dir.into(),
        }))
    }
}

/// Runs `app` alongside a daemon. The hosts and trainers of the roster are its participants.
pub(super) async fn run_beside(
    daemon: Running,
    app: Loaded,
    started: &OnceLock<Arc<Runtime>>,
) -> anyhow::Result<()> {
    let Running { jobs, cluster, log } = daemon;
    let of = |ClusterFile { roster, .. }: &ClusterFile| Participants {
        // Skip hosts that are still joining. A replacement host starts to train only after the old host is
        // removed, and then takes over the old host's data partition.
        nodes: roster
            .hosts
            .iter()
            .filter(|host| !host.joining)
            .map(|host| host.node)
            .chain(roster.trainers.nodes())
            .collect(),
        directory: roster.into(),
    };
    let mut file = cluster.watch();
    let (participants, watched) = watch::channel(of(&file.borrow_and_update()));
    let (runtime, running) = app.start(jobs, watched, log, Arc::new(|_| ()));
    cluster.application.get_or_init(|| started.get_or_init(|| runtime).clone());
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

/// The default name of the file of trainer `number`.
pub(super) fn trainer_file_name(number: u32) -> String {
    format!("trainer-{number}.toml")
}

#[derive(Debug, Args)]
pub(super) struct IssueArgs {
    /// This host's cluster file, whose secret signs the credential.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml")]
    cluster: PathBuf,
    /// The file to write. It must not exist [default: trainer-N.toml].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

impl IssueArgs {
    fn write(&self, cluster: &ClusterFile, number: u32) -> anyhow::Result<PathBuf> {
        let out = self.out.clone().unwrap_or_else(|| trainer_file_name(number).into());
        TrainerFile::issue(cluster, number)?.write(&out, false).map_err(|error| {
            BadInput(format!("--out {}: cannot be written ({error}); name another file", out.display()))
        })?;
        Ok(out)
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum TrainerCommand {
    /// List the trainers.
    List(Connection),
    /// Admit a machine that trains, but cannot vote, lead, or read checkpoints and other machines' updates.
    Add {
        #[command(flatten)]
        issue: IssueArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Write a trainer's credential file again, after `rotate-secret`.
    Renew {
        /// The trainer's number.
        number: u32,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Disconnect a trainer, and refuse its credential file from now on.
    Remove {
        /// The trainer's number.
        number: u32,
        #[command(flatten)]
        connection: Connection,
    },
}

impl TrainerCommand {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let change = async |connection: Connection, method: Method, number: u32| {
            let (client, path) = (connection.client(), format!("/v1/trainers/{number}"));
            patiently(PATIENCE, async || client.call::<Trainers>(method.clone(), &path, &()).await).await
        };
        let out = match self {
            Self::List(connection) => {
                let Trainers { numbers, .. } = connection.client().get("/v1/trainers").await?;
                let row = |number| [format!("{number}"), Trainers::node(number).to_string()];
                say_table(["TRAINER", "FLOWER NODE ID"], numbers.into_iter().map(row));
                return Ok(());
            }
            Self::Remove { number, connection } => {
                change(connection, Method::DELETE, number).await?;
                say(format_args!("removed trainer {number}"));
                return Ok(());
            }
            Self::Add { issue, connection } => {
                let cluster = ClusterFile::read(&issue.cluster)?;
                let number =
                    connection.client().get::<Trainers>("/v1/trainers").await?.last.saturating_add(1);
                let out = issue.write(&cluster, number)?;
                change(connection, Method::PUT, number)
                    .await
                    .inspect_err(|_| _ = std::fs::remove_file(&out))?;
                out
            }
            Self::Renew { number, issue } => {
                let cluster = ClusterFile::read(&issue.cluster)?;
                if !cluster.roster.trainers.numbers.contains(&number) {
                    bail!(BadInput(format!(
                        "there is no trainer {number}; see `checkpoint-store trainer list`"
                    )));
                }
                issue.write(&cluster, number)?
            }
        };
        let out = out.display();
        say(format_args!(
            "{out}: move it to the trainer, and start `checkpoint-store serve --flower APP_DIR --trainer {out}`"
        ));
        Ok(())
    }
}
