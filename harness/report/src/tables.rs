//! The tables of a report.

use schema::experiment::Metric;
use schema::rows::Election;
use schema::stats::{estimate, quantile, ratio};
use schema::units::show_ns;

use crate::block::{Block, Table};
use crate::comparison::{Cell, Sweep};
use crate::figures::{CONFIDENCE, settings_of};
use crate::metric::{PERFORMANCE, RESOURCES, describe};
use crate::ranking::rank;
use crate::safety::Safety;
use crate::study::{Elections, Experiment, Trial};

/// Returns those of `metrics` that have a value in some cell.
pub(crate) fn measured(metrics: &[Metric], sweeps: &[Sweep]) -> Vec<Metric> {
    let has_value =
        |metric: &Metric| sweeps.iter().flat_map(Sweep::cells).any(|it| it.value(*metric).is_some());
    metrics.iter().copied().filter(has_value).collect()
}

pub(crate) fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(characters).collect()
}

/// Returns the table with a row for each point and a column for each store.
pub(crate) fn overview(experiment: &Experiment, sweeps: &[Sweep], metrics: &[Metric]) -> Table {
    let definition = &experiment.definition;
    // Time is compared relative to the baseline, and includes the failovers.
    let is_ranked = definition.baseline().is_some() && definition.withdrawn.is_empty();
    let has_results = |store: &&str| sweeps.iter().flat_map(Sweep::cells).any(|cell| cell.store == *store);
    let stores = definition.stores.iter().map(|store| store.name.as_str()).filter(has_results);
    let names: Vec<&str> = metrics.iter().map(|metric| describe(*metric).name).collect();
    let title = capitalized(&names.join(", and below it "));
    let mut table = Table::new(&title, [""].into_iter().chain(stores.clone()));

    for sweep in sweeps {
        for comparison in &sweep.comparisons {
            let is_ranked = is_ranked && comparison.has(Metric::TimeAdded) && !comparison.is_unconfirmed;
            let best = if is_ranked { rank(&comparison.cells).best } else { Vec::new() };
            let mut row = vec![sweep.setting.label(&comparison.point) + comparison.mark()];
            for store in stores.clone() {
                if best.iter().any(|cell| cell.store == store) {
                    table.best.push((table.rows.len(), row.len()));
                }
                row.push(comparison.cell(store).map(|cell| summary(cell, metrics)).unwrap_or_default());
            }
            table.rows.push(row);
        }
    }
    table
}

/// Shows the `metrics` of a cell, and then anything that went wrong.
fn summary(cell: &Cell, metrics: &[Metric]) -> String {
    let mut lines = Vec::new();
    if cell.finished() > 0 {
        lines.extend(metrics.iter().map(|metric| cell.show(*metric)));
    }
    if cell.finished() < cell.trials.len() {
        lines.push(format!("{} finish", cell.show_finished()));
    }
    if cell.checkpoints_lost() > 0 {
        lines.push(format!("{} lost", cell.checkpoints_lost()));
    }
    lines.join("\n")
}

/// Names a cell among those of its setting.
pub(crate) fn row_name(cell: &Cell) -> String {
    match cell.trials[0].row.point.as_str() {
        "" => cell.store.into(),
        point => format!("{} ({point})", cell.store),
    }
}

/// Returns the tables of everything that was measured in one setting.
pub(crate) fn details(sweep: &Sweep) -> Vec<Table> {
    let mut performance = by_cell(sweep, &PERFORMANCE, with_range);
    performance.head.insert(1, "finished".into());
    for (row, cell) in performance.rows.iter_mut().zip(sweep.cells()) {
        row.insert(1, cell.show_finished());
    }

    let mut tables = vec![performance, by_cell(sweep, &RESOURCES, |cell, metric| cell.show(metric))];
    tables.retain(|table| table.head.len() > 1);
    tables
}

fn by_cell(sweep: &Sweep, metrics: &[Metric], show: fn(&Cell, Metric) -> String) -> Table {
    let metrics = measured(metrics, std::slice::from_ref(sweep));
    let mut table = Table::new("", ["store"].into_iter().chain(metrics.iter().map(|it| describe(*it).name)));
    for cell in sweep.cells() {
        let mut row = vec![row_name(cell)];
        row.extend(metrics.iter().map(|metric| show(cell, *metric)));
        table.rows.push(row);
    }
    table
}

/// Shows a value, and below it the range of the trials if they differ.
fn with_range(cell: &Cell, metric: Metric) -> String {
    let unit = describe(metric).unit;
    let values: Vec<String> = cell.values(metric).into_iter().map(|value| unit.show(value)).collect();
    match &values[..] {
        [low, .., high] if low != high => format!("{}\n{low} to {high}", cell.show(metric)),
        _ => cell.show(metric),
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

    let note = "Time since the fault: median (95 % bootstrap interval). The lower bound is the best time possible \
        with the timers and eligible survivors of each election.";
    [Block::Table(table), Block::Note(note.into())]
}

fn with_interval(values_ns: &[u64]) -> String {
    let in_ms = |ns: u64| (ns / 1_000_000).to_string();
    estimate(values_ns, CONFIDENCE)
        .map_or("-".into(), |it| format!("{} ms{}", in_ms(it.median), it.interval(in_ms)))
}
