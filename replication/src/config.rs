//! Configuration shared by all backends: the node's environment, how bytes travel, the election window, and
//! configuration errors.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::checkpoint::NodeId;
use crate::event::Observer;
use crate::lifeline::Lifeline;
use crate::storage::{Storage, StorageError};
use crate::suitability::Resources;
use crate::supervisor::Supervisor;
use crate::timers::Timers;
use crate::transport::Transport;

/// The environment in which a node's store runs.
#[derive(Clone)]
pub struct Site {
    /// This node's end of the replication plane.
    pub transport: Arc<dyn Transport>,
    pub observer: Arc<dyn Observer>,
    pub resources: Resources,
    /// Persistent state. Without it, the state is lost with the process.
    pub storage: Option<Storage>,
    /// Whether this node joins a running cluster instead of bootstrapping one. Its configuration then lists
    /// the nodes it knows, itself included.
    pub joins: bool,
    /// The failed node that a joining node replaces: without storage, a restarted node needs a new id. Raft
    /// among the most suitable nodes replaces failed voters by itself.
    pub replaces: Option<NodeId>,
    /// Reports a crash of the aggregator at once. Without it, only the failure detector does.
    pub lifeline: Option<Arc<dyn Lifeline>>,
    pub exchange: Exchange,
    /// When this node compresses the chunks that it sends or asks for.
    pub compression: Compression,
    /// The chunk store, if [`admit`](crate::admit) has opened it already.
    pub blobs: Option<Blobs>,
    /// The transport over which the caller sends checkpoint bytes itself ([`Carrier::Caller`](crate::Carrier)).
    /// The store keeps waiting for such bytes while this transport makes progress.
    pub carrier: Option<Arc<dyn Transport>>,
    /// Whether the election timeout grows beyond the configured one when measured round trips require it.
    pub adaptive: bool,
    /// Reports a failure after which the store is closed.
    pub supervisor: Supervisor,
}

impl Site {
    /// A site with the reference resources, without storage.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, observer: Arc<dyn Observer>) -> Self {
        Self {
            transport,
            observer,
            resources: Resources::default(),
            storage: None,
            joins: false,
            replaces: None,
            lifeline: None,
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

/// A backend's view of a [`StoreConfig`](crate::StoreConfig): timers in milliseconds, and its own settings `Own`, to which it
/// dereferences. It has no defaults and no options of its own.
#[derive(Debug, Clone)]
pub(crate) struct Resolved<Own> {
    pub(crate) own: Own,
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) payload: Payload,
    pub(crate) window: Window,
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
    /// A configuration of nodes 1 to `nodes`, for tests and benchmarks of a backend's parts.
    pub(crate) fn example(own: Own, nodes: u64) -> Self {
        Self {
            own,
            nodes: (1..=nodes).map(NodeId).collect(),
            payload: Payload::Digest,
            window: Window { from_ms: 300, to_ms: 600 },
            heartbeat_ms: 100,
            min_put_timeout_ms: 1000,
            retained: crate::checkpoint::DEFAULT_RETAINED,
            seed: 1,
        }
    }
}

/// A store that is being opened. The future is boxed where it is made: a crate that awaits the `async fn` of another one
/// compiles its body again, and with it whole stores.
pub type Opening<S> = BoxFuture<'static, Result<S, ConfigError>>;

/// How Raft replicates the bytes of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// In the log, as in the paper.
    Inline,
    /// Beside the log, whose entries carry id, digest and size only.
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

/// Whether the chunks of a checkpoint travel as compressed differences from their previous version. It is lossless, and
/// does not change what is stored. Chunks that a receiver has already are never sent, whatever this says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// Chunks travel as they are.
    #[default]
    Off,
    /// On links that are measured to be slower than 200 Mbit/s.
    Auto,
    /// On all links.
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

/// How bytes that several nodes need reach them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exchange {
    /// Whoever has them sends them to each.
    #[default]
    Star,
    /// In pieces, which each node passes on to the others.
    Swarm,
    /// As in a swarm, but few nodes are given pieces at once: where all share one medium, more of them would only lose packets.
    Turns,
}

impl Exchange {
    /// How many nodes a sender gives pieces at once; none if nobody passes them on.
    #[must_use]
    pub fn given_at_once(self) -> Option<usize> {
        match self {
            Self::Star => None,
            Self::Swarm => Some(usize::MAX),
            Self::Turns => Some(2),
        }
    }
}

/// Earliest start of a window. Timers count in milliseconds, so a shorter window leaves no margin.
const MIN_WINDOW_MS: u64 = 10;

/// Latest end of a window.
const MAX_WINDOW_MS: u64 = 3_600_000;

/// The election timeout: a node suspects the aggregator at a random moment of this window after the last
/// contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    pub from_ms: u64,
    /// Latest (exclusive), in milliseconds.
    pub to_ms: u64,
}

impl Window {
    /// Checks that a node that receives a heartbeat every `heartbeat_ms` never suspects a healthy aggregator.
    ///
    /// # Errors
    /// The settings that contradict each other.
    pub fn validate(self, heartbeat_ms: u64) -> Result<(), ConfigError> {
        let Self { from_ms, to_ms } = self;
        if heartbeat_ms == 0 {
            return Err(ConfigError::NoHeartbeat);
        }
        if from_ms >= to_ms || to_ms > MAX_WINDOW_MS {
            return Err(ConfigError::EmptyWindow(self));
        }
        if from_ms < (2 * heartbeat_ms).max(MIN_WINDOW_MS) {
            return Err(ConfigError::HeartbeatTooSlow { heartbeat_ms, from_ms });
        }
        Ok(())
    }
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum ConfigError {
    #[error("the election window {}-{} ms is empty or ends after an hour", .0.from_ms, .0.to_ms)]
    EmptyWindow(Window),
    /// Followers would suspect a healthy leader.
    #[error("a heartbeat every {heartbeat_ms} ms needs an election window that begins at {} ms or later, not at {from_ms} ms",
        (2 * heartbeat_ms).max(MIN_WINDOW_MS))]
    HeartbeatTooSlow {
        heartbeat_ms: u64,
        /// Start of the window.
        from_ms: u64,
    },
    #[error("the heartbeat interval must be at least 1 ms")]
    NoHeartbeat,
    #[error("node {0} is not among the nodes")]
    NotANode(NodeId),
    /// An impossible number of voters, holders or backups.
    #[error("{count} {what} are impossible with {nodes} nodes")]
    OutOfRange {
        /// Their role.
        what: &'static str,
        count: u32,
        nodes: u32,
    },
    #[error("{what} must be from {least} to {most}")]
    OutOfBounds { what: &'static str, least: u64, most: u64 },
    /// The `open` of one backend was given the settings of another.
    #[error("these settings are for the backend {0}")]
    OtherBackend(&'static str),
    /// chitchat did not start.
    #[error("chitchat: {0}")]
    Chitchat(String),
    /// openraft refused its configuration or the state on disk.
    #[error("openraft: {0}")]
    Openraft(String),
    #[error("this backend's set of nodes is fixed: its quorums are counted among the initial nodes")]
    FixedMembers,
    /// The state on disk cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
