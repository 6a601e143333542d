//! Which nodes count as possible holders. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use support::NodeId;

/// One node's knowledge of its peers. Their addresses are known before they join and after they leave.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// The nodes that have taken part. One that was added but has never started must not hold up writes.
    pub(super) started: BTreeSet<NodeId>,
    /// The nodes that this leader is removing, each with the number of running requests.
    pub(super) removals: BTreeMap<NodeId, usize>,
    pub(super) departed: BTreeSet<NodeId>,
}

impl Members {
    pub(super) fn count_started(&self, peers: &[NodeId]) -> usize {
        peers.iter().filter(|peer| self.started.contains(peer)).count()
    }

    pub(super) fn is_departing(&self, node: NodeId) -> bool {
        self.departed.contains(&node) || self.removals.get(&node).is_some_and(|requests| *requests > 0)
    }
}
