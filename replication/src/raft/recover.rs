//! Disaster recovery: creates a new group from one node's storage after the old group has permanently lost
//! its majority.
//!
//! The recovered state is everything the node had applied, plus the later entries of its log. Keeping those
//! entries is safe: each was either acknowledged, or its writer was told that the outcome is unknown.
//! Checkpoints that were acknowledged without this node are lost. This module reads no other node and cannot
//! detect that loss, so the caller has to accept the risk.
//!
//! Every node of the new group starts with the recovered state, so any elected leader has it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use openraft::{EmptyNode, EntryPayload, Membership, RaftLogReader};
use tokio::sync::mpsc;

use super::log::{ENTRIES, PURGED, RaftLog, STATE, VOTE};
use super::machine::{APPLIED, CHECKPOINTS, Machine};
use super::types::{Answer, LogId, StoredMembership, Vote};
use crate::acknowledged::Admission;
use crate::archive::copy_blobs;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{DEFAULT_RETAINED, Digest, HeldCheckpoint, NodeId, Record, Slot};
use crate::event::Silent;
use crate::records;
use crate::refill::Salvaged;
use crate::storage::{Batch, Storage, StorageError};

/// The state of a Raft group as found in one surviving node's storage, from which a new group can be seeded.
#[derive(Debug, Clone)]
pub struct RaftSurvivor {
    applied: LogId,
    membership: StoredMembership,
    inline: bool,
    /// The newest term the node has seen.
    term: u64,
    /// Acknowledged checkpoints whose bytes are available, oldest first.
    slots: BTreeMap<Slot, VecDeque<Record>>,
    bytes: BTreeMap<Digest, PinnedBlob>,
    lacking: Vec<Record>,
}

impl RaftSurvivor {
    /// Reads the surviving node's `storage` without changing it. Returns `None` if the node never belonged to
    /// a group.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid.
    pub(crate) async fn read(storage: &Storage, found: &Blobs) -> Result<Option<Self>, StorageError> {
        let mut log = RaftLog::open(storage.clone(), found.clone()).await?;
        let (missing, _missed) = mpsc::unbounded_channel();
        // Replay the log against a separate chunk store, so that applying entries releases none of the
        // survivor's blobs.
        let machine = Machine::new(DEFAULT_RETAINED, Blobs::default(), Arc::new(Silent), missing);
        machine.load(storage, DEFAULT_RETAINED)?;
        let next = machine.applied().0.map_or(0, |applied| applied.index.saturating_add(1));
        // The replay applies retention, which may drop the last checkpoints whose bytes this node has.
        let mut fallbacks = found.fallbacks();
        machine.read(|acknowledged| fallbacks.extend(acknowledged.records().cloned()));
        let rest = log.try_get_log_entries(next..).await;
        for entry in rest.map_err(|error| storage.damaged(error.to_string()))? {
            let record = match &entry.payload {
                EntryPayload::Normal(command) => Some(command.record.clone()),
                _ => None,
            };
            if matches!(machine.apply_entry(entry), Answer::Admitted(Admission::New)) {
                fallbacks.extend(record);
            }
        }
        let (applied, membership, inline) = machine.applied();
        let Some(applied) = applied else { return Ok(None) };
        let term = log.term().max(applied.committed_leader_id().term);
        let records: Vec<Record> = machine.read(|acknowledged| acknowledged.records().cloned().collect());
        let Salvaged { slots, bytes, lacking } = Salvaged::of(records, fallbacks, found);
        Ok(Some(Self { applied, membership, inline, term, slots, bytes, lacking }))
    }

    /// Returns the term and index of the last log entry. The survivor with the greatest position is the most
    /// up to date.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        (self.applied.committed_leader_id().term, self.applied.index)
    }

    /// Returns the newest term the node has seen. All epochs of the new group are later.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the voters in ascending order.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.membership.membership().voter_ids().map(NodeId).collect()
    }

    /// The checkpoints whose bytes are available, by slot, oldest first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.slots.values().flatten()
    }

    /// Returns the newest checkpoint of the global slot whose bytes are available.
    #[must_use]
    pub fn newest(&self) -> Option<HeldCheckpoint> {
        self.newest_of(Slot::Global)
    }

    /// Returns the newest checkpoint of `slot` whose bytes are available.
    #[must_use]
    pub fn newest_of(&self, slot: Slot) -> Option<HeldCheckpoint> {
        let record = self.slots.get(&slot)?.back()?;
        Some(HeldCheckpoint { id: record.id, digest: record.digest })
    }

    /// Returns the blob with `digest`, if a recovered checkpoint refers to it.
    #[must_use]
    pub fn bytes(&self, digest: Digest) -> Option<&PinnedBlob> {
        self.bytes.get(&digest)
    }

    /// Returns the acknowledged checkpoints whose bytes are missing. The new group starts without them.
    #[must_use]
    pub fn lacking(&self) -> &[Record] {
        &self.lacking
    }

    /// Writes the initial state of `node` in the new group to the empty `storage`, and flushes it.
    ///
    /// # Errors
    /// [`StorageError`] if `storage` is not empty or cannot be written.
    pub async fn seed(&self, storage: &Storage, node: NodeId) -> Result<(), StorageError> {
        if !storage.load(STATE)?.is_empty() || !storage.load(APPLIED)?.is_empty() {
            return Err(storage.damaged("it should be empty, but holds a group's state".into()));
        }
        copy_blobs(self.bytes.values(), storage).await?;
        storage.write(self.rows(node, &self.membership));
        storage.flush().await
    }

    /// Returns the changes that turn the survivor's own `storage` into a group with `node` as its only voter.
    pub(crate) fn alone(&self, storage: &Storage, node: NodeId) -> Result<Batch, StorageError> {
        let mut batch = Batch::default();
        for table in [ENTRIES, CHECKPOINTS] {
            storage.load(table)?.into_iter().for_each(|(key, _)| batch.remove(table, key));
        }
        let voters = Membership::<u64, EmptyNode>::new_with_defaults(vec![[node.0].into()], []);
        batch.append(self.rows(node, &StoredMembership::new(Some(self.applied), voters)));
        Ok(batch)
    }

    fn rows(&self, node: NodeId, membership: &StoredMembership) -> Batch {
        let mut batch = Batch::default();
        records::put(&mut batch, CHECKPOINTS, self.records());
        let applied = Storage::encode(&(Some(self.applied), membership, self.inline));
        batch.put(APPLIED, APPLIED.as_bytes(), applied);
        batch.put(STATE, PURGED, Storage::encode(&self.applied));
        // Record a vote for the node itself in the newest known term, as if it had lost an election. Every
        // leader of the new group then has a later term than the old leaders that the survivor knew.
        batch.put(STATE, VOTE, Storage::encode(&Vote::new(self.term, node.0)));
        batch
    }
}
