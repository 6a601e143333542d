//! The database table of a backend's retained checkpoints.
//!
//! Each record has its own row, so that a write stores one record and removes the discarded ones, however many
//! its slot retains.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use storage::{Batch, Storage, StorageError};

use crate::checkpoint::{CheckpointId, Digest, Record, Slot};
use crate::net::wire;

/// The records of each slot, oldest first.
pub type Slots = BTreeMap<Slot, VecDeque<Record>>;

/// Returns a key by which the rows of a slot are sorted oldest first.
fn key(id: CheckpointId) -> Bytes {
    let numbers = [id.epoch.counter, id.epoch.node.0, id.round].map(u64::to_be_bytes);
    [&wire::encode(&id.slot)[..], numbers.as_flattened(), &[id.phase as u8]].concat().into()
}

/// Returns the key and the value of the row of `record`.
pub fn row(record: &Record) -> (Bytes, Bytes) {
    (key(record.id), wire::encode(record))
}

/// Adds the rows of `records` to `batch`.
pub fn put<'a>(batch: &mut Batch, table: &'static str, records: impl IntoIterator<Item = &'a Record>) {
    records.into_iter().map(row).for_each(|(key, value)| batch.put(table, key, value));
}

/// Reads the records in `table`.
pub fn load(storage: &Storage, table: &'static str) -> Result<Slots, StorageError> {
    let mut slots = Slots::new();
    for (_, row) in storage.load(table)? {
        let record: Record = storage.decode(&row)?;
        slots.entry(record.id.slot).or_default().push_back(record);
    }
    Ok(slots)
}

/// Knows which records a table has, so that it can write only what has changed. Clones share that knowledge.
#[derive(Debug, Clone)]
pub struct RecordTable {
    name: &'static str,
    saved: Arc<Mutex<BTreeMap<Slot, Saved>>>,
}

/// As in the ordering rules, a record is identified by its id and its digest.
type Saved = BTreeSet<(CheckpointId, Digest)>;

impl RecordTable {
    /// Opens the table `name`, and returns its records.
    pub fn open(storage: &Storage, name: &'static str) -> Result<(Self, Slots), StorageError> {
        let slots = load(storage, name)?;
        let saved = slots.iter().map(|(slot, records)| (*slot, identify(records))).collect();
        Ok((Self { name, saved: Arc::new(Mutex::new(saved)) }, slots))
    }

    /// Adds the changes to `batch` that leave `slot` with exactly `records`. The caller must write the batches
    /// in the order of its calls.
    pub fn replace(&self, batch: &mut Batch, slot: Slot, records: Option<&VecDeque<Record>>) {
        let mut slots = self.saved.lock();
        let saved = slots.entry(slot).or_default();
        let now = records.map(identify).unwrap_or_default();
        saved.difference(&now).for_each(|(id, _)| batch.remove(self.name, key(*id)));
        let is_new = |record: &&Record| !saved.contains(&(record.id, record.digest));
        put(batch, self.name, records.into_iter().flatten().filter(is_new));
        *saved = now;
    }
}

fn identify(records: &VecDeque<Record>) -> Saved {
    records.iter().map(|record| (record.id, record.digest)).collect()
}
