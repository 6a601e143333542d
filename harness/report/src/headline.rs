//! The opening of a report: answers to the experiment's questions, a figure, or a small table.

use schema::experiment::{Column, Headline, Number, PLACEHOLDER, Question, Store};

use crate::block::{Block, Table};
use crate::comparison::{Cell, Comparison, Sweep};
use crate::figures;
use crate::metric::{describe, show_change};
use crate::study::Experiment;

/// Returns the headline, if the experiment has one.
pub(crate) fn blocks(experiment: &Experiment, sweeps: &[Sweep]) -> Option<Vec<Block>> {
    let definition = &experiment.definition;
    let headline = definition.headline.as_ref()?;

    let mut blocks = vec![Block::Paragraph(definition.about.clone())];
    if !headline.questions.is_empty() {
        blocks.push(Block::Answers(headline.questions.iter().map(|it| answer(it, sweeps)).collect()));
    }

    let curves = sweeps.iter().filter(|sweep| headline.curves.contains(&sweep.setting.name));
    blocks.extend(curves.filter_map(|sweep| figures::accuracy(experiment, sweep)).map(Block::Figure));
    let drawn = sweeps.iter().filter(|sweep| headline.figure.contains(&sweep.setting.name));
    blocks.extend(figures::stores(definition, &drawn.collect::<Vec<_>>()).map(Block::Figure));

    if headline.columns.is_empty() {
        blocks.extend(losses(experiment, sweeps));
    } else {
        blocks.push(Block::Table(table(experiment, headline, sweeps)));
    }
    blocks.extend(definition.caveats.iter().cloned().map(Block::Note));
    Some(blocks)
}

/// Finds the point with the label `at`, unless no conclusion may rest on it.
fn point<'a>(at: &str, sweeps: &'a [Sweep<'a>]) -> Option<&'a Comparison<'a>> {
    let in_sweep =
        |sweep: &'a Sweep| sweep.comparisons.iter().find(|it| sweep.setting.label(&it.point) == at);
    sweeps.iter().find_map(in_sweep).filter(|comparison| !comparison.is_unconfirmed)
}

/// Returns the question with its answer.
fn answer(question: &Question, sweeps: &[Sweep]) -> (String, String) {
    let fill = |text: String, it| Some(text.replacen(PLACEHOLDER, &number(it, sweeps)?, 1));
    let answer = question.numbers.iter().try_fold(question.answer.clone(), fill);
    (question.ask.clone(), answer.unwrap_or_else(|| "These results do not say.".into()))
}

fn number(Number { at, metric, store, against }: &Number, sweeps: &[Sweep]) -> Option<String> {
    let point = point(at, sweeps)?;
    let cell = point.cell(store)?;
    let value = match against {
        Some(other) => show_change(*metric, cell.change_from(point.cell(other)?, *metric)?),
        None => describe(*metric).unit.show_estimate(cell.estimate(*metric)?),
    };
    Some(value + cell.data_mark(*metric))
}

/// The last two columns cover the whole experiment, so that no choice of columns can hide a failure.
fn table(experiment: &Experiment, headline: &Headline, sweeps: &[Sweep]) -> Table {
    let Headline { columns, stores, .. } = headline;
    let names = columns.iter().map(|column| column.name.as_str());
    let mut table =
        Table::new("", [""].into_iter().chain(names).chain(["jobs finished", "checkpoints lost"]));

    let is_shown = |store: &&Store| stores.contains(&store.name) || stores.is_empty() && !store.baseline;
    for store in experiment.definition.stores.iter().filter(is_shown) {
        let mut row = vec![store.name.clone()];
        for Column { at, metric, .. } in columns {
            let cell = point(at, sweeps).and_then(|point| point.cell(&store.name));
            row.push(cell.map_or_else(|| "-".into(), |cell| cell.show(*metric)));
        }

        let cells = || cells_of(store, sweeps);
        let finished: usize = cells().map(Cell::finished).sum();
        let trials: usize = cells().map(|cell| cell.trials.len()).sum();
        row.push(format!("{finished}/{trials}"));
        row.push(checkpoints_lost(store, sweeps).to_string());
        table.rows.push(row);
    }
    table
}

/// Names the stores that have lost checkpoints, so that no choice of questions can hide that.
fn losses(experiment: &Experiment, sweeps: &[Sweep]) -> Option<Block> {
    let mut losses = Vec::new();
    for store in &experiment.definition.stores {
        let count = checkpoints_lost(store, sweeps);
        losses.extend((count > 0).then(|| format!("{count} ({})", store.name)));
    }

    let text = format!("Acknowledged checkpoints that were lost, in all trials: {}.", losses.join("; "));
    (!losses.is_empty()).then_some(Block::Paragraph(text))
}

fn checkpoints_lost(store: &Store, sweeps: &[Sweep]) -> u64 {
    cells_of(store, sweeps).map(Cell::checkpoints_lost).fold(0, u64::saturating_add)
}

fn cells_of<'a>(store: &'a Store, sweeps: &'a [Sweep<'a>]) -> impl Iterator<Item = &'a Cell<'a>> {
    sweeps.iter().flat_map(|sweep| &sweep.comparisons).filter_map(|point| point.cell(&store.name))
}
