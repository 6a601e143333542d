//! The contract that every backend keeps: [`CheckpointStore`], and what callers may rely on.
//!
//! This module does not know how checkpoints are replicated, what the parameters mean, or what a round does.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::acknowledged::Query;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{
    Blob, Checkpoint, CheckpointId, Digest, Epoch, Held, MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES,
    MAX_PARAMETER_BYTES, NodeId, Record, Slot,
};
use crate::error::StoreError;
use crate::suspicion::Suspicion;

impl Record {
    /// Checks the limits that every store shares, and `limit` on the size in bytes.
    pub(crate) fn within(&self, limit: u64) -> Result<(), StoreError> {
        let metadata: usize = self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        for (bytes, limit) in [(self.bytes, limit), (metadata as u64, MAX_METADATA_BYTES)] {
            if bytes > limit {
                return Err(StoreError::TooLarge { id: self.id, bytes, limit });
            }
        }
        Ok(())
    }
}

impl Checkpoint<PinnedBlob> {
    /// Checks the limits that every store shares.
    pub(crate) fn within_limits(&self) -> Result<(), StoreError> {
        self.record().within(MAX_CHECKPOINT_BYTES)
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
///   [a job's state](Slot::is_state) a later epoch may write the newest pair again, because it repeats an unfinished phase.
///   In every slot it may do so with the same digest, to get a receipt for a checkpoint that it inherited.
///   Writes are idempotent: repeating an acknowledged one (same id, same digest) succeeds and changes
///   nothing, so a write whose outcome is unknown can be repeated within its epoch.
/// - **Monotonic reads.** On one node, `newest` never returns an older checkpoint of a slot than it returned
///   before.
/// - **Integrity.** A store returns bytes only after they matched their BLAKE3 digest on this node.
/// - **Atomicity.** A checkpoint, be it a file or a folder, is visible completely or not at all.
/// - **Cancellation.** Dropping the future of a `put` leaves its outcome unknown.
///
/// # Two ways to the bytes
/// [`put`](Self::put), [`newest`](Self::newest) and [`get`](Self::get) take and return one buffer in memory. For a
/// checkpoint of any size, stream it into [`blobs`](Self::blobs) and [`commit`](Self::commit) it, and
/// [`open`](Self::open) it to stream it out.
#[async_trait]
pub trait CheckpointStore: fmt::Display + Send + Sync + 'static {
    /// This node's chunk store.
    fn blobs(&self) -> &Blobs;

    /// Writes `checkpoint`, whose blob must be from this store's [`blobs`](Self::blobs). Returns once the guarantee of
    /// [`guarantees`](Self::guarantees) holds. `carrier` says who sends the bytes to their holders.
    ///
    /// # Errors
    /// [`StoreError::outcome`] says whether the write may have happened.
    async fn commit(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
        carrier: Carrier,
    ) -> Result<Receipt, StoreError>;

    /// Finds an acknowledged checkpoint and pins its bytes, after it has fetched the chunks that this node lacks. Returns
    /// `None` if this node does not know such a checkpoint or has discarded it.
    ///
    /// On the current aggregator, [`Query::Newest`] includes every checkpoint that was acknowledged in earlier epochs.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable node serves the bytes.
    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError>;

    /// The retained checkpoints that this node knows without asking, by slot, oldest first.
    fn known(&self) -> Vec<Record>;

    /// All retained checkpoints, by slot, oldest first. No bytes are fetched. As with [`open`](Self::open), only the
    /// aggregator's answer is certain to be current.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if this node has to ask another one, and that does not answer.
    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        Ok(self.known())
    }

    /// The retained checkpoints of `slot`, newest first.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    async fn history(&self, slot: Slot) -> Result<Vec<Record>, StoreError> {
        Ok(self.list().await?.into_iter().rev().filter(|record| record.id.slot == slot).collect())
    }

    /// Like [`commit`](Self::commit), for a checkpoint in memory of at most [`MAX_PARAMETER_BYTES`].
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    async fn put_carried(&self, checkpoint: Checkpoint, carrier: Carrier) -> Result<Receipt, StoreError> {
        checkpoint.record().within(MAX_PARAMETER_BYTES)?;
        let (record, blob) = checkpoint.into_parts();
        let blob = self.blobs().import(&blob).await?;
        self.commit(Checkpoint::of_record(record, blob), carrier).await
    }

    /// Writes `checkpoint`, whose bytes the store sends.
    ///
    /// # Errors
    /// As [`put_carried`](Self::put_carried).
    async fn put(&self, checkpoint: Checkpoint) -> Result<Receipt, StoreError> {
        self.put_carried(checkpoint, Carrier::Store).await
    }

    /// Passes bytes to the store that this node received by other means, so that they need not be sent again
    /// for a write in progress. A store that cannot use them ignores them.
    fn provide(&self, blob: Blob) {
        if self.guarantees().takes_provided {
            self.blobs().provide(blob);
        }
    }

    /// Like [`open`](Self::open), and reads the bytes into memory.
    ///
    /// # Errors
    /// As [`open`](Self::open); [`StoreError::TooLarge`] above [`MAX_PARAMETER_BYTES`].
    async fn load(&self, query: Query) -> Result<Option<Checkpoint>, StoreError> {
        match self.open(query).await? {
            Some(checkpoint) => checkpoint.load().await.map(Some),
            None => Ok(None),
        }
    }

    /// The newest acknowledged checkpoint of `slot` that this node knows.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    async fn newest(&self, slot: Slot) -> Result<Option<Checkpoint>, StoreError> {
        self.load(Query::Newest(slot)).await
    }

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
    /// As [`load`](Self::load).
    async fn get(&self, id: CheckpointId) -> Result<Option<Checkpoint>, StoreError> {
        self.load(Query::Named(id)).await
    }

    /// The newest acknowledged checkpoint of [`Slot::Global`] whose bytes are on this node. It is read
    /// locally, so it is available without a majority.
    fn held(&self) -> Option<Held>;

    /// The current epoch, as far as this node knows.
    fn aggregator(&self) -> watch::Receiver<Option<Epoch>>;

    /// Nodes to which this one could transfer leadership, in ascending order.
    fn candidates(&self) -> Vec<NodeId>;

    /// Whether the bytes of `digest` are on this node, acknowledged or not.
    fn holds(&self, digest: Digest) -> bool {
        self.blobs().holds(digest)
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

    /// On the aggregator: removes a member, whether it is alive or not. Returns once the change is committed, or at once if
    /// `node` is not a member. Asked to remove itself, the aggregator transfers leadership: repeat the call on its successor.
    /// See [`Description::removes_members`](crate::settings::Description::removes_members).
    ///
    /// # Errors
    /// As [`leave`](Self::leave), and [`StoreError::NotAggregator`].
    async fn remove(&self, _node: NodeId) -> Result<(), StoreError> {
        Err(StoreError::FixedMembers)
    }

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
