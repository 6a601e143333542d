//! One node's view of its role and its peers.

use std::collections::BTreeMap;

use support::NodeId;
use tokio::time::Instant;

use crate::checkpoint::HeldCheckpoint;

/// One node's view of its role and its peers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Status {
    /// The newest acknowledged checkpoint of [`Slot::Global`](crate::Slot::Global) whose bytes are on this node.
    pub held: Option<HeldCheckpoint>,
    /// Whether this node learns of every acknowledged checkpoint. If not, it asks the aggregator for a list.
    pub knows_all_records: bool,
    /// The nodes to which this node could transfer leadership, in ascending order.
    pub candidates: Vec<NodeId>,
    /// The nodes that receive the bytes of this node's writes.
    pub receivers: Vec<NodeId>,
    /// The nodes that count towards a quorum, dead ones included, in ascending order. Empty if the protocol has no
    /// voters.
    pub voters: Vec<NodeId>,
    /// On the leader, when each voter was last known to be alive. The [`Autopilot`](crate::config::Autopilot) acts on this.
    pub last_contact: BTreeMap<NodeId, Instant>,
}
