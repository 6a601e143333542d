//! Why a store does not open.

use storage::StorageError;
use support::NodeId;
use support::options::InvalidSetting;

/// An error that prevents a store from opening: an invalid configuration, unusable storage, or a backend that
/// fails to start.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConfigError {
    /// A setting is invalid for this cluster.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// This node is not in [`StoreConfig::nodes`](crate::StoreConfig::nodes).
    #[error("node {0} is not in the cluster's list of nodes")]
    NotANode(NodeId),
    /// A library that the protocol uses has rejected its configuration or the state on disk.
    #[error("{library}: {reason}")]
    Library { library: &'static str, reason: String },
    /// The node tried to join a running cluster, but the backend has a fixed set of members.
    #[error("this backend does not support membership changes")]
    FixedMembers,
    /// The state on disk cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
