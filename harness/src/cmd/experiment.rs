//! `harness experiment`: loads an experiment by name, file or folder, and runs its trials.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use controller::data::Dataset;
use controller::place::netns::Namespace;
use controller::record::Outcome;
use report::{Report, Table, load};
use schema::exit::{Exit, Usage, print_error, print_warning, print_warnings, printable};
use schema::experiment::{DEFINITION, Definition, ResolvedCell, show_value};
use schema::plan::options::{Scope, scope_of};
use schema::shell::{self, program};
use schema::units::show_ns;

use super::run::build_warnings;
use super::{print, terminal};
use crate::cli::{ExperimentCommand, ExperimentMergeArgs, ExperimentRunArgs, ExperimentShowArgs};
use crate::experiment::manifest::Manifest;
use crate::experiment::merge::Parts;
use crate::experiment::recorder::Recorder;
use crate::experiment::schedule::{Schedule, estimate_ns};
use crate::experiment::{options, shipped};
use crate::preflight;
use crate::trust::References;

pub(super) fn run(command: &ExperimentCommand) -> anyhow::Result<Exit> {
    match command {
        ExperimentCommand::Run(args) => match args.which.results_folder() {
            Some(dir) => resume(args, dir),
            None => start(args),
        },
        ExperimentCommand::Merge(args) => merge(args),
        ExperimentCommand::List => list(),
        ExperimentCommand::Show(args) => show(args),
    }
}

impl ExperimentShowArgs {
    /// Returns the folder that the command names, if the experiment was already started.
    fn results_folder(&self) -> Option<&Path> {
        let path = Path::new(&self.source);
        (path.is_dir() && shipped::text_of(&self.source).is_none()).then_some(path)
    }

    fn schedule(&self) -> Result<Schedule, Usage> {
        let here = std::env::current_dir().unwrap_or_default();
        let Some(dir) = self.results_folder() else {
            let definition = self.definition()?;
            let file = Path::new(&self.source);
            let is_of_results = file.ends_with(DEFINITION) && file.with_file_name("manifest.json").exists();
            if is_of_results {
                References::of_experiment(&definition, &here).approve(file, self.trust)?;
            }
            return Schedule::new(definition, &here);
        };

        if !self.set.is_empty() || !self.only.is_empty() || self.repetitions.is_some() || self.seed.is_some()
        {
            let remedy = "leave out --set, --only, --repetitions and --seed, or start a new experiment";
            return Err(Usage::option("experiment", &self.source, "it was already started", remedy));
        }
        let manifest = Manifest::read(dir)?;
        let definition = load::definition(dir)?;

        let references = References::of_experiment(&definition, &manifest.folder);
        references.approve(dir, self.trust)?;
        Schedule::new(definition, if references.is_empty() { &here } else { &manifest.folder })
    }

    /// Reads the definition, and applies the command line's changes.
    fn definition(&self) -> Result<Definition, Usage> {
        let mut definition = Definition::parse(&self.text()?, &self.source)?;

        if !self.only.is_empty() {
            definition.select(&self.only)?;
        }
        for (option, values) in self.overrides()? {
            definition.set(option, values);
        }
        if let Some(repetitions) = self.repetitions {
            definition.set_repetitions(repetitions);
        }
        definition.seed = self.seed.unwrap_or(definition.seed);
        if !definition.options.contains_key("placement") {
            let placement = default_placement(&definition);
            definition.options.insert("placement".into(), placement.into());
        }

        definition.check()?;
        Ok(definition)
    }

    /// Returns the alternative values of each option in `--set`. An option that is set several times is repeated
    /// in every trial, as several faults are.
    fn overrides(&self) -> Result<Vec<(&str, Vec<toml::Value>)>, Usage> {
        let mut given: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for set in &self.set {
            let (option, text) = set.split_once('=').ok_or_else(|| {
                Usage::option("--set", set, "expected OPTION=VALUE", "use for example --set rounds=1")
            })?;
            given.entry(option).or_default().push(text);
        }

        let parsed = given.into_iter().map(|(option, texts)| match texts[..] {
            [text] => (option, options::parse_values(option, text)),
            _ => (option, vec![texts.into()]),
        });
        Ok(parsed.collect())
    }

    fn text(&self) -> Result<String, Usage> {
        if let Some(text) = shipped::text_of(&self.source) {
            return Ok(text.to_owned());
        }
        common::text::read(Path::new(&self.source)).map_err(|error| {
            let names = Vec::from_iter(shipped::SHIPPED.iter().map(|(name, _)| *name)).join(", ");
            let problem = format!("not a built-in experiment or a readable file ({error})");
            Usage::option("experiment", &self.source, problem, format!("name a file, or one of {names}"))
        })
    }
}

/// Training jobs run in network namespaces if this process may create them, so that their packets are counted.
fn default_placement(definition: &Definition) -> &'static str {
    let workload = definition.options.get("workload").map(show_value);
    let is_service = matches!(workload.as_deref(), Some("kv" | "leaderboard"));
    if !is_service && Namespace::new().is_ok() { "netns" } else { "process" }
}

fn start(args: &ExperimentRunArgs) -> anyhow::Result<Exit> {
    let mut schedule = args.which.schedule()?;
    if let Some(part) = args.part {
        schedule.take(part)?;
    }
    if !args.yes {
        schedule.check_size()?;
    }
    let datasets = check_machine(&schedule, &args.out)?;

    let manifest = Manifest { part: args.part, datasets, ..Manifest::starting(&schedule) };
    run_to_end(Recorder::create(&schedule, manifest, &args.out)?, args.quiet)
}

fn resume(args: &ExperimentRunArgs, dir: &Path) -> anyhow::Result<Exit> {
    let mut manifest = Manifest::read(dir)?;
    if let Some(part) = args.part.filter(|part| manifest.part != Some(*part)) {
        let problem = format!("{} was started without it", dir.display());
        return Err(Usage::option("--part", part, problem, "leave it out, or start a new experiment").into());
    }

    let mut schedule = args.which.schedule()?;
    if let Some(part) = manifest.part {
        schedule.take(part)?;
    }
    if manifest.outcome == Outcome::Completed && recorded_trials(dir) == schedule.trials.len() {
        return print_outcome(dir, &manifest);
    }

    preflight::check_writable("experiment", dir)?;
    manifest.datasets.extend(check_machine(&schedule, dir)?);
    run_to_end(Recorder::resume(&schedule, manifest, dir)?, args.quiet)
}

/// Returns the number of trials in the results folder `dir`, or 0 if its tables need repair.
fn recorded_trials(dir: &Path) -> usize {
    let Ok(study) = load::read(&[dir.to_owned()]) else { return 0 };
    study.experiments.iter().map(|experiment| experiment.trials.len()).sum()
}

/// Checks that this machine can run every cell, and write to `out`. Returns what the files of `--data` are.
pub(super) fn check_machine(schedule: &Schedule, out: &Path) -> Result<BTreeSet<Dataset>, Usage> {
    print_warnings(schedule.cells.iter().flat_map(|cell| &cell.warnings));
    let mut datasets = BTreeSet::new();
    for cell in &schedule.cells {
        let mut trial = cell.trial.clone();
        trial.out = out.to_owned();
        datasets.extend(preflight::check(&trial)?);
    }
    Ok(datasets)
}

fn run_to_end(mut recorder: Recorder, quiet: bool) -> anyhow::Result<Exit> {
    for warning in build_warnings() {
        print_warning(warning);
    }
    recorder.run(quiet)?;
    print_outcome(&recorder.dir, &recorder.manifest)
}

fn print_outcome(dir: &Path, manifest: &Manifest) -> anyhow::Result<Exit> {
    let Manifest { outcome, message, .. } = manifest;
    let exit = outcome.exit();
    if exit == Exit::Success || exit == Exit::Failed {
        print_overview(dir)?;
    }
    match exit {
        Exit::Success => print(format!("{}\n", printable(message)).as_bytes())?,
        _ => print_error(&anyhow::anyhow!("{message}")),
    }
    Ok(exit)
}

fn print_overview(dir: &Path) -> anyhow::Result<()> {
    let study = load::read(&[dir.to_owned()])?;
    let overview = printable(&terminal::blocks(&Report::overview(&study), terminal::width()));
    let dir = dir.display();
    print(format!("\n{overview}results: {dir}\npage with figures: {} report {dir}\n", program()).as_bytes())
}

fn merge(args: &ExperimentMergeArgs) -> anyhow::Result<Exit> {
    let parts = Parts::read(&args.dirs)?;
    for dir in &parts.superseded {
        eprintln!("leaving out {}: another folder has at least as many trials of its part", dir.display());
    }

    let first = parts.first();
    let schedule =
        Schedule::without_trials(first.definition.clone(), first.resolved.clone(), &first.manifest.folder);

    // Record the program and machine that ran the first part, not those that are doing the merge.
    let manifest = Manifest {
        trials: first.definition.trial_count(),
        parts: parts.sources(),
        datasets: parts.datasets(),
        program: first.manifest.program.clone(),
        machine: first.manifest.machine.clone(),
        ..Manifest::starting(&schedule)
    };
    let mut recorder = Recorder::create(&schedule, manifest, &args.out)?;
    parts.copy_to(&mut recorder)?;
    recorder.conclude(None)?;

    print(format!("{}\nresults: {}\n", recorder.manifest.message, recorder.dir.display()).as_bytes())?;
    Ok(recorder.manifest.outcome.exit())
}

fn list() -> anyhow::Result<Exit> {
    let mut table = Table::new("", ["name", "trials", "what it measures"]);
    for &(name, text) in shipped::SHIPPED {
        let definition = Definition::parse(text, name)?;
        let trials = definition.trial_count();
        let first_sentence = definition.about.split_inclusive(". ").next().unwrap_or_default();
        let subject = definition.title.as_deref().unwrap_or(first_sentence.trim().trim_end_matches('.'));
        table.rows.push(vec![name.into(), trials.to_string(), subject.into()]);
    }

    print(format!("{}\n", terminal::table(&table, terminal::width())).as_bytes())?;
    Ok(Exit::Success)
}

/// Lists the conditions that are equal in `cells`, of which there is at least one.
fn shared_conditions(cells: &[ResolvedCell]) -> String {
    let shared = cells[0].resolved.options.iter().filter(|(option, value)| {
        scope_of(option) == Scope::Shared && cells.iter().all(|cell| cell.resolved.get(option) == Some(value))
    });
    Vec::from_iter(shared.map(|(option, value)| format!("{option} = {value:?}"))).join(", ")
}

fn show(args: &ExperimentShowArgs) -> anyhow::Result<Exit> {
    let Schedule { definition, cells, resolved, trials, .. } = args.schedule()?;

    let mut text = toml::to_string(&definition)?;
    writeln!(text, "\n# The conditions that all stores share:")?;
    for point in resolved.chunk_by(|a, b| a.setting == b.setting && a.point == b.point) {
        let label = format!("{} {}", point[0].setting, point[0].point);
        writeln!(text, "# {}: {}", label.trim_end(), shared_conditions(point))?;
    }

    let estimate = show_ns(estimate_ns(&trials));
    writeln!(
        text,
        "\n# {} cells, {} trials, about {estimate}. The first repetition:",
        cells.len(),
        trials.len()
    )?;
    for trial in trials.iter().filter(|trial| trial.repetition == 1) {
        writeln!(text, "# {}: {} run {}", trial.cell.label, program(), shell::line(&trial.arguments()))?;
    }

    print(printable(&text).as_bytes())?;
    Ok(Exit::Success)
}
