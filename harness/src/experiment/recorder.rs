//! Runs an experiment as a [`campaign`], and keeps the tables and the manifest of its folder up to date.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use runner::progress::Progress;
use runner::record::{AnySummary, ManifestFile, Outcome};
use runner::run::{Setup, Stop};
use runner::workload;
use runtime::{clock, simulation};
use schema::plan::{PlacementKind, Trial};
use schema::shell::program;
use schema::units::show_ns;
use tokio::sync::mpsc;

use super::Experiment;
use super::cells::Scheduled;
use super::manifest::Manifest;
use super::row::{self, Ended};
use super::tables::Tables;
use crate::campaign::{self, Batch, Results, Task};

/// A trial of an experiment, with this process as its controller.
struct ExperimentTask<'a> {
    experiment: &'a Experiment,
    scheduled: &'a Scheduled,
    dir: PathBuf,
}

impl Task for ExperimentTask<'_> {
    type Output = Ended;

    fn label(&self) -> String {
        self.experiment.label(self.scheduled)
    }

    fn estimate_ns(&self) -> u64 {
        self.experiment.cells[self.scheduled.cell].estimate_ns
    }

    async fn run(&self, stops: mpsc::Receiver<Stop>) -> anyhow::Result<Option<Ended>> {
        let started_utc = clock::utc_rfc3339(clock::utc_now());
        let summary = run_trial(self.experiment.trial(self.scheduled), &self.dir, stops).await;
        let ended = Ended { started_utc, summary: summary.map_err(|error| format!("{error:#}")) };
        Ok((!matches!(ended.outcome(), Outcome::Interrupted | Outcome::Terminated)).then_some(ended))
    }
}

async fn run_trial(
    trial: Trial,
    dir: &Path,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Box<dyn AnySummary>> {
    fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let (seed, is_service) = (trial.plan.seed(), trial.plan.service().is_some());
    let command = trial.command();
    let setup = Setup { dir: Some(dir.into()), ..Setup::new(trial, command) };
    let summary = if setup.trial.plan.placement == PlacementKind::Simulated {
        // A simulation needs its own thread, with a virtual clock.
        let simulate =
            move || simulation::block_on(seed, workload::run(setup, None, Progress::silent(), stops));
        tokio::task::spawn_blocking(simulate).await??
    } else {
        workload::run(setup, None, Progress::silent(), stops).await?
    };
    if is_service {
        // Delete the stores of a key-value or leaderboard trial: they are large, and such a trial cannot be
        // resumed.
        let _ = fs::remove_dir_all(summary.run().results.join("store"));
    }
    Ok(summary)
}

/// The results folder of an experiment, open for writing.
#[derive(Debug)]
pub(crate) struct Recorder {
    pub(crate) dir: PathBuf,
    pub(crate) tables: Tables,
    pub(crate) manifest: Manifest,
    file: ManifestFile,
}

impl Results<ExperimentTask<'_>> for Recorder {
    fn contains(&self, task: &ExperimentTask) -> bool {
        self.tables.done().contains(&task.scheduled.trial)
    }

    fn record(&mut self, task: &ExperimentTask, ended: Ended) -> anyhow::Result<Option<String>> {
        let ExperimentTask { experiment, scheduled, .. } = task;
        let (options, trial) = (&experiment.cells[scheduled.cell].options, experiment.trial(scheduled));
        let completed = ended.outcome() == Outcome::Completed;
        let row = row::values(self.tables.columns(), scheduled, options, &trial, &ended);
        self.tables.commit(scheduled.trial, &row)?;
        self.write_manifest()?;
        Ok(Some(match completed {
            true => "completed".into(),
            false => format!("trial {} FAILED: {}", scheduled.trial, ended.reason()),
        }))
    }
}

impl Recorder {
    /// Writes `manifest` to `dir`, whose `tables` the caller has created or opened.
    pub(crate) fn new(dir: PathBuf, tables: Tables, manifest: Manifest) -> anyhow::Result<Self> {
        let mut recorder = Self { file: ManifestFile::create(&dir, &manifest)?, dir, tables, manifest };
        recorder.write_manifest()?;
        Ok(recorder)
    }

    /// Runs the trials of `experiment` that are not recorded yet, one at a time, until all are done or a
    /// signal arrives. The manifest then has the outcome.
    ///
    /// # Errors
    /// Fails if results cannot be written. A failed trial is not an error.
    pub(crate) fn run(&mut self, experiment: &Experiment, quiet: bool) -> anyhow::Result<()> {
        let task =
            |scheduled| ExperimentTask { experiment, scheduled, dir: self.tables.raw(scheduled.trial) };
        let tasks: Vec<_> = experiment.schedule.iter().map(task).collect();
        if !quiet {
            let left_ns = tasks.iter().filter(|task| !self.contains(task)).map(Task::estimate_ns).sum();
            eprintln!(
                "experiment {}: {} trials, {} finished, about {} left\nresults go to {}",
                experiment.definition.name,
                tasks.len(),
                self.tables.done().len(),
                show_ns(left_ns),
                self.dir.display()
            );
        }
        match campaign::run(vec![Batch { tasks, parallelism: 1 }], self, quiet) {
            Ok(stop) => self.conclude(stop),
            Err(error) => {
                self.manifest.end(Outcome::Failed, format!("{error:#}"));
                self.write_manifest().and(Err(error))
            }
        }
    }

    /// Records the outcome of the experiment. `stop` is the signal that interrupted it, if any.
    pub(crate) fn conclude(&mut self, stop: Option<Stop>) -> anyhow::Result<()> {
        let (done, failed, all) =
            (self.tables.done().len(), self.tables.failed().len(), self.manifest.trials);
        let mut message = format!("{done} of {all} trials finished, {failed} of them failed");
        if (done as u64) < all {
            message += &format!("; run the rest with `{} experiment run {}`", program(), self.dir.display());
        }
        let finished = if failed > 0 { Outcome::Failed } else { Outcome::Completed };
        self.manifest.end(stop.map_or(finished, Stop::outcome), message);
        self.write_manifest()
    }

    fn write_manifest(&mut self) -> anyhow::Result<()> {
        self.manifest.trials_finished = self.tables.done().len() as u64;
        self.manifest.trials_failed = self.tables.failed().len() as u64;
        self.file.replace(&self.manifest)
    }
}
