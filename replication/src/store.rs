//! The contract that every backend keeps: [`CheckpointStore`], and what callers may rely on.
//!
//! This module does not know how checkpoints are replicated, what the parameters mean, or what a round does.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::checkpoint::{
    Blob, Checkpoint, CheckpointId, Digest, Epoch, Held, MAX_METADATA_BYTES, MAX_PARAMETER_BYTES, Metadata,
    NodeId, Slot,
};
use crate::error::StoreError;
use crate::suspicion::Suspicion;

impl Checkpoint {
    /// Creates a checkpoint from bytes that `from` sent with the digest `expected`.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the digest does not match.
    pub fn verified(
        id: CheckpointId,
        expected: Digest,
        parameters: Bytes,
        metadata: Metadata,
        from: NodeId,
    ) -> Result<Self, StoreError> {
        let blob = Blob::verified(expected, parameters).ok_or(StoreError::Corrupt { expected, from })?;
        Ok(Self::of_blob(id, blob, metadata))
    }

    /// Checks the limits that every store shares.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`].
    pub fn within_limits(&self) -> Result<(), StoreError> {
        let metadata: usize = self.metadata().iter().map(|(key, value)| key.len() + value.len()).sum();
        for (bytes, limit) in [(self.parameters().len(), MAX_PARAMETER_BYTES), (metadata, MAX_METADATA_BYTES)]
        {
            if bytes as u64 > limit {
                return Err(StoreError::TooLarge { id: self.id(), bytes: bytes as u64, limit });
            }
        }
        Ok(())
    }
}

/// How an aggregator verifies its leadership before it answers a read locally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Confirmation {
    /// It asks a majority (Raft's read index).
    Index,
    /// A majority answered within the lease (Raft's leader lease). Requires clocks that run at the same rate.
    Lease,
}

/// Who sends the bytes of a checkpoint to its holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The store sends them.
    Store,
    /// The caller sends them to the other nodes itself, which pass them to their stores with
    /// [`CheckpointStore::provide`]. The store sends them only where they do not arrive in time. A store that
    /// replicates bytes inline ignores this.
    Caller,
}

/// Where a checkpoint was stored when its `put` returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Guarantee {
    LocalMemory,
    /// On this node's disk, flushed.
    LocalDisk,
    /// On a majority of `of` nodes.
    Majority {
        of: u32,
    },
    /// On `holders` nodes, without consensus.
    Holders {
        holders: u32,
    },
}

/// The answer to a successful [`put`](CheckpointStore::put).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub id: CheckpointId,
    /// Digest of its parameters.
    pub digest: Digest,
    /// What was true when `put` returned.
    pub guarantee: Guarantee,
    /// Nodes known to hold the bytes when `put` returned, in ascending order. There may be more.
    pub holders: Vec<NodeId>,
}

/// What a store guarantees. Callers decide by these values, never by the name of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarantees {
    /// The weakest guarantee that a receipt may carry.
    pub acknowledged: Guarantee,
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
    /// The store uses the bytes passed to [`CheckpointStore::provide`] instead of sending them again.
    pub takes_provided: bool,
    /// A node that knows a checkpoint also knows every retained one that was acknowledged before it.
    pub in_order: bool,
}

/// Stores checkpoints and elects the aggregator.
///
/// # Contract
/// - **Fencing.** Every checkpoint carries the epoch in which it was taken. After a change of aggregator, the
///   store refuses writes of the old epoch.
/// - **Order.** Within a slot, acknowledged `(round, phase)` pairs only grow. In slots other than
///   [`Slot::Global`] a later epoch may write the newest pair again, because it repeats an unfinished phase.
///   In every slot it may do so with the same digest, to get a receipt for a checkpoint that it inherited.
///   Writes are idempotent: repeating an acknowledged one (same id, same digest) succeeds and changes
///   nothing, so a write whose outcome is unknown can be repeated within its epoch.
/// - **Monotonic reads.** On one node, `newest` never returns an older checkpoint of a slot than it returned
///   before.
/// - **Integrity.** A store returns bytes only after they matched their BLAKE3 digest on this node.
/// - **Cancellation.** Dropping the future of a `put` leaves its outcome unknown.
#[async_trait]
pub trait CheckpointStore: fmt::Display + Send + Sync + 'static {
    /// Writes `checkpoint`; returns once the guarantee of [`guarantees`](Self::guarantees) holds. `carrier`
    /// says who sends the bytes to their holders.
    ///
    /// # Errors
    /// [`StoreError::outcome`] says whether the write may have happened.
    async fn put_carried(&self, checkpoint: Checkpoint, carrier: Carrier) -> Result<Receipt, StoreError>;

    /// Writes `checkpoint`, whose bytes the store sends.
    ///
    /// # Errors
    /// As [`put_carried`](Self::put_carried).
    async fn put(&self, checkpoint: Checkpoint) -> Result<Receipt, StoreError> {
        self.put_carried(checkpoint, Carrier::Store).await
    }

    /// Passes bytes to the store that this node received by other means, so that they need not be sent again
    /// for a write in progress. A store that cannot use them ignores them.
    fn provide(&self, blob: Blob);

    /// The newest acknowledged checkpoint of `slot` that this node knows. Fetches its bytes if necessary.
    ///
    /// On the current aggregator this includes every checkpoint that was acknowledged in earlier epochs.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable node serves the bytes.
    async fn newest(&self, slot: Slot) -> Result<Option<Checkpoint>, StoreError>;

    /// The newest acknowledged checkpoint of [`Slot::Global`], from which the job continues.
    ///
    /// # Errors
    /// As [`newest`](Self::newest).
    async fn latest(&self) -> Result<Option<Checkpoint>, StoreError> {
        self.newest(Slot::Global).await
    }

    /// An acknowledged checkpoint by id; `None` if this node does not know it or has discarded it.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable node serves the bytes.
    async fn get(&self, id: CheckpointId) -> Result<Option<Checkpoint>, StoreError>;

    /// The newest acknowledged checkpoint of [`Slot::Global`] whose bytes are on this node. It is read
    /// locally, so it is available without a majority.
    fn held(&self) -> Option<Held>;

    /// The current epoch, as far as this node knows.
    fn aggregator(&self) -> watch::Receiver<Option<Epoch>>;

    /// Nodes to which this one could transfer leadership, in ascending order.
    fn candidates(&self) -> Vec<NodeId>;

    /// Whether the bytes of `digest` are on this node, acknowledged or not.
    fn holds(&self, _digest: Digest) -> bool {
        false
    }

    /// A counter that changes while checkpoint bytes are being transferred. Callers use it to tell a slow
    /// operation from a stuck one.
    fn progress(&self) -> u64 {
        0
    }

    /// The nodes that get the bytes of a checkpoint which this one writes.
    fn receivers(&self) -> Vec<NodeId> {
        self.candidates()
    }

    /// The suspicion level of every node that this one monitors, in ascending order. Depending on the backend
    /// these are all other nodes, or only the aggregator. Meant for dashboards and alerts; no decision
    /// depends on it.
    fn suspicions(&self) -> Vec<Suspicion> {
        Vec::new()
    }

    /// Verifies that this node still leads in `epoch`. If the store is [`linear`](Guarantees::linear) and
    /// elects by majority, nothing of a later epoch was acknowledged before the call. Otherwise the answer is
    /// only what this node knows.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if another epoch is current; [`StoreError::Unavailable`] if this cannot
    /// be determined.
    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        let current = *self.aggregator().borrow();
        if current == Some(epoch) { Ok(()) } else { Err(StoreError::NotAggregator { current }) }
    }

    /// Transfers leadership to `to`, or to a suitable node. Returns the new epoch once it is current.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if this node does not lead; [`StoreError::Unavailable`] if no node took
    /// over.
    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError>;

    /// Leaves the cluster: transfers leadership if this node leads, and has itself removed from the members.
    /// Returns once the change is committed; the store may be closed afterwards.
    ///
    /// # Errors
    /// [`StoreError::TooFewWouldBeLeft`], at once, if the remaining live members could not keep the
    /// guarantees; [`StoreError::Unavailable`] if there is no successor or no majority;
    /// [`StoreError::FixedMembers`] if the backend does not support changes of membership.
    async fn leave(&self) -> Result<(), StoreError>;

    fn guarantees(&self) -> Guarantees;

    /// Stops the store's tasks. Nothing is acknowledged afterwards. Idempotent.
    async fn close(&self);
}

#[async_trait]
pub trait CheckpointStoreExt: CheckpointStore {
    /// Waits until there is an aggregator; returns its epoch.
    async fn await_aggregator(&self) -> Result<Epoch, StoreError> {
        let mut aggregator = self.aggregator();
        let epoch = aggregator.wait_for(Option::is_some).await;
        match epoch {
            Ok(epoch) => epoch.ok_or_else(|| StoreError::Closed { reason: "no aggregator".into() }),
            Err(_) => Err(StoreError::Closed { reason: "while waiting for an aggregator".into() }),
        }
    }
}

impl<S: CheckpointStore + ?Sized> CheckpointStoreExt for S {}

/// A store whose backend is chosen at run time.
pub type AnyStore = Arc<dyn CheckpointStore>;
