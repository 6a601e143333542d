//! The [`CheckpointStore`] trait that every backend implements, and the guarantees that callers can rely on.
//!
//! The contract is independent of how checkpoints are replicated and of what their bytes mean.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::acknowledged::Query;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{
    Blob, Checkpoint, CheckpointId, Digest, Epoch, HeldCheckpoint, MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES,
    MAX_PARAMETER_BYTES, NodeId, Record, Slot,
};
use crate::error::StoreError;
use crate::suspicion::Suspicion;

impl Record {
    /// Checks that the checkpoint is at most `limit` bytes long, and its metadata at most
    /// `MAX_METADATA_BYTES`.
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
    /// Checks the size of the checkpoint and of its metadata against the limits that apply to every backend.
    pub(crate) fn within_limits(&self) -> Result<(), StoreError> {
        self.record().within(MAX_CHECKPOINT_BYTES)
    }
}

/// How an aggregator verifies its leadership before it answers a read locally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Confirmation {
    /// Contact a majority (Raft's read index).
    Index,
    /// Rely on a recent response from a majority (Raft's leader lease). Requires clocks that run at the same
    /// rate.
    Lease,
}

/// Who sends the bytes of a checkpoint to its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// The store sends them.
    Store,
    /// The application sends the bytes to the other nodes itself, and each of these nodes passes them to its
    /// own store with [`CheckpointStore::provide`]. The store sends the bytes only to nodes that do not
    /// receive them in time. A store that puts the bytes into its log entries ignores this choice.
    Caller,
}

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
    #[serde(rename = "holders")]
    Replicas {
        #[serde(rename = "holders")]
        replicas: u32,
    },
}

/// The acknowledgement returned by a successful [`put`](CheckpointStore::put).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The acknowledged checkpoint.
    pub id: CheckpointId,
    /// Digest of the checkpoint's bytes.
    pub digest: Digest,
    /// Where the checkpoint was stored when `put` returned.
    pub guarantee: Guarantee,
    /// Nodes known to hold the bytes when `put` returned, in ascending order. There may be more.
    #[serde(rename = "holders")]
    pub replicas: Vec<NodeId>,
}

/// The guarantees of a store. Callers should branch on these values, never on the name of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarantees {
    /// Every acknowledged checkpoint is stored at least this safely. A [`Receipt`] may report a stronger
    /// guarantee.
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
    /// Whether the store makes use of [`CheckpointStore::provide`], and so skips the transfer of bytes that a
    /// node has already received by other means.
    pub takes_provided: bool,
    /// Nodes learn of checkpoints in order: a node that knows a checkpoint also knows every retained
    /// checkpoint that was acknowledged before it.
    pub in_order: bool,
}

impl Guarantees {
    /// Returns whether the store replicates without a log. The unacknowledged write of an earlier epoch can
    /// then become the newest of its slot at any time, until a later epoch has written that slot.
    #[must_use]
    pub fn may_diverge(&self) -> bool {
        matches!(self.acknowledged, Guarantee::Replicas { .. })
    }
}

/// A node's handle to the replicated store, which stores checkpoints and elects the aggregator.
///
/// # Contract
/// - **Fencing.** Every checkpoint carries the epoch in which it was taken. After a change of aggregator, the
///   store refuses writes of the old epoch.
/// - **Order.** Within a slot, each acknowledged checkpoint has a higher `(round, phase)` than the one
///   before. A later epoch may reuse the newest `(round, phase)` in two cases. It may write the same bytes
///   again, to get a receipt for a checkpoint that it inherited. And in slots that do not hold [a job's
///   state](Slot::is_state), it may write different bytes, to repeat an unfinished phase.
/// - **Idempotence.** Repeating an acknowledged write (same id, same digest) succeeds and changes nothing, so
///   a write whose outcome is unknown can be retried within its epoch.
/// - **Monotonic reads.** On one node, `newest` never returns an older checkpoint of a slot than it returned
///   before.
/// - **Integrity.** A store returns bytes only after verifying their BLAKE3 digest on this node.
/// - **Atomicity.** A checkpoint, whether a file or a folder, is visible completely or not at all.
/// - **Cancellation.** Dropping the future of a `put` leaves its outcome unknown.
///
/// # Buffered and streaming access
/// [`put`](Self::put), [`newest`](Self::newest) and [`get`](Self::get) take and return a single buffer in
/// memory. To write a larger checkpoint, stream it into [`blobs`](Self::blobs) and then
/// [`commit`](Self::commit) it. To read one as a stream, use [`open`](Self::open).
#[async_trait]
pub trait CheckpointStore: fmt::Display + Send + Sync + 'static {
    /// Returns this node's chunk store.
    fn blobs(&self) -> &Blobs;

    /// Writes `checkpoint`, whose blob must come from this store's [`blobs`](Self::blobs). Returns once it is
    /// stored as [`guarantees`](Self::guarantees) promises. `carrier` selects who sends the bytes to the
    /// replicas.
    ///
    /// # Errors
    /// Use [`StoreError::outcome`] to find out whether the write may have taken effect.
    async fn commit(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
        carrier: Carrier,
    ) -> Result<Receipt, StoreError>;

    /// Finds an acknowledged checkpoint and fetches the chunks that this node lacks. The bytes are pinned:
    /// they are not deleted while the caller holds the result. Returns `None` if this node does not know such
    /// a checkpoint or has discarded it.
    ///
    /// On the current aggregator, [`Query::Newest`] includes every checkpoint that was acknowledged in
    /// earlier epochs. If the store is not [`linear`](Guarantees::linear), it includes only those that a
    /// reachable node still has.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable node serves the bytes.
    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError>;

    /// Returns the retained checkpoints that this node knows locally, grouped by slot, oldest first.
    fn known(&self) -> Vec<Record>;

    /// Lists all retained checkpoints, grouped by slot, oldest first, without fetching their bytes. As with
    /// [`open`](Self::open), only the aggregator's result is guaranteed to be current.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if this node has to ask another node, and that node does not respond.
    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        Ok(self.known())
    }

    /// Lists the retained checkpoints of `slot`, newest first.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    async fn history(&self, slot: Slot) -> Result<Vec<Record>, StoreError> {
        Ok(self.list().await?.into_iter().rev().filter(|record| record.id.slot == slot).collect())
    }

    /// Like [`put`](Self::put), but `carrier` selects who sends the bytes to the replicas. The checkpoint
    /// must not exceed [`MAX_PARAMETER_BYTES`].
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    async fn put_carried(&self, checkpoint: Checkpoint, carrier: Carrier) -> Result<Receipt, StoreError> {
        checkpoint.record().within(MAX_PARAMETER_BYTES)?;
        let (record, blob) = checkpoint.into_parts();
        let blob = self.blobs().import(&blob).await?;
        self.commit(Checkpoint::of_record(record, blob), carrier).await
    }

    /// Writes an in-memory checkpoint of at most [`MAX_PARAMETER_BYTES`], and returns once it is
    /// acknowledged. The store sends the bytes to the replicas.
    ///
    /// # Errors
    /// As [`put_carried`](Self::put_carried).
    async fn put(&self, checkpoint: Checkpoint) -> Result<Receipt, StoreError> {
        self.put_carried(checkpoint, Carrier::Store).await
    }

    /// Gives the store a blob that this node received outside the store, for example in a message of the
    /// application. A write in progress then need not transfer that blob to this node. A store that cannot
    /// use the blob ignores it.
    fn provide(&self, blob: Blob) {
        if self.guarantees().takes_provided {
            self.blobs().provide(blob);
        }
    }

    /// Finds a checkpoint as [`open`](Self::open) does, and reads its bytes into memory.
    ///
    /// # Errors
    /// As [`open`](Self::open); [`StoreError::TooLarge`] above [`MAX_PARAMETER_BYTES`].
    async fn load(&self, query: Query) -> Result<Option<Checkpoint>, StoreError> {
        let mut missing = None;
        loop {
            match self.open(query).await {
                // A node that is catching up can pick a checkpoint that its peers have already discarded. If
                // the node has learned of a newer checkpoint meanwhile, try again with the newer one.
                Err(StoreError::Missing { digest })
                    if missing.replace(digest) != Some(digest)
                        && is_outdated(&self.known(), query, digest) => {}
                Err(error) => return Err(error),
                Ok(Some(checkpoint)) => return checkpoint.load().await.map(Some),
                Ok(None) => return Ok(None),
            }
        }
    }

    /// Reads the newest acknowledged checkpoint of `slot` that this node knows.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    async fn newest(&self, slot: Slot) -> Result<Option<Checkpoint>, StoreError> {
        self.load(Query::Newest(slot)).await
    }

    /// Reads the newest acknowledged checkpoint of [`Slot::Global`], from which the job resumes.
    ///
    /// # Errors
    /// As [`newest`](Self::newest).
    async fn latest(&self) -> Result<Option<Checkpoint>, StoreError> {
        self.newest(Slot::Global).await
    }

    /// Reads an acknowledged checkpoint by id. Returns `None` if this node does not know it or has discarded
    /// it.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    async fn get(&self, id: CheckpointId) -> Result<Option<Checkpoint>, StoreError> {
        self.load(Query::Named(id)).await
    }

    /// Returns the newest acknowledged checkpoint of [`Slot::Global`] whose bytes are on this node. This is a
    /// local lookup, so it works without a majority.
    fn held(&self) -> Option<HeldCheckpoint>;

    /// Subscribes to the current epoch as this node sees it. The value is `None` while no aggregator is
    /// known.
    fn aggregator(&self) -> watch::Receiver<Option<Epoch>>;

    /// Returns the nodes to which this node could transfer leadership, in ascending order.
    fn candidates(&self) -> Vec<NodeId>;

    /// Returns whether the bytes of `digest` are on this node, acknowledged or not.
    fn holds(&self, digest: Digest) -> bool {
        self.blobs().holds(digest)
    }

    /// Returns a counter that changes while checkpoint bytes are being transferred. Callers use it to
    /// distinguish a slow operation from a stuck one.
    fn progress(&self) -> u64 {
        0
    }

    /// Returns the nodes that receive the bytes of checkpoints written by this node.
    fn receivers(&self) -> Vec<NodeId> {
        self.candidates()
    }

    /// Returns, for every node that this node monitors, how close the failure detector is to suspecting it,
    /// ordered by node id. Depending on the backend, a node monitors all other nodes or only the aggregator.
    /// The values are meant for dashboards and alerts; the protocols do not use them.
    fn suspicions(&self) -> Vec<Suspicion> {
        Vec::new()
    }

    /// Verifies that this node is still the aggregator of `epoch`, for example before it answers a read
    /// locally.
    ///
    /// If the store is [`linear`](Guarantees::linear) and elects by majority, success means that no write of
    /// a later epoch was acknowledged before the call. Other stores check only this node's local view, which
    /// may be stale.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if another epoch is current; [`StoreError::Unavailable`] if this cannot
    /// be determined.
    async fn confirm(&self, epoch: Epoch, _by: Confirmation) -> Result<(), StoreError> {
        let current = *self.aggregator().borrow();
        if current == Some(epoch) { Ok(()) } else { Err(StoreError::NotAggregator { current }) }
    }

    /// Transfers leadership to `to`, or to a suitable node if that is `None`. Returns the new epoch once it
    /// is current.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if this node is not the aggregator; [`StoreError::Unavailable`] if no
    /// other node became the aggregator.
    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError>;

    /// Removes this node from the cluster, after transferring leadership if it is the aggregator. Returns
    /// once the change is committed; the store can then be closed.
    ///
    /// # Errors
    /// [`StoreError::TooFewWouldBeLeft`], immediately, if the remaining live members could not keep the
    /// guarantees; [`StoreError::Unavailable`] if there is no successor or no majority;
    /// [`StoreError::FixedMembers`] if the backend does not support membership changes.
    async fn leave(&self) -> Result<(), StoreError>;

    /// Removes a member, alive or not. Must be called on the aggregator. Returns once the change is
    /// committed, or immediately if `node` is not a member.
    ///
    /// If `node` is the aggregator itself, the call only transfers leadership; repeat the call on the new
    /// aggregator. [`Description::removes_members`](crate::settings::Description::removes_members) tells
    /// whether a backend supports this method.
    ///
    /// # Errors
    /// As [`leave`](Self::leave), and [`StoreError::NotAggregator`].
    async fn remove(&self, _node: NodeId) -> Result<(), StoreError> {
        Err(StoreError::FixedMembers)
    }

    /// Returns the guarantees of this store.
    fn guarantees(&self) -> Guarantees;

    /// Stops the store's tasks. Nothing is acknowledged afterwards. Idempotent.
    async fn close(&self);
}

/// Convenience methods that are implemented for every [`CheckpointStore`].
#[async_trait]
pub trait CheckpointStoreExt: CheckpointStore {
    /// Waits until this node knows an aggregator, and returns its epoch.
    ///
    /// # Errors
    /// [`StoreError::Closed`] if the store closes first.
    async fn await_aggregator(&self) -> Result<Epoch, StoreError> {
        let mut aggregator = self.aggregator();
        let epoch = aggregator.wait_for(Option::is_some).await;
        match epoch {
            Ok(epoch) => epoch.ok_or_else(|| StoreError::Closed { reason: "no aggregator".into() }),
            Err(_) => Err(StoreError::Closed { reason: "the wait for an aggregator was interrupted".into() }),
        }
    }
}

impl<S: CheckpointStore + ?Sized> CheckpointStoreExt for S {}

/// A store whose backend is chosen at run time.
pub type AnyStore = Arc<dyn CheckpointStore>;

/// Returns whether the checkpoint with `digest` is an outdated answer to `query`: the query asks for the
/// newest checkpoint of a slot, and `known` lists a different one as the newest.
fn is_outdated(known: &[Record], query: Query, digest: Digest) -> bool {
    let Query::Newest(slot) = query else { return false };
    known.iter().rfind(|record| record.id.slot == slot).is_some_and(|newest| newest.digest != digest)
}
