//! The TOML format of an experiment, which docs/RESULTS.md describes. The options in it are validated only
//! when the experiment is about to run.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Not;

use replication::backend::Backend;
use serde::{Deserialize, Serialize};

use super::headline::{Headline, Metric, PLACEHOLDER, Question};
use super::setting::{Options, Point, Setting, Store, show_value, values_of};
use super::trial::TrialOutcome;
use crate::exit::Usage;
use crate::plan::options::is_backend_flag;
use crate::plan::workload::flower::check_recordable;

/// Maximum number of trials in an experiment.
const MAX_TRIALS: u64 = 20_000;
/// Maximum length of an experiment's name, which becomes that of a folder.
const MAX_NAME_BYTES: usize = 100;
/// The common options that mean nothing to a baseline.
const REPLICATION_OPTIONS: [&str; 10] = [
    "payload",
    "replicas",
    "random-holders",
    "delivery",
    "fan-out",
    "compression",
    "fast-failover",
    "voter-grace",
    "min-voters",
    "suitability",
];
/// The options that inject faults, which neither a fault-free store nor a baseline without failover gets.
const FAULT_OPTIONS: [&str; 4] = ["fault", "member", "availability", "availability-speed"];

/// What an experiment runs, and what its report shows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Definition {
    /// Also the name of the results folder: letters, digits, `-` and `_`.
    pub name: String,
    /// The heading of the experiment's chapter in a report, instead of the name.
    pub title: Option<String>,
    pub about: String,
    /// Paragraphs that a report shows before the results.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub background: Vec<String>,
    /// Paragraphs that a report shows after the results. They explain causes, and quote no measurements.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub discussion: Vec<String>,
    /// How the stores are not alike. Reports show these above the results.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<String>,
    /// Seed of the first repetition. Each further one adds 1.
    pub seed: u64,
    pub repetitions: u64,
    /// Whether each trial's folder and tables are kept, besides its row in trials.csv.
    pub details: bool,
    /// Whether a job that does not finish is an ordinary result, rather than a failure of the experiment.
    #[serde(skip_serializing_if = "Not::not")]
    pub expect_failures: bool,
    /// Whether the report ranks the stores.
    #[serde(skip_serializing_if = "Not::not")]
    pub rank: bool,
    /// Whether the trials may miss a part of some store's traffic. Traffic then decides no rank.
    #[serde(skip_serializing_if = "Not::not")]
    pub partial_traffic: bool,
    /// The metrics of the overview table. If empty, the report chooses them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub show: Vec<Metric>,
    pub headline: Option<Headline>,
    /// Options of every trial.
    pub options: Options,
    /// Options from `--set`, which take precedence over all others.
    #[serde(skip_serializing_if = "Options::is_empty")]
    pub overrides: Options,
    pub stores: Vec<Store>,
    pub settings: Vec<Setting>,
}

impl Default for Definition {
    fn default() -> Self {
        Self {
            name: String::new(),
            title: None,
            about: String::new(),
            background: Vec::new(),
            discussion: Vec::new(),
            caveats: Vec::new(),
            seed: 1,
            repetitions: 1,
            details: true,
            expect_failures: false,
            rank: false,
            partial_traffic: false,
            show: Vec::new(),
            headline: None,
            options: Options::new(),
            overrides: Options::new(),
            stores: Vec::new(),
            settings: vec![Setting { name: "Job".into(), ..Setting::default() }],
        }
    }
}

impl Definition {
    /// Parses an experiment file. `origin` names it in errors.
    ///
    /// # Errors
    /// Returns the first syntax error or unknown key, or the error of [`check`](Self::check).
    pub fn parse(text: &str, origin: impl Display) -> Result<Self, Usage> {
        let mut definition: Self = common::text::parse_toml(text).map_err(|mut problem| {
            if problem.ends_with("map, expected a sequence") {
                problem += "; each entry of a list needs double brackets, as in [[settings]] or [[stores]]";
            }
            Usage(format!("{origin}: {problem}"))
        })?;

        let checked = definition.inherit().and_then(|()| definition.check());
        checked.map_err(|error| Usage(format!("{origin}: {error}")))?;
        Ok(definition)
    }

    /// Resolves the `like` of each setting.
    fn inherit(&mut self) -> Result<(), Usage> {
        for index in 0..self.settings.len() {
            let Some(name) = self.settings[index].like.take() else { continue };
            let Some(parent) = self.settings[..index].iter().find(|it| it.name == name).cloned() else {
                return Err(Usage::option("like", name, "unknown setting", "name an earlier one"));
            };

            let setting = &mut self.settings[index];
            for (option, value) in parent.options {
                setting.options.entry(option).or_insert(value);
            }
            if setting.stores.is_empty() {
                setting.stores = parent.stores;
            }
        }
        Ok(())
    }

    /// Checks the size of the experiment and the names in it.
    ///
    /// # Errors
    /// Fails if there are no trials or too many, or if a name is missing, repeated or unknown.
    pub fn check(&self) -> Result<(), Usage> {
        if self.name.is_empty() {
            return Err(Usage(
                "the experiment has no name; begin with a line such as name = \"mine\"".into(),
            ));
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if self.name.len() > MAX_NAME_BYTES || !self.name.chars().all(is_allowed) {
            let remedy = format!("use up to {MAX_NAME_BYTES} letters, digits, - and _");
            return Err(Usage::option("name", &self.name, "not a valid folder name", remedy));
        }
        if self.stores.iter().filter(|store| store.baseline).count() > 1 {
            return Err(Usage("several stores are the baseline; keep one".into()));
        }

        self.check_size()?;
        if !self.stores.iter().any(Store::is_compared) {
            let problem = "every store is the baseline or fault-free";
            return Err(Usage(format!("{problem}; add one to compare with them")));
        }
        self.check_points()?;
        self.check_run_configs()?;
        self.check_names()
    }

    /// Checks even the values that no trial uses, because the whole definition is saved with the results.
    fn check_run_configs(&self) -> Result<(), Usage> {
        let points: Vec<Point> = self.settings.iter().flat_map(Setting::all_points).collect();
        let mut tables = vec![&self.options, &self.overrides];
        tables.extend(self.stores.iter().flat_map(|store| [&store.options, &store.skip]));
        tables.extend(self.settings.iter().map(|setting| &setting.options));
        tables.extend(points.iter().map(|point| &point.options));

        let configs = tables.into_iter().filter_map(|table| table.get("run-config"));
        configs.flat_map(values_of).try_for_each(|option| check_recordable(&option))
    }

    /// Rejects a point whose option `vary` would replace, so that its name would be wrong.
    fn check_points(&self) -> Result<(), Usage> {
        for setting in &self.settings {
            for point in &setting.points {
                if let Some(option) = point.options.keys().find(|option| setting.vary.contains_key(*option)) {
                    let problem = format!("the point {:?} sets it too", setting.label(point));
                    return Err(Usage::option("vary", option, problem, "remove one of them"));
                }
            }
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), Usage> {
        let mut varied = self.settings.iter().flat_map(|setting| &setting.vary);
        if let Some((option, _)) = varied.find(|(_, values)| values.is_empty()) {
            return Err(Usage::option("vary", option, "an empty list", "name a value, or leave it out"));
        }

        let trials = self.settings.iter().map(|it| it.point_count().saturating_mul(self.repetitions_of(it)));
        let per_store =
            if trials.clone().any(|count| count == 0) { 0 } else { trials.fold(0, u64::saturating_add) };
        match per_store.saturating_mul(self.stores.len() as u64) {
            0 => Err(Usage("nothing would be run; give at least one store, setting and repetition".into())),
            1..=MAX_TRIALS => Ok(()),
            _ => Err(Usage(format!("more than {MAX_TRIALS} trials; split the experiment"))),
        }
    }

    fn check_names(&self) -> Result<(), Usage> {
        let stores = unique("store", self.stores.iter().map(|store| store.name.clone()))?;
        unique("setting", self.settings.iter().map(|setting| setting.name.clone()))?;

        for setting in &self.settings {
            unique("point", setting.all_points().iter().map(|point| setting.label(point)))?;
            check_known("store", &setting.stores, &stores)?;
        }
        self.check_headline()
    }

    /// Checks that the headline refers only to stores and points that exist.
    pub(super) fn check_headline(&self) -> Result<(), Usage> {
        let Some(headline) = &self.headline else { return Ok(()) };
        let stores = self.stores.iter().map(|store| store.name.clone()).collect();
        let settings = self.settings.iter().map(|setting| setting.name.clone()).collect();
        let points = self.cells().iter().map(|cell| cell.setting.label(&cell.point)).collect();

        for Question { answer, numbers, .. } in &headline.questions {
            if answer.matches(PLACEHOLDER).count() != numbers.len() {
                return Err(Usage(format!("answer {answer:?}: write one {PLACEHOLDER} for each number")));
            }
            for number in numbers {
                check_known("store", number.against.iter().chain([&number.store]), &stores)?;
                check_known("point", [&number.at], &points)?;
            }
        }
        check_known("store", &headline.stores, &stores)?;
        let Headline { figure, curves, winners, flips, failover, .. } = headline;
        check_known("setting", [figure, curves, winners, flips, failover].into_iter().flatten(), &settings)?;
        check_known("point", headline.columns.iter().map(|column| &column.at), &points)
    }

    /// Returns the number of trials of each cell of `setting`.
    #[must_use]
    pub fn repetitions_of(&self, setting: &Setting) -> u64 {
        setting.repetitions.unwrap_or(self.repetitions)
    }

    /// Returns the number of trials of the whole experiment.
    #[must_use]
    pub fn trial_count(&self) -> u64 {
        self.cells().iter().map(|cell| self.repetitions_of(cell.setting)).sum()
    }

    /// Returns whether the experiment can succeed although a trial has this outcome.
    #[must_use]
    pub fn expects(&self, outcome: TrialOutcome) -> bool {
        match outcome {
            TrialOutcome::Completed => true,
            TrialOutcome::Failed => self.expect_failures,
            TrialOutcome::Error => false,
        }
    }

    /// Returns the store that the others' added time is relative to.
    #[must_use]
    pub fn baseline(&self) -> Option<&Store> {
        self.stores.iter().find(|store| store.baseline)
    }

    /// Returns every store at every point at which it runs, with the options of its trials.
    #[must_use]
    pub fn cells(&self) -> Vec<Cell<'_>> {
        let mut cells = Vec::new();
        for setting in &self.settings {
            for point in setting.all_points() {
                for store in &self.stores {
                    let options = self.options_of(setting, &point, store);
                    if takes_part(store, setting, &options) {
                        cells.push(Cell { setting, point: point.clone(), store, options });
                    }
                }
            }
        }

        cells.chunk_by_mut(Cell::is_beside).for_each(hand_out_flags);
        cells
    }

    fn options_of(&self, setting: &Setting, point: &Point, store: &Store) -> Options {
        // A later table wins.
        let tables = [&self.options, &setting.options, &store.options, &point.options, &self.overrides];
        let mut options: Options = tables.into_iter().flat_map(Options::clone).collect();

        if store.baseline {
            adapt_to_baseline(&mut options, store);
        }
        if store.fault_free {
            options.retain(|option, _| !FAULT_OPTIONS.contains(&option));
        }
        options
    }
}

/// One store at one point of a setting.
#[derive(Debug, Clone)]
pub struct Cell<'a> {
    pub setting: &'a Setting,
    pub point: Point,
    pub store: &'a Store,
    /// All options of its trials, except the seed.
    pub options: Options,
}

impl Cell<'_> {
    /// Returns a name such as `Nodes: 30, Raft`.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}, {}", self.setting.label(&self.point), self.store.name)
    }

    /// Returns whether `other` is at the same point.
    #[must_use]
    pub fn is_beside(&self, other: &Self) -> bool {
        self.setting.name == other.setting.name && self.point.name == other.point.name
    }
}

/// Returns whether the backend that `options` select has the option `flag`.
fn has_flag(options: &Options, flag: &str) -> bool {
    let backend = options.get("backend").and_then(|name| Backend::named(name.as_str()?));
    backend.is_some_and(|backend| backend.description.flags.iter().any(|own| own.name == flag))
}

/// Leaves a backend's option, such as `voters`, to those stores of a point that have it. If none has, it stays, and
/// is refused.
fn hand_out_flags(cells: &mut [Cell]) {
    let of_cell = |Cell { options, .. }: &Cell| {
        Vec::from_iter(options.keys().filter(|option| has_flag(options, option)).cloned())
    };
    let taken: Vec<String> = cells.iter().flat_map(of_cell).collect();

    for Cell { store, options, .. } in cells {
        for flag in &taken {
            if !has_flag(options, flag) && !store.options.contains_key(flag) {
                options.remove(flag);
            }
        }
    }
}

/// Removes whatever is meant for the stores that are compared with `baseline` from `options`.
fn adapt_to_baseline(options: &mut Options, baseline: &Store) {
    let Some(backend) = baseline.options.get("backend") else { return };
    options.insert("backend".into(), backend.clone());

    let Some(own) = backend.as_str().and_then(Backend::named) else { return };
    let is_refused = |option: &str| {
        is_backend_flag(option) && !has_flag(&baseline.options, option)
            || REPLICATION_OPTIONS.contains(&option)
            || FAULT_OPTIONS.contains(&option) && !own.description.elects
    };
    options.retain(|option, _| baseline.options.contains_key(option) || !is_refused(option));
}

fn takes_part(store: &Store, setting: &Setting, options: &Options) -> bool {
    let is_selected = store.baseline || setting.stores.is_empty() || setting.stores.contains(&store.name);
    // Compare text, because the values of `--set` have no type.
    let has = |(option, value): (&String, _)| options.get(option).map(show_value) == Some(show_value(value));
    is_selected && !store.skip.iter().any(has)
}

fn unique(kind: &str, names: impl Iterator<Item = String>) -> Result<BTreeSet<String>, Usage> {
    let mut seen = BTreeSet::new();
    for name in names {
        // A row of trials.csv must fit on one line.
        if name.is_empty() || name.contains(['\r', '\n']) {
            return Err(Usage(format!("every {kind} needs a `name` of one line")));
        }
        if let Some(name) = seen.replace(name) {
            return Err(Usage(format!("another {kind} is already named {name:?}; choose a different name")));
        }
    }
    Ok(seen)
}

fn check_known<'a>(
    kind: &str,
    names: impl IntoIterator<Item = &'a String>,
    known: &BTreeSet<String>,
) -> Result<(), Usage> {
    match names.into_iter().find(|name| !known.contains(*name)) {
        Some(name) => Err(Usage(format!("no {kind} is named {name:?}; use one of {known:?}"))),
        None => Ok(()),
    }
}
