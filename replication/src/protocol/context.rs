//! The services that the store provides to a protocol.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use storage::{Storage, StorageError};
use support::supervisor::Supervisor;
use support::{Epoch, NodeId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use transport::liveness::Liveness;
use transport::{Class, Frame, Refusal, Transport};

use crate::acknowledged::Query;
use crate::blobs::transfer::{Others, Transfers, stall_timeout};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, MAX_CHECKPOINT_BYTES, Record};
use crate::config::{Config, Resources};
use crate::error::StoreError;
use crate::event::{Observer, Silent, StoreEvent, publish_epoch};
use crate::net::timers::Timers;
use crate::net::wire;
use crate::protocol::site::Site;

/// After a fetch that did not fit, a node pauses this many times as long as the fetch took. A quota shows only
/// when a write fails, so each attempt may fill it again.
const FULL_DISK_PAUSE_FACTOR: u32 = 20;
const MAX_FULL_DISK_PAUSE: Duration = Duration::from_secs(600);

pub(crate) type Tasks = Mutex<JoinSet<()>>;

/// What a [`Protocol`](super::Protocol) gets from its store. Clones share their state.
#[derive(Clone)]
pub struct Context {
    /// The nodes and timers. A joining node is not among the nodes.
    pub config: Arc<Config>,
    /// Sends requests to peers.
    pub transport: Arc<dyn Transport>,
    /// Moves the bytes of checkpoints between nodes.
    pub transfers: Arc<Transfers>,
    /// Timeouts that adapt to round trips and progress.
    pub timers: Timers,
    /// Receives the store's events.
    pub observer: Arc<dyn Observer>,
    /// The node's disk, if it has one.
    pub storage: Option<Storage>,
    /// The node's hardware.
    pub resources: Resources,
    /// Reports a crash of the leader immediately, if enabled.
    pub liveness: Option<Arc<dyn Liveness>>,
    /// Stops the node after a fatal failure.
    pub supervisor: Supervisor,
    /// Whether this node joins a running cluster.
    pub joins: bool,
    /// The failed member that this joining node replaces.
    pub replaces: Option<NodeId>,
    pub(crate) learning: Option<Arc<dyn Transport>>,
    pub(crate) closed: Arc<AtomicBool>,
    pub(crate) leaving: Arc<AtomicBool>,
    removed: Arc<Mutex<BTreeSet<NodeId>>>,
    /// Weak, so that dropping the store stops the tasks although they hold contexts.
    tasks: Weak<Tasks>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("node", &self.local())
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl Context {
    /// `has_log` says whether the protocol ends the promises of this node's chunk store.
    pub(crate) fn new(
        config: Config,
        site: Site,
        has_log: bool,
        tasks: &Arc<Tasks>,
    ) -> Result<Self, StorageError> {
        let transfers = site.transfers(&config, has_log)?;
        let Site { transport, observer, storage, resources, liveness, supervisor, joins, replaces, .. } =
            site;
        let transfers = Arc::new(transfers.delivering(config.delivery, config.fan_out, config.seed));
        Ok(Self {
            config: Arc::new(config),
            transport,
            timers: transfers.timers().clone(),
            transfers,
            observer,
            storage,
            resources,
            liveness,
            supervisor,
            joins,
            replaces,
            learning: site.learning,
            closed: Arc::default(),
            leaving: Arc::default(),
            removed: Arc::default(),
            tasks: Arc::downgrade(tasks),
        })
    }

    /// Creates a context without a store, for tests and benchmarks of a protocol's components. It runs no tasks, and
    /// has no disk.
    #[must_use]
    pub fn detached(config: Config, transport: Arc<dyn Transport>) -> Self {
        let site = Site::new(transport, Arc::new(Silent));
        Self::new(config, site, false, &Arc::default()).expect("only a disk can fail")
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn local(&self) -> NodeId {
        self.transport.local()
    }

    /// Returns the initial members other than this node, in ascending order.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        self.config.nodes.iter().copied().filter(|node| *node != self.local()).collect()
    }

    /// Returns this node's chunk store.
    #[must_use]
    pub fn blobs(&self) -> &Blobs {
        self.transfers.blobs()
    }

    /// Returns a seed that follows from the cluster's seed, and differs between nodes.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.config.seed ^ self.local().0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Returns a generator with this node's [`seed`](Self::seed). Other randomness would make simulations
    /// irreproducible.
    #[must_use]
    pub fn rng(&self) -> ChaCha8Rng {
        ChaCha8Rng::seed_from_u64(self.seed())
    }

    /// Returns the configured heartbeat interval.
    #[must_use]
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.config.heartbeat_ms())
    }

    /// Returns the heartbeat interval, [stretched](Timers::stretch) while the network is crowded. A protocol that uses
    /// it must also [scale its timeout](Timers::election_scale).
    #[must_use]
    pub fn paced_heartbeat(&self) -> Duration {
        self.heartbeat().mul_f64(self.timers.stretch())
    }

    /// Returns the pause before a failed request is sent again.
    #[must_use]
    pub fn retry_pause(&self) -> Duration {
        self.config.retry_pause().mul_f64(self.timers.stretch())
    }

    /// Returns how long a voter may be silent before a change of the voters no longer counts on it.
    pub(crate) fn unresponsive_after(&self) -> Duration {
        self.timers.reply_timeout(Duration::from_millis(self.config.election_timeout.to_ms))
    }

    /// Returns how long the write of a checkpoint of size `bytes` may make no progress.
    #[must_use]
    pub fn put_timeout(&self, bytes: u64) -> Duration {
        Duration::from_millis(self.config.min_put_timeout_ms).max(stall_timeout(bytes))
    }

    /// Returns whether the store is closing or closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Returns whether this node is leaving the cluster, or has left it.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Returns whether this node, as the leader, was asked to remove `node`. It must not get a vote automatically.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        self.removed.lock().contains(&node)
    }

    pub(crate) fn set_removed(&self, node: NodeId, is_removed: bool) {
        let mut removed = self.removed.lock();
        if is_removed {
            removed.insert(node)
        } else {
            removed.remove(&node)
        };
    }

    /// On the leader, returns the nodes whose links it has measured to be slow. A protocol that chooses its voters
    /// should prefer the others.
    #[must_use]
    pub fn slow_nodes(&self) -> BTreeSet<NodeId> {
        self.transfers.slow_nodes()
    }

    /// Runs `task` until the store closes.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, because tokio generates several kilobytes of code for each type of task.
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let Some(tasks) = self.tasks.upgrade() else { return };
        let mut tasks = tasks.lock();
        while tasks.try_join_next().is_some() {}
        if !self.is_closed() {
            tasks.spawn(task);
        }
    }

    /// Makes `epoch` the current epoch in `leader`, unless a later one is, and reports the change.
    pub fn publish_leader(&self, leader: &watch::Sender<Option<Epoch>>, epoch: Epoch) {
        publish_epoch(leader, &*self.observer, Some(epoch), |known| Some(epoch) > known);
    }

    /// Sets `leader` to `None`, and reports the change.
    pub fn clear_leader(&self, leader: &watch::Sender<Option<Epoch>>) {
        publish_epoch(leader, &*self.observer, None, |_| true);
    }

    /// Reports that this node suspects the leader of `epoch` after `silence`. Failovers are timed from this event.
    pub fn report_suspicion(&self, epoch: Option<Epoch>, silence: Duration) {
        let silence_ns = Some(silence.as_nanos() as u64);
        self.observer.observe(StoreEvent::Suspected { epoch, silence_ns, connection_closed: false });
    }

    /// Waits until `leader` shows an epoch after `epoch`, and returns it.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if no other node leads after two election timeouts without progress.
    pub async fn await_successor(
        &self,
        mut leader: watch::Receiver<Option<Epoch>>,
        epoch: Epoch,
    ) -> Result<Epoch, StoreError> {
        let timeout =
            self.timers.reply_timeout(Duration::from_millis(2 * self.config.election_timeout.to_ms));
        let next = async { leader.wait_for(|now| *now > Some(epoch)).await.ok().and_then(|next| *next) };
        let next = self.timers.transfer(None, timeout, next).await.ok().flatten();
        let other = next.filter(|next| next.node != self.local());
        other.ok_or_else(|| {
            StoreError::unavailable(format!("no other node became the leader within {timeout:?}"))
        })
    }

    /// Delivers the bytes of `checkpoint` to all `receivers`, in the [configured way](crate::config::Delivery). Returns the
    /// nodes that store them, in ascending order, as soon as there are `copies` of those. This node counts as one,
    /// and must flush its copy itself.
    ///
    /// The other receivers are then served in the background. Dropping the future earlier cancels the delivery.
    ///
    /// # Errors
    /// If all transfers have ended and too few have succeeded: [`StoreError::DiskFull`] if a receiver reported a
    /// full disk, otherwise [`StoreError::Unavailable`].
    pub fn deliver<'a>(
        &'a self,
        checkpoint: &'a Checkpoint<PinnedBlob>,
        receivers: BTreeSet<NodeId>,
        copies: usize,
    ) -> BoxFuture<'a, Result<Vec<NodeId>, StoreError>> {
        Box::pin(self.transfers.deliver(checkpoint, receivers, copies, Others::Later))
    }

    /// Like [`deliver`](Self::deliver), but relays serve all receivers at once. Use it if a node may confirm a copy
    /// and then withhold its vote, so that any other node may be needed.
    ///
    /// # Errors
    /// As `deliver`.
    pub fn deliver_eagerly<'a>(
        &'a self,
        checkpoint: &'a Checkpoint<PinnedBlob>,
        receivers: BTreeSet<NodeId>,
        copies: usize,
    ) -> BoxFuture<'a, Result<Vec<NodeId>, StoreError>> {
        Box::pin(self.transfers.deliver(checkpoint, receivers, copies, Others::AtOnce))
    }

    /// Returns the bytes of `record`, which stay while the result exists. If this node lacks them, fetches them now
    /// from `replicas`: from `first` if that is one of them, and then in random order.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no replica serves them, or an error of this node's disk.
    pub fn fetch<'a>(
        &'a self,
        record: &'a Record,
        replicas: BTreeSet<NodeId>,
        first: Option<NodeId>,
    ) -> BoxFuture<'a, Result<PinnedBlob, StoreError>> {
        Box::pin(self.transfers.fetch_from_any(record, replicas.into_iter().collect(), first))
    }

    /// Like [`fetch`](Self::fetch), for bytes that no reader waits for. Fetches them only once `writer`, if given, is
    /// no longer [delivering](Self::deliver) them to this node, after newer checkpoints of the slot, and if they are
    /// still `needed`.
    ///
    /// # Errors
    /// As `fetch`, and [`StoreError::Missing`] if the bytes are no longer needed.
    pub async fn receive(
        &self,
        record: &Record,
        writer: Option<NodeId>,
        replicas: impl Fn() -> BTreeSet<NodeId>,
        needed: impl Fn() -> bool,
    ) -> Result<PinnedBlob, StoreError> {
        let digest = record.digest;
        let fetching = async {
            let queued = self.transfers.enqueue(self.local(), record.id, record.bytes);
            let mut first = None;
            match writer {
                Some(writer) => first = self.transfers.await_delivery(writer, record, &needed).await,
                // Let the records that have arrived together with this one enter the queue.
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }

            queued.turn().await;
            if !needed() {
                return Err(StoreError::Missing { digest });
            }

            let begun = Instant::now();
            let fetched = self.fetch(record, replicas(), first).await;
            drop(queued);
            if matches!(fetched, Err(StoreError::DiskFull { .. })) {
                tokio::time::sleep(MAX_FULL_DISK_PAUSE.min(FULL_DISK_PAUSE_FACTOR * begun.elapsed())).await;
            }
            fetched
        };

        tokio::select! {
            biased;
            blob = self.blobs().arrival(digest) => Ok(blob),
            fetched = fetching => fetched,
        }
    }

    /// Like [`read_from`](Self::read_from) the current `leader`, but retries for the put timeout.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub async fn read_from_leader(
        &self,
        leader: watch::Receiver<Option<Epoch>>,
        query: Query,
    ) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let deadline = Instant::now() + Duration::from_millis(self.config.min_put_timeout_ms);
        loop {
            let current = *leader.borrow();
            let mut changes = leader.clone();
            let answer = match current {
                Some(epoch) => tokio::select! {
                    biased;
                    answer = self.read_from(epoch.node, query) => answer,
                    _ = changes.wait_for(|now| *now != current) => Err(StoreError::unavailable("the leader changed")),
                },
                None => Err(StoreError::unavailable("there is no leader")),
            };
            if answer.is_ok() || Instant::now() >= deadline || self.is_closed() {
                return answer;
            }
            tokio::time::sleep(self.retry_pause()).await;
        }
    }

    /// Reports that node `from` was not authorized to send a message, and returns the refusal to answer with.
    #[must_use]
    pub fn refuse(&self, from: NodeId, reason: String) -> Refusal {
        self.observer.observe(StoreEvent::Refused { from, reason: reason.clone() });
        Refusal(reason)
    }

    /// Checks that `from`, the authenticated sender, is the leader or candidate of `epoch`, and that
    /// incrementing the counter of `epoch` cannot overflow.
    ///
    /// # Errors
    /// The refusal to answer with.
    pub fn authenticate(&self, from: NodeId, epoch: Epoch) -> Result<(), Refusal> {
        if epoch.node != from {
            Err(self.refuse(
                from,
                format!("node {from} sent a message that claims to be from node {}", epoch.node),
            ))
        } else if epoch.counter > u64::MAX / 2 {
            Err(self.refuse(from, format!("{epoch} is not a valid epoch")))
        } else {
            Ok(())
        }
    }

    /// Reads a checkpoint from `peer`, whose protocol answers [`wire::READ`] with [`answer_read`](Self::answer_read).
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if the peer refuses or stalls, or an error of fetching the bytes.
    pub async fn read_from(
        &self,
        peer: NodeId,
        query: Query,
    ) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let request = self.transport.request(peer, Class::Blob, Frame::new(wire::READ, wire::encode(&query)));
        // The checkpoint's size is unknown, so the timeout allows for the largest one.
        let answer = self.timers.transfer(Some(peer), stall_timeout(MAX_CHECKPOINT_BYTES), request).await;
        let answer = answer.map_err(StoreError::unavailable)?.map_err(StoreError::unavailable)?;
        let record: Option<Record> = wire::decode(&answer.head).map_err(StoreError::unavailable)?;
        let Some(record) = record else { return Ok(None) };
        let blob = self.transfers.obtain(peer, &record, answer).await?;
        Ok(Some(Checkpoint::of_record(record, blob)))
    }

    /// Builds the response to a peer's [`read_from`](Self::read_from).
    ///
    /// # Errors
    /// Passes on the error of the read as a refusal.
    pub fn answer_read(found: Result<Option<Checkpoint<PinnedBlob>>, StoreError>) -> Result<Frame, Refusal> {
        let found = found.map_err(|error| Refusal(error.to_string()))?;
        let answer = wire::response(&found.as_ref().map(Checkpoint::record));
        Ok(found.iter().fold(answer, |answer, checkpoint| Transfers::attach(answer, checkpoint.blob())))
    }
}
