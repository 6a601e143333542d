//! How far a node's log reaches.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use support::NodeId;

use crate::protocol::quorum::majority_of;

/// The end of a node's log, and the voters at that point.
///
/// A node that was away knows outdated voters. Of several logs, the one with the highest [`position`](Self::position)
/// has every committed change that any of them has, so it alone says who votes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry.
    pub last_index: u64,
    /// The newest term that the node has seen. All epochs of a new cluster are later.
    pub term: u64,
    /// The voters: one set, two during a joint change, and none if the log is empty.
    pub configurations: Vec<BTreeSet<NodeId>>,
}

impl LogEnd {
    /// Returns the term and the index of the last entry.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }

    /// Returns whether `node` is a voter.
    #[must_use]
    pub fn votes(&self, node: NodeId) -> bool {
        self.configurations.iter().any(|voters| voters.contains(&node))
    }

    /// Returns whether the nodes for which `counts` holds are a majority of each configuration.
    pub fn has_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &BTreeSet<NodeId>| {
            voters.iter().filter(|voter| counts(**voter)).count() >= majority_of(voters.len())
        };
        !self.configurations.is_empty() && self.configurations.iter().all(has_majority)
    }
}
