//! A value in one slot of the store, as the leader of one epoch reads and writes it.
//!
//! Some backends let a writer read its own unacknowledged write, which a failover may undo. A register shows only what was
//! acknowledged or inherited, and completes a write whose outcome is unknown before it starts another.

use std::sync::Mutex;

use replication::{
    AnyStore, Carrier, Checkpoint, CheckpointId, Epoch, Metadata, PinnedBlob, Query, Receipt, Record, Slot,
    StoreError,
};

use crate::lock;

/// A value that is the metadata of a record.
pub(super) trait Versioned: Clone {
    /// `None` if `record` holds no such value.
    fn of(record: &Record) -> Option<Self>;
    /// The round of its record.
    fn version(&self) -> u64;
    fn metadata(&self) -> Metadata;
}

pub(super) struct Register<V> {
    store: AnyStore,
    slot: Slot,
    epoch: Epoch,
    /// The value of a slot without records.
    initial: V,
    /// `None` until it is read from the store. Readers do not wait for a running write.
    known: Mutex<Option<V>>,
    writer: tokio::sync::Mutex<Writes<V>>,
}

struct Writes<V> {
    /// The last write, if its outcome is unknown.
    unsettled: Option<(V, PinnedBlob)>,
    /// The receipt of the known value, if this leader wrote it.
    receipt: Option<Receipt>,
}

/// Exclusive access to a [`Register`].
pub(super) struct Writer<'a, V> {
    register: &'a Register<V>,
    writes: tokio::sync::MutexGuard<'a, Writes<V>>,
}

impl<V: Versioned> Register<V> {
    pub(super) fn new(store: AnyStore, slot: Slot, epoch: Epoch, initial: V) -> Self {
        let writer = Writes { unsettled: None, receipt: None }.into();
        Self { store, slot, epoch, initial, known: Mutex::new(None), writer }
    }

    /// The value, if it has been read or written before.
    pub(super) fn known(&self) -> Option<V> {
        lock(&self.known).clone()
    }

    /// The value, without waiting for a running write.
    pub(super) async fn read(&self) -> Result<V, StoreError> {
        match (self.try_writer(), self.known()) {
            (Some(mut writer), _) => writer.read().await,
            (None, Some(known)) => Ok(known),
            (None, None) => self.writer().await.read().await,
        }
    }

    /// Whether no write is running, or has an unknown outcome.
    pub(super) fn is_settled(&self) -> bool {
        self.try_writer().is_some_and(|writer| writer.writes.unsettled.is_none())
    }

    pub(super) fn try_writer(&self) -> Option<Writer<'_, V>> {
        Some(Writer { register: self, writes: self.writer.try_lock().ok()? })
    }

    pub(super) async fn writer(&self) -> Writer<'_, V> {
        Writer { register: self, writes: self.writer.lock().await }
    }
}

impl<V: Versioned> Writer<'_, V> {
    /// The value after all earlier writes.
    pub(super) async fn read(&mut self) -> Result<V, StoreError> {
        if let Some((value, blob)) = self.writes.unsettled.clone() {
            match self.write(value, blob).await {
                Ok(_) | Err(StoreError::Superseded { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(known) = self.register.known() {
            return Ok(known);
        }
        let newest = self.register.store.open(Query::Newest(self.register.slot)).await?;
        let value =
            newest.and_then(|newest| V::of(newest.record())).unwrap_or_else(|| self.register.initial.clone());
        Ok(lock(&self.register.known).insert(value).clone())
    }

    /// The value of the last write, if its outcome is unknown.
    pub(super) fn unsettled(&self) -> Option<V> {
        self.writes.unsettled.as_ref().map(|(value, _)| value.clone())
    }

    /// The receipt of the current value, if this leader wrote it.
    pub(super) fn receipt(&self) -> Option<&Receipt> {
        self.writes.receipt.as_ref()
    }

    /// Writes `value`. After [`StoreError::Superseded`], read again: an earlier write has become known since.
    pub(super) async fn write(&mut self, value: V, blob: PinnedBlob) -> Result<Receipt, StoreError> {
        let Register { store, slot, epoch, known, .. } = self.register;
        let id = CheckpointId { slot: *slot, ..CheckpointId::of_round(value.version(), *epoch) };
        // Recorded first, because the caller may stop waiting.
        self.writes.unsettled = Some((value.clone(), blob.clone()));
        let outcome = store.commit(Checkpoint::pinned(id, blob, value.metadata()), Carrier::Store).await;
        match &outcome {
            Ok(receipt) => (*lock(known), self.writes.receipt) = (Some(value), Some(receipt.clone())),
            Err(StoreError::Unavailable { .. }) => return outcome,
            Err(StoreError::Superseded { .. }) => (*lock(known), self.writes.receipt) = (None, None),
            Err(_) => {}
        }
        self.writes.unsettled = None;
        outcome
    }
}
