//! Disaster recovery: a new group from one node's storage, after the majority of the old group was lost for
//! good.
//!
//! The state consists of everything the node had applied and the later entries of its log. Those may have
//! been acknowledged; if not, their writers know that the outcome is unknown. Checkpoints that were
//! acknowledged without this node are lost. This module cannot detect that, so the caller has to accept it;
//! nor does it look at other nodes.
//!
//! Every node of the new group starts with the same state, so none of them can be elected without it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use openraft::{EmptyNode, Membership, RaftLogReader};
use tokio::sync::mpsc;

use super::log::{ENTRIES, PURGED, RaftLog, STATE, VOTE};
use super::machine::{APPLIED, CHECKPOINTS, Machine};
use super::types::{LogId, StoredMembership, Vote};
use crate::archive::copy_blobs;
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{CheckpointId, DEFAULT_RETAINED, Digest, Held, NodeId, Record, Slot};
use crate::event::Silent;
use crate::storage::{Batch, Storage, StorageError};

/// The state of a group in one node's storage.
#[derive(Debug, Clone)]
pub struct Survivor {
    applied: LogId,
    membership: StoredMembership,
    inline: bool,
    /// The newest term the node has seen.
    term: u64,
    /// Acknowledged checkpoints whose bytes are available, oldest first.
    slots: BTreeMap<Slot, VecDeque<Record>>,
    bytes: BTreeMap<Digest, PinnedBlob>,
    lacking: Vec<CheckpointId>,
}

impl Survivor {
    /// Reads `storage` without writing to it; `None` if it never belonged to a group.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid.
    pub(crate) async fn read(storage: &Storage, found: &Blobs) -> Result<Option<Self>, StorageError> {
        let mut log = RaftLog::open(storage.clone(), found.clone()).await?;
        let (missing, _missed) = mpsc::unbounded_channel();
        // With a chunk store of its own, because applying entries releases blobs.
        let machine = Machine::new(DEFAULT_RETAINED, Blobs::default(), Arc::new(Silent), missing);
        machine.load(storage, DEFAULT_RETAINED)?;
        let next = machine.applied().0.map_or(0, |applied| applied.index.saturating_add(1));
        let rest = log.try_get_log_entries(next..).await;
        for entry in rest.map_err(|error| storage.damaged(error.to_string()))? {
            machine.apply_entry(entry);
        }
        let (applied, membership, inline) = machine.applied();
        let Some(applied) = applied else { return Ok(None) };
        let term = log.term().max(applied.committed_leader_id().term);
        let (mut slots, mut lacking) = (BTreeMap::<Slot, VecDeque<Record>>::new(), Vec::new());
        let mut bytes = BTreeMap::new();
        machine.read(|acknowledged| {
            for record in acknowledged.records() {
                match found.get(record.digest) {
                    Some(found) => {
                        bytes.insert(record.digest, found);
                        slots.entry(record.id.slot).or_default().push_back(record.clone());
                    }
                    None => lacking.push(record.id),
                }
            }
        });
        Ok(Some(Self { applied, membership, inline, term, slots, bytes, lacking }))
    }

    /// Term and index of the last log entry. Of two survivors, the one with the greater position has seen
    /// more.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        (self.applied.committed_leader_id().term, self.applied.index)
    }

    /// The newest term the node has seen; epochs of the new group are later.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The voters, in ascending order.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.membership.membership().voter_ids().map(NodeId).collect()
    }

    /// The checkpoints whose bytes are available, by slot, oldest first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.slots.values().flatten()
    }

    /// The newest checkpoint of the job's state whose bytes are available.
    #[must_use]
    pub fn newest(&self) -> Option<Held> {
        self.newest_of(Slot::Global)
    }

    /// The newest checkpoint of `slot` whose bytes are available.
    #[must_use]
    pub fn newest_of(&self, slot: Slot) -> Option<Held> {
        let record = self.slots.get(&slot)?.back()?;
        Some(Held { id: record.id, digest: record.digest })
    }

    #[must_use]
    pub fn bytes(&self, digest: Digest) -> Option<&PinnedBlob> {
        self.bytes.get(&digest)
    }

    /// Acknowledged checkpoints whose bytes are missing. The new group starts without them.
    #[must_use]
    pub fn lacking(&self) -> &[CheckpointId] {
        &self.lacking
    }

    /// Writes the initial state of `node` in the new group to the empty `storage`, and flushes it.
    ///
    /// # Errors
    /// [`StorageError`]: it is not empty, or cannot be written.
    pub async fn seed(&self, storage: &Storage, node: NodeId) -> Result<(), StorageError> {
        if !storage.load(STATE)?.is_empty() || !storage.load(APPLIED)?.is_empty() {
            return Err(storage.damaged("it should be empty, and holds a group's state".into()));
        }
        copy_blobs(self.bytes.values(), storage).await?;
        storage.write(self.rows(node, &self.membership));
        storage.flush().await
    }

    /// The changes that turn the survivor's own `storage` into that of a group with `node` as its only voter.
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
        for (slot, records) in &self.slots {
            batch.put(CHECKPOINTS, Storage::encode(slot), Storage::encode(records));
        }
        let applied = Storage::encode(&(Some(self.applied), membership, self.inline));
        batch.put(APPLIED, APPLIED.as_bytes(), applied);
        batch.put(STATE, PURGED, Storage::encode(&self.applied));
        // As if the node had been an unsuccessful candidate in this term: every new leader gets a later term
        // than all leaders of the old group.
        batch.put(STATE, VOTE, Storage::encode(&Vote::new(self.term, node.0)));
        batch
    }
}
