//! `harness experiment`: loads an experiment by name, file or folder, and runs its trials.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::ValueEnum as _;
use comfy_table::{Table, presets};
use report::{Report, load};
use runner::clock;
use runner::machine::Machine;
use runner::place::netns::Namespace;
use runner::progress::Progress;
use runner::record::{AnySummary, ManifestFile, Outcome, make_folder};
use runner::run::{Setup, Stop};
use runner::{simulation, workload};
use schema::exit::{Exit, Usage, print_error};
use schema::files;
use schema::files::write_whole;
use schema::link;
use schema::plan::kv::Peer;
use schema::plan::{PlacementKind, Trial};
use schema::shell;
use schema::units::show_ns;
use tokio::sync::mpsc;

use super::print;
use super::run::{block_on, stop_signals};
use super::terminal::{fit, paragraph, width};
use crate::cli::{
    ExperimentCommand, ExperimentMergeArgs, ExperimentRunArgs, ExperimentShowArgs, Part, RunArgs,
    WorkloadArg, run_options,
};
use crate::experiment::campaign::{Campaign, Runner};
use crate::experiment::definition::{Definition, Level, Levels, Scalar};
use crate::experiment::manifest::Manifest;
use crate::experiment::merge::Parts;
use crate::experiment::tables::Tables;
use crate::experiment::{Experiment, shipped};
use crate::preflight;

/// File in the results folder that holds the experiment's definition, with the command-line overrides
/// applied.
const DEFINITION: &str = "experiment.toml";

pub(super) fn run(command: &ExperimentCommand) -> anyhow::Result<Exit> {
    match command {
        ExperimentCommand::Run(args) => run_experiment(args),
        ExperimentCommand::Merge(args) => merge(args),
        ExperimentCommand::List => list(),
        ExperimentCommand::Show(args) => show(args),
    }
}

enum Source {
    /// A definition that has not been run yet.
    Definition(Definition),
    /// The results folder of an experiment that was already started.
    Folder(PathBuf, Definition),
}

impl ExperimentShowArgs {
    /// Loads the selected experiment and applies the overrides.
    fn source(&self) -> Result<Source, Usage> {
        let path = Path::new(&self.source);
        if path.is_dir() {
            if let Some(set) = self
                .set
                .first()
                .map(|set| format!("--set {set}"))
                .or(self.repetitions.map(|n| format!("--repetitions {n}")))
            {
                return Err(Usage(format!(
                    "{set}: {} was started without it; leave it out, or start a new experiment",
                    self.source
                )));
            }
            return Ok(Source::Folder(path.to_owned(), definition_in(path)?));
        }
        let text = match shipped::text_of(&self.source) {
            Some(text) => text.to_owned(),
            None => self.read(path)?,
        };
        self.resolved(Definition::parse(&text, &self.source, &run_options())?).map(Source::Definition)
    }

    fn read(&self, path: &Path) -> Result<String, Usage> {
        files::text(path).map_err(|error| {
            let names = shipped::SHIPPED.map(|(name, _)| name).join(", ");
            let wrong = format!("not a built-in experiment or a readable file ({error})");
            Usage::option("experiment", &self.source, wrong, format!("name a file, or one of {names}"))
        })
    }

    /// Applies `--set` and `--repetitions` to `definition`. If the definition sets no `--placement`, a
    /// federated job runs in network namespaces, provided that this process may create them. Otherwise the
    /// nodes run as plain processes.
    fn resolved(&self, mut definition: Definition) -> Result<Definition, Usage> {
        for set in &self.set {
            let (option, value) = set.split_once('=').ok_or_else(|| {
                Usage::option("--set", set, "expected OPTION=VALUE", "use for example --set rounds=1")
            })?;
            definition.set(option, levels(option, value));
        }
        if let Some(repetitions) = self.repetitions {
            definition.repetitions = repetitions;
        }
        // Skip the trials of other systems, such as etcd, that are not installed on this machine. With remote
        // hosts nothing is skipped here, because each host's own installation is checked before each trial.
        let elsewhere = ["hosts", "inventory"].iter().any(|option| definition.mentions(option));
        for peer in Peer::value_variants().iter().filter(|peer| !(elsewhere || peer.is_installed())) {
            if definition.leave_out("peer", peer.name()) {
                let note =
                    format!("{} is not on the PATH: its trials are skipped; {}", peer.name(), peer.remedy());
                print_error(&anyhow::anyhow!(note));
            }
        }
        if !definition.mentions("placement") {
            let workload = definition.fixed.get("workload").map(ToString::to_string).unwrap_or_default();
            let is_small = WorkloadArg::from_str(&workload, true).is_ok_and(WorkloadArg::has_small_values);
            let placement = if !is_small && Namespace::new().is_ok() { "netns" } else { "process" };
            definition.set("placement", Levels::One(Scalar::Text(placement.into())));
        }
        definition.check(&run_options())?;
        Ok(definition)
    }
}

/// Parses a `--set` value as either one value or a comma-separated list of values. A comma does not always
/// mean a list, because some values, such as faults, contain commas.
fn levels(option: &str, text: &str) -> Levels {
    let scalar = |text: &str| text.parse().map_or_else(|_| Scalar::Text(text.into()), Scalar::Flag);
    let is_valid = |value: &str| {
        let named = option != "link" || link::load(value).is_ok();
        value.parse::<bool>().is_ok()
            || named && RunArgs::of_words(&[format!("--{option}={value}")], Path::new("")).is_ok()
    };
    let values: Vec<&str> = text.split(',').collect();
    if values.len() > 1 && !is_valid(text) && values.iter().copied().all(is_valid) {
        return Levels::Each(values.into_iter().map(|value| Level::One(scalar(value))).collect());
    }
    Levels::One(scalar(text))
}

/// Reads the definition from an experiment's results folder.
fn definition_in(dir: &Path) -> Result<Definition, Usage> {
    Manifest::read(dir)?;
    let path = dir.join(DEFINITION);
    let text = files::text(&path)
        .map_err(|error| Usage(format!("{}: {error}; name the folder of an experiment", path.display())))?;
    Definition::parse(&text, &path.display().to_string(), &run_options())
}

/// Returns the working directory in which the experiment in `dir` was started, or the current one for a new
/// experiment.
fn begun_in(dir: Option<&Path>) -> Result<PathBuf, Usage> {
    match dir {
        Some(dir) => Ok(Manifest::read(dir)?.folder),
        None => Ok(std::env::current_dir().unwrap_or_default()),
    }
}

fn run_experiment(args: &ExperimentRunArgs) -> anyhow::Result<Exit> {
    let (folder, definition) = match (args.which.source()?, &args.resume) {
        (Source::Folder(dir, definition), None) => (Some(dir), definition),
        (Source::Definition(definition), None) => (None, definition),
        (Source::Definition(definition) | Source::Folder(_, definition), Some(dir)) => {
            let begun = definition_in(dir)?;
            if begun != definition {
                let wrong =
                    format!("it was started with a definition that differs from {}", args.which.source);
                let remedy = format!("use `harness experiment run {}` to resume it", dir.display());
                return Err(Usage::option("--resume", dir.display(), wrong, remedy).into());
            }
            (Some(dir.clone()), begun)
        }
    };
    let mut experiment = Experiment::resolve(definition, &begun_in(folder.as_deref())?)?;
    let part = match &folder {
        Some(dir) => {
            let begun = Manifest::read(dir)?.part;
            if let Some(part) = args.part.filter(|part| begun != Some(*part)) {
                let wrong = format!("{} was started without it", dir.display());
                return Err(
                    Usage::option("--part", part, wrong, "leave it out, or start a new experiment").into()
                );
            }
            begun
        }
        None => args.part,
    };
    if let Some(part) = part {
        experiment.take(part)?;
    }
    if !args.yes && folder.is_none() {
        experiment.check_size()?;
    }
    for cell in &experiment.cells {
        preflight::check(&cell.trial)?;
    }
    let command = shell::line(&std::env::args().collect::<Vec<_>>());
    let campaign = match folder {
        Some(dir) => resume(experiment, dir, command, args.quiet)?,
        None => begin(experiment, part, &args.out, command, args.quiet)?,
    };
    if cfg!(debug_assertions) {
        campaign.warn("this is a debug build: timings are not representative; use cargo run --release");
    }
    let dir = campaign.dir().to_owned();
    let (exit, message) = block_on(async {
        let signals = stop_signals()?;
        Box::pin(campaign.run(&Here, signals)).await
    })?;
    if exit == Exit::Success || exit == Exit::Failed {
        let report = Report::of(&load::read(std::slice::from_ref(&dir))?)?;
        let dir = dir.display();
        let findings = findings(&report, width());
        print(format!("{findings}results: {dir}\npage with figures: harness report {dir}\n").as_bytes())?;
    }
    match exit {
        Exit::Success => print(format!("{message}\n").as_bytes())?,
        _ => print_error(&anyhow::anyhow!("{message}")),
    }
    Ok(exit)
}

/// Formats the findings and tables of a report for the terminal, without the notes on method.
fn findings(report: &Report, width: Option<u16>) -> String {
    let titled = report.tables().iter().map(|table| (table.title.clone(), table));
    let show = |(words, rows): (String, &report::table::Table)| {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(&rows.head).add_rows(&rows.rows);
        format!("{}\n{}\n\n", paragraph(&words, width), fit(table, width))
    };
    report.findings().chain(titled).map(show).collect()
}

fn begin(
    experiment: Experiment,
    part: Option<Part>,
    out: &Path,
    command: String,
    quiet: bool,
) -> anyhow::Result<Campaign> {
    let manifest = Manifest { part, ..Manifest::starting(&experiment, command) };
    let (dir, tables) = make_tables(&experiment, out)?;
    Campaign::new(experiment, dir, tables, manifest, quiet)
}

/// Creates the results folder of an experiment, with empty tables.
fn make_tables(experiment: &Experiment, out: &Path) -> anyhow::Result<(PathBuf, Tables)> {
    let definition = &experiment.definition;
    let dir = make_folder(&out.join(&definition.name), clock::utc_now(), &Machine::this().host)?;
    write_whole(&dir, DEFINITION, toml::to_string(definition)?.as_bytes())?;
    let tables = Tables::create(&dir, experiment.columns())?;
    Ok((dir, tables))
}

fn merge(args: &ExperimentMergeArgs) -> anyhow::Result<Exit> {
    let parts = Parts::read(&args.dirs)?;
    let first = parts.first().context("no folder was named")?;
    let experiment = Experiment::resolve(first.definition.clone(), &first.folder)?;
    let command = shell::line(&std::env::args().collect::<Vec<_>>());
    let mut manifest = Manifest { parts: parts.sources(), ..Manifest::starting(&experiment, command) };
    // Record the program and machine that ran the first part, not those that are doing the merge.
    (manifest.program, manifest.machine) = (first.program.clone(), first.machine.clone());
    let (dir, mut tables) = make_tables(&experiment, &args.out)?;
    parts.copy_to(&mut tables)?;
    let (done, failed, all) = (tables.done().len(), tables.failed().len(), experiment.turns.len());
    (manifest.trials_finished, manifest.trials_failed) = (done as u64, failed as u64);
    let mut message = format!("{done} of {all} trials finished, {failed} of them failed");
    if done < all {
        message.push_str(&format!("; run the rest with `harness experiment run {}`", dir.display()));
    }
    let (outcome, exit) =
        if failed > 0 { (Outcome::Failed, Exit::Failed) } else { (Outcome::Completed, Exit::Success) };
    manifest.ended(outcome, message.clone(), exit.code());
    ManifestFile::create(&dir, &manifest)?.replace(&manifest)?;
    print(format!("{message}\nresults: {}\n", dir.display()).as_bytes())?;
    Ok(exit)
}

fn resume(experiment: Experiment, dir: PathBuf, command: String, quiet: bool) -> anyhow::Result<Campaign> {
    let mut manifest = Manifest::read(&dir)?;
    let tables = Tables::open(&dir, experiment.columns())?;
    let before = manifest.program.clone();
    manifest.resumes(command);
    let changed = manifest.resumed.last().is_some_and(|now| now.program != before);
    let campaign = Campaign::new(experiment, dir, tables, manifest, quiet)?;
    if changed {
        campaign.warn("this experiment was started with a different build of the program");
    }
    Ok(campaign)
}

/// The [`Runner`] that uses this process as the controller of each trial.
struct Here;

impl Runner for Here {
    async fn run(
        &self,
        trial: Trial,
        dir: PathBuf,
        stops: mpsc::Receiver<Stop>,
    ) -> anyhow::Result<Box<dyn AnySummary>> {
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let command = trial.command();
        let setup = Setup { dir: Some(dir), ..Setup::new(trial, command) };
        let service = setup.trial.plan.service().is_some();
        let plan = &setup.trial.plan;
        let summary = if plan.placement == PlacementKind::Simulated {
            let seed = plan.seed();
            // A simulation needs its own thread, with a virtual clock.
            let simulating =
                move || simulation::block_on(seed, workload::run(setup, None, Progress::silent(), stops));
            tokio::task::spawn_blocking(simulating).await??
        } else {
            workload::run(setup, None, Progress::silent(), stops).await?
        };
        if service {
            // Delete the stores of a key-value or leaderboard trial: they are large, and such a trial cannot
            // be resumed.
            let _ = fs::remove_dir_all(summary.run().results.join("store"));
        }
        Ok(summary)
    }
}

fn list() -> anyhow::Result<Exit> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["name", "trials", "time", "what it measures"]);
    for (name, text) in shipped::SHIPPED {
        let definition = Definition::parse(text, name, &run_options())?;
        let experiment = Experiment::resolve(definition, Path::new(""))?;
        let trials = experiment.turns.len().to_string();
        table.add_row([
            name,
            &trials,
            &show_ns(experiment.estimate_ns()),
            experiment.definition.about.trim(),
        ]);
    }
    print(format!("{}\n", fit(table, width())).as_bytes())?;
    Ok(Exit::Success)
}

fn show(args: &ExperimentShowArgs) -> anyhow::Result<Exit> {
    let (folder, definition) = match args.source()? {
        Source::Definition(definition) => (None, definition),
        Source::Folder(dir, definition) => (Some(dir), definition),
    };
    let experiment = Experiment::resolve(definition, &begun_in(folder.as_deref())?)?;
    let mut text = toml::to_string(&experiment.definition)?;
    let (cells, trials) = (experiment.cells.len(), experiment.turns.len());
    writeln!(text, "\n# {cells} cells, {trials} trials, about {}:", show_ns(experiment.estimate_ns()))?;
    for turn in &experiment.turns {
        let words = shell::line(&experiment.words(turn));
        writeln!(text, "# {}: harness run {words}", turn.trial)?;
    }
    print(text.as_bytes())?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_values_may_be_set_and_a_comma_may_be_part_of_one() {
        let values =
            |option, text| levels(option, text).list().iter().flat_map(Level::values).collect::<Vec<_>>();
        assert_eq!(values("nodes", "5,10"), ["5", "10"]);
        assert_eq!(values("backend", "raft,gossip"), ["raft", "gossip"]);
        assert_eq!(values("no-reuse", "true,false"), ["true", "false"]);
        assert_eq!(values("link", "delay_ms=5,loss=0.01"), ["delay_ms=5,loss=0.01"]);
        assert_eq!(values("fault", "kill@aggregator,round:2"), ["kill@aggregator,round:2"]);
        assert_eq!(values("nodes", "5,ten"), ["5,ten"], "refused as a whole, by name");
    }
}
