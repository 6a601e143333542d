//! The ids that all layers share.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The id of a node, which is unique within its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One aggregator's term of leadership, used as a fencing token. Displayed as `counter@node`.
///
/// Under Raft the counter is the term. An epoch has at most one aggregator, because the node is part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// Grows with every change of aggregator.
    pub counter: u64,
    /// The aggregator of this epoch.
    pub node: NodeId,
}

impl Epoch {
    /// Formats an optional epoch, using "none" for `None`.
    #[must_use]
    pub fn describe(epoch: Option<Self>) -> String {
        epoch.map_or_else(|| "none".into(), |epoch| epoch.to_string())
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.counter, self.node)
    }
}
