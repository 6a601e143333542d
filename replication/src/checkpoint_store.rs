//! The [`CheckpointStore`] trait, behind which all backends are interchangeable.
//!
//! Its contract is independent of how checkpoints are replicated and of what their bytes mean.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};
use tokio::sync::watch;

use crate::acknowledged::Query;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{
    Checkpoint, CheckpointId, Digest, HeldCheckpoint, MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES, Record, Slot,
    max_parameter_bytes,
};
use crate::error::StoreError;
use crate::guarantees::{Guarantee, Guarantees};
use crate::status::Status;

impl Record {
    /// Checks that the checkpoint is at most `limit` bytes long, and its metadata at most
    /// `MAX_METADATA_BYTES`.
    pub fn within(&self, limit: u64) -> Result<(), StoreError> {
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
    pub fn within_limits(&self) -> Result<(), StoreError> {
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

/// The acknowledgement returned by a successful [`put`](CheckpointStoreExt::put).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The acknowledged checkpoint.
    pub id: CheckpointId,
    /// Digest of the checkpoint's bytes.
    pub digest: Digest,
    /// Where the checkpoint was stored when `put` returned.
    pub guarantee: Guarantee,
    /// Nodes known to hold the bytes when `put` returned, in ascending order. There may be more.
    pub replicas: Vec<NodeId>,
}

/// A request to remove a member. Nodes are added by starting them with [`joins`](crate::NodeConfig::joins).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    /// Removes this node, after transferring leadership if it is the aggregator.
    Leave,
    /// On the aggregator, removes a member, alive or not. For the aggregator itself, only transfers leadership
    /// and fails with [`StoreError::NotAggregator`]; repeat the request on the new aggregator.
    Remove(NodeId),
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
/// [`CheckpointStoreExt`] has `put`, `newest` and `get`, which take and return a single buffer in memory. To
/// write a larger checkpoint, stream it into [`blobs`](Self::blobs) and then [`commit`](Self::commit) it. To
/// read one as a stream, use [`open`](Self::open).
///
/// # Implementing it
/// A replication protocol implements [`Protocol`](crate::protocol::Protocol) instead. Implement this trait for a system
/// that moves checkpoint bytes itself, with a local [`Blobs`] as the buffer for reads and writes.
#[async_trait]
pub trait CheckpointStore: fmt::Display + Send + Sync + 'static {
    /// Returns this node's chunk store.
    fn blobs(&self) -> &Blobs;

    /// Writes `checkpoint`, whose blob must come from this store's [`blobs`](Self::blobs). Returns once it is
    /// stored as [`guarantees`](Self::guarantees) promises.
    ///
    /// # Errors
    /// Use [`StoreError::outcome`] to find out whether the write may have taken effect.
    async fn commit(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError>;

    /// Finds an acknowledged checkpoint and fetches the chunks that this node lacks. The bytes are pinned:
    /// they are not deleted while the caller holds the result. Returns `None` if this node does not know such
    /// a checkpoint or has discarded it.
    ///
    /// On the current aggregator, [`Query::Newest`] includes every checkpoint that was acknowledged in
    /// earlier epochs. If the store is not [`linear`](Guarantees::linear), it includes only those that a
    /// reachable node still has.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable node serves the bytes, or [`StoreError::Lost`]. On a node that still considers itself the
    /// aggregator, also the errors of [`confirm`](Self::confirm), because its answer could be stale.
    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError>;

    /// Returns the retained checkpoints that this node knows locally, grouped by slot, oldest first.
    fn known(&self) -> Vec<Record>;

    /// Like [`known`](Self::known), for one slot.
    fn known_in(&self, slot: Slot) -> Vec<Record> {
        self.known().into_iter().filter(|record| record.id.slot == slot).collect()
    }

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

    /// Subscribes to the current epoch as this node sees it. The value is `None` while no aggregator is
    /// known.
    fn aggregator(&self) -> watch::Receiver<Option<Epoch>>;

    /// Verifies that this node is still the aggregator of `epoch`, for example before it answers a read
    /// locally.
    ///
    /// If the store [has a log](Guarantees::may_diverge) and elects by majority, success means that no write of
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
    /// is current. A named successor keeps its leadership even if its link is slow.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if this node is not the aggregator; [`StoreError::Unavailable`] if no
    /// other node became the aggregator.
    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError>;

    /// Announces that this node will write checkpoints of about `bytes` if it leads. The store can then replace a
    /// leader with a slow link before the first write, instead of after it.
    fn expect_writes(&self, _bytes: u64) {}

    /// Sets whether the application could work as the leader on this node, as it can at first. The store does not
    /// choose an unfit node for its fast link. Elections are not affected.
    fn set_fit(&self, _is_fit: bool) {}

    /// Removes a member. Returns once the change is committed, or immediately if the node is not a member.
    ///
    /// # Errors
    /// [`StoreError::TooFewWouldBeLeft`], immediately, if the remaining live members could not keep the
    /// guarantees; [`StoreError::Unavailable`] if there is no successor or no majority;
    /// [`StoreError::FixedMembers`] if the backend does not support membership changes.
    async fn change_members(&self, change: MemberChange) -> Result<(), StoreError>;

    /// Returns this node's view of its role and its peers. Never waits for another node.
    fn status(&self) -> Status;

    /// Returns the guarantees of this store.
    fn guarantees(&self) -> Guarantees;

    /// Stops the store's tasks. Nothing is acknowledged afterwards. Idempotent.
    async fn close(&self);
}

/// Convenience methods that are implemented for every [`CheckpointStore`].
#[async_trait]
pub trait CheckpointStoreExt: CheckpointStore {
    /// Writes an in-memory checkpoint of at most [`MAX_PARAMETER_BYTES`](crate::checkpoint::MAX_PARAMETER_BYTES), and returns once it is acknowledged.
    ///
    /// # Errors
    /// As [`CheckpointStore::commit`].
    async fn put(&self, checkpoint: Checkpoint) -> Result<Receipt, StoreError> {
        checkpoint.record().within(max_parameter_bytes())?;
        let holders = checkpoint.holders().clone();
        let (record, blob) = checkpoint.into_parts();
        let blob = self.blobs().import(&blob).await?;
        self.commit(Checkpoint::of_record(record, blob).with_holders(holders)).await
    }

    /// Finds a checkpoint as [`open`](CheckpointStore::open) does, and reads its bytes into memory.
    ///
    /// # Errors
    /// As [`open`](CheckpointStore::open); [`StoreError::TooLarge`] above [`MAX_PARAMETER_BYTES`](crate::checkpoint::MAX_PARAMETER_BYTES).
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

    /// Returns whether the bytes of `digest` are on this node, acknowledged or not.
    fn holds(&self, digest: Digest) -> bool {
        self.blobs().holds(digest)
    }

    /// Returns [`Status::held`].
    fn held(&self) -> Option<HeldCheckpoint> {
        self.status().held
    }

    /// Returns [`Status::candidates`].
    fn candidates(&self) -> Vec<NodeId> {
        self.status().candidates
    }

    /// Removes this node from the cluster. The store can then be closed.
    ///
    /// # Errors
    /// As [`CheckpointStore::change_members`].
    async fn leave(&self) -> Result<(), StoreError> {
        self.change_members(MemberChange::Leave).await
    }

    /// Removes `node` from the cluster; see [`MemberChange::Remove`].
    ///
    /// # Errors
    /// As [`CheckpointStore::change_members`].
    async fn remove(&self, node: NodeId) -> Result<(), StoreError> {
        self.change_members(MemberChange::Remove(node)).await
    }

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
