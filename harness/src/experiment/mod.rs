//! Experiments: many trials defined in a file and recorded, one at a time, in a single results folder.
//!
//! ```text
//!   definition --cells--> options of each cell --clap--> a validated trial each --order--> schedule
//!                                                                                            |
//!   recorder (tables, manifest)  <-- a row per finished trial --  campaign: runs them in order
//! ```
//!
//! A cell is one combination of settings, in the form of a `harness run` command line. The trials, their
//! seeds and their order depend only on the file, so an interrupted experiment can resume where it stopped.

pub mod cells;
pub mod definition;
pub mod manifest;
pub(crate) mod merge;
pub(crate) mod recorder;
mod row;
pub mod shipped;
pub mod tables;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use schema::exit::Usage;
use schema::plan::Trial;
use schema::units::show_ns;

use self::cells::Scheduled;
use self::definition::Definition;
use crate::cli::options::{Level, Options, arguments};
use crate::cli::{Part, RunArgs, run_options};

/// Experiments with more trials than this start only with `--yes`, in case their size is a mistake.
pub const MAX_TRIALS_UNASKED: u64 = 500;
/// Experiments that are estimated to take longer than this start only with `--yes`.
pub const MAX_ESTIMATE_UNASKED_NS: u64 = 4 * 3600 * 1_000_000_000;
/// Maximum number of trials in an experiment, even with `--yes`.
pub const MAX_TRIALS: u64 = 20_000;
/// If combinations of settings are invalid, the error message lists at most this many distinct errors.
const MAX_NAMED: usize = 10;

/// One combination of settings.
#[derive(Debug)]
pub struct Cell {
    pub options: Options,
    /// The run that `options` describe. Its seed is a placeholder, which is replaced for each repetition.
    pub trial: Trial,
    /// Estimated duration of one trial.
    pub estimate_ns: u64,
    /// What was left out of the input files.
    pub warnings: Vec<String>,
}

/// An experiment definition, expanded into its combinations of settings (cells) and the list of trials to
/// run.
#[derive(Debug)]
pub struct Experiment {
    pub definition: Definition,
    pub cells: Vec<Cell>,
    /// The experiment's trials, in the order in which they are run.
    pub schedule: Vec<Scheduled>,
    /// The working directory in which the experiment was started. Relative paths in options are resolved
    /// against this directory.
    pub folder: PathBuf,
}

impl Experiment {
    /// Builds and validates every cell. Relative paths are resolved against `folder`.
    ///
    /// # Errors
    /// Fails if there are too many trials or if cells are invalid (lists the first ten errors).
    pub fn resolve(definition: Definition, folder: &Path) -> Result<Self, Usage> {
        let known = run_options();
        let trials = cells::count(&definition).and_then(|cells| cells.checked_mul(definition.repetitions));
        let trials = trials.filter(|trials| *trials <= MAX_TRIALS).ok_or_else(|| {
            let name = &definition.name;
            Usage(format!("experiment {name}: more than {MAX_TRIALS} trials; split it, or leave factors out"))
        })?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut cells = Vec::new();
        let mut bad: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for options in cells::cells(&definition) {
            let words = arguments(&options);
            match RunArgs::from_arguments(&words, folder).and_then(|args| Ok((args.to_trial(0)?, args))) {
                Ok((trial, RunArgs { warnings, .. })) => {
                    let estimate_ns = trial.estimate_ns(cores);
                    cells.push(Cell { options, trial, estimate_ns, warnings });
                }
                Err(error) => bad.entry(error.to_string()).or_default().push(words.join(" ")),
            }
        }
        if !bad.is_empty() {
            let count: usize = bad.values().map(Vec::len).sum();
            let mut message = format!("experiment {}: {count} of its cells are invalid", definition.name);
            for (error, cells) in bad.iter().take(MAX_NAMED) {
                let others =
                    if cells.len() > 1 { format!(" and {} more", cells.len() - 1) } else { String::new() };
                let _ = write!(message, "\n  cell {}{others}: {error}", cells[0]);
            }
            return Err(Usage(message));
        }
        let factors = |cell: &Cell| row::factors(&cell.trial);
        if cells.windows(2).any(|pair| factors(&pair[0]) != factors(&pair[1])) {
            let name = &definition.name;
            return Err(Usage(format!(
                "experiment {name}: workload: all cells must use the same one; set it in [fixed]"
            )));
        }
        debug_assert!(cells.len() as u64 * definition.repetitions <= trials);
        let options: Vec<Options> = cells.iter().map(|cell| cell.options.clone()).collect();
        let schedule = cells::order(&definition, &options, &known);
        Ok(Self { definition, cells, schedule, folder: folder.to_owned() })
    }

    /// Keeps only the trials that belong to `part`, one machine's share of the experiment. The trials keep
    /// their numbers and seeds. All trials of a repetition belong to the same part, so that stores are always
    /// compared on the same machine.
    ///
    /// # Errors
    /// Fails if there are more parts than repetitions.
    pub fn take(&mut self, part: Part) -> Result<(), Usage> {
        let repetitions = self.definition.repetitions;
        if part.of > repetitions {
            let problem =
                format!("each part needs at least one whole repetition, and there are only {repetitions}");
            let remedy = format!("use at most {repetitions} parts, or more --repetitions");
            return Err(Usage::option("--part", part, problem, remedy));
        }
        self.schedule.retain(|scheduled| part.has(scheduled.repetition));
        Ok(())
    }

    /// Returns the columns of trials.csv.
    #[must_use]
    pub fn columns(&self) -> Vec<String> {
        self.cells.first().map_or_else(Vec::new, |cell| row::columns(&cell.trial, &self.definition.varied()))
    }

    /// Rejects an experiment that is so large that it may be a mistake.
    ///
    /// # Errors
    /// Fails if the number of trials or the estimated time requires `--yes`.
    pub fn check_size(&self) -> Result<(), Usage> {
        let (trials, estimate) = (self.schedule.len() as u64, self.estimate_ns());
        if trials <= MAX_TRIALS_UNASKED && estimate <= MAX_ESTIMATE_UNASKED_NS {
            return Ok(());
        }
        Err(Usage(format!(
            "experiment {}: {trials} trials, about {}; more than {MAX_TRIALS_UNASKED} trials or {} requires --yes",
            self.definition.name,
            show_ns(estimate),
            show_ns(MAX_ESTIMATE_UNASKED_NS),
        )))
    }

    /// Returns the estimated duration of all trials.
    #[must_use]
    pub fn estimate_ns(&self) -> u64 {
        self.schedule.iter().map(|scheduled| self.cells[scheduled.cell].estimate_ns).sum()
    }

    /// Returns the arguments of `harness run` for a trial.
    #[must_use]
    pub fn words(&self, scheduled: &Scheduled) -> Vec<String> {
        let mut words = arguments(&self.cells[scheduled.cell].options);
        words.push(format!("--seed={}", scheduled.seed));
        words
    }

    /// Returns the trial to run for `scheduled`: the settings of its cell, with its seed.
    #[must_use]
    pub fn trial(&self, scheduled: &Scheduled) -> Trial {
        let mut trial = self.cells[scheduled.cell].trial.clone();
        trial.plan.workload.set_seed(scheduled.seed);
        trial
    }

    /// Returns a label for progress output, such as `backend raft, nodes 5`. It lists this trial's values of
    /// the options that the experiment varies.
    #[must_use]
    pub fn label(&self, scheduled: &Scheduled) -> String {
        let options = &self.cells[scheduled.cell].options;
        let varied = self.definition.varied();
        let named = varied.iter().filter_map(|option| match options.get(*option)? {
            Level::All(values) if values.is_empty() => Some(format!("no {option}")),
            level => Some(format!("{option} {level}")),
        });
        named.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<Experiment, Usage> {
        Experiment::resolve(definition::tests::parse(text).unwrap(), Path::new(""))
    }

    #[test]
    fn every_bad_cell_is_named_before_anything_starts() {
        let message = resolve("name = \"x\"\n[factors]\nnodes = [1, 3, 999]\nrounds = [1, \"a\"]")
            .unwrap_err()
            .to_string();
        assert!(message.starts_with("experiment x: 5 of its cells are invalid"), "{message}");
        assert!(message.contains("cell --nodes=1 --rounds=1: --nodes 1: "), "{message}");
        assert!(
            message.contains("cell --nodes=1 --rounds=a and 2 more: invalid value 'a' for '--rounds <N>'"),
            "{message}"
        );
        assert_eq!(message.lines().count(), 4);
    }

    #[test]
    fn workloads_are_not_mixed() {
        let message =
            resolve("name = \"x\"\n[factors]\nworkload = [\"kv\", \"federated\"]").unwrap_err().to_string();
        assert!(message.starts_with("experiment x: workload: all cells must use the same one"), "{message}");
    }

    #[test]
    fn size_is_limited() {
        let text = |repetitions: u64| {
            format!("name = \"x\"\nrepetitions = {repetitions}\n[factors]\nnodes = [3, 4]")
        };
        assert!(resolve(&text(3)).unwrap().check_size().is_ok());
        let message = resolve(&text(300)).unwrap().check_size().unwrap_err().to_string();
        assert!(message.contains("600 trials") && message.contains("--yes"), "{message}");
        assert!(resolve(&text(1_000_000)).unwrap_err().to_string().contains("more than 20000 trials"));
    }

    #[test]
    fn shipped_experiments_are_valid_and_small_enough() {
        for (name, text) in shipped::SHIPPED {
            let definition = Definition::parse(text, name, &run_options()).unwrap();
            assert_eq!(definition.name, name);
            assert!(!definition.about.is_empty());
            Experiment::resolve(definition, Path::new("")).unwrap().check_size().unwrap();
        }
    }
}
