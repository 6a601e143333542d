//! Disaster recovery: a new cluster from one node's storage, after too many nodes were lost for good.
//!
//! Every node of the new cluster starts with the same state, so none of them can lead without it. Checkpoints
//! that were acknowledged without the survivor are lost. This module cannot detect that, so the caller has to
//! accept it; nor does it look at other nodes.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::admission;
use crate::archive::{CHECKPOINTS, NODE_STATE, Row, copy_blobs};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{CheckpointId, Digest, Held, NodeId, Record, Slot};
use crate::members;
use crate::raft;
use crate::storage::{Batch, Storage, StorageError};

/// The state of a cluster in one node's storage.
#[derive(Debug, Clone)]
pub enum Survivor {
    /// Of a Raft group: its log up to some entry.
    Raft(raft::Survivor),
    /// Of a backend without a log: the checkpoints that the node held.
    Holder(Holder),
}

/// The storage of a node under a backend without a log (gossip, primary-backup, no replication).
#[derive(Debug, Clone)]
pub struct Holder {
    /// Checkpoints whose bytes are available, by slot, oldest first.
    rows: Vec<Row>,
    bytes: BTreeMap<Digest, PinnedBlob>,
    lacking: Vec<CheckpointId>,
    /// Promises and the last epoch, copied unchanged, so that new epochs are later on every node.
    node_state: Vec<(Bytes, Bytes)>,
}

impl Survivor {
    /// Reads `storage` without writing to it; `None` if it never belonged to a cluster.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid.
    pub async fn read(storage: &Storage) -> Result<Option<Self>, StorageError> {
        let blobs = Blobs::open(storage.clone())?;
        if let Some(survivor) = raft::Survivor::read(storage, &blobs).await? {
            return Ok(Some(Self::Raft(survivor)));
        }
        Ok(Holder::read(storage, &blobs)?.map(Self::Holder))
    }

    /// Turns the Raft store of `node` into that of a new cluster with no other member, in place. Nodes of the old cluster that
    /// reach it later are fenced. Returns false, with nothing changed, if `storage` holds no Raft log.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid, or cannot be written.
    pub async fn continue_alone(storage: &Storage, node: NodeId) -> Result<bool, StorageError> {
        let blobs = Blobs::open(storage.clone())?;
        let Some(survivor) = raft::Survivor::read(storage, &blobs).await? else { return Ok(false) };
        // Otherwise they would be collected when the survivor's pins are dropped.
        survivor.records().for_each(|record| blobs.refer(record.id, record.digest));
        storage.write(admission::next_generation(storage, survivor.alone(storage, node)?)?);
        storage.flush().await.map(|()| true)
    }

    /// Compares survivors of a cluster: the one with the greater position has seen more. It is the term and
    /// index of the last log entry, or the epoch counter and round of the newest checkpoint.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        match self {
            Self::Raft(survivor) => survivor.position(),
            Self::Holder(_) => {
                let states = self.records().into_iter().filter(|record| record.id.slot.is_state());
                states.map(|record| (record.id.epoch.counter, record.id.round)).max().unwrap_or_default()
            }
        }
    }

    /// The checkpoints whose bytes are available, by slot, oldest first.
    #[must_use]
    pub fn records(&self) -> Vec<&Record> {
        match self {
            Self::Raft(survivor) => survivor.records().collect(),
            Self::Holder(holder) => holder.rows.iter().flat_map(|(_, records)| records).collect(),
        }
    }

    /// The newest checkpoint of the job's state whose bytes are available.
    #[must_use]
    pub fn newest(&self) -> Option<Held> {
        self.newest_of(Slot::Global)
    }

    /// The newest checkpoint of `slot` whose bytes are available.
    #[must_use]
    pub fn newest_of(&self, slot: Slot) -> Option<Held> {
        match self {
            Self::Raft(survivor) => survivor.newest_of(slot),
            Self::Holder(holder) => {
                let (_, records) = holder.rows.iter().find(|(of, _)| *of == slot)?;
                records.back().map(|record| Held { id: record.id, digest: record.digest })
            }
        }
    }

    #[must_use]
    pub fn bytes(&self, digest: Digest) -> Option<&PinnedBlob> {
        match self {
            Self::Raft(survivor) => survivor.bytes(digest),
            Self::Holder(holder) => holder.bytes.get(&digest),
        }
    }

    /// Known checkpoints whose bytes are missing. The new cluster starts without them.
    #[must_use]
    pub fn lacking(&self) -> &[CheckpointId] {
        match self {
            Self::Raft(survivor) => survivor.lacking(),
            Self::Holder(holder) => &holder.lacking,
        }
    }

    /// Writes the initial state of `node` in the new cluster to the empty `storage`, and flushes it.
    ///
    /// # Errors
    /// [`StorageError`]: it is not empty, or cannot be written.
    pub async fn seed(&self, storage: &Storage, node: NodeId) -> Result<(), StorageError> {
        match self {
            Self::Raft(survivor) => survivor.seed(storage, node).await,
            Self::Holder(holder) => holder.seed(storage).await,
        }
    }
}

impl Holder {
    fn read(storage: &Storage, blobs: &Blobs) -> Result<Option<Self>, StorageError> {
        let mut bytes = BTreeMap::new();
        let node_state = storage.load(NODE_STATE)?;
        let (mut rows, mut lacking) = (Vec::<Row>::new(), Vec::new());
        for (slot, records) in storage.load(CHECKPOINTS)? {
            let (slot, mut records): Row = (storage.decode(&slot)?, storage.decode(&records)?);
            bytes
                .extend(records.iter().filter_map(|record| Some((record.digest, blobs.get(record.digest)?))));
            lacking.extend(
                records.iter().filter(|record| !bytes.contains_key(&record.digest)).map(|record| record.id),
            );
            records.retain(|record| bytes.contains_key(&record.digest));
            rows.push((slot, records));
        }
        let empty = rows.is_empty() && node_state.is_empty();
        Ok((!empty).then_some(Self { rows, bytes, lacking, node_state }))
    }

    async fn seed(&self, storage: &Storage) -> Result<(), StorageError> {
        if !storage.load(CHECKPOINTS)?.is_empty() || !storage.load(NODE_STATE)?.is_empty() {
            return Err(storage.damaged("it should be empty, and holds a node's state".into()));
        }
        copy_blobs(self.bytes.values(), storage).await?;
        let mut batch = Batch::default();
        for (slot, records) in self.rows.iter().filter(|(_, records)| !records.is_empty()) {
            batch.put(CHECKPOINTS, Storage::encode(slot), Storage::encode(records));
        }
        storage.write(batch);
        let mut node_state = Batch::default();
        // Members of the old cluster are not members of the new one.
        let others = |(name, _): &&(Bytes, Bytes)| name[..] != *members::STATE_KEY.as_bytes();
        for (name, value) in self.node_state.iter().filter(others) {
            node_state.put(NODE_STATE, name.clone(), value.clone());
        }
        storage.write_priority(node_state);
        storage.flush().await
    }
}
