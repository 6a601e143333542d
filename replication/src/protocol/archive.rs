//! Persists the state of backends that have no log: the acknowledged checkpoints with their bytes, and a few
//! small values such as the last epoch.
//!
//! The bytes of a checkpoint are written before the row that refers to them. If the node has no storage,
//! nothing is persisted. Callers apply the ordering rules and decide when a write must be durable.

use std::collections::VecDeque;

use serde::Serialize;
use serde::de::DeserializeOwned;
use storage::{Batch, Storage, StorageError};
use support::NodeId;

use crate::acknowledged::Acknowledged;
use crate::blobs::Blobs;
use crate::checkpoint::{Record, Slot};
use crate::protocol::records::{RecordTable, Slots};

/// Name of the database table that holds the checkpoint [records](crate::protocol::records).
pub const CHECKPOINTS: &str = "ledger";
/// Name of the database table that holds small named values: the node's election promises, its last epoch and
/// the cluster's members.
pub const NODE_STATE: &str = "facts";

/// Reads and writes a node's persistent state. If the node has no storage, writes do nothing.
#[derive(Debug, Clone)]
pub struct Archive(Option<(Storage, RecordTable)>);

/// The persistent state that a node loads at startup.
#[derive(Debug)]
pub struct Opened {
    pub archive: Archive,
    pub rows: Slots,
}

impl Archive {
    /// Loads the state of `node` in `cluster` from `storage`. Marks the bytes of its checkpoints as
    /// referenced in `blobs`, so that they are not garbage-collected. Returns an empty state if there is no
    /// storage.
    ///
    /// # Errors
    /// [`StorageError`]: the file belongs to another node, or its content is invalid.
    pub async fn open(
        storage: Option<Storage>,
        blobs: &Blobs,
        node: NodeId,
        cluster: &str,
    ) -> Result<Opened, StorageError> {
        let Some(storage) = storage else {
            return Ok(Opened { archive: Self(None), rows: Slots::new() });
        };
        storage.claim(node, cluster).await?;
        let (table, rows) = RecordTable::open(&storage, CHECKPOINTS)?;
        rows.values().flatten().for_each(|record| blobs.retain_for_checkpoint(record.id, record.digest));
        Ok(Opened { archive: Self(Some((storage, table))), rows })
    }

    /// Returns whether the state is backed by storage.
    pub fn is_durable(&self) -> bool {
        self.0.is_some()
    }

    /// Queues a write that replaces the saved checkpoints of `slot` with `records`. `None` deletes the slot.
    pub fn keep(&self, slot: Slot, records: Option<&VecDeque<Record>>) {
        let Some((storage, table)) = &self.0 else { return };
        let mut batch = Batch::default();
        table.replace(&mut batch, slot, records);
        storage.write(batch);
    }

    /// Writes the current checkpoints of `slots`.
    pub fn save(&self, acknowledged: &Acknowledged, slots: impl IntoIterator<Item = Slot>) {
        if self.is_durable() {
            slots.into_iter().for_each(|slot| self.keep(slot, acknowledged.row(slot)));
        }
    }

    /// Queues a small value for writing under `name`. On a full disk, this write may go ahead of larger
    /// queued writes, so it often still succeeds.
    pub fn save_state<T: Serialize>(&self, name: &'static str, value: &T) {
        let Some((storage, _)) = &self.0 else { return };
        let mut batch = Batch::default();
        batch.put(NODE_STATE, name.as_bytes(), Storage::encode(value));
        storage.write_priority(batch);
    }

    /// Reads a value that [`save_state`](Self::save_state) wrote.
    ///
    /// # Errors [`StorageError`]: the value cannot be read, or has another type.
    pub fn load_state<T: DeserializeOwned>(&self, name: &'static str) -> Result<Option<T>, StorageError> {
        let Some((storage, _)) = &self.0 else { return Ok(None) };
        let found = storage.load(NODE_STATE)?.into_iter().find(|(key, _)| key[..] == *name.as_bytes());
        found.map(|(_, value)| storage.decode(&value)).transpose()
    }

    pub fn damaged(&self, reason: String) -> StorageError {
        match &self.0 {
            Some((storage, _)) => storage.damaged(reason),
            None => StorageError::Damaged { file: "memory".into(), reason },
        }
    }

    /// Backpressure: waits while too many bytes are queued for the disk.
    pub async fn room(&self) {
        if let Some((storage, _)) = &self.0 {
            storage.room().await;
        }
    }

    /// Waits until everything written before this call is on disk. Returns at once without storage.
    ///
    /// # Errors
    /// [`StorageError`]: the write failed.
    pub async fn flush(&self) -> Result<(), StorageError> {
        match &self.0 {
            Some((storage, _)) => storage.flush().await,
            None => Ok(()),
        }
    }

    /// Waits until every value saved before this call is on disk. Returns at once without storage.
    ///
    /// # Errors
    /// [`StorageError`]: the write failed.
    pub async fn flush_state(&self) -> Result<(), StorageError> {
        match &self.0 {
            Some((storage, _)) => storage.flush_priority().await,
            None => Ok(()),
        }
    }

    /// Flushes the queue and releases the file.
    pub async fn close(&self) {
        if let Some((storage, _)) = &self.0 {
            storage.close().await;
        }
    }
}
