//! The tables of a report.

use schema::experiment::Metric;
use schema::rows::Election;
use schema::units::show_ns;
use stats::{estimate, quantile, ratio};

use crate::block::{Block, Table};
use crate::comparison::{Cell, Comparison, Sweep};
use crate::figures::{CONFIDENCE, settings_of};
use crate::metric::{MAIN_METRICS, PERFORMANCE, RESOURCES, Unit, capitalized, describe};
use crate::ranking::{Ranking, places};
use crate::safety::Safety;
use crate::study::{Elections, Experiment, Trial};
use crate::verdict;

/// So many metrics fit into a table.
const METRICS_PER_TABLE: usize = 6;

/// Returns those of `metrics` that have a value in some cell.
pub(crate) fn measured(metrics: &[Metric], sweeps: &[Sweep]) -> Vec<Metric> {
    let has_value =
        |metric: &Metric| sweeps.iter().flat_map(Sweep::cells).any(|it| it.value(*metric).is_some());
    metrics.iter().copied().filter(has_value).collect()
}

/// Returns the table with a row for each point and a column for each store.
pub(crate) fn overview(experiment: &Experiment, sweeps: &[Sweep], metrics: &[Metric]) -> Table {
    let definition = &experiment.definition;
    let is_ranked = experiment.definition.rank;
    let has_results = |store: &&str| sweeps.iter().flat_map(Sweep::cells).any(|cell| cell.store == *store);
    let stores = definition.stores.iter().map(|store| store.name.as_str()).filter(has_results);
    let names: Vec<&str> = metrics.iter().map(|metric| describe(*metric).name).collect();
    let title = capitalized(&names.join(", and below it "));
    let mut table = Table::new(&title, [""].into_iter().chain(stores.clone()));
    table.head.extend(is_ranked.then(|| "verdict".into()));

    for sweep in sweeps {
        for comparison in &sweep.comparisons {
            let ranking = Ranking::at(comparison, is_ranked);
            let mut row = vec![sweep.setting.label(&comparison.point) + comparison.mark()];
            for store in stores.clone() {
                if ranking.best.iter().any(|cell| cell.store == store) {
                    table.best.push((table.rows.len(), row.len()));
                }
                row.push(comparison.cell(store).map(|cell| summary(cell, metrics)).unwrap_or_default());
            }
            row.extend(is_ranked.then(|| verdict::brief(&ranking)));
            table.rows.push(row);
        }
    }
    table
}

/// Returns the tables of one point, with the best stores first.
pub(crate) fn ranked(comparison: &Comparison, metrics: &[Metric]) -> Vec<Table> {
    let is_ranked = |cell: &Cell| cell.finished() > 0 && !comparison.is_unconfirmed;
    let placed =
        places(&comparison.cells).into_iter().map(|(place, cell)| (is_ranked(cell).then_some(place), cell));
    let placed = Vec::from_iter(placed.chain(comparison.fault_free.iter().map(|cell| (None, cell))));
    let ordered = Vec::from_iter(placed.iter().map(|(_, cell)| *cell));
    let (main, further) = metrics.split_at(metrics.len().min(MAIN_METRICS));

    let mut table = by_cell(&ordered, main, |cell, metric| cell.show(metric));
    table.title = comparison.point.name.clone() + comparison.mark();
    table.head.splice(1..1, ["rank", "jobs", "may fail"].map(String::from));
    for (row, (place, cell)) in table.rows.iter_mut().zip(placed) {
        let rank = place.map_or_else(|| "-".into(), |place| place.to_string());
        let outcomes = match cell.checkpoints_lost() {
            0 => cell.show_finished(),
            lost => format!("{}\n{lost} lost", cell.show_finished()),
        };
        row.splice(1..1, [rank, outcomes, cell.tolerated_failures().to_string()]);
    }

    let mut tables = [vec![table], split(&ordered, further, |cell, metric| cell.show(metric))].concat();
    // The title names the point.
    for (row, cell) in tables.iter_mut().flat_map(|table| table.rows.iter_mut().zip(&ordered)) {
        row[0] = cell.store.into();
    }
    tables
}

/// Shows the `metrics` of a cell, its unfinished jobs and its lost checkpoints.
fn summary(cell: &Cell, metrics: &[Metric]) -> String {
    let mut lines = Vec::new();
    if cell.finished() > 0 {
        lines.extend(metrics.iter().map(|metric| cell.show(*metric)));
    }
    if !cell.always_finishes() {
        lines.push(format!("{} finish", cell.show_finished()));
    }
    if cell.rows().any(|row| row.checkpoints_lost.is_some()) {
        lines.push(format!("{} lost", cell.checkpoints_lost()));
    }
    lines.join("\n")
}

/// Returns the tables of everything that was measured in one setting.
pub(crate) fn details(sweep: &Sweep) -> Vec<Table> {
    let cells = Vec::from_iter(sweep.cells());
    let mut outcomes = Table::new("", ["store", "finished", "lost", "may fail"]);
    for cell in &cells {
        let share = cell.estimate(Metric::Finished).and_then(|share| Unit::Share.show_bounds(share));
        let finished = format!("{}\n{}", cell.show_finished(), share.unwrap_or_default());
        let is_counted = cell.rows().any(|row| row.checkpoints_lost.is_some());
        let lost = if is_counted { cell.checkpoints_lost().to_string() } else { "-".into() };
        outcomes.rows.push(vec![cell.name(), finished, lost, cell.tolerated_failures().to_string()]);
    }

    [vec![outcomes], split(&cells, &PERFORMANCE, with_bounds), split(&cells, &RESOURCES, with_bounds)]
        .concat()
}

/// Spreads `metrics` over tables that fit the page. Leaves out the costs that no store has.
fn split(cells: &[&Cell], metrics: &[Metric], show: fn(&Cell, Metric) -> String) -> Vec<Table> {
    let mut metrics = metrics.to_vec();
    metrics.retain(|metric| {
        let is_outcome = matches!(metric, Metric::Accuracy | Metric::SameModel | Metric::ReachedTarget);
        cells.iter().filter_map(|cell| cell.value(*metric)).any(|value| is_outcome || value != 0.0)
    });
    metrics.chunks(METRICS_PER_TABLE).map(|metrics| by_cell(cells, metrics, show)).collect()
}

fn by_cell(cells: &[&Cell], metrics: &[Metric], show: fn(&Cell, Metric) -> String) -> Table {
    let mut table = Table::new("", ["store"].into_iter().chain(metrics.iter().map(|it| describe(*it).name)));
    for cell in cells {
        let mut row = vec![cell.name()];
        row.extend(metrics.iter().map(|metric| show(cell, *metric)));
        table.rows.push(row);
    }
    table
}

/// Shows a value, and below it its confidence interval.
fn with_bounds(cell: &Cell, metric: Metric) -> String {
    match cell.estimate(metric).and_then(|estimate| describe(metric).unit.show_bounds(estimate)) {
        Some(bounds) => format!("{}\n{bounds}", cell.show(metric)),
        None => cell.show(metric),
    }
}

/// Returns the table of safety violations with its note, if the trials' checkpoints were recorded.
pub(crate) fn safety(experiment: &Experiment, sweeps: &[Sweep]) -> Vec<Block> {
    let head = ["store", "acknowledged", "on no survivor", "superseded", "trained twice", "two aggregators"];
    let mut table = Table::new("", head);
    for store in &experiment.definition.stores {
        let cells = sweeps.iter().flat_map(Sweep::cells).filter(|cell| cell.store == store.name);
        let trials: Vec<&Trial> = cells.flat_map(|cell| cell.trials.iter().copied()).collect();
        let safety = Safety::of(&trials);
        if safety.acknowledged > 0 {
            table.rows.push(vec![
                store.name.clone(),
                safety.acknowledged.to_string(),
                safety.lost.show(),
                safety.superseded.show(),
                safety.trained_twice.show(),
                format!("{:.2} s", safety.two_aggregators_ns as f64 / 1e9),
            ]);
        }
    }
    if table.rows.is_empty() {
        return Vec::new();
    }

    let note = "Totals of all trials. Acknowledged: global checkpoints. On no survivor: newer than any checkpoint \
        on a surviving node. Superseded: replaced by a different value in a later epoch. Trained twice: rounds \
        whose training finished in two epochs. Two aggregators: time from the start of an epoch to the last \
        acknowledged write of an older one. Unknown: the recorded data is insufficient.";
    vec![Block::Heading("Safety".into()), Block::Table(table), Block::Note(note.into())]
}

/// Returns the table of election times with its note.
pub(crate) fn elections(folders: &[Elections]) -> [Block; 2] {
    let head = [
        "setting",
        "n",
        "survivors agree",
        "99th percentile",
        "lower bound",
        "median / lower bound",
        "false suspicions",
    ];
    let mut table = Table::new("", head);
    for (label, elections) in folders.iter().flat_map(settings_of) {
        let column =
            |pick: fn(&Election) -> u64| -> Vec<u64> { elections.iter().copied().map(pick).collect() };
        let agreed_ns = column(|row| row.agreed_ns);
        let floor_ns = column(|row| row.floor_ns);
        table.rows.push(vec![
            label,
            elections.len().to_string(),
            with_interval(&agreed_ns),
            quantile(&agreed_ns, 0.99).map_or("-".into(), show_ns),
            with_interval(&floor_ns),
            ratio(&agreed_ns, &floor_ns, CONFIDENCE).map_or("-".into(), |ratio| ratio.to_string()),
            column(|row| row.false_suspicions).iter().sum::<u64>().to_string(),
        ]);
    }

    let note = "Time since the fault: median (95 % bootstrap interval). The lower bound is the wait for the first \
        timeout of an eligible survivor. Its timeouts are drawn separately, so the ratio can fall below 1 by chance.";
    [Block::Table(table), Block::Note(note.into())]
}

fn with_interval(values_ns: &[u64]) -> String {
    let in_ms = |ns: u64| (ns / 1_000_000).to_string();
    estimate(values_ns, CONFIDENCE)
        .map_or("-".into(), |it| format!("{} ms{}", in_ms(it.median), it.interval(in_ms)))
}
