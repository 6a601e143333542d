//! Draws line charts side by side. For each series, the samples are drawn as dots, and a line connects their
//! medians, which are shown with confidence intervals.

use maud::{Markup, html};
use stats::{Estimate, estimate, median};

use super::{CONFIDENCE, format_range};
use crate::draw::{Area, Key, LineStyle, Scale, legend, line, n, path, series, text, y_axis};
use crate::points::Datum;

/// Height of a panel.
const HEIGHT: f64 = 230.0;

/// A panel's title, axis and value format.
pub(super) struct Panel {
    pub(super) title: &'static str,
    /// Label of the vertical axis.
    pub(super) counts: &'static str,
    /// Divisor that converts samples to the unit of the axis, such as 1e9 for nanoseconds shown as seconds.
    pub(super) unit: f64,
    pub(super) show: fn(u64) -> String,
    /// A horizontal reference line: its value in the axis's unit, and its label.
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

/// Returns the largest x value of any curve.
pub(super) fn greatest(curves: &[Curve]) -> f64 {
    curves.iter().filter_map(|curve| curve.points.last()).map(|(number, _)| *number).fold(0.0, f64::max)
}

/// Describes the lowest and the highest median of the curves at the largest x value of one panel, such as
/// `984 ms (gossip) to 1.36 s (raft)`.
pub(super) fn at_greatest(curves: &[Curve], panel: usize, show: fn(u64) -> String) -> String {
    let greatest = greatest(curves);
    let at_greatest = |curve: &Curve| {
        let (number, samples) = curve.points.last()?;
        median(&samples[panel]).filter(|_| (number - greatest).abs() < f64::EPSILON)
    };
    let medians: Vec<(&str, u64)> =
        curves.iter().filter_map(|curve| Some((curve.label.as_str(), at_greatest(curve)?))).collect();
    format_range(&medians, show)
}

/// Draws up to three panels side by side below a legend. Returns the drawing and its height.
pub(super) fn body(curves: &[Curve], panels: &[Panel], axis_name: &str) -> (Markup, f64) {
    let keys: Vec<(Key, String)> = curves.iter().map(|curve| curve.style.key(&curve.label)).collect();
    let (legend, top) = legend(&keys, 0.0);
    let (lo, hi) = extent(curves);
    // Use a logarithmic axis for values that span orders of magnitude, such as sizes.
    let wide = lo > 0.0 && hi / lo > 30.0;
    let drawn = panels.iter().enumerate().map(|(index, panel)| {
        let area = Area { x: 30.0 + 255.0 * index as f64, y: top + 42.0, w: 205.0, h: HEIGHT };
        let from = area.x + 12.0;
        let to = area.right() - 12.0;
        let x = if wide { Scale::logarithmic(lo, hi, from, to) } else { Scale::between(lo, hi, from, to) };
        draw(curves, (index, panel), area, x, axis_name)
    });
    let drawn = html! { (legend) @for panel in drawn { (panel) } };
    (drawn, top + 42.0 + HEIGHT + 40.0)
}

/// Returns the medians that [`body`] draws, whose samples are in `unit`.
pub(super) fn points(curves: &[Curve], panels: &[Panel], unit: &'static str) -> Vec<Datum> {
    let mut points = Vec::new();
    for curve in curves {
        for (number, samples) in &curve.points {
            for (panel, samples) in panels.iter().zip(samples) {
                points.extend(estimate(samples, CONFIDENCE).map(|estimate| Datum {
                    value: estimate.median as f64,
                    low: Some(estimate.lo as f64),
                    high: Some(estimate.hi as f64),
                    samples: estimate.n,
                    ..Datum::new(&curve.label, number, panel.title, unit)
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

fn height_scale(curves: &[Curve], (index, panel): (usize, &Panel), area: Area) -> Scale {
    let samples = curves.iter().flat_map(|curve| curve.samples(index)).map(|raw| raw as f64 / panel.unit);
    let highest = samples.fold(panel.mark.map_or(0.0, |(at, _)| at), f64::max);
    Scale::from_zero(highest, area.bottom(), area.y)
}

fn draw(curves: &[Curve], place: (usize, &Panel), area: Area, x: Scale, axis_name: &str) -> Markup {
    let (_, panel) = place;
    let y = height_scale(curves, place, area);
    html! {
        (text(area.x - 28.0, area.y - 25.0, "start", "strong", panel.title))
        (y_axis(area, &y, panel.counts))
        @for tick in x.ticks() { (text(x.at(tick), area.bottom() + 16.0, "middle", "tick", &n(tick))) }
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

fn marks(curve: &Curve, (index, panel): (usize, &Panel), aside: f64, x: &Scale, y: &Scale) -> Markup {
    let value = |raw: u64| raw as f64 / panel.unit;
    let medians: Vec<(f64, Estimate)> = curve
        .points
        .iter()
        .filter_map(|(number, samples)| Some((x.at(*number) + aside, estimate(&samples[index], CONFIDENCE)?)))
        .collect();
    let joined: Vec<(f64, f64)> =
        medians.iter().map(|(at, median)| (*at, y.at(value(median.median)))).collect();
    let stroke = curve.style.whisker();
    html! {
        @for (number, samples) in &curve.points {
            @for sample in &samples[index] {
                circle class={ "sample " (curve.style.dot) } cx=(n(x.at(*number) + aside)) cy=(n(y.at(value(*sample)))) r="1.6" {}
            }
        }
        (path(&joined, &curve.style.stroke))
        @for (at, median) in &medians {
            (line((*at, y.at(value(median.lo))), (*at, y.at(value(median.hi))), &stroke))
            circle class=(curve.style.dot) cx=(n(*at)) cy=(n(y.at(value(median.median)))) r="3.2" {
                title { (curve.label) ": " ((panel.show)(median.median)) " (" ((panel.show)(median.lo)) " to " ((panel.show)(median.hi)) ", n = " (median.n) ")" }
            }
        }
    }
}
