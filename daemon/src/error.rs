//! Why a request or a command failed.

use replication::blobs::UploadError;
use replication::{Epoch, NodeId, StoreError};
use serde::{Deserialize, Serialize};
use storage::StorageError;

/// Why a request failed. Unless stated otherwise, nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// This node is not the leader, or is the leader of a different epoch than the request names.
    #[error("this node is not the leader in that epoch (current: {})", Epoch::describe(*.current))]
    NotLeader {
        /// The current epoch, as far as this node knows.
        current: Option<Epoch>,
    },
    /// The request's lease has ended.
    #[error("the lease has ended; acquire a new one and resume from the newest checkpoint")]
    LeaseLost,
    /// The request carries no lease token, but a training process currently holds the job's lease.
    #[error("a training program on node {holder} holds the job's lease; stop it first")]
    Leased {
        /// The host on which the lease holder runs.
        holder: NodeId,
    },
    /// The job already has a checkpoint of the requested round or of a later round.
    #[error("the job's newest checkpoint is of round {newest}; use a later round, or roll back first")]
    OldRound {
        /// Round of the newest checkpoint.
        newest: u64,
    },
    /// The job has no such checkpoint.
    #[error("{0}")]
    NoCheckpoint(String),
    /// The job retains the checkpoint, but no host has an intact copy of its data. The message names the
    /// rounds that the job still has.
    #[error("{0}")]
    Lost(String),
    /// The request is malformed, or exceeds a limit.
    #[error("{0}")]
    Invalid(String),
    /// The request would endanger the cluster, or is not possible in its current state.
    #[error("{0}")]
    Refused(String),
    /// The checkpoint is larger than the store accepts.
    #[error(
        "the checkpoint exceeds the limit of {limit} bytes; leave files out, or divide them among several jobs"
    )]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// A disk is full. The request may be repeated when there is room.
    #[error("{0}")]
    DiskFull(String),
    /// The daemon has not joined its cluster yet.
    #[error("{0}")]
    NotReady(String),
    /// The cluster did not answer in time, so the request may or may not have taken effect. It is safe to
    /// repeat the request.
    #[error("{0}")]
    Unavailable(String),
}

/// Refuses a checkpoint that is known to have at least `bytes`, before they are read.
pub(crate) fn check_size(bytes: u64) -> Result<(), Error> {
    let limit = replication::checkpoint::MAX_CHECKPOINT_BYTES;
    if bytes > limit { Err(Error::TooLarge { limit }) } else { Ok(()) }
}

impl From<UploadError> for Error {
    fn from(error: UploadError) -> Self {
        let reason = error.to_string();
        match error {
            UploadError::TooLarge { limit } => Self::TooLarge { limit },
            UploadError::TooManyParts | UploadError::InvalidPath(_) => Self::Invalid(reason),
            UploadError::Storage(StorageError::Full { .. }) => Self::DiskFull(reason),
            UploadError::Storage(_) | UploadError::DamagedSource => Self::Unavailable(reason),
        }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotAggregator { current } | StoreError::Fenced { current, .. } => {
                Self::NotLeader { current }
            }
            StoreError::TooLarge { limit, .. } => Self::TooLarge { limit },
            StoreError::DiskFull { reason } => Self::DiskFull(reason),
            StoreError::TooFewWouldBeLeft { left, needed } => Self::Refused(format!(
                "only {left} running hosts would be left, and a quorum would need {needed}; start or remove the \
                 unreachable hosts first"
            )),
            StoreError::Unavailable { .. } => {
                Self::Unavailable(format!("{error}; see `checkpoint-store status`"))
            }
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// An invalid option or file. The message says how to fix it. Nothing was started or written, and the program
/// exits with code 2.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadInput(pub String);

const MAX_ERROR_CHARS: usize = 600;

/// Makes a trainer's error message fit for a record and for an operator's terminal: one short line.
pub(crate) fn error_line(error: &str) -> String {
    error.trim().chars().take(MAX_ERROR_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
