//! Keeps the tables and the manifest of an experiment's folder up to date.

use std::path::{Path, PathBuf};

use controller::host::machine::{Machine, Program};
use controller::record::{ManifestFile, Outcome, OwnerGuard, make_folder};
use controller::run::Stop;
use files::write_whole;
use node::clock;
use report::load;
use schema::exit::{Usage, print_warning};
use schema::experiment::{DEFINITION, RESOLVED, ResolvedCell, TrialOutcome, TrialRow};
use schema::shell::program;

use super::executor::Executor;
use super::manifest::Manifest;
use super::schedule::Schedule;
use super::tables::{RAW, Tables};
use crate::signals::block_on;
use crate::trust::References;

/// The results folder of an experiment, open for writing.
#[derive(Debug)]
pub(crate) struct Recorder<'a> {
    pub(crate) dir: PathBuf,
    pub(crate) manifest: Manifest,
    schedule: &'a Schedule,
    tables: Tables,
    file: ManifestFile,
    _owner: OwnerGuard,
}

impl<'a> Recorder<'a> {
    /// Creates a results folder below `out`, with empty tables.
    pub(crate) fn create(schedule: &'a Schedule, manifest: Manifest, out: &Path) -> anyhow::Result<Self> {
        let definition = toml::to_string(&schedule.definition)?;
        let dir = make_folder(&out.join(&schedule.definition.name), clock::utc_now(), &Machine::this().host)?;
        write_whole(&dir, DEFINITION, definition.as_bytes())?;
        if !schedule.resolved.is_empty() {
            write_whole(&dir, RESOLVED, &serde_json::to_vec_pretty(&schedule.resolved)?)?;
        }

        let tables = Tables::create(&dir)?;
        let file = ManifestFile::create(&dir, &manifest)?;
        Ok(Self { _owner: OwnerGuard(dir.clone()), file, dir, manifest, schedule, tables })
    }

    /// Opens the results folder `dir`, from which `manifest` was read.
    pub(crate) fn resume(schedule: &'a Schedule, mut manifest: Manifest, dir: &Path) -> anyhow::Result<Self> {
        let this = Program::this();
        if manifest.program.protocols != this.protocols {
            let problem = "it was started with another version of the protocols";
            return Err(Usage::option("experiment", dir.display(), problem, "start a new one").into());
        }
        let recorded = load::resolved(dir)?;
        if recorded.is_empty() {
            let problem = "it does not record what its stores ran with";
            return Err(Usage::option("experiment", dir.display(), problem, "start a new one").into());
        }
        if let Some(change) = ResolvedCell::first_change(&schedule.resolved, &recorded) {
            let problem = format!("an input has changed since it was started: {change}");
            let remedy = "restore that input, or start a new experiment";
            return Err(Usage::option("experiment", dir.display(), problem, remedy).into());
        }
        if manifest.program != this {
            print_warning("this experiment was started with a different build of the program");
        }

        let tables = Tables::open(dir)?;
        manifest.resume();
        let file = ManifestFile::create(dir, &manifest)?;
        Ok(Self { _owner: OwnerGuard(dir.into()), file, dir: dir.into(), manifest, schedule, tables })
    }

    /// Runs the trials that are not recorded yet, until all are done or a signal arrives. The manifest then
    /// has the outcome. A failed trial is not an error.
    pub(crate) fn run(&mut self, quiet: bool) -> anyhow::Result<()> {
        match block_on(self.run_pending(quiet)) {
            Ok(stop) => self.conclude(stop),
            Err(error) => {
                self.manifest.end(Outcome::Failed, format!("{error:#}"));
                self.write_manifest().and(Err(error))
            }
        }
    }

    async fn run_pending(&mut self, quiet: bool) -> anyhow::Result<Option<Stop>> {
        let Schedule { definition, trials, .. } = self.schedule;
        let mut pending = trials.clone();
        pending.retain(|trial| !self.tables.outcomes().contains_key(&trial.number));
        if !quiet {
            eprintln!(
                "experiment {}: {} trials, {} finished\nresults go to {}",
                definition.name,
                trials.len(),
                trials.len() - pending.len(),
                self.dir.display()
            );
        }

        let keep_in = definition.details.then(|| self.dir.join(RAW));
        let mut executor = Executor::new(self.schedule, &pending, keep_in.as_deref(), quiet)?;
        executor.run(&pending, |row| self.record(&row)).await
    }

    /// Records a finished trial, whose own folder, if any, is already in place.
    pub(crate) fn record(&mut self, row: &TrialRow) -> anyhow::Result<()> {
        self.tables.commit(row)?;
        self.write_manifest()
    }

    /// Records the outcome of the experiment. `stop` is the signal that interrupted it, if any.
    pub(crate) fn conclude(&mut self, stop: Option<Stop>) -> anyhow::Result<()> {
        self.count_trials();
        let Manifest { trials, trials_finished, trials_failed, .. } = self.manifest;
        let mut message =
            format!("{trials_finished} of {trials} trials finished, {trials_failed} of them failed");
        if trials_finished < trials {
            let flag = References::of_experiment(&self.schedule.definition, &self.schedule.folder).flag();
            message +=
                &format!("; run the rest with `{} experiment run {}{flag}`", program(), self.dir.display());
        }

        let is_expected = |outcome: &TrialOutcome| self.schedule.definition.expects(*outcome);
        let outcome = match stop {
            Some(stop) => stop.outcome(),
            None if self.tables.outcomes().values().all(is_expected) => Outcome::Completed,
            None => Outcome::Failed,
        };
        self.manifest.end(outcome, message);
        self.write_manifest()
    }

    fn count_trials(&mut self) {
        let outcomes = self.tables.outcomes().values();
        self.manifest.trials_finished = outcomes.len() as u64;
        self.manifest.trials_failed = outcomes.filter(|it| **it != TrialOutcome::Completed).count() as u64;
    }

    fn write_manifest(&mut self) -> anyhow::Result<()> {
        self.count_trials();
        self.file.replace(&self.manifest)
    }
}
