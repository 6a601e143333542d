//! What a store promises about an acknowledged checkpoint.

use serde::{Deserialize, Serialize};

/// Where a checkpoint was stored when its `put` returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Guarantee {
    /// In the aggregator's memory only.
    LocalMemory,
    /// On this node's disk, flushed.
    LocalDisk,
    /// On a majority of `of` nodes.
    Majority { of: u32 },
    /// On `replicas` nodes, without consensus.
    Replicas { replicas: u32 },
}

/// The guarantees of a store. Callers should branch on these values, never on the name of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarantees {
    /// The record of every acknowledged checkpoint is stored at least this safely. So are its bytes, unless there is a
    /// number of [`replicas`](Self::replicas). A [`Receipt`](crate::Receipt) says where the bytes are.
    pub acknowledged: Guarantee,
    /// How many voters it takes to acknowledge a write.
    pub quorum: u32,
    /// How many nodes hold the bytes of a checkpoint, or `None` if all voters do. The store sets this, not the protocol.
    pub replicas: Option<u32>,
    /// An acknowledged checkpoint survives the loss of any `tolerated_losses` nodes.
    pub tolerated_losses: u32,
    /// Acknowledged checkpoints form one sequence: none is superseded by a checkpoint that does not build on
    /// it, not even during a partition.
    pub linear: bool,
    /// A node on the minority side of a partition acknowledges nothing.
    pub minority_refuses: bool,
    /// Another node becomes aggregator when the current one fails.
    pub fails_over: bool,
    /// A restart of all nodes loses nothing that was acknowledged.
    pub survives_full_restart: bool,
    /// A write does not send a replica the chunks that it already has, for example from a
    /// [`Courier`](crate::blobs::Courier).
    pub reuses_chunks: bool,
    /// Nodes learn of checkpoints in order: a node that knows a checkpoint also knows every retained
    /// checkpoint that was acknowledged before it.
    pub in_order: bool,
}

impl Guarantees {
    /// Returns the guarantees of a consensus protocol that stores each checkpoint on a majority of `of` nodes.
    #[must_use]
    pub fn of_majority(of: u32, on_disk: bool) -> Self {
        Self {
            acknowledged: Guarantee::Majority { of },
            quorum: of - of.saturating_sub(1) / 2,
            replicas: None,
            tolerated_losses: of.saturating_sub(1) / 2,
            linear: true,
            minority_refuses: true,
            fails_over: of > 2,
            survives_full_restart: on_disk,
            reuses_chunks: true,
            in_order: true,
        }
    }

    /// Returns whether the store replicates without a log. The unacknowledged write of an earlier epoch can
    /// then become the newest of its slot at any time, until a later epoch has written that slot.
    #[must_use]
    pub fn may_diverge(&self) -> bool {
        matches!(self.acknowledged, Guarantee::Replicas { .. })
    }
}
