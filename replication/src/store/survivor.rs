//! What is left of a cluster in the storage of one surviving node. [`recover`](crate::node::recover) reads it.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use storage::{Batch, Storage, StorageError};
use support::NodeId;

use crate::blobs::{Blobs, PinnedBlob, Tagged};
use crate::checkpoint::{Digest, HeldCheckpoint, Record, Slot};
use crate::protocol::LogEnd;
use crate::protocol::records::Slots;
use crate::store::refill::Salvaged;

/// Reads a protocol's log from a node's storage, without changing it. Returns `None` if there is no such log.
pub type ReadLog =
    for<'a> fn(&'a Storage, &'a Blobs) -> BoxFuture<'a, Result<Option<Survivor>, StorageError>>;

/// The state of a protocol's log on a surviving node, such as its term.
pub trait LogState: fmt::Debug + Send + Sync {
    /// Returns the end of the log.
    fn end(&self) -> LogEnd;

    /// Returns the changes that turn the survivor's `storage` into a cluster of `node` alone, with the
    /// checkpoints `records`.
    ///
    /// # Errors
    /// The storage cannot be read.
    fn alone(&self, storage: &Storage, records: &Slots, node: NodeId) -> Result<Batch, StorageError>;
}

/// The state of a cluster as found in the storage of one surviving node.
#[derive(Debug, Clone)]
pub struct Survivor {
    pub(crate) checkpoints: Salvaged,
    pub(crate) log: Option<Arc<dyn LogState>>,
}

impl Survivor {
    /// Combines what a protocol has read.
    pub fn new(checkpoints: Salvaged, log: impl LogState + 'static) -> Self {
        Self { checkpoints, log: Some(Arc::new(log)) }
    }

    /// Returns the end of the node's log, if its protocol has one.
    #[must_use]
    pub fn log(&self) -> Option<LogEnd> {
        self.log.as_ref().map(|log| log.end())
    }

    /// Returns how up to date this survivor is, for choosing among the survivors of one cluster: greater is
    /// newer. With a log, the value is the term and index of its last entry. Otherwise it is the epoch counter
    /// and round of the newest checkpoint.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        let states = self.records().into_iter().filter(|record| record.id.slot.is_state());
        let newest = states.map(|record| (record.id.epoch.counter, record.id.round)).max();
        self.log().map(|log| log.position()).or(newest).unwrap_or_default()
    }

    /// Returns the checkpoints whose bytes are available, grouped by slot, oldest first.
    #[must_use]
    pub fn records(&self) -> Vec<&Record> {
        self.checkpoints.records.iter().collect()
    }

    /// Returns the newest checkpoint of [`Slot::Global`] whose bytes are available.
    #[must_use]
    pub fn newest(&self) -> Option<HeldCheckpoint> {
        self.checkpoints
            .records
            .iter()
            .rfind(|record| record.id.slot == Slot::Global)
            .map(HeldCheckpoint::from)
    }

    /// Returns the blob with this digest, if the survivor has it.
    #[must_use]
    pub fn bytes(&self, digest: Digest) -> Option<&PinnedBlob> {
        self.checkpoints.bytes.get(&digest)
    }

    /// Returns the intact blobs that the application has [tagged](Blobs::tag).
    #[must_use]
    pub fn tags(&self) -> &[Tagged] {
        &self.checkpoints.tags
    }

    /// Returns the known checkpoints whose bytes are missing. The new cluster starts without them, or reports them as
    /// [lost](crate::StoreError::Lost) if they had holders.
    #[must_use]
    pub fn lacking(&self) -> &[Record] {
        &self.checkpoints.lacking
    }
}
