//! Compares the simulator with real processes, wherever an experiment has run the same point both ways.

use std::collections::BTreeSet;

use schema::experiment::{Metric, Options, Point};
use schema::link::LinkKind;

use crate::block::{Block, Table};
use crate::comparison::{Comparison, MISS_MARK, Sweep};
use crate::metric::describe;
use crate::study::Experiment;

/// How far a simulated value may be from the real one, as a share of the latter.
const TOLERANCE: f64 = 0.25;
const METRICS: [Metric; 2] = [Metric::Put, Metric::BytesPerRound];
const PLACEMENT: &str = "placement";

/// One point, simulated and real.
struct Pair<'a> {
    label: String,
    kind: LinkKind,
    simulated: &'a Comparison<'a>,
    real: &'a Comparison<'a>,
}

/// One quantity of a [`Pair`].
struct Check {
    name: String,
    /// Simulated divided by real. `None` if no trial finished on one side.
    quotient: Option<f64>,
    /// Both values as text; may be empty.
    values: String,
}

impl Check {
    fn misses(&self) -> bool {
        !self.quotient.is_some_and(|quotient| (quotient - 1.0).abs() <= TOLERANCE)
    }

    fn show(&self) -> String {
        let quotient = self.quotient.map_or("-".into(), |quotient| format!("{quotient:.2}"));
        let mark = if self.misses() { MISS_MARK } else { "" };
        format!("{quotient}{mark}\n{}", self.values).trim_end().into()
    }
}

impl Pair<'_> {
    /// Checks `metric` for each store, and for the ratio of the first store to each other one.
    fn checks(&self, metric: Metric) -> Vec<Check> {
        let divide = |a: Option<f64>, b: Option<f64>| Some(a? / b?);
        let mut checks = Vec::new();
        for simulated in &self.simulated.cells {
            let Some(real) = self.real.cell(simulated.store) else { continue };
            checks.push(Check {
                name: simulated.store.into(),
                quotient: divide(simulated.value(metric), real.value(metric)),
                values: format!("{} / {}", simulated.show(metric), real.show(metric)),
            });
        }

        for other in 1..checks.len() {
            checks.push(Check {
                name: format!("{} : {}", checks[0].name, checks[other].name),
                quotient: divide(checks[0].quotient, checks[other].quotient),
                values: String::new(),
            });
        }
        checks
    }

    fn misses(&self) -> bool {
        METRICS.into_iter().flat_map(|metric| self.checks(metric)).any(|check| check.misses())
    }
}

fn without_placement(point: &Point) -> Options {
    let mut options = point.options.clone();
    options.remove(PLACEMENT);
    options
}

fn pairs<'a>(sweeps: &'a [Sweep<'a>]) -> Vec<Pair<'a>> {
    let mut pairs = Vec::new();
    for sweep in sweeps {
        for simulated in &sweep.comparisons {
            let Some(kind) = simulated.simulated_link() else { continue };
            let is_twin = |other: &&Comparison| {
                let is_real = !other.cells.is_empty() && other.simulated_link().is_none();
                is_real && without_placement(&other.point) == without_placement(&simulated.point)
            };
            let Some(real) = sweep.comparisons.iter().find(is_twin) else { continue };

            let words = simulated.point.name.split(", ").filter(|word| !word.starts_with(PLACEMENT));
            let point = Point { name: words.collect::<Vec<_>>().join(", "), ..Point::default() };
            pairs.push(Pair { label: sweep.setting.label(&point), kind, simulated, real });
        }
    }
    pairs
}

/// Tells the other `experiments` on which kinds of link the simulator agreed with real processes at every point.
pub(crate) fn confirm_links(experiments: &mut [Experiment]) {
    let mut checked = BTreeSet::new();
    let mut missed = BTreeSet::new();
    let mut others = Vec::new();
    for experiment in experiments {
        let sweeps = Sweep::all(experiment);
        let pairs = pairs(&sweeps);
        checked.extend(pairs.iter().map(|pair| pair.kind));
        missed.extend(pairs.iter().filter(|pair| pair.misses()).map(|pair| pair.kind));
        if pairs.is_empty() {
            others.push(experiment);
        }
    }

    if !checked.is_empty() {
        for experiment in others {
            experiment.confirmed_links = Some(&checked - &missed);
        }
    }
}

/// Says at which points the simulator misses, if any were run both ways.
pub(crate) fn verdict(sweeps: &[Sweep]) -> Option<Block> {
    let pairs = pairs(sweeps);
    let missed: Vec<&str> =
        pairs.iter().filter(|pair| pair.misses()).map(|pair| pair.label.as_str()).collect();

    let mut text = format!(
        "In {} of {} settings, the simulator is within {:.0} % of real processes in put time, in the store's \
         traffic, and in the ratios between the stores.",
        pairs.len() - missed.len(),
        pairs.len(),
        100.0 * TOLERANCE,
    );
    if !missed.is_empty() {
        text += &format!(" It misses in these: {}.", missed.join("; "));
    }
    (!pairs.is_empty()).then_some(Block::Paragraph(text))
}

/// Returns a table for each metric and their note, or nothing if no point was run both ways.
pub(crate) fn tables(sweeps: &[Sweep]) -> Vec<Block> {
    let pairs = pairs(sweeps);
    if pairs.is_empty() {
        return Vec::new();
    }

    let mut blocks = Vec::from(METRICS.map(|metric| Block::Table(table(&pairs, metric))));
    blocks.push(Block::Note(format!(
        "Times are medians of the finished trials, and bytes are means. A : B is the simulated ratio between two \
         stores, divided by the real one.{MISS_MARK} Off by more than {:.0} %.",
        100.0 * TOLERANCE
    )));
    blocks
}

fn table(pairs: &[Pair], metric: Metric) -> Table {
    let mut names: Vec<String> = Vec::new();
    for check in pairs.iter().flat_map(|pair| pair.checks(metric)) {
        if !names.contains(&check.name) {
            names.push(check.name);
        }
    }

    let title = format!("Simulated / real: {}", describe(metric).name);
    let mut table = Table::new(&title, ["", "link"].into_iter().chain(names.iter().map(String::as_str)));
    for pair in pairs {
        let checks = pair.checks(metric);
        let mark = if pair.misses() { MISS_MARK } else { "" };
        let mut row = vec![format!("{}{mark}", pair.label), pair.kind.name().into()];
        for name in &names {
            row.push(checks.iter().find(|check| check.name == *name).map(Check::show).unwrap_or_default());
        }
        table.rows.push(row);
    }
    table
}
