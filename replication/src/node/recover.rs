//! Disaster recovery: builds a new cluster from the storage of one surviving node, after too many nodes were
//! lost permanently.
//!
//! Every node of the new cluster starts with a copy of the survivor's state, so any leader that they elect
//! has that state. Checkpoints that were acknowledged without reaching the survivor are lost. This module
//! does not contact other nodes and cannot detect such a loss, so the caller must accept the risk.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::admission;
use crate::blobs::Blobs;
use crate::blobs::storage::{Batch, Storage, StorageError};
use crate::checkpoint::{NodeId, Record};
use crate::store::archive::{CHECKPOINTS, NODE_STATE};
use crate::store::backend::backends;
use crate::store::members;
use crate::store::records::{self, Slots};
use crate::store::refill::Salvaged;
use crate::store::survivor::{ProtocolState, Survivor};

/// A node's database file, and the node and cluster that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreFile {
    pub path: PathBuf,
    pub node: NodeId,
    pub cluster: String,
}

/// Returns the state with which [`recover`] would continue, or `None` if `store` never belonged to a cluster.
/// Nothing is written. Every chunk is verified, which blocks.
///
/// # Errors
/// [`StorageError`]: the store is in use, belongs to another node, or is invalid.
pub async fn preview(store: &StoreFile) -> Result<Option<Survivor>, StorageError> {
    let storage = Storage::inspect(&store.path)?;
    storage.identify(store.node, &store.cluster).await?;
    let survivor = Survivor::read_verified(&storage).await?;
    storage.close().await;
    Ok(survivor)
}

/// Turns the `store` of a stopped node into a cluster of that node alone, unless it never belonged to a cluster.
/// Nodes of the old cluster are shut out if they contact it later. Every chunk is verified first, which blocks.
///
/// # Errors
/// As [`preview`], or the store has no Raft log or cannot be written.
pub async fn recover(store: &StoreFile) -> Result<(), StorageError> {
    let storage = Storage::open(&store.path)?;
    storage.identify(store.node, &store.cluster).await?;
    let blobs = Blobs::open(storage.clone()).inspect(Blobs::verify)?;
    let survivor = Survivor::of(&storage, blobs.clone()).await?;

    if let Some(survivor) = &survivor {
        let rows = survivor.state.alone(&storage, &survivor.checkpoints.slots, store.node)?;
        let rows = rows.ok_or_else(|| storage.damaged("it has no Raft log".into()))?;
        // Mark the blobs as referenced. Otherwise they would be garbage-collected once `survivor` is dropped.
        for record in survivor.records() {
            blobs.retain_for_checkpoint(record.id, record.digest);
        }
        storage.write(admission::next_generation(&storage, rows)?);
        storage.flush().await?;
    }

    storage.close().await;
    Ok(())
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
        for read_log in backends().iter().filter_map(|backend| backend.read_log) {
            if let Some(survivor) = read_log(storage, &blobs).await? {
                return Ok(Some(survivor));
            }
        }
        let node_state = storage.load(NODE_STATE)?;
        let records: Vec<Record> = records::load(storage, CHECKPOINTS)?.into_values().flatten().collect();
        let is_empty = records.is_empty() && node_state.is_empty();
        Ok((!is_empty)
            .then(|| Self::new(Salvaged::of(records, blobs.fallbacks(), &blobs), Archived(node_state))))
    }
}

/// The values that a protocol without a log has saved, such as its last epoch. They are copied to the new nodes,
/// so that their epochs continue to increase.
#[derive(Debug)]
struct Archived(Vec<(Bytes, Bytes)>);

impl ProtocolState for Archived {
    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE]
    }

    fn seed(&self, records: &Slots, _node: NodeId) -> Batch {
        let mut batch = Batch::default();
        records::put(&mut batch, CHECKPOINTS, records.values().flatten());
        // The new cluster has its own members.
        for (name, value) in self.0.iter().filter(|(name, _)| name[..] != *members::STATE_KEY.as_bytes()) {
            batch.put(NODE_STATE, name.clone(), value.clone());
        }
        batch
    }
}
