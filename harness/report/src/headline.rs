//! The opening of a report: answers to the experiment's questions, figures, or a small table.

use schema::experiment::{Column, Headline, Metric, Number, PLACEHOLDER, Question, Store};

use crate::block::{Block, Table};
use crate::comparison::{Cell, Comparison, MISS_MARK, Sweep};
use crate::duel::Opponents;
use crate::metric::{MAIN_METRICS, counts_jobs, describe, show_change};
use crate::study::Experiment;
use crate::{figures, flips, price, tables};

/// Returns the headline, if the experiment has one.
pub(crate) fn blocks(experiment: &Experiment, sweeps: &[Sweep]) -> Option<Vec<Block>> {
    let definition = &experiment.definition;
    let headline = definition.headline.as_ref()?;

    let mut blocks = vec![Block::Paragraph(definition.about.clone())];
    if !headline.questions.is_empty() {
        blocks.push(Block::Answers(headline.questions.iter().map(|it| answer(it, sweeps)).collect()));
        blocks.extend(other_jobs(headline, sweeps));
    }

    let curves = named(&headline.curves, sweeps).into_iter();
    blocks.extend(curves.filter_map(|sweep| figures::accuracy(experiment, sweep)).map(Block::Figure));
    blocks.extend(figures::stores(definition, &named(&headline.figure, sweeps)).map(Block::Figure));
    blocks.extend(winners(experiment, &named(&headline.winners, sweeps)));
    blocks.extend(flips(experiment, &named(&headline.flips, sweeps)));

    let prices = price::Curve::all(&named(&headline.failover, sweeps));
    blocks.extend(figures::price(&definition.name, &prices).map(Block::Figure));
    blocks.extend(price::table(&prices));

    if headline.columns.is_empty() {
        blocks.extend(losses(experiment, sweeps));
    } else {
        blocks.push(Block::Table(table(experiment, headline, sweeps)));
        let has_job_time = headline.columns.iter().any(|column| column.metric == Metric::JobTime);
        let meaning = describe(Metric::JobTime).meaning;
        blocks.extend(has_job_time.then(|| Block::Note(format!("The job time is {meaning}."))));
    }
    blocks.extend(definition.caveats.iter().cloned().map(Block::Note));
    Some(blocks)
}

fn named<'a>(names: &[String], sweeps: &'a [Sweep<'a>]) -> Vec<&'a Sweep<'a>> {
    sweeps.iter().filter(|sweep| names.contains(&sweep.setting.name)).collect()
}

/// Describes the settings that answers quote, if they change the job that the experiment has described.
fn other_jobs(headline: &Headline, sweeps: &[Sweep]) -> Vec<Block> {
    let quoted =
        Vec::from_iter(headline.questions.iter().flat_map(|it| &it.numbers).map(|number| &number.at));
    let is_quoted =
        |sweep: &&Sweep| sweep.comparisons.iter().any(|it| quoted.contains(&&sweep.setting.label(&it.point)));

    let settings = sweeps.iter().filter(is_quoted).map(|sweep| sweep.setting);
    let changed = settings.filter(|setting| !setting.options.is_empty() && !setting.about.is_empty());
    changed.map(|setting| Block::Note(format!("{}: {}", setting.name, setting.about))).collect()
}

/// Returns the costs by which duels are decided, and who meets in `sweeps`.
fn contest<'a>(experiment: &Experiment, sweeps: &[&Sweep<'a>]) -> (Vec<Metric>, Vec<Opponents<'a>>) {
    let Some(first) = sweeps.first() else { return Default::default() };
    let mut metrics = tables::measured(&experiment.definition.show, std::slice::from_ref(first));
    if metrics.is_empty() {
        metrics = vec![Metric::JobTime, Metric::TotalTraffic];
    }
    metrics.truncate(MAIN_METRICS);
    (metrics, Opponents::among(&first.stores()))
}

/// Returns a map for each store but the first.
fn winners<'a>(experiment: &Experiment, sweeps: &[&'a Sweep<'a>]) -> Vec<Block> {
    let (metrics, pairings) = contest(experiment, sweeps);
    let maps = pairings.into_iter().zip(1..).filter_map(|(opponents, number)| {
        let id = format!("{}-map-{number}", experiment.definition.name);
        figures::duels::winners(id, sweeps, opponents, &metrics)
    });
    maps.map(Block::Figure).collect()
}

fn flips<'a>(experiment: &Experiment, sweeps: &[&'a Sweep<'a>]) -> Vec<Block> {
    let (metrics, pairings) = contest(experiment, sweeps);
    let (drawn, varied): (Vec<&Sweep>, Vec<_>) =
        sweeps.iter().partition(|sweep| sweep.setting.draws.is_some());

    let mut blocks = Vec::new();
    for (opponents, number) in pairings.into_iter().zip(1..) {
        let id = format!("{}-variants-{number}", experiment.definition.name);
        if let Some(figure) = figures::duels::variants(id, &varied, opponents, &metrics) {
            blocks.push(Block::Figure(figure));
            blocks.extend(flips::of_variants(&varied, opponents, &metrics));
        }
        blocks.extend(drawn.iter().flat_map(|sweep| flips::of_draws(sweep, opponents, &metrics)));
    }
    blocks
}

/// Finds the point with the label `at`.
fn point<'a>(at: &str, sweeps: &'a [Sweep<'a>]) -> Option<&'a Comparison<'a>> {
    let in_sweep =
        |sweep: &'a Sweep| sweep.comparisons.iter().find(|it| sweep.setting.label(&it.point) == at);
    sweeps.iter().find_map(in_sweep)
}

/// Returns the question with its answer.
fn answer(question: &Question, sweeps: &[Sweep]) -> (String, String) {
    let mut points = question.numbers.iter().filter_map(|number| point(&number.at, sweeps));
    if points.any(|point| point.is_unconfirmed) {
        return (question.ask.clone(), format!("No conclusion{MISS_MARK}"));
    }

    let fill = |text: String, it| Some(text.replacen(PLACEHOLDER, &number(it, sweeps)?, 1));
    let answer = question.numbers.iter().try_fold(question.answer.clone(), fill);
    (question.ask.clone(), answer.unwrap_or_else(|| "These results do not say.".into()))
}

fn number(Number { at, metric, store, against }: &Number, sweeps: &[Sweep]) -> Option<String> {
    let point = point(at, sweeps)?;
    let cell = point.cell(store)?;
    let value = match against {
        Some(other) => show_change(*metric, cell.change_from(point.cell(other)?, *metric)?),
        None if counts_jobs(*metric) => cell.estimate(*metric).map(|_| cell.show(*metric))?,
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
            let show = |point: &Comparison| Some(point.cell(&store.name)?.show(*metric) + point.mark());
            row.push(point(at, sweeps).and_then(show).unwrap_or_else(|| "-".into()));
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
