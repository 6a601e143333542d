//! Errors of the persistent storage. Each message names the file, the problem and the remedy.

use support::NodeId;

/// An error of a [`Storage`](super::Storage). After such an error, a write may not be on disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// Another process, or another store of this process, has the file open.
    #[error("{file} is in use by another process: stop that process, or give this node a separate file")]
    InUse { file: String },
    /// The file is truncated or corrupt, in a way that a power loss does not cause.
    #[error(
        "{file} is damaged ({reason}): a node with peers is refilled from them when it starts; otherwise move the store's folder away and restore a backup"
    )]
    Damaged { file: String, reason: String },
    #[error(
        "{file} has format {found}, this program reads and writes format {expected}: use the program that wrote it, or \
         start with an empty file"
    )]
    OtherFormat { file: String, found: String, expected: u32 },
    #[error(
        "{file} belongs to node {found} of {found_cluster}, not to node {node} of {cluster}: correct its options, or move this store away to start with an empty one"
    )]
    OtherOwner {
        file: String,
        found: NodeId,
        found_cluster: String,
        /// The node that tried to open the file.
        node: NodeId,
        cluster: String,
    },
    /// An I/O error. Unflushed writes may be lost, and nothing more is written.
    #[error("{file}: {reason}; check that the disk is mounted, writable and not full")]
    Io { file: String, reason: String },
    /// The disk is full. The writes stay queued, in order, and are retried with the next flush.
    #[error("the disk of {file} is full: free some space")]
    Full { file: String },
    #[error("{file} is closed")]
    Closed { file: String },
}

impl From<StorageError> for std::io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error)
    }
}
