//! Starts a complete [`Node`] from a [`NodeConfig`].
//!
//! Starting a node binds its network, opens its disk, waits for admission to the cluster
//! and opens the store. The daemon, the benchmark and the simulation all start nodes this way; they differ
//! only in [`Network`] and [`Disk`].

pub(crate) mod admission;
mod network;
pub mod recover;
mod suspicion;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use storage::{SimulatedDisk, Storage, StorageError};
use support::supervisor::Supervisor;
use support::{Epoch, NodeId};
use tokio::time::Instant;
use transport::identity::{self, IdentityError};
use transport::liveness::LivenessError;
use transport::quic::BindError;

pub use self::admission::{Bootstrap, ClusterId};
pub use self::network::{Addresses, Faults, LearningPlane, Network, Planes, QuicNetwork};
use self::suspicion::Suspicions;
use crate::backend::StoreConfig;
use crate::blobs::PinnedBlob;
use crate::blobs::transfer::Courier;
use crate::checkpoint::{Record, Slot};
use crate::checkpoint_store::AnyStore;
use crate::config::{ConfigError, InvalidSetting, Resources};
use crate::error::StoreError;
use crate::event::{Observer, Silent};
use crate::node::admission::{admit, cluster_of, ping};
use crate::protocol::{LogEnd, Protocol, Site};
use crate::store::Store;

/// The configuration of one node, for [`Node::start`].
///
/// Create it with [`NodeConfig::new`], and override fields with struct update syntax. Set
/// [`disk`](Self::disk) if checkpoints must survive a restart.
#[derive(Clone)]
pub struct NodeConfig {
    /// The store's configuration, which must be the same on every node.
    pub store: StoreConfig,
    /// The network, which also determines the id of this node.
    pub network: Network,
    /// Where the store persists its state. With `None`, the state is lost with the process.
    pub disk: Option<Disk>,
    /// The name of the cluster. A disk that was used under another name, or by another node, is refused.
    pub cluster: String,
    /// When this node may form a new cluster.
    pub bootstrap: Bootstrap,
    /// Whether this node joins a running cluster instead of bootstrapping one. A joining node's
    /// `StoreConfig::nodes` lists the node itself and the members that it knows of.
    pub joins: bool,
    /// The failed member that this joining node replaces. For example, a node without storage forgets its
    /// votes when it restarts, so it must rejoin under a new id and give its old id here. The `raft-subset`
    /// backend does not need this, because it replaces failed voters automatically.
    pub replaces: Option<NodeId>,
    /// This node's hardware resources, for backends that rank nodes.
    pub resources: Resources,
    /// Whether the application itself delivers checkpoint bytes to the other nodes, over the learning plane,
    /// so that the store need not send them. While data moves on that plane, the store waits for the bytes.
    pub carries_checkpoints: bool,
    /// Receives the events of admission and of the store.
    pub observer: Arc<dyn Observer>,
    /// A number that must differ at every start of the node. Admission uses it to identify an empty store and
    /// to derive a new cluster id. `None` picks a random number; simulations set it so that they are
    /// reproducible.
    pub nonce: Option<u64>,
}

impl NodeConfig {
    /// Creates the configuration of an initial member that keeps its state in memory and ignores events.
    #[must_use]
    pub fn new(store: StoreConfig, network: Network) -> Self {
        Self {
            store,
            network,
            disk: None,
            cluster: String::new(),
            bootstrap: Bootstrap::default(),
            joins: false,
            replaces: None,
            resources: Resources::default(),
            carries_checkpoints: false,
            observer: Arc::new(Silent),
            nonce: None,
        }
    }
}

impl fmt::Debug for NodeConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeConfig")
            .field("store", &self.store)
            .field("network", &self.network)
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

/// Where a node persists its state.
#[derive(Debug, Clone)]
pub enum Disk {
    /// The path of the database file; see [`Storage::open`]. Its parent directory must exist.
    File(PathBuf),
    /// A disk in memory, for simulations.
    Simulated(SimulatedDisk),
}

impl Disk {
    /// Opens the store. If it is damaged and the node `can_refill`, sets it aside and opens an empty one. Blocks.
    fn open_storage(&self, can_refill: bool) -> Result<Storage, StorageError> {
        let open = || match self {
            Self::File(file) => Storage::open(file),
            Self::Simulated(disk) => disk.open(),
        };
        let reason = match open() {
            Err(StorageError::Damaged { reason, .. }) if can_refill => reason,
            opened => return opened,
        };

        match self {
            Self::File(file) => {
                let folder = Storage::set_aside(file)?;
                tracing::warn!(
                    "{} is damaged ({reason}); moved the store to {}, which you can delete after the refill",
                    file.display(),
                    folder.display()
                );
            }
            Self::Simulated(disk) => disk.set_aside(),
        }
        open()
    }

    fn had_damaged_store(&self) -> bool {
        match self {
            Self::File(file) => Storage::damaged_folder(file).exists(),
            Self::Simulated(disk) => disk.has_set_aside(),
        }
    }

    async fn open(self, node: NodeId, config: &NodeConfig) -> Result<Storage, NodeError> {
        let can_refill = config.store.refill().is_some()
            && config.store.nodes.len() > 1
            && config.bootstrap != Bootstrap::Recover;
        let (dir, opened) = match &self {
            Self::File(file) => {
                let dir = file.parent().map(Path::to_path_buf).unwrap_or_default();
                let opened = tokio::task::spawn_blocking(move || self.open_storage(can_refill)).await;
                (dir, opened.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())))
            }
            Self::Simulated(disk) => {
                disk.gate().pass().await;
                ("a simulated disk".into(), self.open_storage(can_refill))
            }
        };
        let failed = |source| NodeError::Storage { dir: dir.clone(), source };
        let storage = opened.map_err(failed)?;
        storage.identify(node, &config.cluster).await.map_err(failed)?;
        Ok(storage)
    }
}

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The settings are invalid for this number of nodes.
    #[error(transparent)]
    Settings(#[from] InvalidSetting),
    /// [`QuicNetwork::hosts`] has no entry for this node.
    #[error("the list of hosts has no address for node {0}")]
    NoAddress(NodeId),
    /// A UDP socket could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The TCP socket for liveness connections could not be bound.
    #[error(transparent)]
    Liveness(#[from] LivenessError),
    /// The operating system's random number generator failed.
    #[error(transparent)]
    Random(#[from] IdentityError),
    /// The disk is in use, damaged, inaccessible, or belongs to another node or cluster.
    #[error("cannot use the store in {}", dir.display())]
    Storage { dir: PathBuf, source: StorageError },
    /// Admission or the backend failed.
    #[error(transparent)]
    Store(#[from] ConfigError),
}

/// A running node. Clones are handles to the same node.
#[derive(Clone)]
pub struct Node {
    /// The node's transports. The store handles requests on the replication plane; the caller handles those
    /// on the learning plane.
    pub planes: Planes,
    /// The node's handle to the replicated store.
    pub store: AnyStore,
    /// The cluster that the store belongs to, or `None` without a disk or without replicas. Nodes of
    /// different clusters ignore each other.
    pub cluster_id: Option<ClusterId>,
    pub(crate) storage: Option<Storage>,
    /// `store` with its concrete type.
    shell: Arc<Store>,
    supervisor: Supervisor,
    suspicions: Arc<Suspicions>,
}

impl Node {
    /// Starts a node, and returns once it is admitted to its cluster and its store is open.
    ///
    /// There is no timeout; the event [`StoreEvent::Admission`](crate::event::StoreEvent::Admission) reports what
    /// the node is waiting for. To use the network during that wait, or to cancel the wait cleanly, call
    /// [`Node::bind`] and [`Starting::open_unless`] instead.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, NodeError>> {
        // Box the future to save compile time: otherwise every crate that awaits it would compile its body
        // again.
        Box::pin(async {
            let starting = Self::bind(config).await?;
            let site = starting.admit(starting.site().await?).await?;
            starting.open(site).await
        })
    }

    /// Returns the end of this node's Raft log, with its voters, or `None` under another protocol.
    #[must_use]
    pub fn log_end(&self) -> Option<LogEnd> {
        self.shell.log_end()
    }

    /// Returns the protocol if it has the type `P`, so that a test can inspect it.
    #[must_use]
    pub fn protocol<P: Protocol>(&self) -> Option<&P> {
        self.shell.protocol()
    }

    /// Returns when this node last began to [suspect](crate::event::StoreEvent::Suspected) the leader of `epoch`. Returns
    /// `None` if it never has, or if it has suspected a later leader since.
    #[must_use]
    pub fn suspected_since(&self, epoch: Epoch) -> Option<Instant> {
        self.suspicions.since(epoch)
    }

    /// Validates the settings and binds the network. This is the first half of [`Node::start`].
    ///
    /// # Errors
    /// Fails if the settings are invalid or an address cannot be bound.
    pub fn bind(config: NodeConfig) -> BoxFuture<'static, Result<Starting, NodeError>> {
        Box::pin(async {
            config.store.check(config.joins)?;
            let planes = match &config.network {
                Network::Quic(network) => network.bind(&config.store).await?,
                Network::Provided(planes) => planes.clone(),
            };
            Ok(Starting { planes, config })
        })
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.planes.replication.local()
    }

    /// Returns the bytes of `record`, which need not be acknowledged. If they are not on this node, pulls
    /// them from the first of `replicas` that has them.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no node serves them; [`StoreError::DiskFull`] if they do not fit.
    pub fn fetch<'a>(
        &'a self,
        record: &'a Record,
        replicas: &'a [NodeId],
    ) -> BoxFuture<'a, Result<PinnedBlob, StoreError>> {
        Box::pin(async move {
            if let Some(blob) = self.store.blobs().get(record.digest) {
                return Ok(blob);
            }
            self.store.blobs().require_space(record.bytes)?;
            // A leader fetches what it is about to write, so a slow link shows here and not in the write.
            let _timed = self.shell.time_write_if_leading(record.bytes);
            match replicas {
                [source] => self.shell.fetch_for_write(record, *source).await,
                _ => self.shell.transfers().fetch(record, replicas).await,
            }
        })
    }

    /// Returns a [`Courier`], which transfers the application's own blobs over the learning plane. The
    /// courier shares this node's chunk store, so chunks that a receiver already has from the checkpoints of
    /// `slot` are not sent again.
    #[must_use]
    pub fn courier(&self, slot: Slot) -> Courier {
        Courier::beside(self.shell.transfers().clone(), slot, self.planes.learning.clone())
    }

    /// Waits until a task that the store depends on has failed, and returns the reason. The store is then
    /// closed, and the process should exit.
    pub async fn failure(&self) -> String {
        // `None` would mean that all supervisors were dropped, which cannot happen while `self` holds one.
        let reason = self.supervisor.failure().await.unwrap_or_default();
        self.disk_failure().unwrap_or(reason)
    }

    /// A failed disk also stops the backend, whose own error does not name the cause.
    fn disk_failure(&self) -> Option<String> {
        Some(self.storage.as_ref()?.disk().failure()?.to_string())
    }

    /// Returns why this node cannot write to its disk now, with the remedy. Never waits for the disk.
    #[must_use]
    pub fn disk_trouble(&self) -> Option<String> {
        self.disk_failure().or_else(|| self.supervisor.disk().trouble.clone())
    }

    /// Makes a small test write, so that [`disk_trouble`](Self::disk_trouble) is also current while the store
    /// is idle. Stays pending while the disk hangs. Do not cancel it, or run two at once.
    ///
    /// Unless `writes_page` is set, the write has zero bytes. That causes no wear and finds the faults of the
    /// file system, but not those of the device.
    pub async fn probe_disk(&self, writes_page: bool) {
        if let Some(storage) = &self.storage {
            storage.disk().probe(writes_page).await;
        }
    }

    /// Returns the free space on the disk in bytes, as of the last [probe](Self::probe_disk).
    #[must_use]
    pub fn free_disk_bytes(&self) -> Option<u64> {
        self.storage.as_ref()?.disk().free_bytes()
    }

    /// Returns the disk space that the store takes in bytes, as of the last [probe](Self::probe_disk).
    #[must_use]
    pub fn store_bytes(&self) -> Option<u64> {
        self.storage.as_ref()?.disk().used_bytes()
    }

    /// Returns the median duration of the last five flushes and test pages, including their time in the queue.
    #[must_use]
    pub fn flush_time(&self) -> Option<Duration> {
        self.storage.as_ref()?.disk().flush_time()
    }

    /// Returns a counter that changes while checkpoint bytes are being transferred, or a slow disk is writing
    /// them.
    #[must_use]
    pub fn progress(&self) -> u64 {
        self.shell.transfers().timers().progress(None).wrapping_add(self.supervisor.disk().progress)
    }

    /// Returns whether the store of `peer` answers on the replication plane. There is no timeout.
    pub async fn ping(&self, peer: NodeId) -> bool {
        match self.cluster_id {
            Some(_) => ping(&*self.planes.replication, peer).await,
            // Such a cluster has no admission, and so no request that every backend answers.
            None => self.planes.replication.connected().borrow().contains(&peer),
        }
    }

    /// Checks that the disk still works, by flushing it. A store stops when its disk fails, so call this to
    /// find out whether the disk caused an unexpected stop.
    ///
    /// # Errors
    /// Returns the disk's error if it has failed.
    pub async fn check_disk(&self) -> Result<(), StorageError> {
        let Some(storage) = &self.storage else { return Ok(()) };
        match storage.flush().await {
            Err(StorageError::Closed { .. }) => Ok(()),
            flushed => flushed,
        }
    }

    /// Closes the store, then the network. Idempotent.
    pub async fn close(&self) {
        self.store.close().await;
        self.planes.close().await;
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("planes", &self.planes).finish_non_exhaustive()
    }
}

/// A node whose network is bound, but whose store is not open yet.
#[derive(Debug)]
pub struct Starting {
    /// The node's transports.
    pub planes: Planes,
    config: NodeConfig,
}

impl Starting {
    /// Waits for admission and opens the store. This is the second half of [`Node::start`]. If `stop`
    /// completes while the node waits for admission, closes the network and returns `None`.
    ///
    /// # Errors
    /// Fails if the disk cannot be used or the backend does not start.
    pub fn open_unless<'a>(self, stop: BoxFuture<'a, ()>) -> BoxFuture<'a, Result<Option<Node>, NodeError>> {
        Box::pin(async move {
            let site = self.site().await?;
            let site = tokio::select! {
                biased;
                site = self.admit(site) => site?,
                () = stop => {
                    self.planes.close().await;
                    return Ok(None);
                }
            };
            self.open(site).await.map(Some)
        })
    }

    async fn site(&self) -> Result<Site, NodeError> {
        let Self { planes, config } = self;
        let storage = match config.disk.clone() {
            Some(disk) => Some(disk.open(planes.replication.local(), config).await?),
            None => None,
        };
        Ok(Site {
            resources: config.resources,
            storage,
            had_damaged_store: config.disk.as_ref().is_some_and(Disk::had_damaged_store),
            joins: config.joins,
            replaces: config.replaces,
            liveness: planes.liveness.clone(),
            carrier: config.carries_checkpoints.then(|| planes.learning.clone()),
            learning: Some(planes.learning.clone()),
            ..Site::new(planes.replication.clone(), config.observer.clone())
        })
    }

    async fn admit(&self, site: Site) -> Result<Site, NodeError> {
        let nonce = match self.config.nonce {
            Some(nonce) => nonce,
            None => {
                let random = identity::secret()?;
                u64::from_le_bytes(std::array::from_fn(|index| random[index]))
            }
        };
        Ok(admit(&self.config.store, site, self.config.bootstrap, nonce).await?)
    }

    async fn open(self, site: Site) -> Result<Node, NodeError> {
        let storage = site.storage.clone();
        let supervisor = site.supervisor.clone();
        let election_timeout =
            Duration::from_nanos(self.config.store.settings.common.election_timeout.hi_ns());
        let suspicions = Arc::new(Suspicions::new(site.observer.clone(), election_timeout));
        let blobs = Some(site.open_blobs().map_err(ConfigError::from)?);
        let site = Site { blobs, observer: suspicions.clone(), ..site };
        let cluster_id = storage.as_ref().map_or(Ok(None), cluster_of).map_err(ConfigError::from)?;
        let store = self.config.store.open(site).await?;
        let shell = store.clone();
        tracing::info!(node = %self.planes.replication.local(), %store, "store open");
        Ok(Node { planes: self.planes, store, cluster_id, storage, shell, supervisor, suspicions })
    }
}
