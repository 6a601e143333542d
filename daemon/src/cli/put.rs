//! `put`: stores a file or a folder as a checkpoint.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::Args;

use super::checkpoints::{DEFERRED, DIR_VARIABLE, JobArgs, report_failed_put};
use super::run::restore_lineage;
use super::{ignore_trainer_signals, print_line, progress_bar, stop_signal};
use crate::BadInput;
use crate::client::{NoAnswer, Put, RETRY_TIMEOUT, code_of};
use crate::folder::Exclude;
use crate::http::{CheckpointInfo, Code};
use crate::jobs::MAX_ROUND;
use crate::view::size;

#[derive(Debug, Args)]
pub(super) struct PutArgs {
    /// The file or folder to store. It must not change until the command returns, but logs may grow.
    path: PathBuf,
    #[command(flatten)]
    job: JobArgs,
    /// The checkpoint's round number, which must exceed the job's newest round [default: the next round].
    ///
    /// Without this option, storing the newest checkpoint again does not add a round, so it is safe to repeat
    /// the command.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_ROUND))]
    round: Option<u64>,
    /// A score for the checkpoint, such as its loss. `retain --best` ranks checkpoints by it.
    ///
    /// If it is nan or infinite, the checkpoint is stored without a score.
    #[arg(long, value_name = "X", allow_hyphen_values = true)]
    metric: Option<String>,
    #[command(flatten)]
    exclude: Exclude,
}

impl PutArgs {
    /// Returns the metric if it can rank the checkpoint. A diverged or missing loss must not stop a trainer.
    fn metric(&self) -> Result<Option<f64>, BadInput> {
        let Some(text) = &self.metric else { return Ok(None) };
        match text.trim().parse::<f64>() {
            Ok(metric) if metric.is_finite() => Ok(Some(metric)),
            Err(_) if self.job.lease().is_none() => {
                Err(BadInput(format!("--metric {text:?}: use a number, such as 0.31")))
            }
            _ => {
                let _ = writeln!(
                    std::io::stderr(),
                    "checkpoint-store: warning: ignoring --metric {text:?}: not a finite number"
                );
                Ok(None)
            }
        }
    }

    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.job.connection.client();
        let job = &self.job.job;
        let bar = progress_bar();
        let put = Put { round: self.round, lease: self.job.lease(), metric: self.metric()? };
        let exclude = self.exclude.with_environment()?;
        if put.lease.is_some() {
            ignore_trainer_signals();
            check_resumable(&self.path)?;
        } else {
            restore_lineage(&client, job, &self.path).await?;
        }

        // Under `run`, a signal that stops the command must not cut off its last checkpoint. `run` kills this
        // process when the grace period ends.
        let _ignored = put.lease.map(|_| stop_signal()).transpose()?;
        // With a lease, retry without a time limit: `run` stops this process if the lease is lost.
        let retry_timeout = if put.lease.is_some() { std::time::Duration::MAX } else { RETRY_TIMEOUT };
        let stored = client.retrying(retry_timeout).put(job, &self.path, &exclude, put, &bar).await;
        bar.finish_and_clear();

        let is_fatal = |error: &anyhow::Error| {
            error.is::<NoAnswer>() || matches!(code_of(error), Some(Code::BadRequest | Code::LeaseLost))
        };
        let CheckpointInfo { round, bytes, replicas, .. } = match (stored, put.lease) {
            (Ok(Some(stored)), _) => stored,
            (Ok(None), _) => {
                let _ = writeln!(std::io::stderr(), "checkpoint-store: {DEFERRED}");
                return Ok(());
            }
            (Err(error), Some(token)) if !is_fatal(&error) => {
                report_failed_put(&client, job, token, &error).await;
                return Ok(());
            }
            (Err(error), _) => return Err(error),
        };

        let hosts = if replicas.len() == 1 { "1 host".into() } else { format!("{} hosts", replicas.len()) };
        print_line(format_args!("stored round {round} of job {job}: {} on {hosts}", size(bytes)));
        Ok(())
    }
}

/// Refuses a checkpoint at `path` from which `run` could not resume the job.
fn check_resumable(path: &Path) -> anyhow::Result<()> {
    // torchrun sets this for its workers, so it is found even if `run` could not see it in a script.
    if let Some(hosts) = std::env::var("GROUP_WORLD_SIZE").ok().filter(|hosts| hosts != "1") {
        bail!(BadInput(format!(
            "torchrun has {hosts} nodes (GROUP_WORLD_SIZE), which could resume from different steps after a failure; train on one host"
        )));
    }
    if let Some(dir) = std::env::var_os(DIR_VARIABLE)
        && path.canonicalize().ok() != Path::new(&dir).canonicalize().ok()
    {
        bail!(BadInput(format!(
            "{} is not the folder that `run` restores, so the next start could not resume from it. Store {} \
             instead, and leave files out with --exclude",
            path.display(),
            dir.display()
        )));
    }
    Ok(())
}
