//! The command line of `checkpoint-store`.

// First, because a macro is visible only to the modules after it.
#[macro_use]
mod terminal;

mod arguments;
mod backup;
mod checkpoints;
mod flower;
mod host;
mod jobs;
mod local;
mod logs;
mod metrics;
mod operate;
mod paths;
mod put;
mod recover;
mod run;
mod serve;
mod submit;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use futures_util::future::LocalBoxFuture;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use self::terminal::{print_json, print_line};
use crate::BadInput;
use crate::client::{Client, NoAnswer, code_of};
use crate::http::{Code, Endpoint};
use crate::view::printable;

const CLUSTER_FILE: &str = "cluster.toml";

const EXIT_FAILED: u8 = 1;
const EXIT_BAD_INPUT: u8 = 2;
const EXIT_UNAVAILABLE: u8 = 3;

const AFTER_HELP: &str = "\
Examples:
  checkpoint-store local                   try three hosts on this machine
  checkpoint-store serve                   start a single local node
  checkpoint-store run --job plates --dir ckpt -- python train.py
  checkpoint-store serve --flower my_app   a Flower app that survives its server
  checkpoint-store member add 10.0.0.2     grow the cluster while the job runs

Exit codes: 0 done, 1 failed, 2 bad input, 3 the cluster is unavailable.";

/// Replicates training checkpoints, so that a job survives the loss of a host.
#[derive(Debug, Parser)]
#[command(name = "checkpoint-store", version, after_help = AFTER_HELP, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the daemon on this host, and optionally a Flower app.
    Serve(Box<serve::ServeArgs>),
    /// Write the cluster file and the keys for a new cluster.
    ///
    /// The file lists the hosts and their public keys. Give every host a copy of it and its own private key,
    /// node-N.key, then start `serve` on each.
    Cluster(serve::ClusterArgs),
    /// Run a training command on one host at a time, with failover.
    ///
    /// The command runs on the host that holds the job's lease, which is the exclusive right to write the
    /// job's checkpoints. If that host fails, another host resumes from the newest checkpoint.
    Run(run::RunArgs),
    /// Start a cluster of three hosts on this machine, to try a failover.
    Local(local::LocalArgs),
    /// Queue a Flower app on the machines that run `serve --accept-runs`.
    ///
    /// Runs take turns in the order of their submission. Nothing is installed: each machine needs the app's
    /// dependencies.
    Submit(Box<submit::SubmitArgs>),
    /// Show the state of every host, and whether the cluster is healthy.
    #[command(after_help = "Exit codes: 0 healthy, 1 degraded, 3 unavailable.")]
    Status(operate::StatusArgs),
    /// Show the state of every job.
    Jobs(jobs::JobsArgs),
    /// Print who has run a job and why that ended, with the output of failed commands or of a Flower ServerApp.
    #[command(
        after_help = "With --follow, the exit code is 0 if the job has finished, and 1 if it has failed."
    )]
    Logs(logs::LogsArgs),
    /// Stop a job after its training program has saved, until `resume`.
    ///
    /// Its training programs keep waiting as standbys.
    Stop(jobs::StopArgs),
    /// Let a stopped, failed or finished job continue from its newest checkpoint.
    Resume(jobs::ResumeArgs),
    /// Mark the job as finished, from a command under `run --explicit-finish`.
    Finish(checkpoints::JobArgs),
    /// List each job's newest checkpoint, or all of one job.
    Ls(checkpoints::LsArgs),
    /// Download a checkpoint, and a Flower app's metrics as CSV.
    Get(checkpoints::GetArgs),
    /// Store a file or a folder as a checkpoint.
    Put(put::PutArgs),
    /// Delete the checkpoints after a round, and resume the job from that round.
    Rollback(checkpoints::RoundArgs),
    /// Protect a checkpoint from automatic deletion (see `retain`).
    Pin(checkpoints::RoundArgs),
    /// Undo `pin`, so that the checkpoint can be deleted automatically again.
    Unpin(checkpoints::RoundArgs),
    /// Show or set which checkpoints a job keeps.
    Retain(checkpoints::RetainArgs),
    /// Delete a job with all its checkpoints.
    Rm(jobs::RmArgs),
    /// Copy the retained checkpoints of all jobs to a folder, as plain files.
    ///
    /// Repeating the command copies only new checkpoints, and deletes those that the jobs no longer retain. An
    /// interrupted backup leaves the previous one usable.
    Backup(backup::BackupArgs),
    /// Store the jobs of a backup in a new cluster.
    ///
    /// All checksums are verified first. If the command is interrupted, repeat it.
    Restore(backup::RestoreArgs),
    /// List, add, remove or replace hosts, or change their addresses.
    #[command(subcommand)]
    Member(operate::MemberCommand),
    /// List, add or remove machines that only train a Flower app.
    #[command(subcommand)]
    Trainer(flower::TrainerCommand),
    /// Rebuild the cluster from this host, after permanently losing most hosts or their disks.
    ///
    /// Its daemon may be running. If most hosts are running with empty stores, they are refilled. Otherwise
    /// the result is a cluster of one host, which `member add` can grow again. Nothing is changed without
    /// --accept-loss.
    Recover(recover::RecoverArgs),
    #[command(name = run::KEEPER_COMMAND, hide = true)]
    Keeper {
        #[arg(last = true, required = true)]
        command: Vec<std::ffi::OsString>,
    },
}

#[derive(Debug, Args)]
struct Connection {
    /// The address of this host's daemon: http://IP:PORT or unix:PATH.
    #[arg(long, env = "CHECKPOINT_STORE_URL", default_value = "http://127.0.0.1:9465", display_order = 100)]
    url: Endpoint,
}

impl Connection {
    fn client(&self) -> Client {
        Client::new(self.url.clone())
    }
}

impl Cli {
    /// Parses the arguments of this process. Exits if they are invalid, or ask for help.
    #[must_use]
    pub fn from_arguments() -> Self {
        Self::try_parse().unwrap_or_else(|error| {
            // The error quotes an argument, which may be a file name from a wildcard.
            let mut arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
            if !error.use_stderr() || arguments.all(|argument| printable(&argument) == argument) {
                error.exit();
            }
            eprintln!("{}", error.to_string().trim_end());
            std::process::exit(EXIT_BAD_INPUT.into())
        })
    }

    /// Runs the command, and prints its error if it fails.
    pub fn run(self) -> ExitCode {
        arguments::hide_configs();
        ExitCode::from(self.command.run().unwrap_or_else(|error| {
            eprintln!("error: {error:#}");
            match code_of(&error) {
                Some(Code::BadRequest | Code::Forbidden | Code::TooLarge) => EXIT_BAD_INPUT,
                Some(Code::Unavailable | Code::NotReady) => EXIT_UNAVAILABLE,
                _ if error.is::<BadInput>() => EXIT_BAD_INPUT,
                _ if error.is::<NoAnswer>() => EXIT_UNAVAILABLE,
                _ => EXIT_FAILED,
            }
        }))
    }
}

impl Command {
    fn run(self) -> anyhow::Result<u8> {
        // Box the subcommands, so that the runtime's code is not compiled again for each of them.
        let command: LocalBoxFuture<'_, anyhow::Result<()>> = match self {
            Self::Serve(args) => return args.run().map(|()| 0),
            Self::Cluster(args) => return args.run().map(|()| 0),
            Self::Recover(args) => return serve::block_on(Box::pin(args.run())).map(|()| 0),
            Self::Status(args) => return block_on(Box::pin(args.run())),
            Self::Run(args) => return block_on(Box::pin(args.run())),
            Self::Local(args) => return block_on(Box::pin(args.run())),
            Self::Ls(args) => Box::pin(args.run()),
            Self::Get(args) => Box::pin(args.run()),
            Self::Put(args) => Box::pin(args.run()),
            Self::Rollback(args) => Box::pin(args.rollback()),
            Self::Pin(args) => Box::pin(args.pin(true)),
            Self::Unpin(args) => Box::pin(args.pin(false)),
            Self::Retain(args) => Box::pin(args.run()),
            Self::Rm(args) => Box::pin(args.run()),
            Self::Jobs(args) => Box::pin(args.run()),
            Self::Logs(args) => Box::pin(args.run()),
            Self::Stop(args) => Box::pin(args.run()),
            Self::Resume(args) => Box::pin(args.run()),
            Self::Submit(args) => Box::pin(args.run()),
            Self::Finish(args) => Box::pin(jobs::finish(args)),
            Self::Keeper { command } => Box::pin(run::keep(command)),
            Self::Backup(args) => Box::pin(args.run()),
            Self::Restore(args) => Box::pin(args.run()),
            Self::Member(command) => Box::pin(command.run()),
            Self::Trainer(command) => Box::pin(command.run()),
        };
        block_on(command).map(|()| 0)
    }
}

/// Runs a subcommand on the main thread. Returns without waiting for background threads that are still
/// reading or writing a file, so that an interrupted subcommand exits at once.
fn block_on<T>(command: LocalBoxFuture<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(command);
    runtime.shutdown_background();
    outcome
}

/// Completes at SIGINT or SIGTERM, with the exit code that a shell would report.
fn stop_signal() -> anyhow::Result<impl Future<Output = u8>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => 130,
            _ = terminate.recv() => 143,
        }
    })
}

/// Makes this process, and those that it starts, ignore `signal`. A handler would not be inherited.
fn ignore_signal(signal: Signal) {
    // SAFETY: `SIG_IGN` runs no code, and no handler of this process is replaced.
    unsafe { libc::signal(signal.as_raw(), libc::SIG_IGN) };
}

/// Ignores the signals that are meant for a trainer, but that Slurm and systemd send to all processes around it.
fn ignore_trainer_signals() {
    [Signal::HUP, Signal::USR1, Signal::USR2].into_iter().for_each(ignore_signal);
}

/// Creates a progress bar on standard error. The bar is hidden if standard error is not a terminal.
fn progress_bar() -> ProgressBar {
    let template = "{wide_bar} {decimal_bytes}/{decimal_total_bytes} {decimal_bytes_per_sec}";
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear)
}
