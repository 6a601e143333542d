//! Configuration shared by all backends: the node's environment, how checkpoint bytes are sent, the election
//! timeout, and configuration errors.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::blobs::storage::{Storage, StorageError};
pub use crate::blobs::transfer::{Compression, Delivery, Exchange};
use crate::blobs::transfer::{Setup, Transfers};
use crate::checkpoint::NodeId;
use crate::event::Observer;
use crate::net::liveness::Liveness;
use crate::net::timers::Timers;
use crate::net::transport::Transport;
use crate::store::suitability::Resources;
pub use crate::support::options::InvalidSetting;
use crate::support::supervisor::Supervisor;

/// The node-local environment of a store: its transport, storage, observer and role at startup.
///
/// [`Node::start`](crate::Node::start) builds one from a [`NodeConfig`](crate::NodeConfig). Build it yourself
/// only for a [detached context](crate::Context::detached).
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
    /// Whether a damaged store of this node was set aside. An empty `storage` then never forms a new cluster.
    pub had_damaged_store: bool,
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
    /// How this node's courier sends a blob that several nodes need.
    pub exchange: Exchange,
    /// When this node compresses the chunks that it sends or requests.
    pub compression: Compression,
    /// The chunk store, if admission has opened it already.
    pub blobs: Option<Blobs>,
    /// The application's transport, if the application sends checkpoint bytes to the replicas itself
    /// ([`Courier::announce`](crate::Courier::announce)). While data is moving on this transport, the store waits for the
    /// bytes instead of sending a second copy.
    pub carrier: Option<Arc<dyn Transport>>,
    /// This node's transport on the learning plane. Its traffic shows whether a link that seems slow is only busy.
    pub learning: Option<Arc<dyn Transport>>,
    /// Whether to lengthen the configured election timeout on slow links, based on measured round-trip times, and
    /// after false suspicions.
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
            had_damaged_store: false,
            joins: false,
            replaces: None,
            liveness: None,
            exchange: Exchange::default(),
            compression: Compression::default(),
            blobs: None,
            carrier: None,
            learning: None,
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

    /// Opens the chunk store, and prepares for transfers on the replication plane.
    pub(crate) fn transfers(&self, makes_promises: bool) -> Result<Transfers, StorageError> {
        Ok(Transfers::open(Setup {
            transport: self.transport.clone(),
            timers: Timers::of_store(self.transport.clone(), self.carrier.clone(), self.adaptive),
            blobs: self.open_blobs()?,
            observer: self.observer.clone(),
            exchange: self.exchange,
            compression: self.compression,
            makes_promises,
        }))
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").field("transport", &self.transport).finish_non_exhaustive()
    }
}

/// The parts of a [`StoreConfig`](crate::StoreConfig) that every protocol needs, with timers in milliseconds.
#[derive(Debug, Clone)]
pub struct Config {
    /// The initial members.
    pub nodes: BTreeSet<NodeId>,
    /// Whether records carry their bytes.
    pub payload: Payload,
    /// How the store delivers the bytes otherwise.
    pub delivery: Delivery,
    /// See [`Settings::with_replicas`](crate::Settings::with_replicas). A protocol need not handle it.
    pub replicas: Option<u32>,
    /// Number of peers to which a node passes news on.
    pub fan_out: Option<u32>,
    /// How long a node waits for the leader before it suspects a failure.
    pub election_timeout: ElectionTimeout,
    /// The heartbeat interval.
    pub heartbeat_ms: u64,
    /// How long a write or read may make no progress. Large checkpoints get more time.
    pub min_put_timeout_ms: u64,
    /// Number of checkpoints kept per slot.
    pub retained: usize,
    /// The cluster's seed.
    pub seed: u64,
    /// When dead voters lose their vote. `None` if they keep it.
    pub autopilot: Option<Autopilot>,
    /// Whether the leader and the voters keep their roles however slow their links are.
    pub ignore_links: bool,
}

impl Config {
    /// Returns a configuration with nodes 1 to `nodes`, for tests and benchmarks of a protocol's components.
    #[must_use]
    pub fn example(nodes: u64) -> Self {
        Self {
            nodes: (1..=nodes).map(NodeId).collect(),
            payload: Payload::Digest,
            delivery: Delivery::Relay,
            replicas: None,
            fan_out: None,
            election_timeout: ElectionTimeout { from_ms: 300, to_ms: 600 },
            heartbeat_ms: 100,
            min_put_timeout_ms: 1000,
            retained: crate::checkpoint::DEFAULT_RETAINED,
            seed: 1,
            autopilot: None,
            ignore_links: false,
        }
    }
}

/// The future that opens a store.
///
/// It is boxed to save compile time: a crate that awaits another crate's `async fn` compiles its body again,
/// which here would include entire backends.
pub type Opening<S> = BoxFuture<'static, Result<S, ConfigError>>;

/// How Raft replicates the bytes of a checkpoint. Gossip and the ledger require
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

/// The range of the election timeout. A node suspects the aggregator after a random time in this range has
/// passed without contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectionTimeout {
    /// Lower bound, in milliseconds. At least 10 ms, and at least two heartbeat intervals.
    pub from_ms: u64,
    /// Upper bound (exclusive), in milliseconds. At most one hour.
    pub to_ms: u64,
}

/// The settings by which the store takes the vote from dead members, and gives it back when they have returned and
/// caught up. The quorum then shrinks with the fleet, and so does the number of copies of a checkpoint.
/// Voters whose slow links would delay every write are demoted too. docs/BACKENDS.md explains the trade-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autopilot {
    /// How long a voter may be unreachable before it loses its vote, in nanoseconds. At least two heartbeat
    /// intervals. A value below the maximum election timeout is raised to it. Where spares replace voters, long round
    /// trips and outages raise it up to 10 s.
    pub voter_grace_ns: u64,
    /// The number of voters below which the cluster does not shrink. At least 1.
    pub min_voters: u32,
}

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
