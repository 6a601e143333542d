//! Decides after each round whether to transfer leadership, and to which node.
//!
//! The decision depends only on the round-trip times and scores that nodes report ([`Fitness`]), and on how
//! long this node has been the aggregator. The transfer itself happens in `aggregator`.
//!
//! # Stability
//! To keep leadership from moving back and forth, a successor must be clearly better than the aggregator for
//! [`CONFIRMATIONS`] consecutive rounds. [`CLEARLY_BETTER_PERCENT`] and [`LEAST_GAIN_NS`] define the margin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::NodeId;
use replication::config::ranked;
use serde::{Deserialize, Serialize};

use super::config::Policy;

/// The margin by which a successor must be better than the aggregator. Under the latency policy, the
/// successor's mean round-trip time must be at most this percentage of the aggregator's. Under the
/// suitability policy, the aggregator's score must be below this percentage of the successor's.
const CLEARLY_BETTER_PERCENT: u64 = 80;
/// Minimum reduction of the mean round-trip time (1 ms) that justifies a leadership transfer.
const LEAST_GAIN_NS: u64 = 1_000_000;
/// Number of consecutive rounds that must select the same successor before leadership is transferred.
const CONFIRMATIONS: u32 = 2;

/// A node's self-reported suitability as aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fitness {
    /// Mean round-trip time to its peers, or `None` if it was not measured.
    pub(crate) mean_round_trip_ns: Option<u64>,
    pub(crate) score: u32,
}

impl Fitness {
    pub(crate) fn new(round_trips: &[(NodeId, Duration)], score: u32) -> Self {
        let sum: u128 = round_trips.iter().map(|(_, trip)| trip.as_nanos()).sum();
        let mean = sum.checked_div(round_trips.len() as u128);
        Self { mean_round_trip_ns: mean.map(|mean| u64::try_from(mean).unwrap_or(u64::MAX)), score }
    }
}

/// Selects a successor after each round of one epoch.
#[derive(Debug)]
pub(crate) struct SuccessorSelector {
    policy: Policy,
    local: NodeId,
    /// The successor selected last, and in how many consecutive rounds.
    selected: Option<(NodeId, u32)>,
}

impl SuccessorSelector {
    pub(crate) fn new(policy: Policy, local: NodeId) -> Self {
        Self { policy, local, selected: None }
    }

    /// Returns the successor among `candidates`, or `None` if this node should stay the aggregator.
    pub(crate) fn select(
        &mut self,
        leading_for: Duration,
        own: Fitness,
        candidates: &BTreeMap<NodeId, Fitness>,
    ) -> Option<NodeId> {
        if let Policy::Rotate { every_ms } = self.policy {
            let due = leading_for >= Duration::from_millis(every_ms);
            return due.then(|| next_in_turn(self.local, &candidates.keys().copied().collect())).flatten();
        }
        let better = match self.policy {
            Policy::First | Policy::Rotate { .. } => None,
            Policy::Latency => clearly_nearer(own, candidates),
            Policy::Suitability => clearly_fitter(own, candidates),
        };
        self.selected = better.map(|better| match self.selected {
            Some((selected, times)) if selected == better => (better, times + 1),
            _ => (better, 1),
        });
        self.selected.filter(|(_, times)| *times >= CONFIRMATIONS).map(|(successor, _)| successor)
    }
}

/// Returns the next higher node ID, wrapping around to the lowest.
fn next_in_turn(local: NodeId, candidates: &BTreeSet<NodeId>) -> Option<NodeId> {
    candidates.iter().find(|node| **node > local).or_else(|| candidates.first()).copied()
}

fn clearly_nearer(own: Fitness, candidates: &BTreeMap<NodeId, Fitness>) -> Option<NodeId> {
    let own = own.mean_round_trip_ns?;
    let times = candidates.iter().filter_map(|(node, fitness)| Some((fitness.mean_round_trip_ns?, *node)));
    let (nearest, node) = times.min()?;
    let clearly = u128::from(nearest) * 100 <= u128::from(own) * u128::from(CLEARLY_BETTER_PERCENT);
    (clearly && nearest.saturating_add(LEAST_GAIN_NS) <= own).then_some(node)
}

fn clearly_fitter(own: Fitness, candidates: &BTreeMap<NodeId, Fitness>) -> Option<NodeId> {
    let fittest = *ranked(candidates.iter().map(|(node, fitness)| (*node, fitness.score))).first()?;
    let score = candidates.get(&fittest)?.score;
    (u64::from(own.score) * 100 < u64::from(score) * CLEARLY_BETTER_PERCENT).then_some(fittest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitness(ms: u64, score: u32) -> Fitness {
        Fitness { mean_round_trip_ns: Some(ms * 1_000_000), score }
    }

    fn others(fitness: &[(u64, Fitness)]) -> BTreeMap<NodeId, Fitness> {
        fitness.iter().map(|(node, fitness)| (NodeId(*node), *fitness)).collect()
    }

    const LONG: Duration = Duration::from_secs(1000);

    #[test]
    fn the_mean_is_over_the_peers() {
        let trips = [(NodeId(1), Duration::from_millis(2)), (NodeId(2), Duration::from_millis(4))];
        assert_eq!(Fitness::new(&trips, 7), fitness(3, 7));
        assert_eq!(Fitness::new(&[], 7).mean_round_trip_ns, None);
    }

    #[test]
    fn by_default_the_aggregator_stays() {
        let mut selector = SuccessorSelector::new(Policy::First, NodeId(1));
        for _ in 0..5 {
            assert_eq!(selector.select(LONG, fitness(100, 1), &others(&[(2, fitness(1, 1000))])), None);
        }
    }

    #[test]
    fn every_node_gets_its_turn() {
        let all_nodes: Vec<u64> = vec![1, 3, 4];
        let policy = Policy::Rotate { every_ms: 2000 };
        let mut local = 3;
        let mut turns = Vec::new();
        for _ in 0..3 {
            let rest: Vec<_> =
                all_nodes.iter().filter(|node| **node != local).map(|node| (*node, fitness(1, 1))).collect();
            let mut selector = SuccessorSelector::new(policy, NodeId(local));
            let early = selector.select(Duration::from_millis(1999), fitness(1, 1), &others(&rest));
            assert_eq!(early, None);
            local = selector.select(Duration::from_secs(2), fitness(1, 1), &others(&rest)).unwrap().0;
            turns.push(local);
        }
        assert_eq!(turns, [4, 1, 3]);
        assert_eq!(SuccessorSelector::new(policy, NodeId(1)).select(LONG, fitness(1, 1), &others(&[])), None);
    }

    #[test]
    fn a_node_with_clearly_lower_latency_is_selected_once_confirmed() {
        let mut selector = SuccessorSelector::new(Policy::Latency, NodeId(1));
        let nearer = others(&[(2, fitness(30, 1)), (3, fitness(10, 1))]);
        assert_eq!(selector.select(LONG, fitness(50, 1), &nearer), None);
        assert_eq!(selector.select(LONG, fitness(50, 1), &nearer), Some(NodeId(3)));
        // No transfer if the best node alternates, or if the relative or absolute gain is too small.
        let mut selector = SuccessorSelector::new(Policy::Latency, NodeId(1));
        for node in [2, 3, 2, 3] {
            let alternating = others(&[(node, fitness(10, 1))]);
            assert_eq!(selector.select(LONG, fitness(50, 1), &alternating), None);
        }
        let mut selector = SuccessorSelector::new(Policy::Latency, NodeId(1));
        for _ in 0..5 {
            assert_eq!(selector.select(LONG, fitness(10, 1), &others(&[(2, fitness(9, 1))])), None);
            let own = Fitness { mean_round_trip_ns: Some(900_000), score: 1 };
            let near = Fitness { mean_round_trip_ns: Some(100_000), score: 1 };
            assert_eq!(selector.select(LONG, own, &others(&[(2, near)])), None);
        }
    }

    #[test]
    fn a_node_with_a_clearly_higher_score_is_selected_once_confirmed() {
        let mut selector = SuccessorSelector::new(Policy::Suitability, NodeId(1));
        let fitter = others(&[(2, fitness(1, 900)), (3, fitness(1, 950))]);
        assert_eq!(selector.select(LONG, fitness(1, 600), &fitter), None);
        assert_eq!(selector.select(LONG, fitness(1, 600), &fitter), Some(NodeId(3)));
        let mut selector = SuccessorSelector::new(Policy::Suitability, NodeId(1));
        for _ in 0..5 {
            assert_eq!(selector.select(LONG, fitness(1, 900), &fitter), None);
        }
    }
}
