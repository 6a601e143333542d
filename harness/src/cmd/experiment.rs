//! `harness experiment`: loads an experiment by name, file or folder, and runs its trials.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::ValueEnum as _;
use comfy_table::{Table, presets};
use report::{Report, load};
use runner::host::machine::{Machine, Program};
use runner::place::netns::Namespace;
use runner::record::make_folder;
use runtime::clock;
use schema::exit::{Exit, Usage, print_error, print_warning};
use schema::files::{self, write_whole};
use schema::shell::program;
use schema::units::show_ns;
use schema::{link, shell};

use super::print;
use super::run::DEBUG_BUILD;
use super::terminal::{fit, paragraph, width};
use crate::cli::options::{Level, Scalar};
use crate::cli::{
    ExperimentCommand, ExperimentMergeArgs, ExperimentRunArgs, ExperimentShowArgs, RunArgs, WorkloadArg,
    run_options,
};
use crate::experiment::definition::{Definition, Levels};
use crate::experiment::manifest::Manifest;
use crate::experiment::merge::Parts;
use crate::experiment::recorder::Recorder;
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
            let problem = format!("not a built-in experiment or a readable file ({error})");
            Usage::option("experiment", &self.source, problem, format!("name a file, or one of {names}"))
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
    let is_valid = |value: &str| {
        let named = option != "link" || link::load(value).is_ok();
        value.parse::<bool>().is_ok()
            || named && RunArgs::from_arguments(&[format!("--{option}={value}")], Path::new("")).is_ok()
    };
    let values: Vec<&str> = text.split(',').collect();
    if values.len() > 1 && !is_valid(text) && values.iter().copied().all(is_valid) {
        return Levels::Each(values.into_iter().map(|value| Level::One(value.into())).collect());
    }
    Levels::One(text.into())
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
                let problem =
                    format!("it was started with a definition that differs from {}", args.which.source);
                let remedy = format!("use `{} experiment run {}` to resume it", program(), dir.display());
                return Err(Usage::option("--resume", dir.display(), problem, remedy).into());
            }
            (Some(dir.clone()), begun)
        }
    };
    let mut experiment = Experiment::resolve(definition, &begun_in(folder.as_deref())?)?;
    let part = match &folder {
        Some(dir) => {
            let begun = Manifest::read(dir)?.part;
            if let Some(part) = args.part.filter(|part| begun != Some(*part)) {
                let problem = format!("{} was started without it", dir.display());
                return Err(Usage::option(
                    "--part",
                    part,
                    problem,
                    "leave it out, or start a new experiment",
                )
                .into());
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
    schema::exit::print_warnings(experiment.cells.iter().flat_map(|cell| &cell.warnings));
    for cell in &experiment.cells {
        preflight::check(&cell.trial)?;
    }
    let mut recorder = match folder {
        Some(dir) => resume(&experiment, dir)?,
        None => create(&experiment, Manifest { part, ..Manifest::starting(&experiment) }, &args.out)?,
    };
    if cfg!(debug_assertions) {
        print_warning(DEBUG_BUILD);
    }
    recorder.run(&experiment, args.quiet)?;
    let Recorder { dir, manifest: Manifest { outcome, message, .. }, .. } = recorder;
    let exit = outcome.exit();
    if exit == Exit::Success || exit == Exit::Failed {
        let report = Report::of(&load::read(std::slice::from_ref(&dir))?)?;
        let dir = dir.display();
        let findings = findings(&report, width());
        print(
            format!("{findings}results: {dir}\npage with figures: {} report {dir}\n", program()).as_bytes(),
        )?;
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

/// Creates the results folder of an experiment, with empty tables.
fn create(experiment: &Experiment, manifest: Manifest, out: &Path) -> anyhow::Result<Recorder> {
    let definition = &experiment.definition;
    let dir = make_folder(&out.join(&definition.name), clock::utc_now(), &Machine::this().host)?;
    write_whole(&dir, DEFINITION, toml::to_string(definition)?.as_bytes())?;
    let tables = Tables::create(&dir, experiment.columns())?;
    Recorder::new(dir, tables, manifest)
}

fn merge(args: &ExperimentMergeArgs) -> anyhow::Result<Exit> {
    let parts = Parts::read(&args.dirs)?;
    let first = parts.first().context("no folder was named")?;
    let experiment = Experiment::resolve(first.definition.clone(), &first.folder)?;
    let mut manifest = Manifest { parts: parts.sources(), ..Manifest::starting(&experiment) };
    // Record the program and machine that ran the first part, not those that are doing the merge.
    (manifest.program, manifest.machine) = (first.program.clone(), first.machine.clone());
    let mut recorder = create(&experiment, manifest, &args.out)?;
    parts.copy_to(&mut recorder.tables)?;
    recorder.conclude(None)?;
    print(format!("{}\nresults: {}\n", recorder.manifest.message, recorder.dir.display()).as_bytes())?;
    Ok(recorder.manifest.outcome.exit())
}

fn resume(experiment: &Experiment, dir: PathBuf) -> anyhow::Result<Recorder> {
    let mut manifest = Manifest::read(&dir)?;
    let tables = Tables::open(&dir, experiment.columns())?;
    if manifest.program != Program::this() {
        print_warning("this experiment was started with a different build of the program");
    }
    manifest.resume();
    Recorder::new(dir, tables, manifest)
}

fn list() -> anyhow::Result<Exit> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["name", "trials", "time", "what it measures"]);
    for (name, text) in shipped::SHIPPED {
        let definition = Definition::parse(text, name, &run_options())?;
        let experiment = Experiment::resolve(definition, Path::new(""))?;
        let trials = experiment.schedule.len().to_string();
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
    let (cells, trials) = (experiment.cells.len(), experiment.schedule.len());
    writeln!(text, "\n# {cells} cells, {trials} trials, about {}:", show_ns(experiment.estimate_ns()))?;
    for scheduled in &experiment.schedule {
        let words = shell::line(&experiment.words(scheduled));
        writeln!(text, "# {}: {} run {words}", scheduled.trial, program())?;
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
