//! The node-local environment of a store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use storage::{Storage, StorageError};
use support::NodeId;
use support::supervisor::Supervisor;
use transport::Transport;
use transport::liveness::Liveness;

use crate::blobs::Blobs;
use crate::blobs::transfer::{Setup, Transfers};
use crate::config::{CommonOptions, Resources};
use crate::event::Observer;
use crate::net::timers::Timers;

/// The node-local environment of a store: its transport, storage, observer and role at startup.
///
/// [`Node::start`](crate::Node::start) builds one from a [`NodeConfig`](crate::NodeConfig).
#[derive(Clone)]
pub(crate) struct Site {
    /// This node's transport on the replication plane.
    pub(crate) transport: Arc<dyn Transport>,
    /// Receives the store's events.
    pub(crate) observer: Arc<dyn Observer>,
    /// This node's hardware resources, for backends that rank nodes.
    pub(crate) resources: Resources,
    /// Persistent state. Without it, the state is lost with the process.
    pub(crate) storage: Option<Storage>,
    /// Whether a damaged store of this node was set aside. An empty `storage` then never forms a new cluster.
    pub(crate) had_damaged_store: bool,
    /// As in [`NodeConfig`](crate::NodeConfig).
    pub(crate) joins: bool,
    pub(crate) replaces: Option<NodeId>,
    /// The liveness connection, which reports a crash of the aggregator immediately. Without it, only the
    /// failure detector notices a crash.
    pub(crate) liveness: Option<Arc<dyn Liveness>>,
    /// The chunk store, if admission has opened it already.
    pub(crate) blobs: Option<Blobs>,
    /// The application's transport, if the application sends checkpoint bytes to the replicas itself
    /// ([`Courier::announce`](crate::blobs::Courier::announce)). While data is moving on this transport, the store waits for the
    /// bytes instead of sending a second copy.
    pub(crate) carrier: Option<Arc<dyn Transport>>,
    /// This node's transport on the learning plane. Its traffic shows whether a link that seems slow is only busy.
    pub(crate) learning: Option<Arc<dyn Transport>>,
    /// Records the failure of any task that the store depends on. The store is closed after such a failure.
    pub(crate) supervisor: Supervisor,
}

impl Site {
    /// Creates a site with default resources and no storage.
    #[must_use]
    pub(crate) fn new(transport: Arc<dyn Transport>, observer: Arc<dyn Observer>) -> Self {
        Self {
            transport,
            observer,
            resources: Resources::default(),
            storage: None,
            had_damaged_store: false,
            joins: false,
            replaces: None,
            liveness: None,
            blobs: None,
            carrier: None,
            learning: None,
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

    pub(crate) fn timers(&self, options: &CommonOptions) -> Timers {
        let is_paced = options.adaptive && options.adaptive_heartbeat;
        let heartbeat = is_paced.then(|| Duration::from_nanos(options.heartbeat_ns));
        Timers::of_store(self.transport.clone(), self.carrier.clone(), options.adaptive, heartbeat)
    }

    /// Opens the chunk store, and prepares for transfers on the replication plane.
    pub(crate) fn transfers(
        &self,
        options: &CommonOptions,
        makes_promises: bool,
    ) -> Result<Transfers, StorageError> {
        Ok(Transfers::open(Setup {
            transport: self.transport.clone(),
            timers: self.timers(options),
            blobs: self.open_blobs()?,
            observer: self.observer.clone(),
            exchange: options.exchange,
            compression: options.compression,
            makes_promises,
        }))
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").field("transport", &self.transport).finish_non_exhaustive()
    }
}
