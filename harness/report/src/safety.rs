//! Computes safety metrics from recorded rows: lost or superseded acknowledged checkpoints, rounds trained
//! twice, and time with two aggregators. A metric that the rows cannot determine is unknown, not 0.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use schema::rows::{AsOf, Checkpoint, Node, phase_rank};

use super::study::Trial;

/// A count summed over trials, some of which may lack the data for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Score {
    /// The sum over the trials with a known value.
    pub sum: u64,
    /// Number of trials with a known value.
    pub known: usize,
    /// Number of trials with an unknown value.
    pub unknown: usize,
}

impl Score {
    fn of(values: impl Iterator<Item = Option<u64>>) -> Self {
        values.fold(Self::default(), |score, value| match value {
            Some(value) => Self { sum: score.sum + value, known: score.known + 1, ..score },
            None => Self { unknown: score.unknown + 1, ..score },
        })
    }

    /// Formats the sum, and notes how many trials have an unknown value.
    #[must_use]
    pub(crate) fn show(&self) -> String {
        match (self.known, self.unknown) {
            (0, _) => "unknown".into(),
            (_, 0) => self.sum.to_string(),
            (_, unknown) => format!("{} ({unknown} unknown)", self.sum),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Safety {
    /// Number of acknowledged global checkpoints.
    pub acknowledged: u64,
    /// Acknowledged checkpoints that are newer than any held by a surviving node.
    pub lost: Score,
    /// Acknowledged checkpoints that a later epoch replaced with a different value.
    pub superseded: Score,
    /// Rounds whose training was finished in more than one epoch.
    pub trained_twice: Score,
    /// Total time, in ns, during which a replaced aggregator still got writes acknowledged although a newer
    /// epoch had started.
    pub two_aggregators_ns: u64,
}

impl Safety {
    #[must_use]
    pub(crate) fn of(trials: &[&Trial]) -> Self {
        Self {
            acknowledged: trials.iter().map(|trial| states(trial).count() as u64).sum(),
            lost: Score::of(trials.iter().map(|trial| lost(trial))),
            superseded: Score::of(trials.iter().map(|trial| superseded(trial))),
            trained_twice: Score::of(trials.iter().map(|trial| trained_twice(trial))),
            two_aggregators_ns: trials.iter().map(|trial| two_aggregators_ns(trial)).sum(),
        }
    }
}

/// Counter and node of an epoch.
type Epoch = (u64, u64);

fn states(trial: &Trial) -> impl Iterator<Item = &Checkpoint> {
    trial.checkpoints.iter().filter(|row| row.is_acknowledged_state())
}

/// Counts the acknowledged checkpoints that are newer than any checkpoint on a surviving node. Returns `None`
/// if the count is uncertain, because a node that did not report its final state may have these checkpoints.
fn lost(trial: &Trial) -> Option<u64> {
    let position = |node: &Node| Some((node.latest_round?, phase_rank(node.latest_phase.as_deref()?)));
    let survivors = trial.nodes.iter().filter(|node| node.latest_as_of != AsOf::Gone);
    let held = survivors.filter_map(position).max();
    let missing: BTreeSet<(u64, u8)> =
        states(trial).map(Checkpoint::position).filter(|position| Some(*position) > held).collect();
    let is_known = |node: &Node| node.latest_as_of != AsOf::Earlier;
    let all_known = !trial.nodes.is_empty() && trial.nodes.iter().all(is_known);
    (missing.is_empty() || all_known).then_some(missing.len() as u64)
}

fn superseded(trial: &Trial) -> Option<u64> {
    let mut by_position: BTreeMap<(u64, u8), BTreeMap<Epoch, &str>> = BTreeMap::new();
    for row in states(trial) {
        let epoch = (row.epoch_counter, row.epoch_node);
        by_position.entry(row.position()).or_default().insert(epoch, row.digest.as_deref()?);
    }
    let superseded = by_position.values().map(|epochs| {
        let last = epochs.values().next_back();
        epochs.values().filter(|digest| Some(*digest) != last).count() as u64
    });
    Some(superseded.sum())
}

/// Counts rounds trained in more than one epoch. Returns `None` if no round was recorded.
fn trained_twice(trial: &Trial) -> Option<u64> {
    if trial.rounds.is_empty() {
        return None;
    }
    let mut epochs: BTreeMap<u64, BTreeSet<Epoch>> = BTreeMap::new();
    for row in trial.rounds.iter().filter(|row| row.was_trained()) {
        epochs.entry(row.round).or_default().insert((row.epoch_counter, row.epoch_node));
    }
    for row in states(trial).filter(|row| row.phase == "aggregate_fit") {
        // Count a checkpoint as a sign of training only if it is the first with its digest. A new aggregator
        // that merely rewrites the round's checkpoint writes the same bytes, whereas training again gives
        // different bytes.
        let same = |other: &&Checkpoint| other.position() == row.position() && other.digest == row.digest;
        if states(trial).find(same).is_some_and(|first| first == row) {
            epochs.entry(row.round).or_default().insert((row.epoch_counter, row.epoch_node));
        }
    }
    Some(epochs.values().filter(|epochs| epochs.len() > 1).count() as u64)
}

/// Returns the total time during which two aggregators were active. Each overlap lasts from the start of an
/// epoch to the last acknowledged write of an older epoch. An old aggregator that is partitioned and gets no
/// writes acknowledged does not count as active.
fn two_aggregators_ns(trial: &Trial) -> u64 {
    let began = first_signs(trial);
    let mut spans: BTreeMap<(Epoch, Epoch), u64> = BTreeMap::new();
    for row in states(trial) {
        let old = (row.epoch_counter, row.epoch_node);
        for (newer, began_ns) in began.range((Bound::Excluded(old), Bound::Unbounded)) {
            let span = spans.entry((old, *newer)).or_default();
            *span = row.at_ns.saturating_sub(*began_ns).max(*span);
        }
    }
    spans.values().sum()
}

/// Returns the start time of each epoch. This is the earliest recorded sign of the epoch: its aggregator's
/// election, or the start of its first checkpoint write or round.
fn first_signs(trial: &Trial) -> BTreeMap<Epoch, u64> {
    let elected = trial
        .failovers
        .iter()
        .map(|row| ((row.to_epoch_counter, row.to_epoch_node), row.injected_at_ns + row.elected_ns));
    let written = states(trial)
        .map(|row| ((row.epoch_counter, row.epoch_node), row.at_ns - row.put_ns.unwrap_or(0).min(row.at_ns)));
    let finished = trial
        .rounds
        .iter()
        .map(|row| ((row.epoch_counter, row.epoch_node), row.at_ns - row.round_ns.min(row.at_ns)));
    let mut signs = BTreeMap::new();
    for (epoch, at_ns) in elected.chain(written).chain(finished) {
        let first = signs.entry(epoch).or_insert(at_ns);
        *first = at_ns.min(*first);
    }
    signs
}

#[cfg(test)]
mod tests {
    use schema::rows::{Failover, Round};

    use super::*;

    fn put(round: u64, epoch: (u64, u64), digest: &str, at_ns: u64) -> Checkpoint {
        Checkpoint {
            round,
            epoch_counter: epoch.0,
            epoch_node: epoch.1,
            phase: "aggregate_fit".into(),
            slot: "global".into(),
            at_ns,
            outcome: "acknowledged".into(),
            digest: Some(digest.into()),
            put_ns: Some(1),
            ..Checkpoint::default()
        }
    }

    fn node(latest_as_of: AsOf, round: Option<u64>) -> Node {
        let latest_phase = round.map(|_| "aggregate_fit".into());
        Node { latest_as_of, latest_round: round, latest_phase, ..Node::default() }
    }

    fn score(trial: &Trial) -> Safety {
        Safety::of(&[trial])
    }

    fn known(sum: u64) -> Score {
        Score { sum, known: 1, unknown: 0 }
    }

    #[test]
    fn a_clean_trial_has_no_violations() {
        let checkpoints = vec![put(1, (1, 1), "a", 10), put(2, (2, 3), "b", 90)];
        let rounds = vec![Round {
            round: 1,
            epoch_counter: 1,
            epoch_node: 1,
            fit_workers: Some(2),
            at_ns: 20,
            round_ns: 15,
            ..Round::default()
        }];
        let trial = Trial { checkpoints, rounds, nodes: vec![node(AsOf::End, Some(2))], ..Trial::default() };
        let safety = score(&trial);
        assert_eq!((safety.acknowledged, safety.lost, safety.superseded), (2, known(0), known(0)));
        assert_eq!((safety.trained_twice, safety.two_aggregators_ns), (known(0), 0));
    }

    #[test]
    fn checkpoints_on_no_survivor_are_lost_and_unreported_ones_are_unknown() {
        let checkpoints = vec![put(1, (1, 1), "a", 10), put(2, (1, 1), "b", 20)];
        let mut trial = Trial { checkpoints, ..Trial::default() };
        let unknown = Score { sum: 0, known: 0, unknown: 1 };
        for (nodes, lost) in [
            (vec![node(AsOf::End, Some(1)), node(AsOf::End, None)], known(1)),
            (vec![node(AsOf::End, Some(1)), node(AsOf::Gone, Some(2))], known(1)),
            (vec![node(AsOf::End, None), node(AsOf::Gone, None)], known(2)),
            // A node that did not respond at the end of the run is assumed to still have the checkpoint that
            // it last reported.
            (vec![node(AsOf::End, Some(1)), node(AsOf::Earlier, Some(2))], known(0)),
            (vec![node(AsOf::End, Some(1)), node(AsOf::Earlier, Some(1))], unknown),
            (vec![], unknown),
        ] {
            trial.nodes = nodes;
            assert_eq!(score(&trial).lost, lost, "{:?}", trial.nodes);
        }
        assert_eq!(score(&trial).lost.show(), "unknown");
        assert_eq!(score(&trial).trained_twice.show(), "unknown");
    }

    #[test]
    fn another_value_in_the_same_place_supersedes_and_was_trained_twice() {
        let checkpoints = vec![put(1, (1, 1), "a", 10), put(1, (2, 2), "b", 30), put(2, (2, 2), "c", 40)];
        let rounds = vec![Round {
            round: 1,
            epoch_counter: 2,
            epoch_node: 2,
            fit_workers: Some(2),
            at_ns: 35,
            round_ns: 10,
            ..Round::default()
        }];
        let trial = Trial { checkpoints, rounds, ..Trial::default() };
        assert_eq!((score(&trial).superseded, score(&trial).trained_twice), (known(1), known(1)));
    }

    #[test]
    fn the_same_value_again_supersedes_nothing() {
        let checkpoints = vec![put(1, (1, 1), "a", 10), put(1, (2, 2), "a", 30)];
        let rounds = vec![Round {
            round: 1,
            epoch_counter: 1,
            epoch_node: 1,
            fit_workers: Some(2),
            at_ns: 15,
            round_ns: 10,
            ..Round::default()
        }];
        let trial = Trial { checkpoints, rounds, ..Trial::default() };
        assert_eq!((score(&trial).superseded, score(&trial).trained_twice), (known(0), known(0)));
    }

    #[test]
    fn aggregator_overlap_runs_from_the_new_election_to_the_last_old_write() {
        let failovers = vec![Failover {
            injected_at_ns: 100,
            to_epoch_counter: 2,
            to_epoch_node: 2,
            elected_ns: 50,
            ..Failover::default()
        }];
        let checkpoints = vec![put(1, (1, 1), "a", 10), put(2, (2, 2), "b", 400)];
        let mut trial = Trial { checkpoints, failovers, ..Trial::default() };
        assert_eq!(
            score(&trial).two_aggregators_ns,
            0,
            "the older one was cut off, and had nothing acknowledged"
        );
        trial.checkpoints.extend([put(2, (1, 1), "c", 190), put(3, (1, 1), "d", 170)]);
        assert_eq!(score(&trial).two_aggregators_ns, 40);
    }
}
