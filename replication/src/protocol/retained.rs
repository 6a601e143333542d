//! The checkpoints that one node retains, for protocols without a log.

use std::collections::BTreeSet;

use storage::StorageError;

use crate::acknowledged::{Acknowledged, Admission, Query};
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, CheckpointId, Digest, HeldCheckpoint, Record, Slot};
use crate::error::StoreError;
use crate::event::StoreEvent;
use crate::protocol::archive::{Archive, Opened};
use crate::protocol::context::Context;

/// A node's records. Applies the order rules and retention, keeps the bytes of the retained checkpoints in the
/// chunk store, and queues every change for the disk. Changes are durable after [`Archive::flush`].
///
/// No method waits, so a protocol can keep this value under the same lock as its epoch.
#[derive(Debug)]
pub struct Retained {
    context: Context,
    archive: Archive,
    records: Acknowledged,
    /// Writes of this node that are not acknowledged yet. Reads ignore them.
    pending: BTreeSet<CheckpointId>,
}

impl Retained {
    /// Loads the records from the node's disk, if it has one. Also returns the archive, in which the protocol
    /// can save its own state. `cluster` describes the settings with which the disk may be used.
    ///
    /// # Errors
    /// The disk was used with another `cluster` or by another node, or its content is invalid.
    pub async fn open(context: &Context, cluster: &str) -> Result<(Self, Archive), StorageError> {
        let Opened { archive, rows } =
            Archive::open(context.storage.clone(), context.blobs(), context.local(), cluster).await?;
        let records = Acknowledged::of_rows(Self::capacity(context.config.retained), rows);
        Ok((
            Self { context: context.clone(), archive: archive.clone(), records, pending: BTreeSet::new() },
            archive,
        ))
    }

    /// Returns how many records a slot may have during a write. The last acknowledged checkpoint must stay while
    /// the next one is written, even if only one is `retained`.
    #[must_use]
    pub fn capacity(retained: usize) -> usize {
        retained.max(2)
    }

    /// Returns all records, including pending ones.
    #[must_use]
    pub fn all(&self) -> &Acknowledged {
        &self.records
    }

    /// On the leader, adds a write as pending. Returns false if it repeats an acknowledged write.
    ///
    /// # Errors
    /// [`StoreError::Superseded`].
    pub fn begin(&mut self, record: &Record) -> Result<bool, StoreError> {
        let last_acknowledged = self.find(Query::Newest(record.id.slot)).cloned();
        let (admission, mut released) = self.records.insert(record.clone());
        admission.into_result(record.id)?;
        if admission == Admission::New {
            // Retention also counts failed writes, which must not displace the checkpoint that reads return.
            if let Some(last) = last_acknowledged {
                released.retain(|digest| *digest != last.digest);
                self.records.merge(last);
            }
            self.pending.insert(record.id);
            self.added(record);
            self.save([record.id.slot], released);
        }
        Ok(self.pending.contains(&record.id))
    }

    /// Marks a pending write as acknowledged, and discards the checkpoints that it replaces.
    pub fn acknowledge(&mut self, id: CheckpointId) {
        self.pending.remove(&id);
        self.discard_before(id, self.context.config.retained);
    }

    /// Adds a record whose bytes are on this node, for protocols whose records arrive in any order. The newest
    /// record of the slot may not be acknowledged yet, so only the one before it makes older ones expire.
    pub fn merge(&mut self, record: &Record) {
        let slot = record.id.slot;
        self.records.merge(record.clone());
        self.added(record);
        self.save([slot], Vec::new());

        let readable = self.records.newest_first(slot).filter(|record| self.is_acknowledged(record));
        let previous = readable.map(|record| record.id).nth(1);
        if let Some(previous) = previous {
            self.discard_before(previous, Self::capacity(self.context.config.retained) - 1);
        }
    }

    /// Discards the checkpoints that `id` replaces. Keeps `retained` of them, counting `id`, or those that its
    /// metadata lists.
    pub fn discard_before(&mut self, id: CheckpointId, retained: usize) {
        if self.records.find(id).is_none() {
            return;
        }
        let released = self.records.replace_older(id, retained);
        if !released.is_empty() {
            self.save([id.slot], released);
        }
    }

    /// Replaces all records. None of the new ones is pending.
    pub fn replace(&mut self, records: Acknowledged) {
        let before = std::mem::replace(&mut self.records, records);
        self.pending.clear();
        self.records
            .records()
            .for_each(|record| self.context.blobs().retain_for_checkpoint(record.id, record.digest));
        let kept: BTreeSet<Digest> = self.records.records().map(|record| record.digest).collect();
        let released = before.records().map(|record| record.digest).filter(|digest| !kept.contains(digest));
        self.save(before.slots().chain(self.records.slots()).collect::<BTreeSet<_>>(), released.collect());
    }

    fn added(&self, record: &Record) {
        self.context.blobs().retain_for_checkpoint(record.id, record.digest);
        self.context.observer.observe(StoreEvent::applied(record));
    }

    /// Releases bytes only after the rows that referred to them have been replaced.
    fn save(&self, slots: impl IntoIterator<Item = Slot>, released: Vec<Digest>) {
        self.archive.save(&self.records, slots);
        released.into_iter().for_each(|digest| self.context.blobs().release_from_checkpoints(digest));
    }

    fn is_acknowledged(&self, record: &Record) -> bool {
        !self.pending.contains(&record.id)
    }

    /// Finds a record that is not pending.
    #[must_use]
    pub fn find(&self, query: Query) -> Option<&Record> {
        match query {
            Query::Newest(slot) => {
                self.records.newest_first(slot).find(|record| self.is_acknowledged(record))
            }
            Query::Named(id) => self.records.find(id).filter(|record| self.is_acknowledged(record)),
        }
    }

    /// Like [`find`](Self::find), with the bytes from this node's chunk store.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if this node lacks the bytes.
    pub fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let Some(record) = self.find(query) else { return Ok(None) };
        let blob =
            self.context.blobs().get(record.digest).ok_or(StoreError::Missing { digest: record.digest })?;
        Ok(Some(Checkpoint::of_record(record.clone(), blob)))
    }

    /// Returns the records that are not pending, grouped by slot, oldest first.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        self.records.records().filter(|record| self.is_acknowledged(record)).cloned().collect()
    }

    /// Returns the value for [`Status::held`](crate::Status::held).
    #[must_use]
    pub fn held(&self) -> Option<HeldCheckpoint> {
        let is_here =
            |record: &&Record| self.is_acknowledged(record) && self.context.blobs().holds(record.digest);
        self.records.newest_first(Slot::Global).find(is_here).map(HeldCheckpoint::from)
    }
}
