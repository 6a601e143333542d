//! `put`: stores a file or a folder as a checkpoint.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::http::Method;
use clap::Args;
use serde_json::json;

use super::checkpoints::{DIR_VARIABLE, JobArgs, is_under_every, report_failed_put, report_save};
use super::run::{LastPut, restore_lineage};
use super::{ignore_trainer_signals, print_line, progress_bar, stop_signal};
use crate::BadInput;
use crate::client::{NoAnswer, RETRY_TIMEOUT, code_of};
use crate::folder::{Exclude, Source};
use crate::http::{CheckpointInfo, Code};
use crate::jobs::{MAX_ROUND, PutOptions};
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
    /// If it is nan or infinite, the checkpoint is stored without a score, and the job keeps its last round with one.
    #[arg(long, value_name = "X", allow_hyphen_values = true)]
    metric: Option<String>,
    /// Pin the checkpoint, so that it is neither skipped nor deleted.
    #[arg(long)]
    pin: bool,
    /// Under `run`, wait until the checkpoint is replicated, and fail if it is not.
    ///
    /// By default, a put under `run` returns once this host has the checkpoint on disk. Any other put always waits.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    exclude: Exclude,
}

impl PutArgs {
    /// Parses the metric. A missing loss must not stop a training program.
    fn metric(&self) -> Result<Option<f64>, BadInput> {
        let Some(text) = &self.metric else { return Ok(None) };
        let metric = text.trim().parse::<f64>().ok();
        if metric.is_none() && self.job.lease().is_none() {
            return Err(BadInput(format!("--metric {text:?}: use a number, such as 0.31")));
        }
        if !metric.is_some_and(f64::is_finite) {
            eprintln!("checkpoint-store: warning: ignoring --metric {text:?}: not a finite number");
        }
        Ok(metric)
    }

    pub(super) async fn run(self) -> anyhow::Result<()> {
        let options =
            PutOptions { round: self.round, pin: self.pin, ..PutOptions::with_metric(self.metric()?) };
        let exclude = self.exclude.clone().with_environment()?;
        if let Some(token) = self.job.lease() {
            return self.save(token, options, &exclude).await;
        }

        let client = self.job.connection.client();
        restore_lineage(&client, &self.job.job, &self.path).await?;
        let source = Arc::new(Source::scan(&self.path, &exclude)?);
        let bar = progress_bar();
        let stored = client.retrying(RETRY_TIMEOUT).put(&self.job.job, source, options, &bar).await;
        bar.finish_and_clear();
        stored.map(print_stored)
    }

    async fn save(&self, token: u64, options: PutOptions, exclude: &Exclude) -> anyhow::Result<()> {
        ignore_trainer_signals();
        check_resumable(&self.path)?;
        if self.round.is_some() && is_under_every() {
            bail!(BadInput(
                "--round: `run --every` numbers the rounds itself; leave out one of the two options".into()
            ));
        }
        // A signal that stops the command must not cut off its last checkpoint. `run` kills this process when the
        // grace period ends, or the lease is lost.
        let _ignored = stop_signal()?;

        let client = self.job.connection.client();
        let job = &self.job.job;
        let bar = progress_bar();
        let saving = async {
            let source = Arc::new(Source::scan(&self.path, exclude)?);
            client.retrying(Duration::MAX).save(job, token, source, options, &bar).await
        };
        let saved = saving.await;
        bar.finish_and_clear();

        if let Ok(saved) = &saved {
            let is_numbered = self.round.is_some();
            LastPut { digest: saved.digest.clone(), is_numbered, exclude: exclude.to_string() }.announce();
        }
        match saved {
            Ok(saved) if self.wait => {
                let stored = self.job.call(Method::POST, &format!("/flush?lease={token}"), &json!({})).await;
                print_stored(
                    stored.with_context(|| format!("round {} may be only on this host", saved.round))?,
                );
            }
            Ok(saved) => print_line(report_save(&saved)),
            Err(error) if is_fatal(&error) => return Err(error),
            Err(error) => {
                report_failed_put(&client, job, token, &error).await;
                anyhow::ensure!(!self.wait, "nothing was replicated");
            }
        }
        Ok(())
    }
}

/// Returns whether a trainer's next put would fail like the one that has returned `error`.
fn is_fatal(error: &anyhow::Error) -> bool {
    error.is::<NoAnswer>() || matches!(code_of(error), Some(Code::BadRequest | Code::LeaseLost))
}

fn print_stored(CheckpointInfo { job, round, bytes, replicas, .. }: CheckpointInfo) {
    let hosts = if replicas.len() == 1 { "1 host".into() } else { format!("{} hosts", replicas.len()) };
    print_line(format_args!("stored round {round} of job {job}: {} on {hosts}", size(bytes)));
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
