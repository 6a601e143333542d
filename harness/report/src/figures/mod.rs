//! Figures, one kind per file. Each is a pure function of the recorded trials, and draws nothing if there is
//! no data for it.

mod bars;
mod curves;
mod elections;
mod learning;
mod map;
mod reelection;
mod series;
mod stages;
mod stores;
mod sweeps;
mod traffic;

pub(crate) use elections::{draw as elections, settings_of};
pub(crate) use map::draw as map;
pub(crate) use stores::draw as stores;

use schema::experiment::Metric;

use crate::comparison::{Comparison, Sweep};
use crate::draw::{Figure, LineStyle};
use crate::reference::Reference;
use crate::scan::Scan;
use crate::study::Experiment;

pub(crate) const CONFIDENCE: f64 = 0.95;

/// Returns the figures for which one setting has data. Those without an axis for its points show the last.
pub(crate) fn of_sweep(experiment: &Experiment, sweep: &Sweep, reference: &Reference) -> Vec<Figure> {
    let last = sweep.comparisons.last();
    let figures = [
        reelection::draw(sweep, reference),
        last.and_then(stages::draw),
        last.and_then(learning::draw),
        traffic::draw(sweep, reference),
    ];

    figures.into_iter().flatten().map(|figure| with_unique_id(experiment, sweep, figure)).collect()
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
    let figure = learning::draw(sweep.comparisons.last()?)?;
    let title = format!("{}: {}", figure.title, sweep.setting.name);
    Some(with_unique_id(experiment, sweep, Figure { title, ..figure }))
}

fn with_unique_id(experiment: &Experiment, sweep: &Sweep, figure: Figure) -> Figure {
    let settings = &experiment.definition.settings;
    let suffix = match settings.iter().position(|setting| setting.name == sweep.setting.name) {
        Some(index) if settings.len() > 1 => format!("-{}", index + 1),
        _ => String::new(),
    };
    Figure { id: format!("{}-{}{suffix}", experiment.definition.name, figure.id), ..figure }
}

/// Appends the name of the point, if it has one, to `title`.
fn titled(title: &str, comparison: &Comparison) -> String {
    match comparison.point.name.as_str() {
        "" => title.into(),
        point => format!("{title} ({point})"),
    }
}

/// Formats the range of `values` with their labels: `984 ms (gossip) to 1.36 s (raft)`.
fn format_range(values: &[(&str, u64)], show: impl Fn(u64) -> String) -> String {
    range_with(values, show, |least, greatest| format!("{least} to {greatest}"))
}

/// Like [`format_range`], but `join` combines the two ends if they differ.
fn range_with(
    values: &[(&str, u64)],
    show: impl Fn(u64) -> String,
    join: fn(&str, &str) -> String,
) -> String {
    let least = values.iter().min_by_key(|(_, value)| *value);
    let greatest = values.iter().max_by_key(|(_, value)| *value);
    match least.zip(greatest) {
        None => "unknown".into(),
        Some((least, greatest)) if least.1 == greatest.1 => format!("{} ({})", show(least.1), least.0),
        Some((least, greatest)) => join(
            &format!("{} ({})", show(least.1), least.0),
            &format!("{} ({})", show(greatest.1), greatest.0),
        ),
    }
}

/// Returns the suffix of the CSS classes that colour `backend`. A backend that has no colour in figure.css
/// gets a shared one.
fn colour_of(backend: &str) -> &str {
    if include_str!("../figure.css").contains(&format!(".s-{backend}{{")) { backend } else { "other" }
}

/// Returns the CSS classes for the line and for the dots of a series.
fn line_style(backend: &str, is_dashed: bool) -> LineStyle {
    let backend = colour_of(backend);
    if is_dashed {
        LineStyle { stroke: format!("line dashed s-{backend}"), dot: format!("hollow s-{backend}") }
    } else {
        LineStyle { stroke: format!("line s-{backend}"), dot: format!("f-{backend}") }
    }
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
