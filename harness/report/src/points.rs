//! The CSV files of a report: the points of each figure, and the values of all tables.

use std::collections::{BTreeMap, BTreeSet};

use schema::experiment::Metric;
use serde::Serialize;

use crate::comparison::{Cell, Sweep};
use crate::metric::{FAILURES, PERFORMANCE, RESOURCES, describe};
use crate::study::Study;

/// The columns that every file has.
pub(crate) const COLUMNS: &str = "series,at,quantity,unit,value,low,high,samples";

/// A row of a report's CSV file.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Datum {
    pub(crate) series: String,
    /// The value on the horizontal axis, or the name of a point.
    pub(crate) at: String,
    pub(crate) quantity: String,
    pub(crate) unit: &'static str,
    pub(crate) value: f64,
    /// The lower bound of the 95 % confidence interval.
    pub(crate) low: Option<f64>,
    pub(crate) high: Option<f64>,
    pub(crate) samples: usize,
    /// The value of each scanned option, by the name of its column.
    #[serde(flatten)]
    pub(crate) coordinates: BTreeMap<String, f64>,
}

impl Datum {
    /// Returns a row without a value.
    pub(crate) fn new(series: &str, at: impl ToString, quantity: &str, unit: &'static str) -> Self {
        Self { series: series.into(), at: at.to_string(), quantity: quantity.into(), unit, ..Self::default() }
    }

    /// Returns the row of `metric` in a cell of the setting `setting`, if it was measured.
    pub(crate) fn of_cell(cell: &Cell, metric: Metric, setting: &str) -> Option<Self> {
        let description = describe(metric);
        let estimate = cell.estimate(metric)?;
        let (low, high) = estimate.bounds().unzip();
        let quantity = description.name.to_owned() + cell.data_mark(metric);
        let labels = Self::at_cell(cell, setting, &quantity, description.unit.name());
        Some(Self { value: estimate.value, low, high, samples: estimate.samples, ..labels })
    }

    /// Returns the rows of `metrics` in a cell, after those of its failures.
    pub(crate) fn with_failures(cell: &Cell, metrics: &[Metric], setting: &str) -> Vec<Self> {
        let costs = metrics.iter().filter(|metric| !FAILURES.contains(metric));
        FAILURES.iter().chain(costs).filter_map(|metric| Self::of_cell(cell, *metric, setting)).collect()
    }

    /// Returns a row of a cell without a value.
    pub(crate) fn at_cell(cell: &Cell, setting: &str, quantity: &str, unit: &'static str) -> Self {
        let at = match cell.trials[0].row.point.as_str() {
            "" => setting.into(),
            point => format!("{setting}: {point}"),
        };
        Self { coordinates: cell.coordinates.clone(), ..Self::new(cell.store, at, quantity, unit) }
    }
}

/// Returns every metric of every cell in `study`.
#[must_use]
pub fn summary(study: &Study) -> Vec<Datum> {
    let metrics = [&PERFORMANCE[..], &RESOURCES].concat();
    let mut rows = Vec::new();
    for experiment in &study.experiments {
        for sweep in Sweep::all(experiment) {
            let setting = format!("{}/{}", experiment.definition.name, sweep.setting.name);
            for cell in sweep.cells() {
                rows.extend(Datum::with_failures(cell, &metrics, &setting));
            }
        }
    }
    rows
}

pub(crate) fn csv(rows: &[Datum]) -> Vec<u8> {
    let axes = BTreeSet::from_iter(rows.iter().flat_map(|row| row.coordinates.keys()).map(String::as_str));
    let mut writer = csv::WriterBuilder::new().has_headers(false).from_writer(Vec::new());
    writer
        .write_record(COLUMNS.split(',').chain(axes.iter().copied()))
        .expect("writing to memory cannot fail");

    for Datum { series, at, quantity, unit, value, low, high, samples, coordinates } in rows {
        let places = Vec::from_iter(axes.iter().map(|axis| coordinates.get(*axis).map(f64::to_string)));
        let names = [series, at, quantity].map(|name| common::cell::escape(name));
        let fields = (names, unit, value, low, high, samples, places);
        writer.serialize(fields).expect("a row has only plain fields");
    }
    writer.into_inner().expect("writing to memory cannot fail")
}
