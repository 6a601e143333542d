//! Orders the points of a sweep along one of its options.

use schema::experiment::{Point, Setting, show_value};

use crate::axis::Axis;
use crate::comparison::{Comparison, Sweep};

/// Points that differ only in one option.
#[derive(Debug)]
pub(crate) struct Scan<'a> {
    /// `None` if the points only have names. They are then numbered from 0.
    pub(crate) axis: Option<&'a Axis>,
    /// What changes from one stop to the next.
    pub(crate) along: String,
    /// The values of the sweep's other options, such as `delay_ms 5`. May be empty.
    others: String,
    /// At least two, in ascending order.
    pub(crate) stops: Vec<(f64, &'a Comparison<'a>)>,
}

impl<'a> Scan<'a> {
    /// Returns the scans along the numeric option with the most values, one for each combination of the others.
    pub(crate) fn numeric(sweep: &'a Sweep<'a>) -> Vec<Self> {
        let axis = sweep.axes.iter().rev().max_by_key(|axis| axis.sorted_values().len());
        // Drawn points are in line only by chance.
        let Some(axis) = axis.filter(|_| sweep.setting.draws.is_none()) else {
            return Vec::new();
        };

        let mut scans: Vec<Self> = Vec::new();
        for stop in axis.values.iter().copied().zip(&sweep.comparisons).filter(|(_, it)| !it.cells.is_empty())
        {
            let others = others(sweep.setting, &stop.1.point, &axis.option);
            match scans.iter_mut().find(|scan| scan.others == others) {
                Some(scan) => scan.stops.push(stop),
                None => {
                    scans.push(Self { axis: Some(axis), along: axis.name.clone(), others, stops: vec![stop] })
                }
            }
        }

        scans.retain(|scan| scan.stops.len() > 1);
        for scan in &mut scans {
            scan.stops.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        }
        scans
    }

    /// Returns the [numeric](Self::numeric) scans, or else one of all points in the order in which they were written.
    pub(crate) fn all(sweep: &'a Sweep<'a>) -> Vec<Self> {
        let numeric = Self::numeric(sweep);
        let measured = sweep.comparisons.iter().filter(|it| !it.cells.is_empty());
        let stops = Vec::from_iter(measured.enumerate().map(|(index, it)| (index as f64, it)));
        if !numeric.is_empty() || stops.len() < 2 || sweep.setting.draws.is_some() {
            return numeric;
        }

        let Setting { name, scans, .. } = sweep.setting;
        let along = if scans.is_empty() { name.to_lowercase() } else { scans.join(" and ") };
        vec![Self { axis: None, along, others: String::new(), stops }]
    }

    /// Returns a text such as `nodes, with delay_ms 5`.
    pub(crate) fn title(&self) -> String {
        match self.others.as_str() {
            "" => self.along.clone(),
            others => format!("{}, with {others}", self.along),
        }
    }

    /// Names one of the stops, without the option.
    pub(crate) fn name(&self, (value, comparison): (f64, &Comparison)) -> String {
        self.axis.map_or_else(|| comparison.point.name.clone(), |axis| axis.show(value))
    }
}

fn others(setting: &Setting, point: &Point, along: &str) -> String {
    let others = point.options.iter().filter(|(option, _)| *option != along && setting.is_scanned(option));
    Vec::from_iter(others.map(|(option, value)| format!("{option} {}", show_value(value)))).join(", ")
}
