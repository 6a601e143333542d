//! The [`CheckpointStore`] trait that every backend implements, and the guarantees that callers can rely on.
//!
//! The contract is independent of how checkpoints are replicated and of what their bytes mean.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::acknowledged::Query;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{
    Checkpoint, CheckpointId, Digest, Epoch, HeldCheckpoint, MAX_CHECKPOINT_BYTES, MAX_METADATA_BYTES,
    NodeId, Record, Slot, max_parameter_bytes,
};
use crate::error::StoreError;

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

/// The guarantees of a store. Callers should branch on these values, never on the name of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarantees {
    /// The record of every acknowledged checkpoint is stored at least this safely. So are its bytes, unless there is a
    /// number of [`replicas`](Self::replicas). A [`Receipt`] says where the bytes are.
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
    /// [`Courier`](crate::Courier).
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

/// One node's view of its role and its peers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Status {
    /// The newest acknowledged checkpoint of [`Slot::Global`] whose bytes are on this node.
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
    /// On the leader, when each voter was last known to be alive. The [`Autopilot`](crate::Autopilot) acts on this.
    pub last_contact: BTreeMap<NodeId, Instant>,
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
/// A replication protocol implements [`Protocol`](crate::Protocol) instead. Implement this trait for a system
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

    /// Lists all retained checkpoints, grouped by slot, oldest first, without fetching their bytes. As with
    /// [`open`](Self::open), only the aggregator's result is guaranteed to be current.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if this node has to ask another node, and that node does not respond.
    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        Ok(self.known())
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
    /// Writes an in-memory checkpoint of at most [`MAX_PARAMETER_BYTES`](crate::MAX_PARAMETER_BYTES), and returns once it is acknowledged.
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
    /// As [`open`](CheckpointStore::open); [`StoreError::TooLarge`] above [`MAX_PARAMETER_BYTES`](crate::MAX_PARAMETER_BYTES).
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

    /// Lists the retained checkpoints of `slot`, newest first.
    ///
    /// # Errors
    /// As [`list`](CheckpointStore::list).
    async fn history(&self, slot: Slot) -> Result<Vec<Record>, StoreError> {
        Ok(self.list().await?.into_iter().rev().filter(|record| record.id.slot == slot).collect())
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
