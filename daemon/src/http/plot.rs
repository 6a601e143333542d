//! Plots a job's metrics by round, as inline SVG. Text and markers are HTML-sized, and only the curves stretch,
//! so that a plot is legible at any width.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use maud::{Html, html};

use crate::jobs::{Failover, MAX_POINTS, MAX_SERIES, Metrics, Series, Source};

pub(super) const STYLE: &str = "
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 22rem), 1fr)); gap: 1.2rem 2rem }
figure { margin: 0; min-width: 0 }
figcaption { font-weight: 600; overflow-wrap: anywhere }
.frame { padding: .8rem 1.5rem 1.8rem 3.8rem }
.frame > svg { display: block; width: 100%; height: 9rem }
svg { overflow: visible }
svg text { fill: currentColor; font-size: 12px; opacity: .75 }
svg path { fill: none; stroke: currentColor; stroke-width: 2; stroke-linecap: round; stroke-linejoin: round; vector-effect: non-scaling-stroke }
svg path.dots { stroke-width: 5 }
.grid { stroke: #8884 }
.failover { stroke: #d33; stroke-width: 1.5; stroke-dasharray: 4 3 }
.legend { list-style: none; margin: 0; padding: 0; font-size: .85rem }
.train { color: #3987e5 } .client_evaluation { color: #c98500 } .server_evaluation { color: #199e70 }
";

/// A series with at most this many points has a dot for each.
const MAX_DOTS: usize = 40;

fn class(source: Source) -> &'static str {
    match source {
        Source::Train => "train",
        Source::ClientEvaluation => "client_evaluation",
        Source::ServerEvaluation => "server_evaluation",
    }
}

/// Formats `value` with at most `digits` significant digits.
fn number(value: f64, digits: usize) -> String {
    let rounded: f64 = format!("{value:.0$e}", digits - 1).parse().unwrap_or(value);
    let rounded = if rounded.is_finite() { rounded } else { value };
    if rounded == 0.0 || (1e-3..1e6).contains(&rounded.abs()) {
        format!("{}", rounded + 0.0)
    } else {
        format!("{rounded:e}")
    }
}

/// A range of values, and the round numbers in it.
struct Axis {
    low: f64,
    high: f64,
    ticks: Vec<f64>,
}

impl Axis {
    /// Covers `low` to `high`, with ticks that are at least `min_step` apart.
    fn new(low: f64, high: f64, min_step: f64) -> Self {
        // Divide first, because the difference of two finite numbers can overflow.
        let least = (high / 5.0 - low / 5.0).max(min_step);
        let power = 10_f64.powf(least.log10().floor());
        let step = [1.0, 2.0, 5.0].map(|factor| factor * power).into_iter().find(|step| *step >= least);
        let step = step.unwrap_or(10.0 * power);
        let ticks = (0..6).map(|index| ((low / step).ceil() + f64::from(index)) * step);
        let mut ticks: Vec<f64> = ticks.filter(|tick| (low..=high).contains(tick)).collect();
        ticks.dedup();
        Self { low, high, ticks: if ticks.is_empty() { vec![low] } else { ticks } }
    }

    /// Returns the position of `value`, from 0 to 100.
    fn percent(&self, value: f64) -> f64 {
        let share = (value / 2.0 - self.low / 2.0) / (self.high / 2.0 - self.low / 2.0);
        if share.is_finite() { 100.0 * share } else { 50.0 }
    }
}

/// Returns the SVG paths of the line of `series` and of its dots. The line has a gap where a value is not finite.
fn paths(series: &Series, x: &Axis, y: &Axis) -> (String, String) {
    let mut line = String::new();
    let mut dots = String::new();
    let points = Vec::from_iter(&series.points);
    for stretch in points.split(|(_, value)| value.is_none()) {
        for (index, (round, value)) in stretch.iter().enumerate() {
            let left = x.percent(**round as f64);
            let top = 100.0 - y.percent(value.unwrap_or_default());
            // Writing into a string does not fail.
            let _ = write!(line, "{}{left:.1} {top:.1}", if index == 0 { 'M' } else { 'L' });
            if points.len() <= MAX_DOTS || stretch.len() == 1 {
                let _ = write!(dots, "M{left:.1} {top:.1}h0");
            }
        }
    }
    (line, dots)
}

fn summary(series: &Series) -> String {
    match series.points.last_key_value() {
        Some((round, Some(last))) => {
            let gap = series.points.iter().find(|(_, value)| value.is_none());
            let gap = gap.map(|(first, _)| format!("; not finite in round {first}")).unwrap_or_default();
            format!("{} in round {round}{gap}", number(*last, 5))
        }
        Some((round, None)) => format!("not finite in round {round}"),
        None => String::new(),
    }
}

fn describe(Failover { round, from, to }: &Failover) -> String {
    format!("from node {from} to node {to} after round {round}")
}

fn plot(name: &str, sources: &BTreeMap<Source, Series>, x: &Axis, failovers: &[Failover]) -> Html {
    let values = || sources.values().flat_map(|series| series.points.values().flatten().copied());
    let range = values().reduce(f64::min).zip(values().reduce(f64::max));
    let y = range.map(|(low, high)| Axis::new(low, high, 0.0));
    let percent = |position: f64| format!("{position:.1}%");

    html! {
        figure {
            figcaption { bdi { (name) } }
            div.frame {
                svg role="img" aria-label={ (name) " by round" } {
                    @for round in &x.ticks {
                        text x=(percent(x.percent(*round))) y="100%" dy="20" text-anchor="middle" { (round) }
                    }
                    @for failover in failovers {
                        @let left = percent(x.percent(failover.round as f64));
                        line.failover x1=(left) x2=(left) y1="0" y2="100%" { title { "Failover " (describe(failover)) } }
                    }
                    @if let Some(y) = &y {
                        @for tick in &y.ticks {
                            @let top = percent(100.0 - y.percent(*tick));
                            line.grid x1="0" x2="100%" y1=(top) y2=(top) {}
                            text x="-8" y=(top) dy="4" text-anchor="end" { (number(*tick, 6)) }
                        }
                        svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                            @for (source, series) in sources {
                                @let (line, dots) = paths(series, x, y);
                                path.(class(*source)) d=(line) {}
                                path.dots.(class(*source)) d=(dots) {}
                            }
                        }
                    }
                }
            }
            ul.legend {
                @for (source, series) in sources {
                    li { span.(class(*source)) { "\u{25cf} " } (source) ": " (summary(series)) }
                }
            }
        }
    }
}

/// Of a list, only the first ten items have a curve. The others have just their last value, for `metrics.csv`.
fn is_plotted(name: &str) -> bool {
    let index = name.strip_suffix(']').and_then(|name| name.rsplit_once('['));
    index.and_then(|(_, index)| index.parse::<usize>().ok()).is_none_or(|index| index < 10)
}

/// Returns one plot for each metric. All have the same axis of rounds.
pub(super) fn render(metrics: &Metrics) -> Html {
    let series = || metrics.series.values().flat_map(BTreeMap::values);
    let rounds = || {
        let measured = series().flat_map(|series| series.points.keys().copied());
        measured.chain(metrics.failovers.iter().map(|failover| failover.round))
    };
    let x = Axis::new(rounds().min().unwrap_or(0) as f64, rounds().max().unwrap_or(0) as f64, 1.0);
    html! {
        @if !metrics.failovers.is_empty() {
            p { "Failovers (dashed lines): " (Vec::from_iter(metrics.failovers.iter().map(describe)).join("; ")) "." }
        }
        @if series().any(|series| series.is_thinned) {
            p { "A curve shows at most " (MAX_POINTS) " of its rounds." }
        }
        @if metrics.has_more {
            p { "Only the first " (MAX_SERIES) " curves are kept." }
        }
        div.plots {
            @for (name, sources) in metrics.series.iter().filter(|(name, _)| is_plotted(name)) {
                (plot(name, sources, &x, &metrics.failovers))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_values_stay_inside_the_plot() {
        let ranges =
            [(0.0, 0.0), (3.0, 3.0), (-f64::MAX, f64::MAX), (0.0, 5e-324), (1.0, 1.0 + f64::EPSILON)];
        for (low, high) in ranges.into_iter().chain([(0.13, 0.91), (-7.0, 1e9)]) {
            let axis = Axis::new(low, high, 0.0);
            let is_inside = |value: &f64| (-0.1..100.1).contains(&axis.percent(*value));
            assert!(axis.ticks.iter().chain(&[low, high]).all(is_inside), "{low} {high}: {:?}", axis.ticks);
        }
        let labels = Axis::new(0.13, 0.91, 0.0).ticks.into_iter().map(|tick| number(tick, 6));
        assert_eq!(Vec::from_iter(labels), ["0.2", "0.4", "0.6", "0.8"]);
    }
}
