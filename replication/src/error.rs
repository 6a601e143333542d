//! Errors of store operations. Each error indicates whether the write may have taken effect.

use serde::{Deserialize, Serialize};
use storage::StorageError;
use support::{Epoch, NodeId};

use crate::checkpoint::{CheckpointId, Digest};

/// Whether a failed [`put`](crate::CheckpointStoreExt::put) may have taken effect. See [`StoreError::outcome`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The checkpoint was not written and never will be.
    DidNotHappen,
    /// The checkpoint may have been written, now or later. Read [`latest`](crate::CheckpointStoreExt::latest)
    /// before writing again.
    Unknown,
}

/// An error returned by a [`CheckpointStore`](crate::CheckpointStore) operation. All backends use the same
/// variants.
///
/// A failed write is not always a write that did not happen: after a timeout, for example, the checkpoint may
/// still be committed. [`outcome`](Self::outcome) tells the two cases apart.
///
/// # Handling errors
///
/// | error | what to do |
/// |---|---|
/// | `NotAggregator`, `Fenced` | Stop writing in this epoch and wait for the next one. |
/// | `Superseded` | Read the newest checkpoint of the slot and resume from it. |
/// | `Unavailable`, `Missing`, `Corrupt` | Retry. Repeating a write within its epoch is safe. |
/// | `Lost` | Resume from an older checkpoint. The next write must still follow the lost one. |
/// | `DiskFull` | Free disk space, then retry. |
/// | `TooLarge`, `FixedMembers`, `TooFewWouldBeLeft` | Change the request or the cluster. |
/// | `Closed` | Restart the node. [`Node::failure`](crate::Node::failure) reports a fatal cause. |
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StoreError {
    /// The operation requires the aggregator, and this node is not the aggregator. Nothing was written.
    #[error("this node is not the aggregator (current: {})", Epoch::describe(*.current))]
    NotAggregator {
        /// The current epoch, if this node knows one.
        current: Option<Epoch>,
    },
    /// The checkpoint's epoch is not the current one, usually because the aggregator has changed. Nothing was
    /// written.
    #[error("epoch {epoch} has ended (current: {})", Epoch::describe(*.current))]
    Fenced {
        /// The epoch of the refused checkpoint.
        epoch: Epoch,
        /// The current epoch, if this node knows one.
        current: Option<Epoch>,
    },
    /// The slot already has an acknowledged checkpoint that is at least as new. Nothing was written.
    #[error("checkpoint {id} is not newer than the acknowledged {latest}")]
    Superseded {
        /// The refused checkpoint.
        id: CheckpointId,
        /// The newest acknowledged checkpoint of that slot.
        latest: CheckpointId,
    },
    /// The checkpoint's bytes or metadata exceed a size limit. Nothing was written.
    #[error("checkpoint {id} has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// The refused checkpoint.
        id: CheckpointId,
        /// The size of its bytes or metadata, whichever exceeds the limit.
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The operation did not complete in time, for example because no quorum was reachable. A write may still
    /// take effect.
    #[error("no acknowledgement within the deadline: {reason}")]
    Unavailable {
        /// What the operation was waiting for.
        reason: String,
    },
    /// The checkpoint is known, but no reachable node serves its bytes.
    #[error("no reachable node holds the bytes of {digest}")]
    Missing {
        /// Digest of the requested bytes.
        digest: Digest,
    },
    /// The bytes received from node `from` do not match the `expected` digest, and were discarded.
    #[error("bytes from {from} do not match digest {expected}")]
    Corrupt { expected: Digest, from: NodeId },
    /// This backend does not support membership changes. Nothing was changed.
    #[error("this backend does not support membership changes")]
    FixedMembers,
    /// Removing the node would leave too few live members to keep the backend's guarantees. Nothing was
    /// changed.
    #[error("only {left} live members would be left, and the backend's guarantees need {needed}")]
    TooFewWouldBeLeft {
        /// Number of live members that would remain.
        left: u32,
        /// Number of live members that the guarantees require.
        needed: u32,
    },
    /// The local disk is full. Acknowledged checkpoints are intact, and the store resumes writing once there
    /// is space. The write may have taken effect on other nodes.
    #[error("{reason}")]
    DiskFull {
        /// A message that names the file that could not grow.
        reason: String,
    },
    /// The store was closed, or one of its protocol tasks failed. A write may still take effect.
    #[error("the store is closed: {reason}")]
    Closed { reason: String },
    /// All holders of a checkpoint are gone, or have lost their copies. Only the aggregator reports this.
    #[error("checkpoint {id} is lost: no node has a copy any more")]
    Lost { id: CheckpointId },
}

impl StoreError {
    /// Returns [`Unavailable`](Self::Unavailable) with this reason.
    pub fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable { reason: reason.to_string() }
    }

    /// Returns whether a write that failed with this error may have taken effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::NotAggregator { .. }
            | Self::Fenced { .. }
            | Self::Superseded { .. }
            | Self::TooLarge { .. }
            | Self::FixedMembers
            | Self::Lost { .. }
            | Self::TooFewWouldBeLeft { .. }
            | Self::Corrupt { .. } => Outcome::DidNotHappen,
            Self::Unavailable { .. } | Self::Missing { .. } | Self::DiskFull { .. } | Self::Closed { .. } => {
                Outcome::Unknown
            }
        }
    }
}

/// Converts a disk error into the error of the write that could not be flushed. Such a write is never
/// acknowledged.
impl From<StorageError> for StoreError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full { .. } => Self::DiskFull { reason: error.to_string() },
            _ => Self::Closed { reason: error.to_string() },
        }
    }
}
