//! The opening of a report: what a store with fewer copies saves, and what it risks. Every statement is
//! computed, so that it also holds for an experiment of your own.

use schema::experiment::{Headline, Metric};

use crate::block::Block;
use crate::comparison::{Cell, Sweep};
use crate::figures;
use crate::metric::Mean;
use crate::ranking::Criterion;
use crate::study::Experiment;

/// The two stores of the headline at one point.
struct Pair<'a> {
    /// Such as `nodes: 300`.
    point: String,
    all: &'a Cell<'a>,
    few: &'a Cell<'a>,
}

/// Returns two sentences and a figure, if the experiment has a headline and the results for it.
pub(crate) fn blocks(experiment: &Experiment, sweeps: &[Sweep]) -> Option<Vec<Block>> {
    let headline = experiment.definition.headline.as_ref()?;
    let traffic = sweeps.iter().find(|sweep| sweep.setting.name == headline.traffic)?;
    let reliability = sweeps.iter().find(|sweep| sweep.setting.name == headline.reliability)?;

    let text = format!("{}\n{}", saving(&pairs(headline, traffic))?, risk(&pairs(headline, reliability))?);
    Some(vec![Block::Paragraph(text), Block::Figure(figures::headline(experiment, traffic, reliability))])
}

fn pairs<'a>(headline: &Headline, sweep: &'a Sweep<'a>) -> Vec<Pair<'a>> {
    let confirmed = sweep.comparisons.iter().filter(|comparison| !comparison.is_unconfirmed);
    let pairs = confirmed.filter_map(|comparison| {
        Some(Pair {
            point: format!("{}: {}", sweep.setting.name.to_lowercase(), comparison.point.name),
            all: comparison.cell(&headline.all_copies)?,
            few: comparison.cell(&headline.few_copies)?,
        })
    });
    pairs.collect()
}

/// Describes the point at which fewer copies save the most.
fn saving(pairs: &[Pair]) -> Option<String> {
    let factors = pairs.iter().filter_map(|pair| {
        let all_bytes = pair.all.value(Metric::BytesPerRound)?;
        let few_bytes = pair.few.value(Metric::BytesPerRound)?;
        Some((pair, all_bytes / few_bytes.max(1.0)))
    });
    let (Pair { point, all, few }, factor) = factors.max_by(|(_, a), (_, b)| a.total_cmp(b))?;

    Some(format!(
        "The number of copies changes the store's traffic by a factor of up to {factor:.0}: {} per round for {}, \
         against {} for {} ({point}). With the training's own traffic, the factor is {:.1}.",
        all.show(Metric::BytesPerRound),
        in_prose(all),
        few.show(Metric::BytesPerRound),
        in_prose(few),
        total_bytes(all)? / total_bytes(few)?.max(1.0),
    ))
}

fn total_bytes(cell: &Cell) -> Option<f64> {
    let finished = cell.rows().filter(|row| row.is_completed());
    Some(Mean::of(finished.filter_map(|row| Some(row.all_bytes? as f64)))?.value)
}

/// Describes the point at which fewer copies cost the most jobs.
fn risk(pairs: &[Pair]) -> Option<String> {
    let gap = |pair: &Pair| pair.all.finished_share() - pair.few.finished_share();
    let Pair { point, all, few } = pairs.iter().max_by(|a, b| gap(a).total_cmp(&gap(b)))?;
    if !Criterion::Finishes.prefers(all, few) {
        return Some(format!(
            "At no point does {} finish clearly more jobs than {}.",
            in_prose(all),
            in_prose(few)
        ));
    }

    Some(format!(
        "But fewer copies survive fewer failures: {} finishes {} of {} jobs where {} finishes {} ({point}).",
        in_prose(all),
        all.finished(),
        all.trials.len(),
        in_prose(few),
        few.finished(),
    ))
}

/// Turns the name of a store, such as `Raft, 5 voters`, into words for a sentence.
fn in_prose(cell: &Cell) -> String {
    cell.store.replacen(", ", " with ", 1)
}
