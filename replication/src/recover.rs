//! Disaster recovery: builds a new cluster from the storage of one surviving node, after too many nodes were
//! lost permanently.
//!
//! Every node of the new cluster starts with a copy of the survivor's state, so any leader that they elect
//! has that state. Checkpoints that were acknowledged without reaching the survivor are lost. This module
//! does not contact other nodes and cannot detect such a loss, so the caller must accept the risk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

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

/// A node's database file, and the node and cluster that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreFile {
    pub path: PathBuf,
    pub node: NodeId,
    pub cluster: String,
}

/// Builds a new cluster from the store `source` of a stopped node, and returns the state that it starts with.
/// Every chunk is verified first, which blocks. Returns `None` if `source` never belonged to a cluster.
///
/// `targets` are the stores of the new cluster:
/// - If there are none, nothing is written.
/// - If `source` is the only one, it becomes a cluster of one node in place. Nodes of the old cluster are shut
///   out if they contact it later. This needs a Raft log.
/// - Otherwise they must not exist yet, and each gets a copy of the state. `source` is not changed.
///
/// # Errors
/// [`StorageError`]: a store is in use, belongs to another node, is invalid, or cannot be written.
pub async fn recover(source: &StoreFile, targets: &[StoreFile]) -> Result<Option<Survivor>, StorageError> {
    let in_place = targets == std::slice::from_ref(source);
    let storage = if in_place { Storage::open(&source.path)? } else { Storage::inspect(&source.path)? };
    storage.identify(source.node, &source.cluster).await?;
    let blobs = Blobs::open(storage.clone()).inspect(Blobs::verify)?;
    let survivor = Survivor::of(&storage, blobs.clone()).await?;
    match &survivor {
        None => {}
        Some(Survivor::Raft(survivor)) if in_place => {
            // Mark the blobs as referenced. Otherwise they would be garbage-collected once `survivor` is dropped.
            survivor.records().for_each(|record| blobs.refer(record.id, record.digest));
            storage.write(admission::next_generation(&storage, survivor.alone(&storage, source.node)?)?);
            storage.flush().await?;
        }
        Some(_) if in_place => return Err(storage.damaged("it has no Raft log".into())),
        Some(survivor) => {
            for StoreFile { path, node, cluster } in targets {
                let target = Storage::open(path)?;
                target.identify(*node, cluster).await?;
                survivor.seed(&target, *node).await?;
                target.close().await;
            }
        }
    }
    storage.close().await;
    Ok(survivor)
}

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

    /// Reads the store at `path` like [`read_verified`](Self::read_verified), without changing its files.
    ///
    /// # Errors
    /// [`StorageError`]: the store is in use, or its content is invalid.
    pub async fn inspect(path: &Path) -> Result<Option<Self>, StorageError> {
        let storage = Storage::inspect(path)?;
        let survivor = Self::read_verified(&storage).await;
        storage.close().await;
        survivor
    }

    async fn of(storage: &Storage, blobs: Blobs) -> Result<Option<Self>, StorageError> {
        if let Some(survivor) = raft::RaftSurvivor::read(storage, &blobs).await? {
            return Ok(Some(Self::Raft(survivor)));
        }
        Ok(Replica::read(storage, &blobs)?.map(Self::Replica))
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
