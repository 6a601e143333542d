//! Puts a [`Ranking`] into words.

use schema::experiment::Metric;

use crate::comparison::Cell;
use crate::metric::{Unit, show_change};
use crate::ranking::{
    Criterion, Defeat, Ranking, TIME_MARGIN, TOTAL_TRAFFIC_MARGIN, TRAFFIC_MARGIN, is_negligible,
};

/// States the rule of the ranking.
pub(crate) fn rule() -> String {
    format!(
        "Stores rank by finished jobs, lost checkpoints, partition safety, job time and store traffic. A \
         difference counts if its whole interval is beyond {} of the time or {} of the traffic, and is a tie if \
         it is within. The rest is undecided.",
        percent(TIME_MARGIN),
        percent(TRAFFIC_MARGIN),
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
        (.., Some((_, _, criterion))) => format!("{}\nundecided", criterion.name()),
        (.., None) => "tie".into(),
    }
}

/// Returns the conclusion from `ranking`, in one sentence.
pub(crate) fn sentence(ranking: &Ranking) -> String {
    let Some(first) = ranking.best.first() else { return "No store finishes this job.".into() };

    let alike = alike(ranking);
    if alike.len() > 1 {
        return format!(
            "For this job, the difference between {} does not matter: it is less than {} of the job's time and {} \
             of its traffic.",
            names(&alike),
            percent(TIME_MARGIN),
            percent(TOTAL_TRAFFIC_MARGIN),
        );
    }
    if let Some((a, b, criterion)) = ranking.undecided() {
        let names = names(&ranking.best);
        if criterion == Criterion::Traffic && a.partial_traffic {
            return format!("Undecided between {names}: their traffic cannot be compared here.");
        }
        return format!("Undecided between {names}: {}; try more repetitions.", difference(a, b, criterion));
    }
    if ranking.best.len() > 1 {
        return format!("{} tie in job time and in store traffic.", names(&ranking.best));
    }

    let Some(defeat) = ranking.defeats.last() else {
        return format!("Only {} finishes this job.", first.store);
    };
    if let Some(open) = outweighing(defeat) {
        let names = names(&[defeat.winner, defeat.store]);
        let difference = difference(defeat.store, defeat.winner, open);
        return format!("Undecided between {names}: {difference}; try more repetitions.");
    }
    let doubt =
        open_before(defeat).map(|open| format!(", but the difference in {} is undecided", open.name()));
    format!("{} ranks first: {}{}.", first.store, reason(defeat), doubt.unwrap_or_default())
}

/// Returns what the [`sentence`] leaves out: why the other stores lost, and the risks of the best.
pub(crate) fn remarks(ranking: &Ranking) -> Vec<String> {
    let is_outweighed = ranking.defeats.last().and_then(outweighing).is_some();
    let is_last_explained = ranking.best.len() == 1 && alike(ranking).len() < 2 && !is_outweighed;
    let defeats = ranking.defeats.iter().rev().skip(is_last_explained.into());
    let mut remarks: Vec<String> = defeats.map(reason).collect();

    let risky = ranking.best.iter().filter(|cell| !cell.is_partition_safe());
    remarks.extend(risky.map(|cell| difference(cell, cell, Criterion::PartitionSafety)));
    remarks.into_iter().map(|remark| remark + ".").collect()
}

/// Returns the stores between which the choice does not matter, if all the best are among them.
fn alike<'a>(ranking: &Ranking<'a>) -> Vec<&'a Cell<'a>> {
    let mut alike: Vec<&Cell> = Vec::new();
    let others = ranking.defeats.iter().rev().map(|defeat| defeat.store);
    for (index, cell) in ranking.best.iter().copied().chain(others).enumerate() {
        if alike.iter().all(|other| is_negligible(cell, other)) {
            alike.push(cell);
        } else if index < ranking.best.len() {
            return Vec::new();
        }
    }
    alike
}

/// Returns an undecided criterion that is more important than the one that decided.
fn open_before(defeat: &Defeat) -> Option<Criterion> {
    Criterion::first_open(defeat.winner, defeat.store).filter(|open| *open != defeat.criterion)
}

/// Returns the undecided criterion, if `defeat` rests only on traffic that is negligible for the job.
fn outweighing(defeat: &Defeat) -> Option<Criterion> {
    // The total itself is too noisy to compare, because it depends on the moment of the fault.
    let saved_bytes =
        defeat.store.value(Metric::BytesPerRound)? - defeat.winner.value(Metric::BytesPerRound)?;
    let is_slight = saved_bytes < TOTAL_TRAFFIC_MARGIN * defeat.winner.value(Metric::TotalTraffic)?;
    open_before(defeat).filter(|_| defeat.criterion == Criterion::Traffic && is_slight)
}

fn reason(defeat: &Defeat) -> String {
    difference(defeat.store, defeat.winner, defeat.criterion)
}

/// Says how `cell` differs from `other` by `criterion`.
fn difference(cell: &Cell, other: &Cell, criterion: Criterion) -> String {
    let store = cell.store;
    let amount = |metric| {
        let change = cell.change_from(other, metric);
        change.map_or_else(|| "an unknown amount".into(), |it| show_change(metric, it))
    };
    let change = |metric| {
        format!("{store} instead of {} changes the {} by {}", other.store, criterion.name(), amount(metric))
    };

    match criterion {
        Criterion::Finishes => {
            format!(
                "{store} finishes {} jobs, and {} {}",
                cell.show_finished(),
                other.store,
                other.show_finished()
            )
        }
        Criterion::KeepsCheckpoints => {
            format!("{store} lost {} of its acknowledged checkpoints", cell.checkpoints_lost())
        }
        Criterion::PartitionSafety => {
            format!("{store} does not promise to keep checkpoints in a network partition")
        }
        Criterion::Time => change(Metric::JobTime),
        Criterion::Traffic => {
            format!(
                "{} and the total traffic by {}",
                change(Metric::BytesPerRound),
                amount(Metric::TotalTraffic)
            )
        }
    }
}

fn names(cells: &[&Cell]) -> String {
    let names: Vec<&str> = cells.iter().map(|cell| cell.store).collect();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

fn percent(margin: f64) -> String {
    format!("{} %", Unit::Count.show(100.0 * margin))
}
