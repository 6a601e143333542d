//! Plots the recovery time after an aggregator failure as a stacked bar, with one part per stage of the
//! failover. The parts are computed from the median time at which each stage ended.

use maud::Markup;
use schema::rows::STAGES;
use schema::units::show_ns;
use stats::median;

use super::bars::{Bar, Part, stacked};
use super::series::Series;
use super::{format_count, format_range, titled};
use crate::comparison::Comparison;
use crate::draw::{Figure, Key};
use crate::points::Datum;
use crate::study::Trial;

/// The data of one bar: the median time from the fault to the end of each recovery stage, in the order of
/// [`STAGES`].
struct Row {
    label: String,
    medians: [Option<u64>; STAGES.len()],
    n: usize,
}

pub(super) fn draw(comparison: &Comparison) -> Option<Figure> {
    let series = Series::all(std::slice::from_ref(comparison), Trial::has_failover);
    if series.is_empty() {
        return None;
    }

    let rows: Vec<Row> = series.iter().map(row_of).collect();
    let (body, height) = body(&rows);
    Some(Figure {
        id: "stages".into(),
        title: titled("Stages of recovery", comparison),
        caption: caption(&rows),
        how: format!(
            "Each boundary is the median time from the fault to a stage: the first survivor suspects \
             the aggregator, a new aggregator is elected, all survivors agree, the parameters are \
             restored, the first worker is accepted, the first checkpoint is acknowledged. The new \
             aggregator may restore the parameters before all survivors agree; a stage that ends before \
             the previous one has no width. {} per bar.",
            format_count(rows.iter().map(|row| row.n), "aggregator failover")
        ),
        height,
        body,
        points: rows.iter().flat_map(points).collect(),
    })
}

fn points(row: &Row) -> impl Iterator<Item = Datum> {
    STAGES.iter().zip(row.medians).filter_map(|(stage, median_ns)| {
        let labels = Datum::new(&row.label, stage, "time since the fault", "ns");
        Some(Datum { value: median_ns? as f64, samples: row.n, ..labels })
    })
}

fn row_of(series: &Series<'_>) -> Row {
    let rows: Vec<_> = series.trials.iter().flat_map(|trial| trial.aggregator_failovers()).collect();
    let mut medians = [None; STAGES.len()];
    for (stage, slot) in medians.iter_mut().enumerate() {
        let values: Vec<u64> = rows.iter().filter_map(|row| row.stages_ns()[stage]).collect();
        *slot = median(&values);
    }
    Row { label: series.label.clone(), medians, n: rows.len() }
}

fn caption(rows: &[Row]) -> String {
    let stage = |index: usize| {
        let values: Vec<(&str, u64)> =
            rows.iter().filter_map(|row| Some((row.label.as_str(), row.medians[index]?))).collect();
        format_range(&values, show_ns)
    };
    format!(
        "The aggregator is suspected after {}; the job is resumed after {}.",
        stage(0),
        stage(STAGES.len() - 1)
    )
}

fn body(rows: &[Row]) -> (Markup, f64) {
    let keys: Vec<(Key, String)> = STAGES
        .iter()
        .enumerate()
        .map(|(index, stage)| (Key::Box(colour(index)), format!("until {stage}")))
        .collect();
    let bars: Vec<Bar> = rows.iter().map(bar).collect();
    stacked(&bars, &keys, "seconds after the fault")
}

fn colour(stage: usize) -> String {
    format!("f-step{}", stage + 1)
}

/// Builds a bar with one part per recovery stage. A stage gets no part if it was not measured, or if its
/// median end time is not later than that of the earlier stages.
fn bar(row: &Row) -> Bar {
    let mut reached_ns = 0;
    let mut parts = Vec::new();
    for (stage, median) in row.medians.iter().enumerate() {
        let Some(until_ns) = median.filter(|until_ns| *until_ns > reached_ns) else { continue };
        parts.push(Part {
            class: colour(stage),
            hint: format!("{}: {} after {}", row.label, STAGES[stage], show_ns(until_ns)),
            length: (until_ns - reached_ns) as f64 / 1e9,
        });
        reached_ns = until_ns;
    }
    Bar { label: row.label.clone(), parts, end: show_ns(reached_ns) }
}
