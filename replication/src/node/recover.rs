//! Disaster recovery: builds a new cluster from the storage of one surviving node, after too many nodes were
//! lost permanently.
//!
//! The survivor becomes the only member, and other nodes can then join it. Checkpoints that were acknowledged
//! without reaching the survivor are lost. This module does not contact other nodes and cannot detect such a
//! loss, so the caller must accept the risk.

use std::path::{Path, PathBuf};

use storage::{Storage, StorageError};
use support::NodeId;

use super::{Node, admission};
use crate::backend::backends;
use crate::blobs::Blobs;
use crate::checkpoint::Record;
use crate::protocol::{CHECKPOINTS, NODE_STATE, records};
use crate::store::Survivor;
use crate::store::refill::Salvaged;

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
    recover_storage(&storage, store.node).await?;
    storage.close().await;
    Ok(())
}

/// Like [`recover`], for the open `storage` of `node`.
///
/// # Errors
/// [`StorageError`]: the storage is invalid, has no Raft log or cannot be written.
pub async fn recover_storage(storage: &Storage, node: NodeId) -> Result<(), StorageError> {
    let blobs = Blobs::open(storage.clone()).inspect(Blobs::verify)?;
    let Some(survivor) = Survivor::of(storage, blobs.clone()).await? else { return Ok(()) };
    let log = survivor.log.as_ref().ok_or_else(|| storage.damaged("it has no Raft log".into()))?;
    let rows = log.alone(storage, &survivor.checkpoints.slots, node)?;

    // Mark the blobs as referenced. Otherwise they would be garbage-collected once `survivor` is dropped.
    for record in survivor.checkpoints.slots.values().flatten() {
        blobs.retain_for_checkpoint(record.id, record.digest);
    }
    storage.write(admission::next_generation(storage, rows)?);
    storage.flush().await
}

impl Node {
    /// Like [`preview`], for a running node. Chunks count as intact unless a read or a scrub has found otherwise.
    ///
    /// # Errors
    /// [`StorageError`]: the disk has failed, or the log was compacted while it was read.
    pub async fn preview_recovery(&self) -> Result<Option<Survivor>, StorageError> {
        let Some(storage) = &self.storage else { return Ok(None) };
        self.check_disk().await?;
        Survivor::of(storage, self.store.blobs().clone()).await
    }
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
        Self::read_and_close(Storage::inspect(path)?).await
    }

    /// Like [`inspect`](Self::inspect), for a database that is beyond repair. The bytes of the checkpoints are
    /// verified, but newer checkpoints may be missing without being [listed](Self::lacking).
    ///
    /// # Errors
    /// [`StorageError`]: the store is in use, or too little of it is readable.
    pub async fn salvage(path: &Path) -> Result<Option<Self>, StorageError> {
        Self::read_and_close(Storage::salvage(path)?).await
    }

    async fn read_and_close(storage: Storage) -> Result<Option<Self>, StorageError> {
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
        if records.is_empty() && node_state.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { checkpoints: Salvaged::of(records, blobs.fallbacks(), &blobs), log: None }))
    }
}
