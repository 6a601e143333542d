//! Figures, one kind per file. Each is a pure function of the recorded trials, and draws nothing if there is
//! no data for it.

mod bars;
mod classes;
mod cost;
mod curves;
mod elections;
mod growth;
mod largest;
mod learning;
mod reelection;
mod stages;
mod traffic;

use std::collections::BTreeMap;

use super::cell::{Facet, link_unit, swept};
use super::draw::{Figure, LineStyle};
use super::reference::Reference;
use super::study::{Experiment, Study, Trial};

pub const CONFIDENCE: f64 = 0.95;
/// Factors that may be the horizontal axis of a figure, in order of preference.
const SWEEPS: [&str; 5] = ["workers", "parameter_bytes", "rounds_planned", "link_value", "voters"];

/// The figures that were drawn for a report, and the kinds of figures that were skipped for lack of data.
#[derive(Debug, Default)]
pub struct Drawn {
    /// Figures by section: the experiment's name, or `elections`.
    pub sections: Vec<(String, Vec<Figure>)>,
    /// Kinds of figures that were left out, and why.
    pub missing: Vec<(String, String)>,
}

/// A kind of figure.
struct Kind {
    name: &'static str,
    /// The data that it needs, which the user is told if it is missing. If empty, the figure is skipped
    /// silently.
    needs: &'static str,
    draw: fn(&Experiment, &Reference) -> Vec<Figure>,
}

const KINDS: [Kind; 7] = [
    Kind {
        name: "re-election time",
        needs: "trials with two or more numbers of workers (or another swept factor) and a fault of the aggregator",
        draw: reelection::draw,
    },
    // Few experiments have data for this figure, so it is skipped without a message.
    Kind { name: "growth", needs: "", draw: growth::draw },
    Kind { name: "traffic per port", needs: "completed trials with capture_totals.csv", draw: traffic::draw },
    Kind { name: "stages of recovery", needs: "trials with a fault of the aggregator", draw: stages::draw },
    Kind {
        name: "loss and accuracy over time",
        needs: "trials of two or more rounds in which workers evaluated",
        draw: learning::draw,
    },
    Kind { name: "bytes by class", needs: "completed trials with traffic.csv", draw: classes::draw },
    Kind { name: "cost per node", needs: "completed trials with nodes.csv", draw: cost::draw },
];

#[must_use]
pub fn draw(study: &Study, reference: &Reference) -> Drawn {
    let mut drawn = Drawn::default();
    for experiment in &study.experiments {
        let mut figures = Vec::new();
        for Kind { name, needs, draw } in KINDS {
            let of_kind = draw(experiment, reference);
            if of_kind.is_empty() && !needs.is_empty() {
                drawn.missing.push((format!("{}: {name}", experiment.name), format!("needs {needs}")));
            }
            figures.extend(of_kind);
        }
        drawn.sections.push((experiment.name.clone(), figures));
    }
    match elections::draw(&study.elections) {
        Some(figure) => drawn.sections.push(("elections".into(), vec![figure])),
        None => drawn.missing.push((
            "distribution of election times".into(),
            "needs a folder made by `harness election`".into(),
        )),
    }
    drawn
}

/// Returns the command that produced an experiment's data, on one line.
pub(super) fn command(experiment: &Experiment) -> String {
    match experiment.provenance.as_slice() {
        [only] => only.command.clone(),
        several => several
            .first()
            .map(|first| format!("{} (and {} more)", first.command, several.len() - 1))
            .unwrap_or_default(),
    }
}

/// Returns a figure's file name without the extension. It consists of the experiment's name, the kind of
/// figure, and a number if there are several figures of that kind.
pub(super) fn id(experiment: &Experiment, kind: &str, index: usize, of: usize) -> String {
    let name: String = experiment
        .name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
        .collect();
    if of > 1 { format!("{name}-{kind}-{}", index + 1) } else { format!("{name}-{kind}") }
}

/// Appends the non-empty `settings` to `title`.
pub(super) fn titled(title: &str, settings: &[&str]) -> String {
    let settings: Vec<&str> = settings.iter().copied().filter(|words| !words.is_empty()).collect();
    if settings.is_empty() { title.to_owned() } else { format!("{title}: {}", settings.join(", ")) }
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

/// Returns the numeric setting that the trials vary, for use as the horizontal axis.
fn sweep(trials: &[&Trial]) -> Option<String> {
    swept(trials, &SWEEPS)
}

pub(super) fn by_number<'a>(trials: &[&'a Trial], factor: &str) -> Vec<(f64, Vec<&'a Trial>)> {
    let mut groups: BTreeMap<u64, Vec<&Trial>> = BTreeMap::new();
    for trial in trials {
        // Factors are non-negative, so their bit patterns sort in numeric order.
        groups.entry(trial.cell.number(factor).unwrap_or(0.0).to_bits()).or_default().push(trial);
    }
    groups.into_iter().map(|(bits, trials)| (f64::from_bits(bits), trials)).collect()
}

/// Groups a folder's elections by their settings.
pub use elections::settings_of;
pub use largest::{Largest, largest};

fn axis_name(factor: &str) -> &str {
    match factor {
        "workers" => "workers",
        "parameter_bytes" => "MB of parameters",
        "rounds_planned" => "rounds",
        other => other,
    }
}

/// Returns the axis label for a factor. A link setting is labelled with its unit.
fn axis_of(factor: &str, facet: &Facet<'_>) -> String {
    let cell = facet.series.first().and_then(|series| series.trials.first()).map(|trial| &trial.cell);
    match cell.filter(|_| factor == "link_value") {
        Some(cell) => link_unit(cell.get("link")).to_owned(),
        None => factor.to_owned(),
    }
}

/// Returns the suffix of the CSS classes that colour `backend`. A backend that has no colour in figure.css
/// gets that of the text.
fn colour_of(backend: &str) -> &str {
    if include_str!("../figure.css").contains(&format!(".s-{backend}{{")) { backend } else { "prototype" }
}

/// Returns the CSS classes for the line and for the dots of a series.
pub(super) fn line_style(backend: &str, digest: bool) -> LineStyle {
    let backend = colour_of(backend);
    if digest {
        LineStyle { stroke: format!("line dashed s-{backend}"), dot: format!("hollow s-{backend}") }
    } else {
        LineStyle { stroke: format!("line s-{backend}"), dot: format!("f-{backend}") }
    }
}

/// Formats sample counts with their noun: `n = 1 trial`, `n = 3 to 5 trials`.
pub(super) fn format_count(counts: impl Iterator<Item = usize> + Clone, noun: &str) -> String {
    let (fewest, most) = (counts.clone().min().unwrap_or(0), counts.max().unwrap_or(0));
    if fewest == most {
        format!("n = {}", plural(most, noun))
    } else {
        format!("n = {fewest} to {most} {noun}s")
    }
}

/// Formats a count with its noun: `1 trial`, `2 trials`.
pub(super) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
