//! Says where the verdict of a duel changes: in variants of a point, and among drawn points.

use std::collections::BTreeSet;

use schema::experiment::{Metric, show_value};

use crate::block::{Block, Table};
use crate::comparison::{Comparison, Sweep};
use crate::duel::{Duel, Opponents, show_ratio};
use crate::metric::{capitalized, describe};
use crate::ranking::Outcome;

/// One combination of a setting's `vary`, at each of its named points. The first has the verdict that the others test.
pub(crate) struct Variants<'a> {
    pub(crate) label: String,
    pub(crate) comparisons: Vec<&'a Comparison<'a>>,
}

impl<'a> Variants<'a> {
    pub(crate) fn all(sweep: &'a Sweep<'a>) -> Vec<Self> {
        let combinations = sweep.comparisons.len() / sweep.setting.points.len().max(1);
        let of_combination = |index: usize| {
            let options = &sweep.comparisons[index].point.options;
            let values =
                sweep.setting.vary.keys().map(|option| in_words(option, &show_value(&options[option])));
            Self {
                label: Vec::from_iter(values).join(", "),
                comparisons: sweep.comparisons[index..].iter().step_by(combinations).collect(),
            }
        };
        (0..combinations).map(of_combination).collect()
    }
}

/// Returns a text such as `20 nodes` or `delay_ms 5`.
fn in_words(option: &str, value: &str) -> String {
    match (option, value.parse::<f64>()) {
        ("nodes", _) => format!("{value} nodes"),
        ("rate_mbit_per_s", _) => format!("{value} Mbit/s"),
        // The narrower type hides the product's rounding error.
        ("fraction-train", Ok(share)) => format!("{} % train", (100.0 * share) as f32),
        _ => format!("{option} {value}"),
    }
}

/// Counts the variants that keep the winner of the first point, and names those that reverse it.
pub(crate) fn of_variants(sweeps: &[&Sweep], opponents: Opponents, metrics: &[Metric]) -> Vec<Block> {
    let mut repeats = 0;
    let mut kept = 0;
    let mut reversals = Vec::new();
    for sweep in sweeps {
        for Variants { label, comparisons } in Variants::all(sweep) {
            for &metric in metrics {
                let mut winners = comparisons.iter().map(|it| opponents.at(it)?.winner(metric));
                let Some(Some(first)) = winners.next() else { continue };

                for (winner, point) in winners.zip(sweep.setting.points.iter().skip(1)) {
                    repeats += 1;
                    kept += usize::from(winner == Some(first));
                    reversals.extend(winner.filter(|winner| *winner != first).map(|winner| {
                        let place = format!("{} ({label})", sweep.setting.name);
                        let cost = describe(metric).name;
                        format!("{place}: {first} wins on {cost}, but {winner} with {}.", point.name)
                    }));
                }
            }
        }
    }

    let reversed = reversals.len();
    let counts = format!(
        "Where the first column has a winner, {kept} of {repeats} variants keep it. Without a clear winner: {}. \
         Reversed: {reversed}.",
        repeats - kept - reversed
    );
    [Block::Paragraph(counts)].into_iter().chain((reversed > 0).then_some(Block::List(reversals))).collect()
}

/// Counts the verdicts at the drawn points of `sweep`, and says where each store's wins gather.
pub(crate) fn of_draws<'a>(sweep: &'a Sweep<'a>, opponents: Opponents<'a>, metrics: &[Metric]) -> Vec<Block> {
    let Opponents { rival, reference } = opponents;
    let all = sweep.comparisons.iter().filter_map(|it| opponents.at(it));
    let (unconfirmed, duels): (Vec<Duel>, Vec<Duel>) = all.partition(|duel| duel.comparison.is_unconfirmed);
    let title = format!("In how many of {} drawn settings does {rival} beat {reference}?", duels.len());
    let head = ["", &format!("{rival} wins"), &format!("{reference} wins"), "tie", "undecided", "ratios"];

    let mut table = Table::new(&title, head);
    let mut gatherings = Vec::new();
    for &metric in metrics {
        let count = |outcome| duels.iter().filter(|duel| duel.outcome(metric) == outcome).count().to_string();
        let mut row = vec![capitalized(describe(metric).name)];
        row.extend([Outcome::Better, Outcome::Worse, Outcome::Tie, Outcome::Undecided].map(count));
        row.push(range(&duels, metric).unwrap_or_else(|| "-".into()));
        table.rows.push(row);
        gatherings.extend([rival, reference].into_iter().filter_map(|it| gathering(&duels, metric, it)));
    }

    let finished = |store| sweep.cells().filter(move |cell| cell.store == store);
    let finished = [rival, reference].map(|store| {
        let jobs: usize = finished(store).map(|cell| cell.trials.len()).sum();
        format!(
            "{store} finished {} of {jobs} jobs.",
            finished(store).map(|cell| cell.finished()).sum::<usize>()
        )
    });
    let mut note = format!("{} {} {}", sweep.setting.about, finished.join(" "), opponents.rule());
    if !unconfirmed.is_empty() {
        note += &format!(" The table leaves out the unconfirmed settings (†): {}.", unconfirmed.len());
    }

    let mut blocks = vec![Block::Table(table), Block::Note(note.trim_start().into())];
    blocks.extend((!gatherings.is_empty()).then_some(Block::List(gatherings)));
    blocks
}

fn range(duels: &[Duel], metric: Metric) -> Option<String> {
    let ratios = duels.iter().filter_map(|duel| Some(duel.ratio(metric)?.value));
    let least = ratios.clone().reduce(f64::min)?;
    let greatest = ratios.reduce(f64::max)?;
    Some(format!("{} to {}", show_ratio(least), show_ratio(greatest)))
}

/// Names the drawn value that most raises the share of the duels that `store` wins, if any does.
fn gathering(duels: &[Duel], metric: Metric, store: &str) -> Option<String> {
    let values_of = |duel: &Duel| {
        let options = duel.comparison.point.options.iter();
        BTreeSet::from_iter(options.map(|(option, value)| in_words(option, &show_value(value))))
    };
    let draws =
        Vec::from_iter(duels.iter().map(|duel| (values_of(duel), duel.winner(metric) == Some(store))));
    let wins_of_draws = |value: &String, has_value: bool| {
        let chosen = draws.iter().filter(|(values, _)| values.contains(value) == has_value);
        (chosen.clone().filter(|(_, has_won)| *has_won).count(), chosen.count())
    };

    let share = |(wins, draws): (usize, usize)| wins as f64 / draws as f64;
    let gain = |value: &String| share(wins_of_draws(value, true)) - share(wins_of_draws(value, false));
    let values = BTreeSet::from_iter(draws.iter().flat_map(|(values, _)| values));
    let helpful = values.into_iter().filter(|value| gain(value) > 0.0);
    let value = helpful.max_by(|a, b| gain(a).total_cmp(&gain(b)))?;

    let [with, without] = [true, false].map(|has_value| wins_of_draws(value, has_value));
    Some(format!(
        "{store} wins on {} in {} of the {} settings with {value}, and in {} of the other {}.",
        describe(metric).name,
        with.0,
        with.1,
        without.0,
        without.1
    ))
}
