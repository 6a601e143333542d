//! What is left of a cluster in the storage of one surviving node. [`recover`](crate::node::recover) reads it.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::records::Slots;
use super::refill::Salvaged;
use super::settings::majority_of;
use crate::blobs::storage::{Batch, Storage, StorageError};
use crate::blobs::{Blobs, PinnedBlob, Tagged};
use crate::checkpoint::{Digest, HeldCheckpoint, NodeId, Record, Slot};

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

/// The end of a node's log, and the voters at that point.
///
/// A node that was away knows outdated voters. Of several logs, the one with the highest [`position`](Self::position)
/// has every committed change that any of them has, so it alone says who votes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry.
    pub last_index: u64,
    /// The newest term that the node has seen. All epochs of a new cluster are later.
    pub term: u64,
    /// The voters: one set, two during a joint change, and none if the log is empty.
    pub configurations: Vec<BTreeSet<NodeId>>,
}

impl LogEnd {
    /// Returns the term and the index of the last entry.
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }

    /// Returns whether `node` is a voter.
    #[must_use]
    pub fn votes(&self, node: NodeId) -> bool {
        self.configurations.iter().any(|voters| voters.contains(&node))
    }

    /// Returns whether the nodes for which `counts` holds are a majority of each configuration.
    pub fn has_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &BTreeSet<NodeId>| {
            voters.iter().filter(|voter| counts(**voter)).count() >= majority_of(voters.len())
        };
        !self.configurations.is_empty() && self.configurations.iter().all(has_majority)
    }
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
