//! Puts a [`Ranking`] into words.

use schema::experiment::Metric;

use crate::comparison::Cell;
use crate::metric::Unit;
use crate::ranking::{Criterion, Defeat, MIN_SEEDS, Outcome, Ranking, TIME_MARGIN, TRAFFIC_MARGIN};
use crate::scan::Scan;

const MAX_SENTENCES: usize = 3;
/// The loss of accuracy that is worth a sentence: one percentage point.
const ACCURACY_MARGIN: f64 = 0.01;

/// States the rule of the ranking.
pub(crate) fn rule() -> String {
    format!(
        "Stores rank by finished jobs, lost checkpoints, partition safety, job time and traffic. A difference counts if \
         its whole 95 % confidence interval is beyond {:.0} % of the time or {:.0} % of the job's total traffic. \
         Otherwise the stores share a rank, as they do if the cheaper one tolerates fewer failures.",
        100.0 * TIME_MARGIN,
        100.0 * TRAFFIC_MARGIN,
    )
}

/// Returns a few words for a table in which the best stores are marked.
pub(crate) fn brief(ranking: &Ranking) -> String {
    match (&ranking.best[..], ranking.defeats.last(), ranking.undecided()) {
        ([], ..) => String::new(),
        ([_], None, _) => "only one\nfinishes".into(),
        ([_], Some(defeat), _) => match open_before(defeat) {
            Some(open) => format!("wins on\n{};\n{}\nundecided", defeat.criterion.name(), open.name()),
            None => format!("wins on\n{}", defeat.criterion.name()),
        },
        _ if ranking.trade_off().is_some() => "trade-off".into(),
        (.., Some((_, _, criterion))) => format!("{}\nundecided", criterion.name()),
        (.., None) => "tie".into(),
    }
}

/// Returns an undecided criterion that is more important than the one that decided.
fn open_before(defeat: &Defeat) -> Option<Criterion> {
    Criterion::first_undecided(defeat.winner, defeat.store).filter(|open| *open < defeat.criterion)
}

/// Returns the conclusion from `ranking`: how the best stores differ, and then why the next ones lost.
pub(crate) fn conclusion(ranking: &Ranking) -> String {
    let mut sentences = match (&ranking.best[..], ranking.trade_off()) {
        ([], _) => vec!["No store finishes this job.".into()],
        ([only], _) if ranking.defeats.is_empty() => vec![format!("Only {} finishes this job.", only.store)],
        ([_], _) => Vec::new(),
        (_, Some((cheaper, other))) => saving(cheaper, other),
        (best, None) => [likeness(ranking)].into_iter().chain(weakest(best)).collect(),
    };
    sentences.extend(ranking.best.iter().filter(|cell| cell.checkpoints_lost() > 0).map(|cell| losses(cell)));
    sentences.extend(
        ranking.best.iter().filter(|cell| !cell.is_partition_safe()).map(|cell| partition_risk(cell)),
    );
    sentences.extend(reasons(ranking));
    if !ranking.unfinished.is_empty() && ranking.best.len() + ranking.defeats.len() > 1 {
        sentences.push(format!("{} finished no job.", names(&ranking.unfinished)));
    }

    let warning = lower_accuracy(ranking);
    sentences.truncate(MAX_SENTENCES - usize::from(warning.is_some()));
    sentences.extend(warning);
    sentences.join(" ")
}

/// Warns if one of the best stores trains a clearly worse model than another store. The ranking ignores the model.
fn lower_accuracy(ranking: &Ranking) -> Option<String> {
    let ranked = ranking.best.iter().copied().chain(ranking.defeats.iter().map(|defeat| defeat.store));
    let mut pairs = ranked.flat_map(|other| ranking.best.iter().map(move |best| (best, other)));
    pairs.find_map(|(best, other)| {
        let loss = other.change_from(best, Metric::Accuracy)?;
        let is_clear = loss.samples >= MIN_SEEDS && loss.low > ACCURACY_MARGIN;
        is_clear.then(|| {
            format!(
                "But the model is {:.1} percentage points less accurate{} with {} than with {}.",
                100.0 * loss.value,
                best.data_mark(Metric::Accuracy),
                best.store,
                other.store
            )
        })
    })
}

/// Returns the reasons for a low rank that neither the table nor the [`conclusion`] shows.
pub(crate) fn hidden_reasons(ranking: &Ranking) -> Vec<String> {
    let conclusion = conclusion(ranking);
    let defeats = ranking.defeats.iter().filter(|defeat| defeat.criterion == Criterion::PartitionSafety);
    defeats.map(|defeat| partition_risk(defeat.store)).filter(|risk| !conclusion.contains(risk)).collect()
}

/// Says why each of the other stores has lost, beginning with the best of them.
pub(crate) fn reasons(ranking: &Ranking) -> Vec<String> {
    let reason = |&Defeat { store, winner, criterion }: &Defeat| match criterion {
        Criterion::Finishes => vec![finishes(store, winner)],
        Criterion::KeepsCheckpoints => vec![losses(store)],
        Criterion::PartitionSafety => vec![partition_risk(store)],
        Criterion::Time | Criterion::Traffic => saving(winner, store),
    };
    ranking.defeats.iter().rev().flat_map(reason).collect()
}

/// Describes best stores of which none is shown to cost less.
fn likeness(ranking: &Ranking) -> String {
    let names = names(&ranking.best);
    match ranking.undecided() {
        None => format!("For this job, {names} are equally fast and send about as much."),
        Some((a, _, Criterion::Traffic)) if a.partial_traffic => {
            format!("For this job, {names} are equally fast, and their traffic cannot be compared.")
        }
        Some((.., criterion)) => {
            format!(
                "These runs cannot tell {names} apart; more --repetitions may show a difference in {}.",
                criterion.name()
            )
        }
    }
}

/// Says what `cheaper` saves against `other`, and how else they differ.
fn saving(cheaper: &Cell, other: &Cell) -> Vec<String> {
    let [time, traffic] = Criterion::COSTS.map(|criterion| cost(criterion, cheaper, other));
    let is_faster = Criterion::Time.judge(cheaper, other) == Outcome::Better;
    let (first, second) = if is_faster { (time, traffic) } else { (traffic, time) };
    let mut sentences = vec![format!("{} {first} than {}, and {second}.", cheaper.store, other.store)];

    if cheaper.tolerated_failures() != other.tolerated_failures() {
        sentences.push(format!("It {}.", survives(cheaper, other)));
    }
    if !cheaper.always_finishes() {
        sentences.push(finishes(cheaper, other));
    }
    sentences
}

/// Returns what `cell` does compared with `other`, such as "sends 17 % less".
fn cost(criterion: Criterion, cell: &Cell, other: &Cell) -> String {
    let amount = Unit::Share.show(criterion.excess(cell, other).map_or(0.0, |excess| excess.value.abs()));
    match (criterion, criterion.judge(cell, other)) {
        (Criterion::Time, Outcome::Better) => format!("takes {amount} less time"),
        (Criterion::Time, Outcome::Worse) => format!("takes {amount} longer"),
        (Criterion::Time, Outcome::Tie) => "is as fast".into(),
        (Criterion::Time, Outcome::Undecided) => "is not clearly faster or slower".into(),
        (_, Outcome::Better) => format!("sends {amount} less"),
        (_, Outcome::Worse) => format!("sends {amount} more"),
        (_, Outcome::Tie) => "sends about as much".into(),
        (_, Outcome::Undecided) => "does not clearly send more or less".into(),
    }
}

/// Names the one of `cells` that tolerates the fewest failures, if they differ.
fn weakest(cells: &[&Cell]) -> Option<String> {
    let weakest = cells.iter().min_by_key(|cell| cell.tolerated_failures())?;
    let strongest = cells.iter().max_by_key(|cell| cell.tolerated_failures())?;
    let differs = weakest.tolerated_failures() < strongest.tolerated_failures();
    differs.then(|| format!("{} {}.", weakest.store, survives(weakest, strongest)))
}

fn survives(cell: &Cell, other: &Cell) -> String {
    let count = cell.tolerated_failures();
    let noun = if count == 1 { "failure" } else { "failures" };
    format!("survives {count} {noun} instead of {}", other.tolerated_failures())
}

fn finishes(cell: &Cell, other: &Cell) -> String {
    format!(
        "{} finishes {} jobs, and {} {}.",
        cell.store,
        cell.show_finished(),
        other.store,
        other.show_finished()
    )
}

fn losses(cell: &Cell) -> String {
    format!("{} lost {} of its acknowledged checkpoints.", cell.store, cell.checkpoints_lost())
}

fn partition_risk(cell: &Cell) -> String {
    format!("{} does not promise to keep checkpoints in a network partition.", cell.store)
}

/// Says who wins in which part of `scan`. Returns nothing if fewer than two of its points are ranked.
pub(crate) fn winners(scan: &Scan) -> Option<String> {
    let ranked = scan.stops.iter().filter_map(|&stop| {
        let ranking = Ranking::at(stop.1, true);
        let outcome = match &ranking.best[..] {
            [] => return None,
            [only] => format!("{} wins", only.store),
            _ if ranking.defeats.is_empty() && ranking.unfinished.is_empty() => "no clear winner".into(),
            best => format!("{} share the lead", names(best)),
        };
        Some((scan.name(stop), outcome))
    });
    let ranked = Vec::from_iter(ranked);
    if ranked.len() < 2 {
        return None;
    }

    let parts = ranked.chunk_by(|(_, a), (_, b)| a == b).map(|part| match part {
        [(first, outcome), .., (last, _)] if scan.axis.is_some() => {
            format!("{outcome} from {first} to {last}")
        }
        _ => format!("{} at {}", part[0].1, listed(&Vec::from_iter(part.iter().map(|(name, _)| name)))),
    });
    Some(format!("By {}: {}.", scan.title(), Vec::from_iter(parts).join(", then ")))
}

fn names(cells: &[&Cell]) -> String {
    listed(&Vec::from_iter(cells.iter().map(|cell| cell.store)))
}

/// Joins `names` as in `a, b and c`.
pub(crate) fn listed(names: &[impl AsRef<str>]) -> String {
    let names = Vec::from_iter(names.iter().map(AsRef::as_ref));
    let separator = if names.iter().any(|name| name.contains(',')) { "; " } else { ", " };
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(separator)),
        _ => names.concat(),
    }
}
