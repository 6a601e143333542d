//! Errors of a store, typed by meaning. Each one says whether the write may have happened.

use serde::{Deserialize, Serialize};

use crate::checkpoint::{CheckpointId, Digest, Epoch, NodeId};
use crate::storage::StorageError;

/// What the caller may assume about a failed [`put`](crate::CheckpointStore::put).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The checkpoint was not written and never will be.
    DidNotHappen,
    /// The checkpoint may have been written, now or later. Read [`latest`](crate::CheckpointStore::latest)
    /// before writing again.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StoreError {
    /// This node may not write the checkpoint, because it is not the aggregator. Nothing was written.
    #[error("this node is not the aggregator (current: {})", Epoch::describe(*.current))]
    NotAggregator {
        /// The aggregator this node knows of.
        current: Option<Epoch>,
    },
    /// The epoch of the checkpoint has ended. Nothing was written.
    #[error("epoch {epoch} has ended (current: {})", Epoch::describe(*.current))]
    Fenced {
        /// The epoch of the refused checkpoint.
        epoch: Epoch,
        current: Option<Epoch>,
    },
    /// A newer checkpoint of the same slot is already acknowledged. Nothing was written.
    #[error("checkpoint {id} is not newer than the acknowledged {latest}")]
    Superseded {
        /// The refused checkpoint.
        id: CheckpointId,
        /// The newest acknowledged checkpoint of that slot.
        latest: CheckpointId,
    },
    /// Parameters or metadata exceed the store's limit. Nothing was written.
    #[error("checkpoint {id} has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        id: CheckpointId,
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The guarantee was not reached before the deadline. The write may still happen.
    #[error("no acknowledgement within the deadline: {reason}")]
    Unavailable {
        /// What the write was waiting for.
        reason: String,
    },
    /// The checkpoint is known, but no reachable node serves its bytes.
    #[error("no reachable node holds the bytes of {digest}")]
    Missing {
        /// Digest of the requested parameters.
        digest: Digest,
    },
    /// The bytes do not match their digest. They were dropped.
    #[error("bytes from {from} do not match digest {expected}")]
    Corrupt { expected: Digest, from: NodeId },
    /// This backend does not support changes of membership. Nothing was done.
    #[error("this backend's set of nodes is fixed: its quorums are counted among the initial nodes")]
    FixedMembers,
    /// Without this node, too few live members would be left to keep the guarantees. Nothing was done.
    #[error("only {left} live members would be left, and the backend's guarantees need {needed}")]
    TooFewWouldBeLeft {
        /// Live members that would be left.
        left: u32,
        /// Members that the guarantees need.
        needed: u32,
    },
    /// The disk is full. Everything acknowledged is on it, and the store resumes writing when there is space.
    /// The write may have happened on other nodes.
    #[error("{reason}")]
    DiskFull {
        /// The file that could not grow.
        reason: String,
    },
    /// The store was closed, or its protocol core failed. The write may still happen.
    #[error("the store is closed: {reason}")]
    Closed { reason: String },
}

impl StoreError {
    /// Whether the write that failed with this error may have happened.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::NotAggregator { .. }
            | Self::Fenced { .. }
            | Self::Superseded { .. }
            | Self::TooLarge { .. }
            | Self::FixedMembers
            | Self::TooFewWouldBeLeft { .. }
            | Self::Corrupt { .. } => Outcome::DidNotHappen,
            Self::Unavailable { .. } | Self::Missing { .. } | Self::DiskFull { .. } | Self::Closed { .. } => {
                Outcome::Unknown
            }
        }
    }
}

/// A write that could not be flushed is not acknowledged.
impl From<StorageError> for StoreError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full { .. } => Self::DiskFull { reason: error.to_string() },
            _ => Self::Closed { reason: error.to_string() },
        }
    }
}
