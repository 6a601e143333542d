//! Plots the model's test loss and accuracy over time, and marks the times at which an aggregator failed.

use std::collections::BTreeMap;

use maud::{Markup, html};
use schema::rows::Round;

use super::series::Series;
use super::{format_count, titled};
use crate::comparison::Comparison;
use crate::draw::{Area, Figure, Key, LineStyle, Scale, legend, line, n, path, series, text, y_axis};
use crate::points::Datum;
use crate::study::Trial;

/// One round's point on a curve. Its time and value are the medians across the trials that finished the round
/// (the lower middle value if their number is even).
struct Point {
    round: u64,
    time_s: f64,
    value: f64,
}

struct Line {
    label: String,
    style: LineStyle,
    loss: Vec<Point>,
    accuracy: Vec<Point>,
    faults_s: Vec<f64>,
    n: usize,
}

pub(super) fn draw(comparison: &Comparison) -> Option<Figure> {
    let series = Series::all(std::slice::from_ref(comparison), |trial| {
        trial.rounds_finished() > 1 && trial.rounds.iter().any(|row| row.loss.is_some())
    });
    if series.is_empty() {
        return None;
    }

    let lines: Vec<Line> = series.iter().map(line_of).collect();
    let (body, height) = body(&lines);
    Some(Figure {
        id: "learning".into(),
        title: titled("Loss and accuracy over time", comparison),
        caption: caption(&lines),
        how: format!(
            "Means over all of the workers' test examples; medians over {} per line. If a round \
             was evaluated again after a failover, the last evaluation is used. Dashed lines mark \
             the times at which an aggregator failed in the first trial.",
            format_count(lines.iter().map(|line| line.n), "trial")
        ),
        height,
        body,
        points: lines.iter().flat_map(points).collect(),
    })
}

fn points(line: &Line) -> Vec<Datum> {
    let mut points = Vec::new();
    for (quantity, unit, curve) in [("test loss", "", &line.loss), ("accuracy", "percent", &line.accuracy)] {
        points.extend(curve.iter().map(|point| Datum {
            value: point.value,
            samples: line.n,
            ..Datum::new(&line.label, point.time_s, quantity, unit)
        }));
    }
    points
}

fn line_of(series: &Series<'_>) -> Line {
    Line {
        label: series.label.clone(),
        style: series.style.clone(),
        loss: medians(series, |row| row.loss),
        accuracy: medians(series, |row| row.accuracy.map(|share| share * 100.0)),
        faults_s: series
            .trials
            .iter()
            .take(1)
            .flat_map(|trial| trial.aggregator_failovers().map(|fault| seconds(trial, fault.injected_at_ns)))
            .collect(),
        n: series.trials.len(),
    }
}

/// Converts a timestamp to seconds since the first round began.
fn seconds(trial: &Trial, at_ns: u64) -> f64 {
    let start_ns = trial.rounds.iter().map(|row| row.at_ns.saturating_sub(row.round_ns)).min().unwrap_or(0);
    at_ns.saturating_sub(start_ns) as f64 / 1e9
}

fn medians(series: &Series<'_>, pick: fn(&Round) -> Option<f64>) -> Vec<Point> {
    let mut by_round: BTreeMap<u64, Vec<(f64, f64)>> = BTreeMap::new();
    for trial in &series.trials {
        let last: BTreeMap<u64, &Round> = trial.rounds.iter().map(|row| (row.round, row)).collect();
        for (round, row) in last {
            if let Some(value) = pick(row).filter(|value| value.is_finite()) {
                by_round.entry(round).or_default().push((seconds(trial, row.at_ns), value));
            }
        }
    }
    let point = |(round, samples): (u64, Vec<(f64, f64)>)| {
        let [time_s, value] =
            <[Vec<f64>; 2]>::from(samples.into_iter().unzip::<_, _, Vec<_>, Vec<_>>()).map(|mut values| {
                values.sort_by(f64::total_cmp);
                values[(values.len() - 1) / 2]
            });
        Point { round, time_s, value }
    };
    by_round.into_iter().map(point).collect()
}

fn caption(lines: &[Line]) -> String {
    let ends = lines.iter().filter_map(|line| {
        let Point { round, time_s, value } = line.accuracy.last()?;
        Some(format!("{} {value:.1} % (round {round}, {time_s:.1} s)", line.label))
    });
    format!("Final accuracy: {}.", ends.collect::<Vec<_>>().join(", "))
}

fn body(lines: &[Line]) -> (Markup, f64) {
    let keys: Vec<(Key, String)> = lines.iter().map(|line| line.style.key(&line.label)).collect();
    let (legend, top) = legend(&keys, 0.0);
    let left = Area { x: 36.0, y: top + 28.0, w: 320.0, h: 210.0 };
    let right = Area { x: 430.0, ..left };
    let drawn = html! {
        (legend)
        (panel(lines, |line| &line.loss, "test loss", left))
        (panel(lines, |line| &line.accuracy, "accuracy, %", right))
    };
    (drawn, left.bottom() + 40.0)
}

fn panel(lines: &[Line], pick: fn(&Line) -> &Vec<Point>, name: &str, area: Area) -> Markup {
    let values = || lines.iter().flat_map(pick).map(|point| point.value);
    let lo = values().fold(f64::INFINITY, f64::min);
    let hi = values().fold(f64::NEG_INFINITY, f64::max);
    let margin = ((hi - lo) * 0.1).max(hi.abs() * 1e-3);
    let y = Scale::between((lo - margin).max(0.0), hi + margin, area.bottom(), area.y);
    let faults_s = || lines.iter().flat_map(|line| line.faults_s.iter().copied());
    let end_s = lines.iter().flat_map(pick).map(|point| point.time_s).chain(faults_s()).fold(0.0, f64::max);
    let x = Scale::between(0.0, end_s, area.x + 10.0, area.right() - 10.0);
    html! {
        (y_axis(area, &y, name))
        @for tick in x.ticks() { (text(x.at(tick), area.bottom() + 16.0, "middle", "tick", &n(tick))) }
        (text(area.right(), area.bottom() + 32.0, "end", "name", "time, s"))
        @for at in faults_s().map(|time_s| x.at(time_s)) { (line((at, area.y), (at, area.bottom()), "mark")) }
        @for drawn in lines {
            @let points: Vec<(f64, f64)> = pick(drawn).iter().map(|point| (x.at(point.time_s), y.at(point.value))).collect();
            @let marks = html! {
                (path(&points, &drawn.style.stroke))
                @for (point, (at, height)) in pick(drawn).iter().zip(&points) {
                    circle class=(drawn.style.dot) cx=(n(*at)) cy=(n(*height)) r="2.6" {
                        title { (drawn.label) ", round " (point.round) ": " (format!("{:.4}", point.value)) }
                    }
                }
            };
            (series(&drawn.label, &marks))
        }
    }
}
