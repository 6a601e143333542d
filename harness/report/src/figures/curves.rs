//! Draws line charts side by side. For each series, the samples are drawn as dots, and a line connects their
//! medians, which are shown with confidence intervals.

use maud::{Html, html};
use stats::{Estimate, estimate};

use super::CONFIDENCE;
use crate::draw::{
    Area, Key, Scale, WIDTH, Y_LABELS, legend, line, n, path, series, text, text_width, y_axis,
};
use crate::metric::Unit;
use crate::palette::LineStyle;
use crate::points::Datum;

/// Height of a panel.
const HEIGHT: f64 = 230.0;

/// A panel's title, axis and value format.
pub(super) struct Panel {
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    pub(super) is_logarithmic: bool,
    /// A horizontal reference line: its value, and its label.
    pub(super) mark: Option<(f64, &'static str)>,
}

/// The data of one series. `points` has an entry for each x value, with one list of samples per panel.
pub(super) struct Curve {
    pub(super) label: String,
    pub(super) style: LineStyle,
    pub(super) points: Vec<(f64, Vec<Vec<u64>>)>,
}

impl Curve {
    fn samples(&self, panel: usize) -> impl Iterator<Item = u64> {
        self.points.iter().flat_map(move |(_, samples)| samples[panel].iter().copied())
    }
}

/// Draws `panels` side by side below a legend. Returns the drawing and its height.
pub(super) fn body(curves: &[Curve], panels: &[Panel], axis_name: &str) -> (Html, f64) {
    let keys: Vec<(Key, String)> = curves.iter().map(|curve| curve.style.key(&curve.label)).collect();
    let (legend, top) = legend(&keys, 0.0);
    let (lo, hi) = extent(curves);
    // Use a logarithmic axis for values that span orders of magnitude, such as sizes.
    let wide = lo > 0.0 && hi / lo > 30.0;
    let width = WIDTH / panels.len() as f64;
    let drawn = panels.iter().enumerate().map(|(index, panel)| {
        let area =
            Area { x: Y_LABELS + width * index as f64, y: top + 32.0, w: width - Y_LABELS - 8.0, h: HEIGHT };
        let from = area.x + 12.0;
        let to = area.right() - 12.0;
        let x = if wide { Scale::logarithmic(lo, hi, from, to) } else { Scale::between(lo, hi, from, to) };
        draw(curves, (index, panel), area, x, axis_name)
    });
    let drawn = html! { (legend) @for panel in drawn { (panel) } };
    (drawn, top + 32.0 + HEIGHT + 40.0)
}

/// Returns the medians that [`body`] draws.
pub(super) fn points(curves: &[Curve], panels: &[Panel]) -> Vec<Datum> {
    let mut points = Vec::new();
    for curve in curves {
        for (number, samples) in &curve.points {
            for (panel, samples) in panels.iter().zip(samples) {
                points.extend(estimate(samples, CONFIDENCE).map(|estimate| Datum {
                    value: estimate.median as f64,
                    low: Some(estimate.lo as f64),
                    high: Some(estimate.hi as f64),
                    samples: estimate.n,
                    ..Datum::new(&curve.label, number, panel.title, panel.unit.name())
                }));
            }
        }
    }
    points
}

fn extent(curves: &[Curve]) -> (f64, f64) {
    let numbers = curves.iter().flat_map(|curve| curve.points.iter().map(|(number, _)| *number));
    numbers.fold((f64::INFINITY, f64::NEG_INFINITY), |(lo, hi), number| (lo.min(number), hi.max(number)))
}

/// Returns the measured values if their labels fit, because a round number may lie between two counts.
fn ticks(curves: &[Curve], x: &Scale) -> Vec<f64> {
    let mut numbers =
        Vec::from_iter(curves.iter().flat_map(|curve| &curve.points).map(|(number, _)| *number));
    numbers.sort_by(f64::total_cmp);
    numbers.dedup();

    let has_room = numbers.windows(2).all(|pair| x.at(pair[1]) - x.at(pair[0]) >= text_width(&n(pair[1])));
    if has_room { numbers } else { x.ticks() }
}

fn height_scale(curves: &[Curve], (index, panel): (usize, &Panel), area: Area) -> Scale {
    let samples = curves.iter().flat_map(|curve| curve.samples(index)).map(|raw| raw as f64);
    if panel.is_logarithmic {
        return Scale::around(samples, area.bottom(), area.y);
    }

    let highest = samples.fold(panel.mark.map_or(0.0, |(at, _)| at), f64::max);
    Scale::from_zero(highest, area.bottom(), area.y)
}

fn draw(curves: &[Curve], place: (usize, &Panel), area: Area, x: Scale, axis_name: &str) -> Html {
    let (_, panel) = place;
    let y = height_scale(curves, place, area);
    html! {
        (y_axis(area, &y, panel.title, |tick| panel.unit.show_tick(tick)))
        @for tick in ticks(curves, &x) { (text(x.at(tick), area.bottom() + 16.0, "middle", "tick", &n(tick))) }
        (text(area.right(), area.bottom() + 32.0, "end", "name", axis_name))
        @if let Some((at, _)) = panel.mark {
            (line((area.x, y.at(at)), (area.right(), y.at(at)), "mark"))
        }
        @for (index, curve) in curves.iter().enumerate() {
            // Offset the series, so that equal values do not hide each other.
            @let aside = (index as f64 - (curves.len() as f64 - 1.0) / 2.0) * 2.2;
            (series(&curve.label, &marks(curve, place, aside, &x, &y)))
        }
        @if let Some((at, words)) = panel.mark {
            (text(area.right(), y.at(at) + 13.0, "end", "small halo", words))
        }
    }
}

fn marks(curve: &Curve, (index, panel): (usize, &Panel), aside: f64, x: &Scale, y: &Scale) -> Html {
    let value = |raw: u64| raw as f64;
    let show = |raw: u64| panel.unit.show(value(raw));
    let medians: Vec<(f64, Estimate)> = curve
        .points
        .iter()
        .filter_map(|(number, samples)| Some((x.at(*number) + aside, estimate(&samples[index], CONFIDENCE)?)))
        .filter(|(_, median)| y.has(value(median.lo)))
        .collect();
    let joined: Vec<(f64, f64)> =
        medians.iter().map(|(at, median)| (*at, y.at(value(median.median)))).collect();
    let stroke = curve.style.whisker();
    html! {
        @for (number, samples) in &curve.points {
            @for sample in samples[index].iter().filter(|sample| y.has(value(**sample))) {
                circle class={ "sample " (curve.style.dot) } cx=(n(x.at(*number) + aside)) cy=(n(y.at(value(*sample)))) r="1.6" {}
            }
        }
        (path(&joined, &curve.style.stroke))
        @for (at, median) in &medians {
            (line((*at, y.at(value(median.lo))), (*at, y.at(value(median.hi))), &stroke))
            circle class=(curve.style.dot) cx=(n(*at)) cy=(n(y.at(value(median.median)))) r="3.2" {
                title { (curve.label) ": " (show(median.median)) " (" (show(median.lo)) " to " (show(median.hi)) ", n = " (median.n) ")" }
            }
        }
    }
}
