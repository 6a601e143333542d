//! A replicated value in one slot of the store, read and written by the leader of one epoch.
//!
//! Some backends let a writer read its own unacknowledged write, which a failover may undo. A register hides
//! such writes: it returns only values that were acknowledged, or that were in the store when the epoch
//! started. If the outcome of a write is unknown, the register retries that write before it starts another.

use parking_lot::Mutex;
use replication::blobs::PinnedBlob;
use replication::checkpoint::Holders;
use replication::{
    AnyStore, Checkpoint, CheckpointId, Digest, Epoch, Metadata, Query, Receipt, Record, Slot, StoreError,
};

use crate::Error;

/// A versioned value that is stored in the metadata of a store record.
pub(super) trait Versioned: Clone {
    /// Decodes the value from `record`. Returns `None` if the record contains no such value.
    fn of(record: &Record) -> Option<Self>;
    /// Returns the value's version, which is used as the round of its record in the store.
    fn version(&self) -> u64;
    /// Encodes the value for a record whose bytes have the digest `data`.
    fn metadata(&self, data: Digest) -> Metadata;
    /// Says where the record's bytes go. By default to all hosts, because only checkpoints have a fallback.
    fn holders(&self) -> Holders {
        Holders::Voters
    }
}

pub(super) struct Register<V> {
    store: AnyStore,
    slot: Slot,
    epoch: Epoch,
    /// The value of a slot without records.
    initial: V,
    /// The cached value, or `None` before the first read from the store. It has its own lock, so that readers
    /// need not wait for a running write.
    known: Mutex<Option<V>>,
    writer: tokio::sync::Mutex<Writes<V>>,
}

struct Writes<V> {
    /// The value and data of the last write, kept for a retry while it is unknown whether that write was
    /// committed.
    unsettled: Option<(V, PinnedBlob)>,
    /// The store's acknowledgement of the current value, if this leader wrote that value.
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

    /// Returns the cached value, or `None` if the register has not been read or written yet.
    pub(super) fn known(&self) -> Option<V> {
        self.known.lock().clone()
    }

    /// Returns the current value. While a write is running, returns the cached value, if there is one,
    /// instead of waiting.
    pub(super) async fn read(&self) -> Result<V, StoreError> {
        match (self.try_writer(), self.known()) {
            (Some(mut writer), _) => writer.read().await,
            (None, Some(known)) => Ok(known),
            (None, None) => self.writer().await.read().await,
        }
    }

    /// Returns the last value that is known to be stored. Unlike [`read`](Self::read), it never retries a write.
    pub(super) async fn peek(&self) -> Result<V, StoreError> {
        match self.known() {
            Some(known) => Ok(known),
            None => self.read().await,
        }
    }

    /// Returns true if no write is running and the outcome of the last write is known.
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
    /// Returns the current value. First retries the last write if its outcome is unknown.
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
        // Read only the record. Its bytes may be large, far away or lost.
        let records = self.register.store.history(self.register.slot).await?;
        let value = records.first().and_then(V::of).unwrap_or_else(|| self.register.initial.clone());
        Ok(self.register.known.lock().insert(value).clone())
    }

    /// Returns the current value, and makes sure that no unacknowledged write of an earlier epoch can replace
    /// it later, not even after further failovers.
    ///
    /// A log ensures this by itself. Without one, such a write may wait on a node that is down, and outranks
    /// the value when the node returns. So the leader writes the value back in its own epoch, as in Paxos,
    /// even if the slot is empty.
    pub(super) async fn confirm(&mut self) -> Result<V, Error> {
        let value = self.read().await?;
        let Register { store, slot, initial, .. } = self.register;
        if !store.guarantees().may_diverge() {
            return Ok(value);
        }
        // Do not rely on the cache: the store may have taken over a newer record since.
        let (value, blob) = match store.open(Query::Newest(*slot)).await? {
            Some(newest) if self.receipt().is_some_and(|receipt| receipt.id == newest.id()) => {
                return Ok(value);
            }
            Some(newest) => (V::of(newest.record()).unwrap_or_else(|| initial.clone()), newest.into_blob()),
            None => (initial.clone(), store.blobs().upload_file().finish().await?),
        };
        self.write(value.clone(), blob).await?;
        Ok(value)
    }

    /// The value of the last write, if its outcome is unknown.
    pub(super) fn unsettled(&self) -> Option<V> {
        self.writes.unsettled.as_ref().map(|(value, _)| value.clone())
    }

    /// Returns the store's acknowledgement of the current value, if this leader wrote that value.
    pub(super) fn receipt(&self) -> Option<&Receipt> {
        self.writes.receipt.as_ref()
    }

    /// Writes `value`. [`StoreError::Superseded`] means that the store has a write that this register did not
    /// know about; the caller must then read the value again.
    pub(super) async fn write(&mut self, value: V, blob: PinnedBlob) -> Result<Receipt, StoreError> {
        let Register { store, slot, epoch, known, .. } = self.register;
        let id = CheckpointId { slot: *slot, ..CheckpointId::of_round(value.version(), *epoch) };
        // Mark the outcome as unknown before the write starts, because the caller may drop this future during
        // the write.
        self.writes.unsettled = Some((value.clone(), blob.clone()));
        let metadata = value.metadata(blob.digest());
        let outcome =
            store.commit(Checkpoint::pinned(id, blob, metadata).with_holders(value.holders())).await;
        match &outcome {
            Ok(receipt) => {
                *known.lock() = Some(value);
                self.writes.receipt = Some(receipt.clone());
            }
            Err(StoreError::Unavailable { .. }) => return outcome,
            Err(StoreError::Superseded { .. }) => {
                *known.lock() = None;
                self.writes.receipt = None;
            }
            Err(_) => {}
        }
        self.writes.unsettled = None;
        outcome
    }
}
