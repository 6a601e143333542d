//! Groups the trials of an experiment by setting, point and store. Tables and figures see trials only through
//! these groups, which leave out the withdrawn points.

use schema::experiment::{Metric, Point, Setting, Store, TrialOutcome, TrialRow};
use schema::link::LinkKind;

use crate::metric::{Mean, Unit, describe, measure};
use crate::study::{Experiment, Trial};

/// Follows a simulated result that real processes do not confirm.
pub(crate) const MISS_MARK: &str = " †";

/// The results of one setting, at each of its points.
#[derive(Debug)]
pub struct Sweep<'a> {
    pub setting: &'a Setting,
    pub comparisons: Vec<Comparison<'a>>,
}

/// The results of all stores at one point.
#[derive(Debug)]
pub struct Comparison<'a> {
    pub point: Point,
    /// The stores that have trials here, except the baseline.
    pub cells: Vec<Cell<'a>>,
    /// Whether it was simulated on a kind of link that is not [confirmed](Experiment::confirmed_links). No
    /// conclusion may rest on such a point.
    pub(crate) is_unconfirmed: bool,
}

/// The trials of one store at one point.
#[derive(Debug)]
pub struct Cell<'a> {
    pub store: &'a str,
    /// Never empty.
    pub trials: Vec<&'a Trial>,
    /// The baseline's trials at the same point, if the experiment has a baseline.
    baselines: Option<Vec<&'a Trial>>,
}

impl<'a> Sweep<'a> {
    #[must_use]
    pub fn new(experiment: &'a Experiment, setting: &'a Setting) -> Self {
        let mut points = setting.all_points();
        points.retain(|point| setting.withdrawn.is_none() && point.withdrawn.is_none());

        let comparisons = points.into_iter().map(|point| Comparison::new(experiment, setting, point));
        Self { setting, comparisons: comparisons.collect() }
    }

    /// Returns the settings of `experiment` that have results.
    pub(crate) fn all(experiment: &'a Experiment) -> Vec<Self> {
        let sweeps = experiment.definition.settings.iter().map(|setting| Self::new(experiment, setting));
        sweeps.filter(|sweep| sweep.cells().next().is_some()).collect()
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = &Cell<'a>> {
        self.comparisons.iter().flat_map(|comparison| &comparison.cells)
    }

    /// Returns the names of the stores that have results at any point.
    pub(crate) fn stores(&self) -> Vec<&'a str> {
        let mut stores = Vec::new();
        for cell in self.cells() {
            if !stores.contains(&cell.store) {
                stores.push(cell.store);
            }
        }
        stores
    }
}

impl<'a> Comparison<'a> {
    fn new(experiment: &'a Experiment, setting: &Setting, point: Point) -> Self {
        let is_here = |Trial { row, .. }: &&Trial| {
            row.setting == setting.name && row.point == point.name && row.outcome != TrialOutcome::Error
        };
        let here: Vec<&Trial> = experiment.trials.iter().filter(is_here).collect();
        let trials_of = |store: &Store| -> Vec<&'a Trial> {
            here.iter().copied().filter(|trial| trial.row.store == store.name).collect()
        };

        let baselines = experiment.definition.baseline().map(trials_of);
        let mut cells = Vec::new();
        for store in experiment.definition.stores.iter().filter(|store| !store.baseline) {
            cells.push(Cell { store: &store.name, trials: trials_of(store), baselines: baselines.clone() });
        }
        cells.retain(|cell| !cell.trials.is_empty());

        let mut comparison = Self { point, cells, is_unconfirmed: false };
        if let Some(confirmed) = &experiment.confirmed_links {
            comparison.is_unconfirmed =
                comparison.simulated_link().is_some_and(|kind| !confirmed.contains(&kind));
        }
        comparison
    }

    /// Returns the kind of link, if the trials were simulated.
    pub(crate) fn simulated_link(&self) -> Option<LinkKind> {
        self.cells.iter().flat_map(Cell::rows).find(|row| row.simulated)?.link_kind
    }

    /// Returns what follows the name of this point.
    pub(crate) fn mark(&self) -> &'static str {
        if self.is_unconfirmed { MISS_MARK } else { "" }
    }

    /// Returns whether any store has a value of `metric` here.
    pub(crate) fn has(&self, metric: Metric) -> bool {
        self.cells.iter().any(|cell| cell.value(metric).is_some())
    }

    pub(crate) fn cell(&self, store: &str) -> Option<&Cell<'a>> {
        self.cells.iter().find(|cell| cell.store == store)
    }
}

impl Cell<'_> {
    pub(crate) fn rows(&self) -> impl Iterator<Item = &TrialRow> {
        self.trials.iter().map(|trial| &trial.row)
    }

    /// Returns the number of trials whose job finished.
    #[must_use]
    pub fn finished(&self) -> usize {
        self.rows().filter(|row| row.is_completed()).count()
    }

    pub(crate) fn finished_share(&self) -> f64 {
        self.finished() as f64 / self.trials.len() as f64
    }

    /// Formats the finished trials, as in `9/10`.
    #[must_use]
    pub fn show_finished(&self) -> String {
        format!("{}/{}", self.finished(), self.trials.len())
    }

    /// Returns the number of acknowledged checkpoints that were lost in all trials.
    #[must_use]
    pub fn checkpoints_lost(&self) -> u64 {
        self.rows().filter_map(|row| row.checkpoints_lost).fold(0, u64::saturating_add)
    }

    /// Returns whether the store keeps acknowledged checkpoints in a network partition, by design.
    #[must_use]
    pub fn is_partition_safe(&self) -> bool {
        self.rows().all(|row| row.partition_safe == Some(true))
    }

    /// Returns how many nodes the store can lose at once, by design.
    #[must_use]
    pub fn tolerated_losses(&self) -> u64 {
        self.rows().find_map(|row| row.tolerated_losses).unwrap_or(0)
    }

    /// Returns the seed and `metric` of each finished trial. With a baseline, that must have finished too.
    pub(crate) fn samples(&self, metric: Metric) -> impl Iterator<Item = (u64, f64)> {
        self.rows().filter(|row| row.is_completed()).filter_map(move |row| {
            let is_pair = |other: &&TrialRow| other.is_completed() && other.seed == row.seed;
            let baseline = match &self.baselines {
                Some(trials) => Some(trials.iter().map(|trial| &trial.row).find(is_pair)?),
                None => None,
            };
            Some((row.seed, measure(metric, row, baseline)?))
        })
    }

    /// Returns the values of the [`samples`](Self::samples), in ascending order.
    pub(crate) fn values(&self, metric: Metric) -> Vec<f64> {
        let mut values: Vec<f64> = self.samples(metric).map(|(_, value)| value).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    /// Returns the lower median of a duration, in nanoseconds, or the mean of any other metric.
    #[must_use]
    pub fn value(&self, metric: Metric) -> Option<f64> {
        let values = self.values(metric);
        match describe(metric).unit {
            Unit::Nanoseconds => values.get(values.len().saturating_sub(1) / 2).copied(),
            _ => Mean::of(values).map(|mean| mean.value),
        }
    }

    /// Formats the [`value`](Self::value) with its unit, or a dash if it was not measured.
    #[must_use]
    pub fn show(&self, metric: Metric) -> String {
        self.value(metric).map_or_else(|| "-".into(), |value| describe(metric).unit.show(value))
    }
}
