//! Events that a store emits, and the trait that receives them.

use std::fmt;

use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};
use tokio::sync::watch;

use crate::checkpoint::{CheckpointId, Digest, Record};

/// An event that a store emits to its [`Observer`]. Events have no timestamp; the observer adds one if
/// needed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum StoreEvent {
    /// This node suspects the aggregator and starts looking for a successor, because its election timeout
    /// expired or its liveness connection closed.
    Suspected {
        /// The last epoch that this node knew.
        epoch: Option<Epoch>,
        /// Time since the last contact in nanoseconds, or `None` if the backend does not report it.
        silence_ns: Option<u64>,
        /// Whether a closed liveness connection caused the suspicion.
        connection_closed: bool,
    },
    /// This node has taken the lease of an external system, and so leads `epoch`.
    LeaseAcquired {
        epoch: Epoch,
        /// For how long the system had answered without interruption, but had not granted the lease.
        waited_ns: u64,
    },
    /// This node learned of a new aggregator (itself included), or that there is none.
    AggregatorChanged { epoch: Option<Epoch> },
    /// This node applied an acknowledged checkpoint, so reads on this node can now return it.
    Applied {
        id: CheckpointId,
        /// Digest of the checkpoint's bytes.
        digest: Digest,
        /// Size of the checkpoint in bytes.
        bytes: u64,
    },
    /// The aggregator has found that a checkpoint is [lost](crate::StoreError::Lost).
    CheckpointLost { id: CheckpointId },
    /// This node's state was replaced by a snapshot from the aggregator.
    SnapshotInstalled {
        /// The newest checkpoint in the snapshot.
        latest: Option<CheckpointId>,
    },
    /// A peer sent bytes that do not match their digest. They were dropped.
    CorruptBlob {
        from: NodeId,
        /// The expected digest.
        digest: Digest,
    },
    /// A peer announced that it has a checkpoint's bytes, but did not send them on request. This node asked
    /// another replica instead.
    FalseClaim { from: NodeId, digest: Digest },
    /// The store acknowledged a write after its caller had stopped waiting, for example because its epoch had ended.
    AcknowledgedLate { id: CheckpointId },
    /// This node learned that two nodes led at the same time.
    RivalAggregators {
        /// The epoch that remains current.
        stays: Epoch,
        /// The epoch whose aggregator steps down.
        yields: Epoch,
    },
    /// The set of voters changed. Reported by the leader.
    VotersChanged {
        lost: Option<NodeId>,
        joined: Option<NodeId>,
        /// The current voters, in ascending order.
        voters: Vec<NodeId>,
    },
    /// The leader has measured the links, and the set of slow nodes has changed.
    SlowLinks {
        /// The slow nodes, in ascending order.
        nodes: Vec<NodeId>,
    },
    /// The leader of `epoch` has a slow link, and starts to transfer leadership to a faster node.
    TransferringLeadership { epoch: Epoch, to: NodeId },
    /// That transfer has failed.
    LeadershipTransferFailed { epoch: Epoch, to: NodeId, reason: String },
    /// The admission status of this node or of a peer has changed, for example because the node is waiting
    /// for its peers before it starts.
    Admission { state: AdmissionState },
    /// This node's disk failed, or recovered.
    Disk {
        /// A message with the file, the problem and the remedy, or `None` once the disk has recovered.
        trouble: Option<String>,
    },
    /// A message was refused because its sender is not authorized to send it.
    Refused {
        /// The sender, as identified by its key.
        from: NodeId,
        reason: String,
    },
}

impl StoreEvent {
    /// Returns the event [`Applied`](Self::Applied) for a protocol's `record`.
    #[must_use]
    pub fn applied(record: &Record) -> Self {
        Self::Applied { id: record.id, digest: record.content_digest(), bytes: record.content_bytes() }
    }
}

/// The progress of a node's admission to its cluster, or the reason why it is blocked. Nodes are listed in
/// ascending order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionState {
    /// The node cannot start until more of its peers have reported the state of their stores.
    Connecting { unreachable: Vec<NodeId> },
    /// This node does not form a new cluster yet. All reachable stores are empty, but an unreachable node may
    /// hold checkpoints.
    Empty { unreachable: Vec<NodeId> },
    /// This node's store is out of date, for example because it was restored from a backup. A peer has
    /// detected this, because it has seen a later state of the store.
    RolledBack,
    /// This node's store is lost or out of date, and cannot be rebuilt yet. Too few peers have an intact
    /// store, so a copy of their state could lack acknowledged writes.
    NoQuorum { intact: Vec<NodeId>, unreachable: Vec<NodeId> },
    /// Enough peers are intact to rebuild this node's store, but none of them is the leader. The node waits,
    /// because an unreachable node may be the leader, and may still rely on a vote or acknowledgement that
    /// this node sent before it lost its store.
    NoLeader { unreachable: Vec<NodeId> },
    /// The node is rebuilding its store by copying the state of the peers in `from`.
    Refilling { from: Vec<NodeId> },
    /// The node has formed a new cluster in a disaster recovery; see
    /// [`Bootstrap::Recover`](crate::node::Bootstrap::Recover).
    Recovered,
    /// A peer's store belongs to another cluster, so the two nodes ignore each other.
    OtherCluster {
        peer: NodeId,
        /// Whether the peer's cluster has replaced this node's cluster in a disaster recovery.
        recovered: bool,
    },
    /// A peer runs another backend.
    OtherBackend { peer: NodeId, backend: String },
    /// This node has set a damaged store aside, and knows of no intact one. It does not form a new cluster, which
    /// would hide the loss.
    Damaged,
}

impl fmt::Display for AdmissionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[NodeId]| match nodes {
            [] => "none".to_owned(),
            [node] => format!("node {node}"),
            _ => format!("nodes {}", nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")),
        };

        match self {
            Self::Connecting { unreachable } => write!(f, "waiting for {}", list(unreachable)),
            Self::Empty { unreachable } => write!(f, "the store is empty; waiting for {}", list(unreachable)),
            Self::RolledBack => f.write_str("the store was rolled back: a peer has seen a later state of it"),
            Self::NoQuorum { intact, unreachable } => write!(
                f,
                "too few stores are intact to refill a lost one (intact: {}; unreachable: {})",
                list(intact),
                list(unreachable)
            ),
            Self::NoLeader { unreachable } => {
                write!(f, "the store must be refilled; waiting for a leader or for {}", list(unreachable))
            }
            Self::Refilling { from } => write!(f, "refilling the store from {}", list(from)),
            Self::Damaged => {
                f.write_str("the store was damaged and is set aside; waiting for intact peers to refill it")
            }
            Self::Recovered => f.write_str("recovered the cluster from the reachable stores"),
            Self::OtherCluster { peer, recovered: true } => {
                write!(f, "this store is fenced: node {peer} is in a cluster that was recovered without it")
            }
            Self::OtherCluster { peer, recovered: false } => {
                write!(f, "ignoring node {peer}: its store belongs to another cluster")
            }
            Self::OtherBackend { peer, backend } => {
                write!(f, "node {peer} runs another backend ({backend})")
            }
        }
    }
}

/// Receives a store's events, in order, from any thread. Must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called once for each event that the store emits.
    fn observe(&self, event: StoreEvent);
}

/// An [`Observer`] that ignores all events.
#[derive(Debug, Clone, Copy, Default)]
pub struct Silent;

impl Observer for Silent {
    fn observe(&self, _event: StoreEvent) {}
}

/// Publishes `epoch` in `aggregator` if `replaces` holds for the published epoch.
///
/// The observer learns of the change before any subscriber does. Otherwise a new aggregator could record its
/// first steps before its own election.
pub fn publish_epoch(
    aggregator: &watch::Sender<Option<Epoch>>,
    observer: &dyn Observer,
    epoch: Option<Epoch>,
    replaces: impl FnOnce(Option<Epoch>) -> bool,
) {
    aggregator.send_if_modified(|known| {
        let changes = *known != epoch && replaces(*known);
        if changes {
            observer.observe(StoreEvent::AggregatorChanged { epoch });
            *known = epoch;
        }
        changes
    });
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// Records, for each event, whether the subscriber had been notified by then.
    struct Witness(watch::Receiver<Option<Epoch>>, Mutex<Vec<bool>>);

    impl Observer for Witness {
        fn observe(&self, _event: StoreEvent) {
            self.1.lock().push(self.0.has_changed().unwrap());
        }
    }

    #[test]
    fn the_observer_learns_of_an_epoch_once_and_before_the_subscribers() {
        let (aggregator, subscriber) = watch::channel(None);
        let witness = Witness(subscriber, Mutex::default());
        let epoch = Some(Epoch::default());
        publish_epoch(&aggregator, &witness, epoch, |_| true);
        publish_epoch(&aggregator, &witness, epoch, |_| true);
        publish_epoch(&aggregator, &witness, None, |_| false);
        assert_eq!((witness.1.into_inner(), *witness.0.borrow()), (vec![false], epoch));
    }
}
