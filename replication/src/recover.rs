//! Disaster recovery: builds a new cluster from the storage of one surviving node, after too many nodes were
//! lost permanently.
//!
//! Every node of the new cluster starts with a copy of the survivor's state, so any leader that they elect
//! has that state. Checkpoints that were acknowledged without reaching the survivor are lost. This module
//! does not contact other nodes and cannot detect such a loss, so the caller must accept the risk.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::admission;
use crate::archive::{CHECKPOINTS, NODE_STATE, copy_blobs};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Digest, HeldCheckpoint, NodeId, Record, Slot};
use crate::members;
use crate::raft;
use crate::records::{self, Slots};
use crate::refill::Salvaged;
use crate::storage::{Batch, Storage, StorageError};

/// The state of a cluster as found in the storage of one surviving node.
#[derive(Debug, Clone)]
pub enum Survivor {
    /// The state of a Raft group: a prefix of its log.
    Raft(raft::RaftSurvivor),
    /// The state of a backend without a log: the checkpoints that the node held.
    Replica(Replica),
}

/// The recovered state of a node whose backend has no log (gossip, primary-backup, no replication).
#[derive(Debug, Clone)]
pub struct Replica {
    /// Checkpoints whose bytes are available, by slot, oldest first.
    rows: Slots,
    bytes: BTreeMap<Digest, PinnedBlob>,
    lacking: Vec<Record>,
    /// The election state of the survivor: the epochs that it promised to support, and the last epoch. It is
    /// copied unchanged to the new nodes, so that their epochs continue to increase.
    node_state: Vec<(Bytes, Bytes)>,
}

impl Survivor {
    /// Reads `storage` without modifying it. Returns `None` if it never belonged to a cluster.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid.
    pub async fn read(storage: &Storage) -> Result<Option<Self>, StorageError> {
        Self::of(storage, Blobs::open(storage.clone())?).await
    }

    /// Like [`read`](Self::read), but first reads every chunk, so that damaged checkpoints count as
    /// [lacking](Self::lacking). Blocks for that long. `storage` should be [inspected](Storage::inspect).
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_verified(storage: &Storage) -> Result<Option<Self>, StorageError> {
        Self::of(storage, Blobs::open(storage.clone()).inspect(Blobs::verify)?).await
    }

    async fn of(storage: &Storage, blobs: Blobs) -> Result<Option<Self>, StorageError> {
        if let Some(survivor) = raft::RaftSurvivor::read(storage, &blobs).await? {
            return Ok(Some(Self::Raft(survivor)));
        }
        Ok(Replica::read(storage, &blobs)?.map(Self::Replica))
    }

    /// Converts the Raft store of `node`, in place, into a new single-node cluster. Nodes of the old cluster
    /// are shut out if they contact it later. Returns false and changes nothing if `storage` holds no Raft
    /// log.
    ///
    /// # Errors
    /// [`StorageError`]: the content is invalid, or cannot be written.
    pub async fn continue_alone(storage: &Storage, node: NodeId) -> Result<bool, StorageError> {
        let blobs = Blobs::open(storage.clone()).inspect(Blobs::verify)?;
        let Some(survivor) = raft::RaftSurvivor::read(storage, &blobs).await? else { return Ok(false) };
        // Mark the blobs as referenced. Otherwise they would be garbage-collected once `survivor` is dropped.
        survivor.records().for_each(|record| blobs.refer(record.id, record.digest));
        storage.write(admission::next_generation(storage, survivor.alone(storage, node)?)?);
        storage.flush().await.map(|()| true)
    }

    /// Returns how up to date this survivor is, for choosing among the survivors of one cluster: greater is
    /// newer. Under Raft, the value is the term and index of the last log entry. Otherwise it is the epoch
    /// counter and round of the newest checkpoint.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        match self {
            Self::Raft(survivor) => survivor.position(),
            Self::Replica(_) => {
                let states = self.records().into_iter().filter(|record| record.id.slot.is_state());
                states.map(|record| (record.id.epoch.counter, record.id.round)).max().unwrap_or_default()
            }
        }
    }

    /// Returns the checkpoints whose bytes are available, grouped by slot, oldest first.
    #[must_use]
    pub fn records(&self) -> Vec<&Record> {
        match self {
            Self::Raft(survivor) => survivor.records().collect(),
            Self::Replica(replica) => replica.rows.values().flatten().collect(),
        }
    }

    /// Returns the newest checkpoint of [`Slot::Global`] whose bytes are available.
    #[must_use]
    pub fn newest(&self) -> Option<HeldCheckpoint> {
        self.newest_of(Slot::Global)
    }

    /// Returns the newest checkpoint of `slot` whose bytes are available.
    #[must_use]
    pub fn newest_of(&self, slot: Slot) -> Option<HeldCheckpoint> {
        match self {
            Self::Raft(survivor) => survivor.newest_of(slot),
            Self::Replica(replica) => {
                let records = replica.rows.get(&slot)?;
                records.back().map(|record| HeldCheckpoint { id: record.id, digest: record.digest })
            }
        }
    }

    /// Returns the blob with this digest, if the survivor has it.
    #[must_use]
    pub fn bytes(&self, digest: Digest) -> Option<&PinnedBlob> {
        match self {
            Self::Raft(survivor) => survivor.bytes(digest),
            Self::Replica(replica) => replica.bytes.get(&digest),
        }
    }

    /// Returns the known checkpoints whose bytes are missing. The new cluster starts without them.
    #[must_use]
    pub fn lacking(&self) -> &[Record] {
        match self {
            Self::Raft(survivor) => survivor.lacking(),
            Self::Replica(replica) => &replica.lacking,
        }
    }

    /// Writes the initial state of `node` in the new cluster to the empty `storage`, and flushes it.
    ///
    /// # Errors [`StorageError`]: `storage` is not empty, or cannot be written.
    pub async fn seed(&self, storage: &Storage, node: NodeId) -> Result<(), StorageError> {
        match self {
            Self::Raft(survivor) => survivor.seed(storage, node).await,
            Self::Replica(replica) => replica.seed(storage).await,
        }
    }
}

impl Replica {
    fn read(storage: &Storage, blobs: &Blobs) -> Result<Option<Self>, StorageError> {
        let node_state = storage.load(NODE_STATE)?;
        let records: Vec<Record> = records::load(storage, CHECKPOINTS)?.into_values().flatten().collect();
        let empty = records.is_empty() && node_state.is_empty();
        let Salvaged { slots: rows, bytes, lacking } = Salvaged::of(records, blobs.fallbacks(), blobs);
        Ok((!empty).then_some(Self { rows, bytes, lacking, node_state }))
    }

    async fn seed(&self, storage: &Storage) -> Result<(), StorageError> {
        if !storage.load(CHECKPOINTS)?.is_empty() || !storage.load(NODE_STATE)?.is_empty() {
            return Err(storage.damaged("it should be empty, but holds a node's state".into()));
        }
        copy_blobs(self.bytes.values(), storage).await?;
        let mut batch = Batch::default();
        records::put(&mut batch, CHECKPOINTS, self.rows.values().flatten());
        storage.write(batch);
        let mut node_state = Batch::default();
        // Do not copy the saved membership, because the new cluster has its own members.
        let others = |(name, _): &&(Bytes, Bytes)| name[..] != *members::STATE_KEY.as_bytes();
        for (name, value) in self.node_state.iter().filter(others) {
            node_state.put(NODE_STATE, name.clone(), value.clone());
        }
        storage.write_priority(node_state);
        storage.flush().await
    }
}
