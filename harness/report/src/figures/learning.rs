//! Plots the model's accuracy against the job's time and against its traffic.

use std::collections::BTreeMap;

use maud::{Html, html};
use schema::experiment::Metric;
use schema::rows::Round;

use super::format_count;
use crate::comparison::{Cell, Sweep};
use crate::draw::{Area, Figure, Scale, Turn, WIDTH, Y_LABELS, legend, n, series, text, y_axis};
use crate::palette::LineStyle;
use crate::points::Datum;

/// The horizontal axes.
const COSTS: [&str; 2] = ["time, s", "traffic, MB"];

/// One round on a curve.
#[derive(Clone, Copy)]
struct Point {
    costs: [f64; COSTS.len()],
    accuracy_percent: f64,
}

impl Point {
    fn of(row: &Round) -> Option<Self> {
        let accuracy = row.accuracy.filter(|accuracy| accuracy.is_finite() && row.counts == Some(true))?;
        Some(Self {
            costs: [row.job_ns? as f64 / 1e9, row.job_bytes? as f64 / 1e6],
            accuracy_percent: 100.0 * accuracy,
        })
    }

    fn mean(samples: &[Self]) -> Self {
        let mean = |of: &dyn Fn(&Self) -> f64| samples.iter().map(of).sum::<f64>() / samples.len() as f64;
        Self {
            costs: std::array::from_fn(|axis| mean(&|point| point.costs[axis])),
            accuracy_percent: mean(&|point| point.accuracy_percent),
        }
    }
}

struct Line<'a> {
    cell: &'a Cell<'a>,
    style: LineStyle,
    /// The point of each trial, by round.
    rounds: BTreeMap<u64, Vec<Point>>,
}

impl<'a> Line<'a> {
    fn of(cell: &'a Cell<'a>, style: LineStyle) -> Self {
        let mut rounds = BTreeMap::<u64, Vec<Point>>::new();
        for row in cell.trials.iter().flat_map(|trial| &trial.rounds) {
            if let Some(point) = Point::of(row) {
                rounds.entry(row.round).or_default().push(point);
            }
        }
        Self { cell, style, rounds }
    }

    fn means(&self) -> impl Iterator<Item = Point> {
        self.rounds.values().map(|samples| Point::mean(samples))
    }

    fn data(&self, mark: &str) -> Vec<Datum> {
        let mut data = Vec::new();
        for (round, samples) in &self.rounds {
            let Point { costs: [time_s, traffic_mb], accuracy_percent } = Point::mean(samples);
            let quantities = [
                (&*format!("accuracy{mark}"), "percent", accuracy_percent),
                ("time", "s", time_s),
                ("traffic", "MB", traffic_mb),
            ];
            data.extend(quantities.map(|(quantity, unit, value)| Datum {
                value,
                samples: samples.len(),
                ..Datum::new(self.cell.store, round, quantity, unit)
            }));
        }
        data
    }
}

pub(super) fn draw(sweep: &Sweep) -> Option<Figure> {
    let comparison = sweep.comparisons.last()?;
    let lines = comparison.with_baseline().map(|cell| Line::of(cell, sweep.palette.style(cell.store)));
    let mut lines = Vec::from_iter(lines);
    lines.retain(|line| line.rounds.len() > 1);
    if lines.is_empty() {
        return None;
    }

    let mark = comparison.with_baseline().map(|cell| cell.data_mark(Metric::Accuracy)).max()?;
    let keys = Vec::from_iter(lines.iter().map(|line| line.style.key(line.cell.store)));
    let (legend, top) = legend(&keys, 0.0);
    let left = Area { x: Y_LABELS, y: top + 32.0, w: WIDTH / 2.0 - Y_LABELS - 8.0, h: 210.0 };
    let right = Area { x: left.x + WIDTH / 2.0, ..left };
    Some(Figure {
        id: "learning".into(),
        title: format!("How does the accuracy{mark} grow with time and traffic?"),
        caption: format!("{}. {}", sweep.setting.label(&comparison.point), sweep.setting.about)
            .trim_end()
            .into(),
        how: format!(
            "Each dot is the model of a round. Means of {} per line. Rounds that a failure \
             has undone are not drawn, but their time and traffic count. Lines that coincide alternate their colours.",
            format_count(lines.iter().map(|line| line.cell.trials.len()), "trial")
        ),
        height: left.bottom() + 40.0,
        body: html! { (legend) (panel(&lines, 0, left)) (panel(&lines, 1, right)) },
        points: lines.iter().flat_map(|line| line.data(mark)).collect(),
    })
}

fn panel(lines: &[Line], axis: usize, area: Area) -> Html {
    let points = || lines.iter().flat_map(Line::means);
    let x = Scale::between(
        0.0,
        points().map(|point| point.costs[axis]).fold(0.0, f64::max),
        area.x,
        area.right() - 10.0,
    );
    let y = Scale::from_zero(
        points().map(|point| point.accuracy_percent).fold(0.0, f64::max),
        area.bottom(),
        area.y,
    );
    let place = |point: Point| (x.at(point.costs[axis]), y.at(point.accuracy_percent));
    let places = Vec::from_iter(lines.iter().map(|line| Vec::from_iter(line.means().map(place))));

    html! {
        (y_axis(area, &y, "Accuracy", |tick| format!("{} %", n(tick))))
        @for tick in x.ticks() { (text(x.at(tick), area.bottom() + 16.0, "middle", "tick", &n(tick))) }
        (text(area.right(), area.bottom() + 32.0, "end", "name", COSTS[axis]))
        @for (index, line) in lines.iter().enumerate() {
            (series(line.cell.store, &marks(&places[index], &line.style, Turn::among(&places, index))))
        }
    }
}

fn marks(places: &[(f64, f64)], style: &LineStyle, turn: Turn) -> Html {
    html! {
        (turn.path(places, &style.stroke))
        @for (number, (x, y)) in places.iter().enumerate() {
            @if turn.has_dot(number) { circle class=(style.dot) cx=(n(*x)) cy=(n(*y)) r="2.6" {} }
        }
    }
}
