//! The backends without replication: the node with the lowest id is always the aggregator and stores
//! everything.
//!
//! With the `none` backend, checkpoints are only in memory, so the job is lost when the aggregator fails.
//! With the `local` backend, a restarted aggregator resumes from its own disk, in a new epoch. These are
//! recovery levels 0 and 1 in `docs/RECOVERY.md`. The other nodes learn the epoch from the aggregator and
//! forward their reads and writes to it. There are no elections and no failover.

mod settings;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

pub(crate) use self::settings::Alone;
pub use self::settings::{LOCAL, NONE};
use crate::acknowledged::{self, Acknowledged, Admission, Query};
use crate::archive::{Archive, Opened};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, CheckpointId, Epoch, HeldCheckpoint, NodeId, Record, Slot};
use crate::config::{ConfigError, Opening, Resolved, Site};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent, publish_epoch};
use crate::forward;
use crate::storage::StorageError;
use crate::store::{Carrier, CheckpointStore, Guarantee, Guarantees, Receipt};
use crate::transfer::{Transfers, stall_timeout};

use crate::transport::{Class, Frame, Handler, Refusal, Transport, TransportError};
use crate::wire;

/// Number of heartbeat intervals between the aggregator's announcements of its epoch to all peers. A newly
/// connected peer gets an announcement immediately.
const ANNOUNCE_HEARTBEATS: u32 = 4;

/// Database key under which the aggregator stores its last epoch counter.
const COUNTER: &str = "counter";

/// The configuration of this backend. The heartbeat interval doubles as the delay before a request is
/// retried.
type LocalConfig = Resolved<Alone>;

struct State {
    acknowledged: Acknowledged,
    /// Checkpoints that have not been flushed to disk yet. Until then they are not acknowledged, and reads
    /// ignore them.
    pending: BTreeSet<CheckpointId>,
    closed: bool,
}

struct Node {
    config: LocalConfig,
    lowest: NodeId,
    transport: Arc<dyn Transport>,
    observer: Arc<dyn Observer>,
    aggregator: watch::Sender<Option<Epoch>>,
    archive: Archive,
    transfers: Arc<Transfers>,
    state: Mutex<State>,
}

/// One node's checkpoint store without replication. The node with the lowest id stores all checkpoints, and
/// the other nodes forward their reads and writes to it.
pub struct LocalStore {
    node: Arc<Node>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl fmt::Debug for LocalStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalStore").field("config", &self.node.config).finish_non_exhaustive()
    }
}

impl fmt::Display for LocalStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let medium = if self.node.archive.is_durable() { "disk" } else { "memory" };
        write!(f, "local (node {}, {medium})", self.node.lowest)
    }
}

impl LocalStore {
    /// Opens this node's store. The node with the lowest id becomes the aggregator, in an epoch that is later
    /// than any that it used before a restart.
    ///
    /// # Errors
    /// Fails if the settings are invalid, the node is not in the configuration or tries to join, or the
    /// storage cannot be used.
    pub(crate) fn open_with(config: LocalConfig, site: Site) -> Opening<Arc<Self>> {
        Box::pin(Self::start(config, site))
    }

    async fn start(config: LocalConfig, site: Site) -> Result<Arc<Self>, ConfigError> {
        if config.heartbeat_ms == 0 {
            return Err(ConfigError::NoHeartbeat);
        }
        let transfers = Transfers::open(&site)?;
        let Site { transport, observer, storage, joins, .. } = site;
        if joins {
            return Err(ConfigError::FixedMembers);
        }
        let local = transport.local();
        let Some(lowest) = config.nodes.first().copied().filter(|_| config.nodes.contains(&local)) else {
            return Err(ConfigError::NotANode(local));
        };
        let cluster = format!("the aggregator {lowest} without replication");
        let Opened { archive, rows } = Archive::open(storage, transfers.blobs(), local, &cluster).await?;
        let acknowledged = Acknowledged::of_rows(config.retained, rows);
        let epoch = if local == lowest {
            Some(begin(lowest, &archive, &acknowledged, transfers.blobs()).await?)
        } else {
            None
        };
        let node = Arc::new(Node {
            config,
            lowest,
            transport: transport.clone(),
            observer: observer.clone(),
            aggregator: watch::Sender::new(epoch),
            archive,
            transfers: transfers.clone(),
            state: Mutex::new(State { acknowledged, pending: BTreeSet::new(), closed: false }),
        });
        transport.serve(Arc::new(Inbox(node.clone())));
        let mut tasks = JoinSet::new();
        tasks.spawn(transfers.maintain());
        if let Some(epoch) = epoch {
            observer.observe(StoreEvent::AggregatorChanged { epoch: Some(epoch) });
            tasks.spawn(announce(node.clone(), epoch));
        }
        Ok(Arc::new(Self { node, tasks: tokio::sync::Mutex::new(tasks) }))
    }
}

/// Starts the aggregator's next epoch. Flushes the epoch counter to disk first, so that no epoch is reused
/// after a restart.
async fn begin(
    lowest: NodeId,
    archive: &Archive,
    acknowledged: &Acknowledged,
    blobs: &Blobs,
) -> Result<Epoch, StorageError> {
    if let Some(record) = acknowledged.records().find(|record| !blobs.holds(record.digest)) {
        return Err(archive.damaged(format!("the bytes of {} are missing", record.id)));
    }
    let counter = archive.load_state::<u64>(COUNTER)?.unwrap_or(0).saturating_add(1);
    archive.save_state(COUNTER, &counter);
    archive.flush_state().await?;
    Ok(Epoch { counter, node: lowest })
}

/// Announces the epoch to the peers until the transport closes.
async fn announce(node: Arc<Node>, epoch: Epoch) {
    let mut connected = node.transport.connected();
    connected.mark_changed();
    let mut known = BTreeSet::new();
    let interval = Duration::from_millis(node.config.heartbeat_ms) * ANNOUNCE_HEARTBEATS;
    let mut interval = tokio::time::interval(interval);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut announcements = JoinSet::new();
    loop {
        let recipients: Vec<NodeId> = tokio::select! {
            biased;
            changed = connected.changed() => {
                if changed.is_err() {
                    return;
                }
                let now: BTreeSet<NodeId> = connected.borrow_and_update().iter().copied().collect();
                let new = now.difference(&known).copied().collect();
                known = now;
                new
            }
            _ = interval.tick() => known.iter().copied().collect(),
        };
        while announcements.try_join_next().is_some() {}
        for peer in recipients.into_iter().filter(|peer| node.config.nodes.contains(peer)) {
            let node = node.clone();
            announcements.spawn(async move {
                let frame = Frame::new(wire::LOCAL_EPOCH, wire::encode(&epoch));
                let request = node.transport.request(peer, Class::Heartbeat, frame);
                // Errors can be ignored, because announcements are repeated periodically.
                let _ = tokio::time::timeout(node.timeout(), request).await;
            });
        }
    }
}

impl Node {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn local(&self) -> NodeId {
        self.transport.local()
    }

    fn leads(&self) -> bool {
        self.local() == self.lowest
    }

    fn current(&self) -> Option<Epoch> {
        *self.aggregator.borrow()
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.config.min_put_timeout_ms)
    }

    fn open(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.state();
        if state.closed {
            Err(StoreError::Closed { reason: "shutdown was requested".into() })
        } else {
            Ok(state)
        }
    }

    /// Checks that `from` may write `id` in the current epoch.
    fn may_write(&self, id: CheckpointId, from: NodeId) -> Result<(), StoreError> {
        acknowledged::may_write(id, (from, id.epoch.node), self.current())
    }

    /// Stores and acknowledges a checkpoint that node `from` has written. Called only on the aggregator.
    async fn put(&self, checkpoint: &Checkpoint<PinnedBlob>, from: NodeId) -> Result<Receipt, StoreError> {
        checkpoint.within_limits()?;
        let record = checkpoint.record().clone();
        let Record { id, digest, bytes, .. } = record;
        {
            let mut state = self.open()?;
            self.may_write(id, from)?;
            let (admission, released) = state.acknowledged.insert(record);
            admission.into_result(id)?;
            if admission == Admission::New {
                state.pending.insert(id);
                self.transfers.blobs().refer(id, digest);
                self.archive.save(&state.acknowledged, [id.slot]);
            }
            // Release blobs only after the rows that referred to them have been replaced.
            for digest in released {
                self.transfers.blobs().release(digest);
            }
        }
        self.archive.flush().await?;
        if self.open()?.pending.remove(&id) {
            self.observer.observe(StoreEvent::Applied { id, digest, bytes });
        }
        Ok(Receipt { id, digest, guarantee: self.guarantee(), replicas: vec![self.lowest] })
    }

    fn guarantee(&self) -> Guarantee {
        if self.archive.is_durable() { Guarantee::LocalDisk } else { Guarantee::LocalMemory }
    }

    /// On the aggregator: finds an acknowledged checkpoint.
    fn find(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let state = self.open()?;
        let acknowledged = |record: &&Record| !state.pending.contains(&record.id);
        let found = match query {
            Query::Newest(slot) => state.acknowledged.newest_first(slot).find(acknowledged),
            Query::Named(id) => state.acknowledged.find(id).filter(acknowledged),
        };
        let Some(record) = found.cloned() else { return Ok(None) };
        let blob =
            self.transfers.blobs().get(record.digest).ok_or(StoreError::Missing { digest: record.digest })?;
        Ok(Some(Checkpoint::of_record(record, blob)))
    }

    fn known(&self) -> Vec<Record> {
        let State { acknowledged, pending, .. } = &*self.state();
        acknowledged.records().filter(|record| !pending.contains(&record.id)).cloned().collect()
    }

    /// Sends a request to the aggregator, and retries while it is unreachable.
    async fn ask(&self, frame: Frame, timeout: Duration) -> Result<Frame, StoreError> {
        let mut connected = self.transport.connected();
        let request = async {
            loop {
                let is_connected = connected.wait_for(|peers| peers.contains(&self.lowest)).await.is_ok();
                match self.transport.request(self.lowest, Class::Blob, frame.clone()).await {
                    Err(TransportError::Unreachable { .. } | TransportError::Interrupted { .. })
                        if is_connected =>
                    {
                        tokio::time::sleep(Duration::from_millis(self.config.heartbeat_ms)).await;
                    }
                    answer => return answer,
                }
            }
        };
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let answer = self.transfers.timers().transfer(Some(self.lowest), timeout, request).await;
        let late = || unavailable(format!("the aggregator {} did not answer in {timeout:?}", self.lowest));
        answer.map_err(|_| late())?.map_err(|error| unavailable(error.to_string()))
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        if self.leads() {
            return self.find(query);
        }
        drop(self.open()?);
        let timeout = self.timeout().max(stall_timeout(0));
        let answer = self.ask(Frame::new(wire::LOCAL_READ, wire::encode(&query)), timeout).await?;
        let record: Option<Record> =
            wire::decode(&answer.head).map_err(|refusal| StoreError::Unavailable { reason: refusal.0 })?;
        let Some(record) = record else { return Ok(None) };
        let blob = self.transfers.obtain(self.lowest, &record, answer).await?;
        Ok(Some(Checkpoint::of_record(record, blob)))
    }

    /// On a worker: forwards a write to the aggregator.
    async fn forward(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        drop(self.open()?);
        self.may_write(checkpoint.id(), self.local())?;
        let timeout = self.timeout().max(stall_timeout(checkpoint.blob().size()));
        let frame = Transfers::attach(
            Frame::new(wire::FORWARD_PUT, wire::encode(checkpoint.record())),
            checkpoint.blob(),
        );
        let answer = self.ask(frame, timeout).await?;
        wire::decode::<Result<Receipt, StoreError>>(&answer.head)
            .map_err(|refusal| StoreError::Unavailable { reason: refusal.0 })?
    }

    /// Adopts the epoch that the aggregator announced, unless a later one is known.
    fn adopt(&self, epoch: Epoch) {
        publish_epoch(&self.aggregator, &*self.observer, Some(epoch), |known| Some(epoch) > known);
    }
}

#[async_trait]
impl CheckpointStore for LocalStore {
    fn blobs(&self) -> &Blobs {
        self.node.transfers.blobs()
    }

    async fn commit(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
        _carrier: Carrier,
    ) -> Result<Receipt, StoreError> {
        checkpoint.within_limits()?;
        if self.node.leads() {
            self.node.put(&checkpoint, self.node.lowest).await
        } else {
            self.node.forward(&checkpoint).await
        }
    }

    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        self.node.read(query).await
    }

    fn known(&self) -> Vec<Record> {
        self.node.known()
    }

    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        if self.node.leads() {
            return Ok(self.known());
        }
        forward::records((self.node.transfers.timers(), &*self.node.transport), self.node.current()).await
    }

    fn held(&self) -> Option<HeldCheckpoint> {
        let State { acknowledged, pending, .. } = &*self.node.state();
        let mut held = acknowledged.newest_first(Slot::Global);
        let newest = held.find(|record| !pending.contains(&record.id))?;
        Some(HeldCheckpoint { id: newest.id, digest: newest.digest })
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.node.aggregator.subscribe()
    }

    fn candidates(&self) -> Vec<NodeId> {
        Vec::new()
    }

    async fn step_down(&self, _to: Option<NodeId>) -> Result<Epoch, StoreError> {
        if !self.node.leads() {
            return Err(StoreError::NotAggregator { current: self.node.current() });
        }
        Err(StoreError::Unavailable { reason: "there is no other node to transfer leadership to".into() })
    }

    async fn leave(&self) -> Result<(), StoreError> {
        Err(StoreError::FixedMembers)
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees {
            acknowledged: self.node.guarantee(),
            tolerated_losses: 0,
            linear: true,
            minority_refuses: false,
            fails_over: false,
            survives_full_restart: self.node.archive.is_durable(),
            takes_provided: false,
            in_order: true,
        }
    }

    async fn close(&self) {
        self.node.state().closed = true;
        self.tasks.lock().await.shutdown().await;
        self.node.transfers.close();
        self.node.archive.close().await;
    }
}

/// Answers the requests that other nodes send to this node's store.
struct Inbox(Arc<Node>);

impl Inbox {
    fn refuse(&self, from: NodeId, reason: String) -> Refusal {
        self.0.observer.observe(StoreEvent::Refused { from, reason: reason.clone() });
        Refusal(reason)
    }

    fn epoch(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let epoch: Epoch = wire::decode(&request.head)?;
        if from != self.0.lowest || epoch.node != from {
            return Err(self.refuse(
                from,
                format!("node {from} sent a message that claims to be from node {}", self.0.lowest),
            ));
        }
        self.0.adopt(epoch);
        Ok(Frame::default())
    }

    fn read(&self, request: &Frame) -> Result<Frame, Refusal> {
        let found = self.0.find(wire::decode(&request.head)?);
        let found = found.map_err(|error| Refusal(error.to_string()))?;
        let answer = Frame::new(0, wire::encode(&found.as_ref().map(Checkpoint::record)));
        Ok(match found {
            Some(checkpoint) => Transfers::attach(answer, checkpoint.blob()),
            None => answer,
        })
    }

    async fn forwarded(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if !self.0.config.nodes.contains(&from) {
            return Err(self.refuse(from, format!("node {from} is not a member")));
        }
        let write = async |checkpoint: Checkpoint<PinnedBlob>| self.0.put(&checkpoint, from).await;
        forward::answer(from, request, &self.0.transfers, write).await
    }
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if self.0.state().closed {
            return Err(Refusal("the store is closed".into()));
        }
        match request.tag {
            wire::LOCAL_EPOCH => self.epoch(from, &request),
            wire::LOCAL_READ | wire::FORWARD_PUT | wire::RECORDS if !self.0.leads() => {
                Err(Refusal("this node is not the aggregator".into()))
            }
            wire::LOCAL_READ => self.read(&request),
            wire::FORWARD_PUT => self.forwarded(from, request).await,
            wire::RECORDS => Ok(forward::list(&self.0.known())),
            wire::BLOB_PULL => self.0.transfers.handle(from, request).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}
