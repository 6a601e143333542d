//! Picks one store from a ranking, and explains the choice.

use std::cmp::Reverse;

use report::comparison::Cell;
use report::ranking::{Criterion, Defeat, Ranking, rank};
use schema::experiment::Metric;

/// The recommended store, with the reasons.
pub(super) struct Verdict<'a> {
    pub(super) store: Option<&'a str>,
    pub(super) text: String,
}

/// Recommends one of `cells` for a job that must survive `survive` simultaneous failures. Among stores that
/// tie, prefers the one that tolerates more failures, and then the one that recovers faster.
pub(super) fn verdict<'a>(cells: &'a [Cell<'a>], survive: u64) -> Verdict<'a> {
    let Ranking { mut best, defeats } = rank(cells);
    best.sort_by_key(|cell| {
        let recovery_ns = cell.value(Metric::Recovery).map_or(u64::MAX, |ns| ns as u64);
        (Reverse(cell.tolerated_losses()), recovery_ns)
    });
    let Some((choice, tied)) = best.split_first() else {
        let text = "No store finishes this job. Try faster links, more nodes or fewer failures.".into();
        return Verdict { store: None, text };
    };

    let mut text = format!("Use {}.", choice.store);
    if choice.finished() < choice.trials.len() {
        text += " It finishes most often, but not always.";
    }
    if let Some(next) = tied.first() {
        let names: Vec<&str> = tied.iter().map(|cell| cell.store).collect();
        text +=
            &format!(" It ties with {} on time and traffic. {}", names.join(", "), tie_break(choice, next));
    } else if choice.is_partition_safe() {
        let losses = choice.tolerated_losses().max(survive);
        text += &format!(" Simultaneous node failures tolerated: {losses} (raise with --survive).");
    }

    text += &risks(choice);
    text.extend(defeats.iter().rev().map(|defeat| format!("\n{}", explain(defeat))));
    Verdict { store: Some(choice.store), text }
}

fn risks(choice: &Cell) -> String {
    let mut text = String::new();
    if !choice.is_partition_safe() {
        text += " No store with stronger guarantees finishes as often. The risk: in a network partition both \
                 sides can continue, and one side's acknowledged checkpoints are then lost. A checkpoint is also \
                 lost if all of its replicas die before it has spread.";
    }
    if choice.checkpoints_lost() > 0 {
        text += &format!(" In these runs it lost {} acknowledged checkpoints.", choice.checkpoints_lost());
    }
    text
}

/// Says why `choice` is preferred to `next`, the best of the stores that tie with it.
fn tie_break(choice: &Cell, next: &Cell) -> String {
    let losses = choice.tolerated_losses();
    let next_losses = next.tolerated_losses();
    let recovery = choice.show(Metric::Recovery);
    let next_recovery = next.show(Metric::Recovery);
    let next = next.store;

    if losses > next_losses {
        format!(
            "Decided by the simultaneous failures that it tolerates: {losses}, against {next_losses} for {next}."
        )
    } else if recovery != next_recovery {
        format!(
            "Decided by the recovery time: {recovery}, against {next_recovery} for {next}. Both tolerate {losses} \
             simultaneous failures."
        )
    } else {
        format!(
            "The choice over {next} is arbitrary: both tolerate {losses} simultaneous failures, and neither recovers faster."
        )
    }
}

/// Says by which criterion a store was eliminated, with the figures.
fn explain(&Defeat { store, winner, criterion }: &Defeat) -> String {
    let against = |figure: &dyn Fn(&Cell) -> String| {
        format!("{}, against {} for {}", figure(store), figure(winner), winner.store)
    };
    let reason = match criterion {
        Criterion::Finishes => {
            format!("finishes {}", against(&|cell| cell.show_finished()))
        }
        Criterion::KeepsCheckpoints => format!("lost {} acknowledged checkpoints", store.checkpoints_lost()),
        Criterion::PartitionSafety => "can lose checkpoints in a network partition".into(),
        Criterion::Time => format!("lengthens the job by {}", against(&|cell| cell.show(Metric::TimeAdded))),
        Criterion::Traffic => {
            format!("has a traffic share of {}", against(&|cell| cell.show(Metric::TrafficShare)))
        }
    };
    format!("Not {}: it {reason}.", store.store)
}
