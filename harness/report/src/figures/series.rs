//! Selects the trials of a setting that a figure draws, as one series for each store.

use std::collections::{BTreeMap, BTreeSet};

use schema::experiment::TrialRow;

use crate::comparison::Sweep;
use crate::palette::LineStyle;
use crate::study::Trial;

/// A column of trials.csv that can be the horizontal axis of a figure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Axis {
    Workers,
    Rounds,
    ModelSize,
}

impl Axis {
    /// Returns the axis on which each point of `sweep` has a value of its own.
    pub(super) fn of(sweep: &Sweep) -> Option<Self> {
        let rows: Vec<&TrialRow> =
            sweep.comparisons.iter().filter_map(|it| it.cells.first()?.rows().next()).collect();
        [Self::Workers, Self::Rounds, Self::ModelSize].into_iter().find(|axis| {
            let values: BTreeSet<u64> = rows.iter().filter_map(|row| axis.value(row)).collect();
            values.len() == rows.len()
        })
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Workers => "workers",
            Self::Rounds => "rounds",
            Self::ModelSize => "MB of parameters",
        }
    }

    /// Returns the words for the axis in a sentence.
    pub(super) fn phrase(self) -> &'static str {
        match self {
            Self::Workers => "number of workers",
            Self::Rounds => "number of rounds",
            Self::ModelSize => "size of the model",
        }
    }

    fn value(self, row: &TrialRow) -> Option<u64> {
        match self {
            Self::Workers => row.nodes.checked_sub(1),
            Self::Rounds => row.rounds,
            Self::ModelSize => row.parameter_bytes,
        }
    }
}

/// The trials of one store.
pub(super) struct Series<'a> {
    pub(super) label: &'a str,
    pub(super) style: LineStyle,
    pub(super) trials: Vec<&'a Trial>,
}

impl<'a> Series<'a> {
    /// Returns the series of the trials in `sweep` that are `wanted`. None of them is empty.
    pub(super) fn all(sweep: &Sweep<'a>, wanted: fn(&Trial) -> bool) -> Vec<Self> {
        let of_store = |label: &'a str| {
            let cells = sweep.comparisons.iter().flat_map(|it| &it.cells).filter(|cell| cell.store == label);
            let trials = cells.flat_map(|cell| cell.trials.iter().copied()).filter(|trial| wanted(trial));
            Self { label, style: sweep.palette.style(label), trials: trials.collect() }
        };
        sweep.stores().into_iter().map(of_store).filter(|series| !series.trials.is_empty()).collect()
    }

    /// Groups the trials by their position on `axis`, in ascending order.
    pub(super) fn along(&self, axis: Axis) -> impl Iterator<Item = (f64, Vec<&'a Trial>)> {
        let mut groups: BTreeMap<u64, Vec<&Trial>> = BTreeMap::new();
        for trial in &self.trials {
            groups.entry(axis.value(&trial.row).unwrap_or(0)).or_default().push(trial);
        }

        let unit = if axis == Axis::ModelSize { 1e6 } else { 1.0 };
        groups.into_iter().map(move |(value, trials)| (value as f64 / unit, trials))
    }
}
