//! Configuration shared by all backends: the node's environment, how checkpoint bytes are sent, the election
//! timeout, and configuration errors.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::checkpoint::NodeId;
use crate::event::Observer;
use crate::liveness::Liveness;
use crate::storage::{Storage, StorageError};
use crate::suitability::Resources;
use crate::supervisor::Supervisor;
use crate::timers::Timers;
use crate::transport::Transport;

/// The node-local environment of a store: its transport, storage, observer and role at startup.
///
/// [`Node::start`](crate::Node::start) builds one from a [`NodeConfig`](crate::NodeConfig). Build it yourself
/// only to call [`admit`](crate::admit) and [`open`](crate::open) directly.
#[derive(Clone)]
pub struct Site {
    /// This node's transport on the replication plane.
    pub transport: Arc<dyn Transport>,
    /// Receives the store's events.
    pub observer: Arc<dyn Observer>,
    /// This node's hardware resources, for backends that rank nodes.
    pub resources: Resources,
    /// Persistent state. Without it, the state is lost with the process.
    pub storage: Option<Storage>,
    /// Whether this node joins a running cluster instead of bootstrapping one. A joining node's
    /// `StoreConfig::nodes` lists the node itself and the members that it knows of.
    pub joins: bool,
    /// The failed member that this joining node replaces. For example, a node without storage forgets its
    /// votes when it restarts, so it must rejoin under a new id and give its old id here. The `raft-subset`
    /// backend does not need this, because it replaces failed voters automatically.
    pub replaces: Option<NodeId>,
    /// The liveness connection, which reports a crash of the aggregator immediately. Without it, only the
    /// failure detector notices a crash.
    pub liveness: Option<Arc<dyn Liveness>>,
    /// How this node distributes a blob that several nodes need.
    pub exchange: Exchange,
    /// When this node compresses the chunks that it sends or requests.
    pub compression: Compression,
    /// The chunk store, if [`admit`](crate::admit) has opened it already.
    pub blobs: Option<Blobs>,
    /// The application's transport, if the application sends checkpoint bytes to the replicas itself
    /// ([`Carrier::Caller`](crate::Carrier)). While data is moving on this transport, the store waits for the
    /// bytes instead of sending a second copy.
    pub carrier: Option<Arc<dyn Transport>>,
    /// Whether to lengthen the configured election timeout on slow links, based on measured round-trip times.
    pub adaptive: bool,
    /// Records the failure of any task that the store depends on. The store is closed after such a failure.
    pub supervisor: Supervisor,
}

impl Site {
    /// Creates a site with default resources and no storage.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, observer: Arc<dyn Observer>) -> Self {
        Self {
            transport,
            observer,
            resources: Resources::default(),
            storage: None,
            joins: false,
            replaces: None,
            liveness: None,
            exchange: Exchange::default(),
            compression: Compression::default(),
            blobs: None,
            carrier: None,
            adaptive: true,
            supervisor: Supervisor::default(),
        }
    }

    pub(crate) fn open_blobs(&self) -> Result<Blobs, StorageError> {
        match (&self.blobs, &self.storage) {
            (Some(blobs), _) => Ok(blobs.clone()),
            (None, Some(storage)) => Blobs::open(storage.clone()),
            (None, None) => Ok(Blobs::default()),
        }
    }

    pub(crate) fn timers(&self) -> Timers {
        Timers::of_store(self.transport.clone(), self.carrier.clone(), self.adaptive)
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").field("transport", &self.transport).finish_non_exhaustive()
    }
}

/// The parts of a [`StoreConfig`](crate::StoreConfig) that a backend needs, with timers converted to
/// milliseconds. Dereferences to the backend-specific settings `Own`.
#[derive(Debug, Clone)]
pub(crate) struct Resolved<Own> {
    pub(crate) own: Own,
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) payload: Payload,
    pub(crate) election_timeout: ElectionTimeout,
    pub(crate) heartbeat_ms: u64,
    pub(crate) min_put_timeout_ms: u64,
    pub(crate) retained: usize,
    pub(crate) seed: u64,
}

impl<Own> Deref for Resolved<Own> {
    type Target = Own;

    fn deref(&self) -> &Own {
        &self.own
    }
}

#[cfg(any(test, feature = "bench"))]
impl<Own> Resolved<Own> {
    /// Returns a configuration with nodes 1 to `nodes`, for tests and benchmarks of a backend's components.
    pub(crate) fn example(own: Own, nodes: u64) -> Self {
        Self {
            own,
            nodes: (1..=nodes).map(NodeId).collect(),
            payload: Payload::Digest,
            election_timeout: ElectionTimeout { from_ms: 300, to_ms: 600 },
            heartbeat_ms: 100,
            min_put_timeout_ms: 1000,
            retained: crate::checkpoint::DEFAULT_RETAINED,
            seed: 1,
        }
    }
}

/// The future that opens a store.
///
/// It is boxed to save compile time: a crate that awaits another crate's `async fn` compiles its body again,
/// which here would include entire backends.
pub type Opening<S> = BoxFuture<'static, Result<S, ConfigError>>;

/// How Raft replicates the bytes of a checkpoint. Gossip, primary-backup and the ledger require
/// [`Digest`](Self::Digest).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// The bytes are part of the log entry, as in Dautov and Husom (2024).
    Inline,
    /// The bytes are transferred separately. The log entry carries only the id, digest and size.
    Digest,
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inline => "inline",
            Self::Digest => "digest",
        })
    }
}

/// When the chunks of a checkpoint are sent as compressed deltas against their previous version.
///
/// Compression is lossless and does not affect what is stored. Chunks that the receiver already has are never
/// sent, regardless of this setting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// Never compress.
    #[default]
    Off,
    /// Compress on links whose measured throughput is below 200 Mbit/s.
    Auto,
    /// Compress on all links.
    On,
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Auto => "auto",
            Self::On => "on",
        })
    }
}

/// How a blob is distributed when several nodes need it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exchange {
    /// The sender transfers the whole blob to each receiver.
    #[default]
    Star,
    /// The sender gives each receiver a different part of the blob, and the receivers forward their parts to
    /// each other. This reduces the load on the sender's link.
    Swarm,
    /// Like [`Swarm`](Self::Swarm), but the sender serves only two receivers at a time. Meant for a shared
    /// medium such as Wi-Fi, where more concurrent transfers only cause packet loss.
    Turns,
}

impl Exchange {
    /// Returns the maximum number of receivers to which the sender transfers its blob at the same time.
    /// Returns `None` for [`Star`](Self::Star), which does not split the blob among the receivers.
    #[must_use]
    pub fn given_at_once(self) -> Option<usize> {
        match self {
            Self::Star => None,
            Self::Swarm => Some(usize::MAX),
            Self::Turns => Some(2),
        }
    }
}

/// Minimum election timeout. Timers have a resolution of one millisecond, so shorter timeouts would be too
/// imprecise.
const MIN_ELECTION_TIMEOUT_MS: u64 = 10;

/// Maximum election timeout.
const MAX_ELECTION_TIMEOUT_MS: u64 = 3_600_000;

/// The range of the election timeout. A node suspects the aggregator after a random time in this range has
/// passed without contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectionTimeout {
    /// Lower bound, in milliseconds. At least 10 ms, and at least two heartbeat intervals.
    pub from_ms: u64,
    /// Upper bound (exclusive), in milliseconds. At most one hour.
    pub to_ms: u64,
}

impl ElectionTimeout {
    /// Checks that the range is valid and long enough for a heartbeat interval of `heartbeat_ms`, so that a
    /// healthy aggregator is not suspected.
    ///
    /// # Errors
    /// [`ConfigError::NoHeartbeat`], [`ConfigError::InvalidElectionTimeout`] or
    /// [`ConfigError::HeartbeatTooSlow`].
    pub fn validate(self, heartbeat_ms: u64) -> Result<(), ConfigError> {
        let Self { from_ms, to_ms } = self;
        if heartbeat_ms == 0 {
            return Err(ConfigError::NoHeartbeat);
        }
        if from_ms >= to_ms || to_ms > MAX_ELECTION_TIMEOUT_MS {
            return Err(ConfigError::InvalidElectionTimeout(self));
        }
        if from_ms < (2 * heartbeat_ms).max(MIN_ELECTION_TIMEOUT_MS) {
            return Err(ConfigError::HeartbeatTooSlow { heartbeat_ms, from_ms });
        }
        Ok(())
    }
}

/// An error that prevents a store from opening: an invalid configuration, unusable storage, or a backend that
/// fails to start.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConfigError {
    /// The range of the election timeout is empty or exceeds one hour.
    #[error("the election timeout {}-{} ms is an empty range or exceeds one hour", .0.from_ms, .0.to_ms)]
    InvalidElectionTimeout(ElectionTimeout),
    /// The election timeout is below two heartbeat intervals or below 10 ms, so followers would suspect a
    /// healthy leader.
    #[error("a {heartbeat_ms} ms heartbeat needs an election timeout of at least {} ms, not {from_ms} ms",
        (2 * heartbeat_ms).max(MIN_ELECTION_TIMEOUT_MS))]
    HeartbeatTooSlow {
        /// The heartbeat interval.
        heartbeat_ms: u64,
        /// Lower bound of the election timeout.
        from_ms: u64,
    },
    /// The heartbeat interval is 0.
    #[error("the heartbeat interval must be at least 1 ms")]
    NoHeartbeat,
    /// This node is not in [`StoreConfig::nodes`](crate::StoreConfig::nodes).
    #[error("node {0} is not in the cluster's list of nodes")]
    NotANode(NodeId),
    /// The number of voters, replicas or backups does not fit the size of the cluster.
    #[error("cannot have {count} {what} with {nodes} nodes")]
    OutOfRange {
        /// The role that is counted, for example "voters".
        what: &'static str,
        /// The number of such nodes that the configuration asks for.
        count: u32,
        /// The size of the cluster.
        nodes: u32,
    },
    /// The setting `what` is outside the inclusive range from `least` to `most`.
    #[error("{what} must be from {least} to {most}")]
    OutOfBounds { what: &'static str, least: u64, most: u64 },
    /// The `open` function of one backend was called with the settings of another backend. Contains the name
    /// of the backend in the settings.
    #[error("these settings are for a different backend ({0})")]
    OtherBackend(&'static str),
    /// The gossip library, chitchat, failed to start.
    #[error("chitchat: {0}")]
    Chitchat(String),
    /// openraft rejected its configuration or the state on disk.
    #[error("openraft: {0}")]
    Openraft(String),
    /// The node tried to join a running cluster, but the backend has a fixed set of members.
    #[error("this backend does not support membership changes")]
    FixedMembers,
    /// The state on disk cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
