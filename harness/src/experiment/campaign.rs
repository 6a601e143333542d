//! Runs the remaining trials of an experiment sequentially, and records each one when it finishes.
//!
//! A [`Runner`] carries out each individual trial.

use std::path::{Path, PathBuf};

use runner::clock;
use runner::record::{AnySummary, ManifestFile, Outcome};
use runner::run::Stop;
use schema::exit::Exit;
use schema::plan::Trial;
use schema::units::show_ns;
use tokio::sync::mpsc;

use super::Experiment;
use super::cells::Turn;
use super::display::Display;
use super::estimate::remaining_ns;
use super::manifest::Manifest;
use super::row::{self, Ended};
use super::tables::Tables;

/// Carries out one trial of an experiment on behalf of a [`Campaign`].
pub trait Runner {
    /// Runs `trial` until it ends, and writes the trial's results to the folder `dir`.
    fn run(
        &self,
        trial: Trial,
        dir: PathBuf,
        stops: mpsc::Receiver<Stop>,
    ) -> impl Future<Output = anyhow::Result<Box<dyn AnySummary>>>;
}

/// The execution of an experiment: runs the trials that are not yet recorded in the results folder, and keeps
/// the folder's tables and manifest up to date.
#[derive(Debug)]
pub struct Campaign {
    experiment: Experiment,
    dir: PathBuf,
    tables: Tables,
    manifest: Manifest,
    file: ManifestFile,
    display: Display,
    /// Estimated and measured duration, in ns, of each trial that this process ran. Their ratio corrects the
    /// estimate of the remaining time.
    over: Vec<(u64, u64)>,
}

enum Turned {
    Over(Box<Ended>),
    Stopped(Stop),
}

impl Campaign {
    /// Prepares to run `experiment` into the results folder `dir`, whose `tables` the caller has already
    /// created or opened.
    ///
    /// # Errors
    /// Fails if the manifest cannot be written.
    pub fn new(
        experiment: Experiment,
        dir: PathBuf,
        tables: Tables,
        manifest: Manifest,
        quiet: bool,
    ) -> anyhow::Result<Self> {
        let file = ManifestFile::create(&dir, &manifest)?;
        let (trials, over) = (experiment.turns.len() as u64, tables.done().len() as u64);
        let display = Display::new(trials, over, quiet);
        Ok(Self { experiment, dir, tables, manifest, file, display, over: Vec::new() })
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn warn(&self, text: &str) {
        self.display.warn(text);
    }

    /// Runs the remaining trials until all are done or a signal arrives, and records the outcome.
    ///
    /// # Errors
    /// Fails if results cannot be written. A failed trial is not an error.
    pub async fn run(
        mut self,
        runner: &impl Runner,
        mut signals: mpsc::Receiver<Stop>,
    ) -> anyhow::Result<(Exit, String)> {
        self.write_manifest()?;
        let count = self.experiment.turns.len();
        self.display.note(&format!(
            "experiment {}: {count} trials, {} finished, about {} left",
            self.experiment.definition.name,
            self.tables.done().len(),
            show_ns(self.remaining_ns()),
        ));
        self.display.note(&format!("results go to {}", self.dir.display()));
        match self.turns(runner, &mut signals).await {
            Ok(stopped) => self.conclude(stopped),
            Err(error) => {
                self.display.clear();
                self.manifest.ended(Outcome::Failed, format!("{error:#}"), Exit::Failed.code());
                self.write_manifest()?;
                Err(error)
            }
        }
    }

    /// Runs the remaining trials. Returns the signal that interrupted them, if any.
    async fn turns(
        &mut self,
        runner: &impl Runner,
        signals: &mut mpsc::Receiver<Stop>,
    ) -> anyhow::Result<Option<Stop>> {
        let turns = self.experiment.turns.clone();
        for turn in turns.iter().filter(|turn| !self.tables.done().contains(&turn.trial)).collect::<Vec<_>>()
        {
            let begun = clock::monotonic_ns();
            match self.turn(turn, runner, signals).await? {
                Turned::Stopped(stop) => return Ok(Some(stop)),
                Turned::Over(ended) => self.over(turn, &ended, clock::monotonic_ns() - begun)?,
            }
        }
        Ok(None)
    }

    /// Runs one trial and records the result as a row of trials.csv.
    async fn turn(
        &mut self,
        turn: &Turn,
        runner: &impl Runner,
        signals: &mut mpsc::Receiver<Stop>,
    ) -> anyhow::Result<Turned> {
        if let Ok(stop) = signals.try_recv() {
            return Ok(Turned::Stopped(stop));
        }
        self.display.running(&self.experiment.label(turn), self.remaining_ns());
        let trial = self.experiment.trial(turn);
        let started_utc = clock::utc_rfc3339(clock::utc_now());
        let (sender, stops) = mpsc::channel(1);
        let mut running = std::pin::pin!(runner.run(trial.clone(), self.tables.raw(turn.trial), stops));
        let mut stopped = None;
        let summary = loop {
            tokio::select! {
                summary = &mut running => break summary,
                Some(stop) = signals.recv() => {
                    stopped = Some(stop);
                    let _ = sender.try_send(stop);
                }
            }
        };
        let summary = summary.map_err(|error| format!("{error:#}"));
        let ended = Ended { started_utc, summary };
        if let (Outcome::Interrupted | Outcome::Terminated, Some(stop)) = (ended.outcome(), stopped) {
            return Ok(Turned::Stopped(stop));
        }
        let options = &self.experiment.cells[turn.cell].options;
        let values = row::values(self.tables.columns(), turn, options, &trial, &ended);
        self.tables.commit(turn.trial, &values, ended.outcome() == Outcome::Completed)?;
        // A stop signal arrived just as the trial finished. The trial is recorded, and the experiment stops
        // here.
        if let Some(stop) = stopped {
            return Ok(Turned::Stopped(stop));
        }
        Ok(Turned::Over(Box::new(ended)))
    }

    fn over(&mut self, turn: &Turn, ended: &Ended, took_ns: u64) -> anyhow::Result<()> {
        self.over.push((self.experiment.cells[turn.cell].estimate_ns, took_ns));
        let how = match ended.outcome() {
            Outcome::Completed => "completed".to_owned(),
            _ => format!("FAILED: {}", ended.reason()),
        };
        let mut line = format!(
            "trial {}/{} ({}): {how} in {}",
            turn.trial,
            self.experiment.turns.len(),
            self.experiment.label(turn),
            show_ns(took_ns),
        );
        let remaining_ns = self.remaining_ns();
        if remaining_ns > 0 {
            line.push_str(&format!("; about {} left", show_ns(remaining_ns)));
        }
        self.display.over(&line);
        self.write_manifest()
    }

    fn remaining_ns(&self) -> u64 {
        let left = self.experiment.turns.iter().filter(|turn| !self.tables.done().contains(&turn.trial));
        remaining_ns(&self.over, left.map(|turn| self.experiment.cells[turn.cell].estimate_ns).sum())
    }

    fn conclude(mut self, stopped: Option<Stop>) -> anyhow::Result<(Exit, String)> {
        self.display.clear();
        let (done, failed) = (self.tables.done().len(), self.tables.failed().len());
        let all = self.experiment.turns.len();
        let (outcome, exit) = match stopped {
            Some(Stop::Interrupt) => (Outcome::Interrupted, Exit::Interrupted),
            Some(Stop::Terminate) => (Outcome::Terminated, Exit::Terminated),
            None if failed > 0 => (Outcome::Failed, Exit::Failed),
            None => (Outcome::Completed, Exit::Success),
        };
        let mut message = format!("{done} of {all} trials finished, {failed} of them failed");
        if done < all {
            message.push_str(&format!("; resume with `harness experiment run {}`", self.dir.display()));
        }
        self.manifest.ended(outcome, message.clone(), exit.code());
        self.write_manifest()?;
        Ok((exit, message))
    }

    fn write_manifest(&mut self) -> anyhow::Result<()> {
        self.manifest.trials_finished = self.tables.done().len() as u64;
        self.manifest.trials_failed = self.tables.failed().len() as u64;
        self.file.replace(&self.manifest)
    }
}
