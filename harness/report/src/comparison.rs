//! Groups the trials of an experiment by setting, point and store. Tables and figures see trials only through
//! these groups.

use std::collections::{BTreeMap, BTreeSet};

use schema::experiment::{Metric, Point, Setting, Store, TrialOutcome, TrialRow, show_value};
use schema::link::LinkKind;
use schema::plan::Resolved;
use stats::Interval;

use crate::axis::Axis;
use crate::metric::{Unit, counts_jobs, describe, measure};
use crate::palette::Palette;
use crate::study::{Experiment, Trial};

/// Follows a simulated result that real processes do not confirm.
pub(crate) const MISS_MARK: &str = " †";

/// The results of one setting, at each of its points.
#[derive(Debug)]
pub(crate) struct Sweep<'a> {
    pub(crate) setting: &'a Setting,
    pub(crate) comparisons: Vec<Comparison<'a>>,
    /// The scanned options whose values are numbers.
    pub(crate) axes: Vec<Axis>,
    pub(crate) palette: Palette<'a>,
}

/// The results of all stores at one point.
#[derive(Debug)]
pub(crate) struct Comparison<'a> {
    pub(crate) point: Point,
    /// The stores that have trials here and are compared.
    pub(crate) cells: Vec<Cell<'a>>,
    pub(crate) baseline: Option<Cell<'a>>,
    /// The stores that ran without the faults.
    pub(crate) fault_free: Vec<Cell<'a>>,
    /// Whether it was simulated on a kind of link that is not [confirmed](Experiment::confirmed_links). No
    /// conclusion may rest on such a point.
    pub(crate) is_unconfirmed: bool,
}

/// The trials of one store at one point.
#[derive(Debug)]
pub(crate) struct Cell<'a> {
    pub(crate) store: &'a str,
    /// Never empty.
    pub(crate) trials: Vec<&'a Trial>,
    pub(crate) resolved: Option<&'a Resolved>,
    /// The place of its point on each axis of the sweep, by the name of the axis's column.
    pub(crate) coordinates: BTreeMap<String, f64>,
    /// Whether traffic may be missing in this experiment, so that it must not decide a rank.
    pub(crate) partial_traffic: bool,
    /// The baseline's finished trials at the same point, by seed.
    baselines: BTreeMap<u64, &'a TrialRow>,
}

impl<'a> Sweep<'a> {
    pub(crate) fn new(experiment: &'a Experiment, setting: &'a Setting) -> Self {
        let comparisons =
            setting.all_points().into_iter().map(|point| Comparison::new(experiment, setting, point));
        let mut comparisons = Vec::from_iter(comparisons);
        let axes = axes(setting, &comparisons);

        for (index, Comparison { cells, fault_free, .. }) in comparisons.iter_mut().enumerate() {
            for cell in cells.iter_mut().chain(fault_free) {
                cell.coordinates = axes.iter().map(|axis| (axis.column(), axis.values[index])).collect();
            }
        }
        Self { setting, comparisons, axes, palette: Palette::of(experiment) }
    }

    /// Returns the settings of `experiment` that have results.
    pub(crate) fn all(experiment: &'a Experiment) -> Vec<Self> {
        let sweeps = experiment.definition.settings.iter().map(|setting| Self::new(experiment, setting));
        sweeps.filter(|sweep| sweep.cells().next().is_some()).collect()
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = &Cell<'a>> {
        self.comparisons.iter().flat_map(Comparison::shown)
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

fn axes(setting: &Setting, comparisons: &[Comparison]) -> Vec<Axis> {
    let options = BTreeSet::from_iter(comparisons.iter().flat_map(|it| it.point.options.keys()));
    let axis = |option: &String| {
        let written = comparisons.iter().map(|it| it.point.options.get(option).map(show_value));
        let resolved = comparisons
            .iter()
            .map(|it| it.cells.iter().find_map(|cell| cell.resolved?.get(option).map(String::from)));
        let mut axis = Axis::of(option, written.collect(), resolved.collect())?;

        // The author of named points has also named what they vary.
        let is_named = setting.scans.is_empty() && !setting.vary.contains_key(option);
        if is_named {
            axis.name = setting.name.to_lowercase();
        }
        Some(axis)
    };
    options.into_iter().filter(|option| setting.is_scanned(option)).filter_map(axis).collect()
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

        let baselines =
            experiment.definition.baseline().into_iter().flat_map(trials_of).map(|trial| &trial.row);
        let baselines: BTreeMap<_, _> =
            baselines.filter(|row| row.is_completed()).map(|row| (row.seed, row)).collect();
        let resolved =
            experiment.resolved.iter().filter(|it| it.setting == setting.name && it.point == point.name);
        let resolved = Vec::from_iter(resolved);
        let cell_of = |store: &'a Store| {
            let cell = Cell {
                store: &store.name,
                trials: trials_of(store),
                resolved: resolved.iter().find(|it| it.store == store.name).map(|it| &it.resolved),
                coordinates: BTreeMap::new(),
                partial_traffic: experiment.definition.partial_traffic,
                // The baseline's time includes the faults.
                baselines: if store.fault_free { BTreeMap::new() } else { baselines.clone() },
            };
            (!cell.trials.is_empty()).then_some(cell)
        };
        let stores = || experiment.definition.stores.iter();
        let cells = stores().filter(|store| store.is_compared()).filter_map(cell_of).collect();
        let fault_free =
            stores().filter(|store| store.fault_free && !store.baseline).filter_map(cell_of).collect();
        let baseline = experiment.definition.baseline().and_then(cell_of);

        let mut comparison = Self { point, cells, baseline, fault_free, is_unconfirmed: false };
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
        self.with_baseline().find(|cell| cell.store == store)
    }

    pub(crate) fn with_baseline(&self) -> impl Iterator<Item = &Cell<'a>> {
        self.baseline.iter().chain(self.shown())
    }

    /// Returns the cells that tables show: all but the baseline.
    pub(crate) fn shown(&self) -> impl Iterator<Item = &Cell<'a>> {
        self.cells.iter().chain(&self.fault_free)
    }

    /// Returns the cells that are not ranked.
    pub(crate) fn references(&self) -> impl Iterator<Item = &Cell<'a>> {
        self.baseline.iter().chain(&self.fault_free)
    }
}

impl Cell<'_> {
    pub(crate) fn rows(&self) -> impl Iterator<Item = &TrialRow> {
        self.trials.iter().map(|trial| &trial.row)
    }

    /// Returns the number of trials whose job finished.
    pub(crate) fn finished(&self) -> usize {
        self.rows().filter(|row| row.is_completed()).count()
    }

    pub(crate) fn always_finishes(&self) -> bool {
        self.finished() == self.trials.len()
    }

    /// Names this cell among those of its setting.
    pub(crate) fn name(&self) -> String {
        match self.trials[0].row.point.as_str() {
            "" => self.store.into(),
            point => format!("{} ({point})", self.store),
        }
    }

    /// Formats the finished trials, as in `9/10`.
    pub(crate) fn show_finished(&self) -> String {
        format!("{}/{}", self.finished(), self.trials.len())
    }

    /// Returns the number of acknowledged checkpoints that were lost in all trials.
    pub(crate) fn checkpoints_lost(&self) -> u64 {
        self.rows().filter_map(|row| row.checkpoints_lost).fold(0, u64::saturating_add)
    }

    /// Returns whether the store keeps acknowledged checkpoints in a network partition, by design.
    pub(crate) fn is_partition_safe(&self) -> bool {
        self.rows().all(|row| row.partition_safe == Some(true))
    }

    /// Returns how many nodes may fail at once, by design.
    pub(crate) fn tolerated_failures(&self) -> u64 {
        self.rows().filter_map(|row| row.tolerated_losses).min().unwrap_or(0)
    }

    /// Returns the seed and `metric` of each trial that measured it.
    fn samples(&self, metric: Metric) -> impl Iterator<Item = (u64, f64)> {
        self.rows().filter_map(move |row| {
            Some((row.seed, measure(metric, row, self.baselines.get(&row.seed).copied())?))
        })
    }

    /// Returns the lower median of a duration, in nanoseconds, and of the bytes to the target. Returns the total of
    /// the lost checkpoints, and the mean of any other metric.
    pub(crate) fn estimate(&self, metric: Metric) -> Option<Interval> {
        let values: Vec<f64> = self.samples(metric).map(|(_, value)| value).collect();
        match metric {
            _ if counts_jobs(metric) => {
                Interval::of_share(values.iter().filter(|value| **value > 0.0).count(), values.len())
            }
            Metric::CheckpointsLost => Interval::of_total(&values),
            Metric::TimeAdded => Interval::of_mean(&values),
            // A mean would include the rare failovers that the time beside it leaves out.
            Metric::BytesToTarget => Interval::of_median(&values),
            _ if describe(metric).unit == Unit::Nanoseconds => Interval::of_median(&values),
            _ => Interval::of_mean(&values).map(|mean| Interval { low: mean.low.max(0.0), ..mean }),
        }
    }

    /// Returns by what fraction the mean of `metric` exceeds that of `other`, on the seeds that both finished. For
    /// the share of finished jobs and for the accuracy, returns the difference.
    pub(crate) fn change_from(&self, other: &Cell, metric: Metric) -> Option<Interval> {
        if metric == Metric::Finished {
            return Some(self.estimate(metric)?.minus(other.estimate(metric)?));
        }

        let pairs = self.pairs(other, metric);
        if metric == Metric::Accuracy {
            return Interval::of_mean(&Vec::from_iter(pairs.iter().map(|(own, other)| own - other)));
        }

        let change = Interval::of_change(&pairs)?;
        match change.bounds() {
            // A cost cannot fall by more than all of it. Only the added time can be negative.
            Some((low, _)) if metric != Metric::TimeAdded => Some(Interval { low: low.max(-1.0), ..change }),
            _ => Some(change),
        }
    }

    /// Returns by what fraction this store's own traffic changes the total traffic of the job with `other`. The
    /// training's part is held equal, because it depends on the moment of a fault.
    ///
    /// A store can also shift bytes to the training, by its choice of the aggregator. So if the total traffic has
    /// moved the other way, the interval is widened to include zero.
    pub(crate) fn traffic_change_from(&self, other: &Cell) -> Option<Interval> {
        let of_stores = self.pairs(other, Metric::BytesPerRound).into_iter();
        let totals = of_stores.zip(self.pairs(other, Metric::TotalTraffic));
        let adjusted = totals.map(|((own, other), (_, total))| (total - other + own, total));

        let of_store = Interval::of_change(&Vec::from_iter(adjusted))?;
        let of_total = self.change_from(other, Metric::TotalTraffic)?;
        if of_store.value * of_total.value < 0.0
            && let Some((low, high)) = of_store.bounds()
        {
            return Some(Interval { low: low.min(0.0), high: high.max(0.0), ..of_store });
        }
        Some(of_store)
    }

    /// Returns `metric` of this cell and of `other`, for each seed with which both measured it.
    fn pairs(&self, other: &Cell, metric: Metric) -> Vec<(f64, f64)> {
        let of_other: BTreeMap<u64, f64> = other.samples(metric).collect();
        self.samples(metric).filter_map(|(seed, value)| Some((value, *of_other.get(&seed)?))).collect()
    }

    /// Returns the [`estimate`](Self::estimate) without its interval.
    pub(crate) fn value(&self, metric: Metric) -> Option<f64> {
        self.estimate(metric).map(|estimate| estimate.value)
    }

    /// Formats the [`value`](Self::value) with its unit, or a dash if it was not measured.
    pub(crate) fn show(&self, metric: Metric) -> String {
        match self.estimate(metric) {
            None => "-".into(),
            Some(Interval { value, samples, .. }) if counts_jobs(metric) => {
                format!("{:.0} of {samples}", value * samples as f64)
            }
            Some(estimate) => describe(metric).unit.show(estimate.value) + self.data_mark(metric),
        }
    }

    /// Returns whether every job finished, and none lost a checkpoint.
    pub(crate) fn is_flawless(&self) -> bool {
        self.always_finishes() && self.checkpoints_lost() == 0
    }

    /// Returns what must follow a value of `metric`, if that is an accuracy on synthetic data.
    pub(crate) fn data_mark(&self, metric: Metric) -> &'static str {
        let is_synthetic = self.rows().any(|row| row.synthetic_data == Some(true));
        if metric == Metric::Accuracy && is_synthetic { " (synthetic)" } else { "" }
    }
}
