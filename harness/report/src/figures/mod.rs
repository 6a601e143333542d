//! Figures, one kind per file. Each is a pure function of the recorded trials, and draws nothing if there is
//! no data for it.

mod curves;
pub(crate) mod duels;
mod elections;
mod learning;
mod map;
mod price;
mod reelection;
mod series;
mod stores;
mod sweeps;
mod traffic;

pub(crate) use elections::{draw as elections, settings_of};
pub(crate) use map::draw as map;
pub(crate) use price::draw as price;
pub(crate) use stores::draw as stores;

use schema::experiment::Metric;

use crate::comparison::Sweep;
use crate::draw::Figure;
use crate::reference::Reference;
use crate::scan::Scan;
use crate::study::Experiment;

pub(crate) const CONFIDENCE: f64 = 0.95;

/// The metrics that the paper plots, in its figures 3 and 4.
pub(crate) const PAPER_METRICS: [Metric; 2] = [Metric::Recovery, Metric::BytesPerRound];

/// Draws `metric` as the paper does, if it is one of [`PAPER_METRICS`] and the trials' details were kept.
pub(crate) fn as_in_paper(
    experiment: &Experiment,
    sweep: &Sweep,
    metric: Metric,
    reference: &Reference,
) -> Option<Figure> {
    let figure = match metric {
        Metric::Recovery => reelection::draw(sweep, reference),
        Metric::BytesPerRound => traffic::draw(sweep, reference),
        _ => None,
    };
    Some(with_unique_id(experiment, sweep, figure?))
}

/// Draws `metrics` along each of `scans`, which are those of `sweep`.
pub(crate) fn curves(
    experiment: &Experiment,
    sweep: &Sweep,
    scans: &[Scan],
    metrics: &[Metric],
) -> Vec<Figure> {
    let figures = scans.iter().filter_map(|scan| sweeps::draw(sweep, scan, metrics)).zip(1..);
    let figures = figures.map(|(figure, number)| match number {
        1 => figure,
        _ => Figure { id: format!("{}{number}", figure.id), ..figure },
    });
    figures.map(|figure| with_unique_id(experiment, sweep, figure)).collect()
}

/// Draws the accuracy at the last point of `sweep`.
pub(crate) fn accuracy(experiment: &Experiment, sweep: &Sweep) -> Option<Figure> {
    Some(with_unique_id(experiment, sweep, learning::draw(sweep)?))
}

fn with_unique_id(experiment: &Experiment, sweep: &Sweep, figure: Figure) -> Figure {
    let settings = &experiment.definition.settings;
    let suffix = match settings.iter().position(|setting| setting.name == sweep.setting.name) {
        Some(index) if settings.len() > 1 => format!("-{}", index + 1),
        _ => String::new(),
    };
    Figure { id: format!("{}-{}{suffix}", experiment.definition.name, figure.id), ..figure }
}

/// Formats sample counts with their noun: `n = 1 trial`, `n = 3 to 5 trials`.
fn format_count(counts: impl Iterator<Item = usize> + Clone, noun: &str) -> String {
    let fewest = counts.clone().min().unwrap_or(0);
    let most = counts.max().unwrap_or(0);
    if fewest == most {
        format!("n = {}", plural(most, noun))
    } else {
        format!("n = {fewest} to {most} {noun}s")
    }
}

/// Formats a count with its noun: `1 trial`, `2 trials`.
fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
