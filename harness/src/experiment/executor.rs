//! Runs trials. Each is a `harness run` child process: simulations use process-wide counters, so they cannot
//! share a process, and a trial that crashes must not end the experiment.

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Output, Stdio};
use std::time::Instant;

use anyhow::Context as _;
use controller::run::Stop;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use node::process::dependent_command;
use rustix::process::{Pid, Signal, kill_process};
use schema::experiment::TrialRow;
use schema::plan::Resolved;
use schema::results::MODEL;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::sync::{mpsc, watch};

use super::progress::Progress;
use super::schedule::{Schedule, Scheduled};
use super::tables::SCRATCH_PREFIX;
use crate::signals::stop_signals;

/// Runs the trials of one experiment, and shows their progress.
#[derive(Debug)]
pub(crate) struct Executor<'a> {
    launcher: Launcher,
    progress: Progress<'a>,
    signals: mpsc::Receiver<Stop>,
}

impl<'a> Executor<'a> {
    /// Prepares to run `pending`, the trials of `schedule` that have no result yet. Each trial's results
    /// folder is kept in `keep_in`, under its number. Must be called within a runtime.
    pub(crate) fn new(
        schedule: &'a Schedule,
        pending: &[Scheduled],
        keep_in: Option<&Path>,
        quiet: bool,
    ) -> anyhow::Result<Self> {
        let launcher = Launcher {
            program: std::env::current_exe().context("cannot find this program")?,
            // Results may be resumed on a machine that lacks the folder.
            working_dir: if schedule.folder.is_dir() { schedule.folder.clone() } else { ".".into() },
            keep_in: keep_in.map(std::path::absolute).transpose()?,
            stop: watch::Sender::new(None),
        };
        Ok(Self { launcher, progress: Progress::new(schedule, pending, quiet), signals: stop_signals()? })
    }

    /// Runs `trials`, and passes each row to `record`. Returns the signal that interrupted them, if any. A
    /// trial that fails is a row, not an error.
    pub(crate) async fn run(
        &mut self,
        trials: &[Scheduled],
        mut record: impl FnMut(TrialRow) -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<Stop>> {
        for batch in trials.chunk_by(|a, b| a.cell.sharing == b.cell.sharing) {
            self.run_batch(batch, &mut record).await?;
        }
        Ok(*self.launcher.stop.borrow())
    }

    /// After a signal, starts no further trial, but still records those that finish in spite of it.
    async fn run_batch(
        &mut self,
        batch: &[Scheduled],
        record: &mut impl FnMut(TrialRow) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let launcher = &self.launcher;
        let parallelism = batch[0].cell.sharing.parallelism();
        let mut waiting = batch.iter();
        let mut running = FuturesUnordered::new();

        loop {
            while launcher.stop.borrow().is_none()
                && running.len() < parallelism
                && let Some(trial) = waiting.next()
            {
                self.progress.started(trial);
                let started = Instant::now();
                running.push(async move { (trial, launcher.run(trial).await, started.elapsed()) });
            }

            tokio::select! {
                biased;
                Some(stop) = self.signals.recv() => {
                    launcher.stop.send_replace(Some(stop));
                }
                finished = running.next() => {
                    let Some((trial, row, duration)) = finished else { return Ok(()) };
                    if let Some(row) = row? {
                        self.progress.finished(trial, &row, duration);
                        record(row)?;
                    }
                }
            }
        }
    }
}

/// Starts the process of a trial and collects its results.
#[derive(Debug)]
struct Launcher {
    program: PathBuf,
    working_dir: PathBuf,
    keep_in: Option<PathBuf>,
    /// The signal that has stopped the experiment.
    stop: watch::Sender<Option<Stop>>,
}

impl Launcher {
    /// Returns the row of `trial`, or `None` if a signal interrupted it.
    async fn run(&self, trial: &Scheduled) -> anyhow::Result<Option<TrialRow>> {
        let parent = self.keep_in.clone().unwrap_or_else(std::env::temp_dir);
        let scratch = tempfile::Builder::new().prefix(SCRATCH_PREFIX).tempdir_in(parent);
        let scratch = scratch.context("cannot create a folder for a trial")?;
        let output = self.output(trial, scratch.path()).await.context("cannot run a trial")?;

        let row = match serde_json::from_slice::<Value>(&output.stdout) {
            Ok(summary) if summary["outcome"] == "terminated" || summary["outcome"] == "interrupted" => {
                // A batch system signals all processes of a job, so the trial may have been the first to know.
                self.stop.send_modify(|stop| *stop = stop.or(Some(Stop::Terminate)));
                return Ok(None);
            }
            Ok(summary) => trial.row().with_summary(&summary),
            Err(_) if self.stop.borrow().is_some() => return Ok(None),
            Err(_) => {
                let error = String::from_utf8_lossy(&output.stderr);
                trial.row().with_error(&format!("{error} ({})", output.status))
            }
        };

        if let Some(change) =
            resolved_in(scratch.path()).and_then(|it| it.change_from(&trial.cell.record.resolved))
        {
            anyhow::bail!(
                "an input changed before trial {}: {change}; restore that input, and resume the experiment",
                trial.number
            );
        }

        if let Some(parent) = &self.keep_in {
            let target = parent.join(trial.number.to_string());
            keep(scratch.path(), &target).with_context(|| format!("cannot write {}", target.display()))?;
        }
        Ok(Some(row))
    }

    /// Runs the process to its end. Passes signals on to it, so that it can clean up remote hosts.
    async fn output(&self, trial: &Scheduled, out: &Path) -> std::io::Result<Output> {
        let mut command = dependent_command(&self.program, None);
        command.arg("run").args(trial.arguments()).args(["--json", "--quiet", "--out"]).arg(out);
        command.current_dir(&self.working_dir);
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));

        let mut output = pin!(child.wait_with_output());
        let mut stop = self.stop.subscribe();
        tokio::select! {
            output = &mut output => return output,
            _ = stop.wait_for(Option::is_some) => {}
        }

        if let Some(pid) = pid {
            // This fails only if the process has just exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        output.await
    }
}

/// Returns what the run whose results folder is in `out` really ran with, if it got that far.
fn resolved_in(out: &Path) -> Option<Resolved> {
    let results = fs::read_dir(out).ok()?.next()?.ok()?.path();
    let text = common::text::read(&results.join("manifest.json")).ok()?;
    let manifest: Value = serde_json::from_str(&text).ok()?;
    Resolved::deserialize(&manifest["resolved"]).ok()
}

/// Moves the results folder that a run created in `out` to `target`.
fn keep(out: &Path, target: &Path) -> std::io::Result<()> {
    let Some(results) = fs::read_dir(out)?.next() else { return Ok(()) };
    fs::rename(results?.path(), target)?;

    // Stores and models are large, and no trial is resumed. Most trials have neither.
    let _ = fs::remove_dir_all(target.join("store"));
    let _ = fs::remove_file(target.join(MODEL));
    Ok(())
}
