//! [`Store`]: the part of a checkpoint store that is the same for every protocol.

use std::any::Any;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::autopilot::{Timeouts, VoterMonitor};
use super::backend::StoreConfig;
use super::config::{Autopilot, ConfigError, Opening, Payload, Site};
use super::contract::{
    AnyStore, CheckpointStore, Confirmation, Guarantee, Guarantees, MemberChange, Receipt, Status,
};
use super::members::{self, Answer, Request};
use super::probe::Prober;
use super::protocol::{Context, Protocol, Tasks};
use super::settings::Description;
use super::{forward, watchdog};
use crate::acknowledged::{Query, may_write};
use crate::blobs::transfer::{Transfers, frame_timeout, stall_timeout};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, Epoch, NodeId, Record};
use crate::error::StoreError;
use crate::net::transport::{Frame, Handler, Refusal};
use crate::net::wire;

/// How long a node keeps trying to leave, or to remove another node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often per grace period the leader looks for dead voters, and a node checks whether it was demoted.
const CHECKS_PER_GRACE: u32 = 10;

/// Opens this node's store. Most callers use [`Node::start`](crate::Node::start) instead.
///
/// If the node has storage, call [`admit`](crate::admit) first and pass the [`Site`] that it returns.
/// Otherwise a node that has lost its stored data would vote as if that data were intact.
///
/// # Errors
/// Fails if the configuration is invalid or the storage cannot be used.
pub fn open(config: StoreConfig, site: Site) -> Opening<AnyStore> {
    Box::pin(Store::open(config, site).map(|store| Ok(store? as AnyStore)))
}

/// One node's checkpoint store, replicated by a [`Protocol`]. Dropping it stops its tasks.
pub struct Store {
    inner: Arc<StoreInner>,
    tasks: Arc<Tasks>,
    /// Makes a second `close` wait for the first.
    closing: Mutex<()>,
}

/// The part of a store that also answers the requests of peers.
struct StoreInner {
    protocol: Arc<dyn Protocol>,
    description: &'static Description,
    context: Context,
    prober: Prober,
    /// Held during a step of a membership change.
    changing: Mutex<()>,
    /// Held during a leadership transfer.
    transferring: Mutex<()>,
}

impl Store {
    /// Like [`open`], but returns the concrete type.
    pub fn open(config: StoreConfig, site: Site) -> Opening<Arc<Self>> {
        Box::pin(Self::start(config, site))
    }

    async fn start(config: StoreConfig, site: Site) -> Result<Arc<Self>, ConfigError> {
        let description = config.settings.description();
        let local = site.transport.local();
        config.settings.check(config.nodes.len() as u64)?;
        if !config.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if site.joins && !description.changes_members {
            return Err(ConfigError::FixedMembers);
        }

        let mut resolved = config.resolve();
        if site.joins {
            // All nodes must count the same initial members, because quorums may depend on their number.
            resolved.nodes.remove(&local);
        }
        let supports_autopilot = config.settings.supports_autopilot(resolved.nodes.len() as u64);
        resolved.autopilot = resolved.autopilot.filter(|_| supports_autopilot);

        let transfers = site.transfers(description.has_log)?;
        let tasks = Arc::default();
        let context = Context::new(resolved, site, transfers, &tasks);
        let protocol = config.settings.options.start(context.clone()).await?;
        let (min_detection_ns, _) = config.settings.detection_ns();
        let detection = Duration::from_nanos(min_detection_ns);
        let prober = Prober::new(context.clone(), protocol.leader(), detection);
        let inner = Arc::new(StoreInner {
            protocol,
            description,
            context: context.clone(),
            prober,
            changing: Mutex::default(),
            transferring: Mutex::default(),
        });

        context.transport.serve(inner.clone());
        inner.spawn_tasks();

        let store = Arc::new(Self { inner, tasks, closing: Mutex::default() });
        store.watch_for_failures();
        Ok(store)
    }

    /// Watches the disk, and closes the store after a fatal failure. These tasks hold weak references, so that they
    /// do not keep the store alive.
    fn watch_for_failures(self: &Arc<Self>) {
        let context = &self.inner.context;
        if let Some(storage) = &context.storage {
            tokio::spawn(watchdog::run(context.clone(), storage.disk(), Arc::downgrade(self)));
        }

        let failure = context.supervisor.failure();
        let store = Arc::downgrade(self);
        tokio::spawn(async move {
            if failure.await.is_some()
                && let Some(store) = store.upgrade()
            {
                store.close().await;
            }
        });
    }

    /// Returns the protocol if it has the type `P`, so that a test can inspect it.
    #[must_use]
    pub fn protocol<P: Protocol>(&self) -> Option<&P> {
        (&*self.inner.protocol as &dyn Any).downcast_ref()
    }

    pub(crate) fn transfers(&self) -> &Arc<Transfers> {
        &self.inner.context.transfers
    }
}

impl StoreInner {
    /// Starts the tasks that run until the store closes.
    fn spawn_tasks(self: &Arc<Self>) {
        let context = &self.context;
        context.spawn(context.transfers.clone().maintain());
        let inner = self.clone();
        context.spawn(async move { inner.prober.run().await });

        if context.joins || context.config.autopilot.is_some() {
            context.spawn(self.clone().request_vote());
        }
        if let Some(autopilot) = context.config.autopilot {
            context.spawn(self.clone().demote_dead_voters(autopilot));
        }
    }

    fn current(&self) -> Option<Epoch> {
        *self.protocol.leader().borrow()
    }

    /// Returns the current epoch, provided that this node leads it.
    fn own_epoch(&self) -> Result<Epoch, StoreError> {
        let current = self.current();
        current
            .filter(|epoch| epoch.node == self.context.local())
            .ok_or(StoreError::NotAggregator { current })
    }

    fn ensure_open(&self) -> Result<(), StoreError> {
        if self.context.is_closed() {
            Err(StoreError::Closed { reason: "shutdown was requested".into() })
        } else {
            Ok(())
        }
    }

    /// Performs a write of node `from`: proposes it here, or forwards it to the leader.
    async fn write(&self, checkpoint: &Checkpoint<PinnedBlob>, from: NodeId) -> Result<Receipt, StoreError> {
        let context = &self.context;
        let id = checkpoint.id();
        let bytes = checkpoint.blob().size();
        checkpoint.within_limits()?;
        self.ensure_open()?;

        // A forwarded write is never forwarded again.
        let leader = if from == context.local() { id.epoch.node } else { context.local() };
        may_write(id, from, leader, self.current())?;

        let is_forwarded = leader != context.local() && self.description.forwards_writes;
        let is_inline = context.config.payload == Payload::Inline;
        let mut timeout = context.put_timeout(bytes);
        if is_inline {
            timeout = timeout.max(frame_timeout(bytes));
        }
        let writing = if is_forwarded {
            // Leave the leader time to report its own timeout.
            timeout += stall_timeout(bytes);
            forward::put(&*context.transport, checkpoint, is_inline).boxed()
        } else {
            self.protocol.propose(checkpoint)
        };

        let mut epochs = self.protocol.leader();
        tokio::select! {
            biased;
            receipt = writing => receipt,
            _ = epochs.wait_for(|now| *now != Some(id.epoch)) => {
                Err(StoreError::unavailable(format!("node {leader} lost its leadership during the write")))
            }
            () = context.timers.stalled(None, timeout) => Err(if is_forwarded {
                StoreError::unavailable(format!("node {leader} did not answer within {timeout:?}"))
            } else {
                self.timed_out(timeout)
            }),
        }
    }

    fn timed_out(&self, timeout: Duration) -> StoreError {
        let reason = match self.protocol.guarantees().acknowledged {
            Guarantee::Majority { of } => format!("no majority of {of} voters within {timeout:?}"),
            Guarantee::Replicas { replicas } => format!("fewer than {replicas} replicas within {timeout:?}"),
            Guarantee::LocalMemory | Guarantee::LocalDisk => format!("not stored within {timeout:?}"),
        };
        // Report a full disk as the cause, although the other nodes might have committed the write without it.
        if self.context.blobs().is_full() {
            StoreError::DiskFull { reason }
        } else {
            StoreError::Unavailable { reason }
        }
    }

    /// On the leader, makes sure that a following read includes every acknowledged write.
    async fn catch_up_if_leading(&self) -> Result<(), StoreError> {
        let Ok(epoch) = self.own_epoch() else { return Ok(()) };
        self.protocol.confirm(epoch, Confirmation::Index).await
    }

    /// Transfers leadership, if this node still leads after any transfer that is under way. Two transfers at once
    /// could name different successors, who would split the vote.
    async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let _transferring = self.transferring.lock().await;
        self.protocol.transfer_leadership(self.own_epoch()?, to).await
    }

    /// Performs the next step of the request of `node`, if this node leads.
    async fn step(&self, node: NodeId, request: Request) -> Answer {
        let Ok(epoch) = self.own_epoch() else { return Answer::Elsewhere(self.current()) };
        // One change at a time. A node that is turned away repeats its request.
        let Ok(_changing) = self.changing.try_lock() else { return Answer::UnderWay };
        match request {
            Request::Promote(_) if self.context.was_removed(node) => {
                return Answer::Rejected(format!("node {node} was removed from the cluster"));
            }
            Request::Join { .. } => self.context.set_removed(node, false),
            _ => {}
        }
        self.protocol.change_members(epoch, node, request).await
    }

    /// Returns the pause between two checks of the autopilot.
    fn check_interval(&self, autopilot: Autopilot) -> Duration {
        self.context.heartbeat().max(Duration::from_nanos(autopilot.voter_grace_ns) / CHECKS_PER_GRACE)
    }

    /// Asks the leader for a vote whenever this node lacks one: at first to join, and later after a demotion.
    async fn request_vote(self: Arc<Self>) {
        let context = &self.context;
        let mut has_joined = !self.context.joins;
        loop {
            let autopilot = context.config.autopilot.filter(|_| has_joined);
            let request = match self.protocol.join_request().await {
                None => {
                    has_joined = true;
                    None
                }
                Some(_) if context.is_leaving() => None,
                Some(request) if autopilot.is_some() => {
                    self.current().and(request.progress()).map(Request::Promote)
                }
                request => request,
            };

            if let Some(request) = request
                && let Answer::Rejected(reason) =
                    members::ask(&*context.transport, self.current(), request).await
            {
                return tracing::error!(reason, "the cluster rejects this node");
            }

            let pause = autopilot.map_or(context.heartbeat(), |autopilot| self.check_interval(autopilot));
            tokio::time::sleep(pause).await;
        }
    }

    /// Takes the vote from dead voters whenever this node leads.
    async fn demote_dead_voters(self: Arc<Self>, autopilot: Autopilot) {
        let mut epochs = self.protocol.leader();
        let local = self.context.local();
        let is_own = |epoch: &Option<Epoch>| epoch.is_some_and(|epoch| epoch.node == local);
        while let Ok(Some(epoch)) = epochs.wait_for(is_own).await.map(|epoch| *epoch) {
            let mut monitor = VoterMonitor::new(local, Instant::now());
            while self.current() == Some(epoch) {
                let pause = self.demote_one(epoch, autopilot, &mut monitor).await;
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Performs the next step of demoting a dead voter, if there is one. Returns the time until the next check.
    async fn demote_one(&self, epoch: Epoch, autopilot: Autopilot, monitor: &mut VoterMonitor) -> Duration {
        let context = &self.context;
        let election_timeout = Duration::from_millis(context.config.election_timeout.to_ms);
        let unresponsive = context.timers.reply_timeout(election_timeout);
        let dead = unresponsive.max(Duration::from_nanos(autopilot.voter_grace_ns));
        let status = self.protocol.status();
        let may_demote =
            status.voters.len() > autopilot.min_voters as usize || self.description.replaces_voters;
        let voter = monitor.dead_voter(&status, Timeouts { unresponsive, dead }, Instant::now());
        let Some(voter) = voter.filter(|_| may_demote) else { return self.check_interval(autopilot) };
        // Queue for the lock, so that the repeated requests of other nodes cannot starve this change.
        let _changing = self.changing.lock().await;
        match self.protocol.change_members(epoch, voter, Request::Demote).await {
            // An attempt may contact every voter, so do not repeat a refused one soon.
            Answer::TooFew { .. } | Answer::Rejected(_) => dead,
            _ => context.heartbeat(),
        }
    }

    /// On the leader of `epoch`, checks that enough live members would remain without it.
    async fn check_may_leave(&self, epoch: Epoch) -> Result<(), StoreError> {
        self.protocol
            .change_members(epoch, self.context.local(), Request::MayLeave)
            .await
            .into_result()
            .map(drop)
    }

    /// Transfers leadership if this node leads, then repeats its request until it is no longer a member.
    async fn leave(&self) -> Result<(), StoreError> {
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        loop {
            let error = if let Ok(epoch) = self.own_epoch() {
                self.check_may_leave(epoch).await?;
                self.transfer_leadership(None).await.err().map(|error| error.to_string())
            } else {
                match members::ask(&*self.context.transport, self.current(), Request::Leave).await {
                    Answer::Elsewhere(_) => Some("the leader is not connected".into()),
                    answer if answer.clone().into_result()? => return Ok(()),
                    _ => Some("the change of membership was not committed".into()),
                }
            };
            match error {
                Some(reason) if Instant::now() >= deadline => return Err(StoreError::Unavailable { reason }),
                _ => tokio::time::sleep(self.context.heartbeat()).await,
            }
        }
    }

    async fn remove(&self, node: NodeId) -> Result<(), StoreError> {
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while Instant::now() < deadline {
            let epoch = self.own_epoch()?;
            if node == self.context.local() {
                self.check_may_leave(epoch).await?;
                let current = Some(self.transfer_leadership(None).await?);
                return Err(StoreError::NotAggregator { current });
            }
            self.context.set_removed(node, true);
            let is_done = self.step(node, Request::Leave).await.into_result();
            if is_done.inspect_err(|_| self.context.set_removed(node, false))? {
                return Ok(());
            }
            tokio::time::sleep(self.context.heartbeat()).await;
        }
        Err(StoreError::unavailable("too few of the remaining voters have all retained checkpoints yet"))
    }
}

#[async_trait]
impl Handler for StoreInner {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if self.context.is_closed() {
            return Err(Refusal("the store is closed".into()));
        }

        // Large futures are boxed, so that each heartbeat does not allocate and copy room for them.
        match request.tag {
            wire::FORWARD_PUT => {
                let record: Record = wire::decode(&request.head)?;
                let receipt = match Box::pin(self.context.transfers.obtain(from, &record, request)).await {
                    Ok(blob) => Box::pin(self.write(&Checkpoint::of_record(record, blob), from)).await,
                    Err(error @ StoreError::Missing { .. }) => Err(StoreError::unavailable(error)),
                    Err(error) => Err(error),
                };
                Ok(wire::response(&receipt))
            }
            // The list goes into the body, because it may exceed the size limit of a head.
            wire::RECORDS => Ok(Frame::default().with_segment(wire::encode(&self.protocol.records()))),
            wire::MEMBERSHIP => {
                let answer = match wire::decode(&request.head)? {
                    Request::Demote => Answer::Rejected("only the leader demotes a voter".into()),
                    request => Box::pin(self.step(from, request)).await,
                };
                if let Answer::Rejected(reason) = &answer {
                    drop(self.context.refuse(from, reason.clone()));
                }
                Ok(wire::response(&answer))
            }
            wire::PROBE => Ok(self.prober.on_probe()),
            wire::BLOB_PULL if self.description.limits_uploads => self.protocol.handle(from, request).await,
            tag if Transfers::takes(tag) => Box::pin(self.context.transfers.handle(from, request)).await,
            _ => self.protocol.handle(from, request).await,
        }
    }
}

#[async_trait]
impl CheckpointStore for Store {
    fn blobs(&self) -> &Blobs {
        self.inner.context.blobs()
    }

    async fn commit(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.inner.write(&checkpoint, self.inner.context.local()).await
    }

    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        if let Query::Newest(_) = query {
            self.inner.catch_up_if_leading().await?;
        }
        self.inner.protocol.read(query).await
    }

    fn known(&self) -> Vec<Record> {
        self.inner.protocol.records()
    }

    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        if !self.status().knows_all_records {
            return forward::records(&self.inner.context, self.inner.current()).await;
        }
        self.inner.catch_up_if_leading().await?;
        Ok(self.known())
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.inner.protocol.leader()
    }

    async fn confirm(&self, epoch: Epoch, by: Confirmation) -> Result<(), StoreError> {
        self.inner.protocol.confirm(epoch, by).await
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        self.inner.transfer_leadership(to).await
    }

    async fn change_members(&self, change: MemberChange) -> Result<(), StoreError> {
        let StoreInner { description, context, .. } = &*self.inner;
        match change {
            MemberChange::Remove(node) if description.changes_members => self.inner.remove(node).await,
            MemberChange::Leave if description.changes_members => {
                context.leaving.store(true, Ordering::Relaxed);
                self.inner.leave().await.inspect_err(|_| context.leaving.store(false, Ordering::Relaxed))
            }
            _ => Err(StoreError::FixedMembers),
        }
    }

    fn guarantees(&self) -> Guarantees {
        self.inner.protocol.guarantees()
    }

    fn status(&self) -> Status {
        self.inner.protocol.status()
    }

    async fn close(&self) {
        let _closing = self.closing.lock().await;
        let context = &self.inner.context;
        context.closed.store(true, Ordering::SeqCst);
        let mut tasks = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        tasks.shutdown().await;
        self.inner.protocol.close().await;
        context.transfers.close();
        if let Some(storage) = &context.storage {
            storage.close().await;
        }
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.protocol.fmt(f)
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("context", &self.inner.context).finish_non_exhaustive()
    }
}
