//! Validates the cells of an experiment, and puts their trials in order.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;
use schema::exit::Usage;
use schema::experiment::{Cell, Definition, ResolvedCell, TrialRow};
use schema::plan::{Inputs, PlacementKind, Resolved, Trial};
use schema::units::show_ns;

use super::conditions;
use super::options::{self, Validated};
use crate::cli::Part;

/// Experiments with more trials on real processes start only with `--yes`, in case their size is a mistake.
const MAX_TRIALS_UNASKED: usize = 1000;
/// Experiments that are estimated to take longer start only with `--yes`.
const MAX_ESTIMATE_UNASKED_NS: u64 = 4 * 3600 * 1_000_000_000;
/// Maximum number of distinct errors in the message about invalid cells.
const MAX_ERRORS_SHOWN: usize = 10;

/// How a trial shares the machine. The kinds run in this order and never together, because the load of one
/// would distort the times of the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sharing {
    /// A simulation keeps one core busy, and its results do not depend on the load.
    Simulated,
    /// Real processes that mostly wait.
    Parallel,
    Exclusive,
}

impl Sharing {
    /// Returns how many such trials run at once.
    pub(crate) fn parallelism(self) -> usize {
        match self {
            Self::Simulated => cores(),
            Self::Parallel => 2 * cores(),
            Self::Exclusive => 1,
        }
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A cell whose options have been validated.
#[derive(Debug)]
pub(crate) struct ValidCell {
    pub(crate) label: String,
    /// The run of each repetition, apart from its seed.
    pub(crate) trial: Trial,
    pub(crate) record: ResolvedCell,
    pub(crate) warnings: Vec<String>,
    pub(crate) sharing: Sharing,
    /// Estimated time that one trial adds to the experiment.
    pub(crate) estimate_ns: u64,
    repetitions: u64,
    arguments: Vec<String>,
    row: TrialRow,
}

impl ValidCell {
    fn new(cell: &Cell, repetitions: u64, folder: &Path, inputs: &mut Inputs) -> Result<Self, Usage> {
        let Validated { trial, arguments, warnings } = options::validate(&cell.options, folder)?;
        let sharing = match trial.plan.placement {
            PlacementKind::Simulated => Sharing::Simulated,
            // In any other placement, two trials would use the same addresses.
            PlacementKind::Netns if cell.setting.parallel => Sharing::Parallel,
            _ => Sharing::Exclusive,
        };

        Ok(Self {
            label: cell.label(),
            estimate_ns: trial.estimate_ns(cores()) / sharing.parallelism() as u64,
            arguments,
            record: ResolvedCell::new(cell, Resolved::with_digests(&trial, inputs)),
            row: TrialRow {
                setting: cell.setting.name.clone(),
                point: cell.point.name.clone(),
                store: cell.store.name.clone(),
                ..TrialRow::planned(&trial.plan)
            },
            trial,
            warnings,
            sharing,
            repetitions,
        })
    }
}

/// A trial that is waiting to run.
#[derive(Debug, Clone)]
pub(crate) struct Scheduled {
    /// Position in the whole experiment, from 1.
    pub(crate) number: u64,
    /// From 1.
    pub(crate) repetition: u64,
    pub(crate) cell: Rc<ValidCell>,
    seed: u64,
}

impl Scheduled {
    /// Returns the arguments of `harness run`.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = self.cell.arguments.clone();
        arguments.push(format!("--seed={}", self.seed));
        arguments
    }

    /// Returns the trial's row, without its results.
    pub(crate) fn row(&self) -> TrialRow {
        TrialRow { trial: self.number, seed: self.seed, ..self.cell.row.clone() }
    }
}

/// Returns the estimated duration of `trials`.
pub(crate) fn estimate_ns(trials: &[Scheduled]) -> u64 {
    trials.iter().map(|trial| trial.cell.estimate_ns).fold(0, u64::saturating_add)
}

/// An experiment that is ready to run.
#[derive(Debug)]
pub(crate) struct Schedule {
    pub(crate) definition: Definition,
    pub(crate) cells: Vec<Rc<ValidCell>>,
    /// What each cell runs with.
    pub(crate) resolved: Vec<ResolvedCell>,
    /// In the order in which they start.
    pub(crate) trials: Vec<Scheduled>,
    /// The directory against which relative paths in options are resolved.
    pub(crate) folder: PathBuf,
}

impl Schedule {
    /// Gives the stores of `definition` the same conditions, and validates every cell. The error lists the invalid ones.
    pub(crate) fn new(definition: Definition, folder: &Path) -> Result<Self, Usage> {
        let mut skips = definition.stores.iter().map(|store| &store.skip);
        if let Some(error) = skips.find_map(options::misspelled) {
            return Err(Usage(format!("experiment {}: skip {error}", definition.name)));
        }

        let mut planned = definition.cells();
        conditions::share(&mut planned, folder);

        let mut inputs = Inputs::default();
        let mut cells = Vec::new();
        let mut labels_by_error: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for cell in planned {
            match ValidCell::new(&cell, definition.repetitions_of(cell.setting), folder, &mut inputs) {
                Ok(valid) => cells.push(Rc::new(valid)),
                Err(Usage(error)) => labels_by_error.entry(error).or_default().push(cell.label()),
            }
        }
        if !labels_by_error.is_empty() {
            return Err(invalid_cells(&definition.name, &labels_by_error));
        }
        if cells.is_empty() {
            let remedy = "change the options, or the stores' `skip`";
            return Err(Usage::option("experiment", &definition.name, "every store is skipped", remedy));
        }

        let trials = order(&definition, &cells);
        let resolved = cells.iter().map(|cell| cell.record.clone()).collect();
        Ok(Self { definition, cells, resolved, trials, folder: folder.to_owned() })
    }

    /// Returns a schedule for recording trials that have already run. Unlike [`new`](Self::new), this uses nothing
    /// that `definition` names.
    pub(crate) fn without_trials(definition: Definition, resolved: Vec<ResolvedCell>, folder: &Path) -> Self {
        Self { definition, cells: Vec::new(), resolved, trials: Vec::new(), folder: folder.to_owned() }
    }

    /// Keeps only one machine's share of the trials. A part consists of whole repetitions, so that stores are
    /// always compared on the same machine. Fails if there are more parts than repetitions.
    pub(crate) fn take(&mut self, part: Part) -> Result<(), Usage> {
        let repetitions = most_repetitions(&self.cells);
        if part.of > repetitions {
            let problem =
                format!("each part needs at least one whole repetition, and there are only {repetitions}");
            let remedy = format!("use at most {repetitions} parts, or more --repetitions");
            return Err(Usage::option("--part", part, problem, remedy));
        }

        self.trials.retain(|trial| part.has(trial.repetition));
        Ok(())
    }

    /// Rejects an experiment that is so large that it needs `--yes`.
    pub(crate) fn check_size(&self) -> Result<(), Usage> {
        let real = self.trials.iter().filter(|trial| trial.cell.sharing != Sharing::Simulated).count();
        let estimate_ns = estimate_ns(&self.trials);
        if real <= MAX_TRIALS_UNASKED && estimate_ns <= MAX_ESTIMATE_UNASKED_NS {
            return Ok(());
        }

        Err(Usage(format!(
            "experiment {}: {} trials, about {}; more than {MAX_TRIALS_UNASKED} real trials or {} requires --yes",
            self.definition.name,
            self.trials.len(),
            show_ns(estimate_ns),
            show_ns(MAX_ESTIMATE_UNASKED_NS),
        )))
    }
}

fn invalid_cells(experiment: &str, labels_by_error: &BTreeMap<String, Vec<String>>) -> Usage {
    let count: usize = labels_by_error.values().map(Vec::len).sum();
    let mut message = format!("experiment {experiment}: {count} of its cells are invalid");
    for (error, labels) in labels_by_error.iter().take(MAX_ERRORS_SHOWN) {
        let others = if labels.len() > 1 { format!(" and {} more", labels.len() - 1) } else { String::new() };
        message += &format!("\n  \"{}\"{others}: {error}", labels[0]);
    }
    Usage(message)
}

fn most_repetitions(cells: &[Rc<ValidCell>]) -> u64 {
    cells.iter().map(|cell| cell.repetitions).max().unwrap_or(0)
}

/// Runs every cell once per repetition, in a seeded random order, so that gradual changes in the machine's
/// speed affect all cells equally.
fn order(definition: &Definition, cells: &[Rc<ValidCell>]) -> Vec<Scheduled> {
    let mut trials = Vec::new();
    for repetition in 1..=most_repetitions(cells) {
        let seed = definition.seed.wrapping_add(repetition - 1);
        let mut cells = cells.to_vec();
        cells.retain(|cell| repetition <= cell.repetitions);
        cells.shuffle(&mut ChaCha8Rng::seed_from_u64(seed));
        trials.extend(cells.into_iter().map(|cell| Scheduled { number: 0, repetition, cell, seed }));
    }

    trials.sort_by_key(|trial| trial.cell.sharing);
    for (trial, number) in trials.iter_mut().zip(1..) {
        trial.number = number;
    }
    trials
}

#[cfg(test)]
mod tests {
    use super::super::shipped::SHIPPED;
    use super::*;

    fn schedule(vary: &str) -> Result<Schedule, Usage> {
        let text = format!(
            "name = 'x'\nrepetitions = 2\noptions = {{ engine = 'none' }}\nstores = [{{ name = 'a' }}]\n\
             settings = [{{ name = 'Nodes', vary = {{ {vary} }} }}]"
        );
        Schedule::new(Definition::parse(&text, "file.toml").unwrap(), Path::new(""))
    }

    #[test]
    fn every_bad_cell_is_named_before_anything_starts() {
        let message = schedule("nodes = [1, 3, 999]").unwrap_err().to_string();
        assert!(message.starts_with("experiment x: 2 of its cells are invalid"), "{message}");
        assert!(message.contains("\"Nodes: 1, a\": --nodes 1: "), "{message}");
        assert_eq!(message.lines().count(), 3);
    }

    #[test]
    fn every_repetition_runs_every_cell_in_another_order() {
        let nodes = || -> Vec<u64> {
            let trials = schedule("nodes = [3, 4, 5, 6, 7, 8]").unwrap().trials;
            trials.iter().map(|trial| trial.row().nodes).collect()
        };
        let mut order = nodes();
        assert_eq!(order, nodes());
        assert_ne!(order[..6], order[6..]);

        for repetition in order.chunks_mut(6) {
            repetition.sort_unstable();
            assert_eq!(repetition, [3, 4, 5, 6, 7, 8]);
        }
    }

    #[test]
    fn simulations_run_before_real_processes() {
        let trials = schedule("placement = ['process', 'simulated']").unwrap().trials;
        let order: Vec<_> = trials.iter().map(|trial| (trial.row().simulated, trial.seed)).collect();
        assert_eq!(order, [(true, 1), (true, 2), (false, 1), (false, 2)]);
    }

    #[test]
    fn shipped_experiments_are_valid_and_small_enough() {
        for &(name, text) in SHIPPED {
            let definition = Definition::parse(text, name).unwrap();
            assert_eq!(definition.name, name);
            assert!(!definition.about.is_empty());
            Schedule::new(definition, Path::new("")).unwrap().check_size().unwrap();
        }
    }
}
