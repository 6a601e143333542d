//! [`Store`]: the part of a checkpoint store that is the same for every protocol, and the ways to rebuild a lost one.
//!
//! A [`Node`](crate::Node) opens its store, and hands it out as a [`CheckpointStore`].

pub(crate) mod autopilot;
mod forward;
pub(crate) mod holders;
mod probe;
pub mod refill;
mod survivor;
mod watchdog;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use support::{Epoch, NodeId};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use transport::{Frame, Handler, Refusal};

pub use self::autopilot::VoterChange;
pub use self::survivor::{LogState, ReadLog, Survivor};
use crate::acknowledged::{Query, may_write};
use crate::blobs::transfer::{Transfers, frame_timeout, stall_timeout};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, Holders, Record, Slot};
use crate::checkpoint_store::{CheckpointStore, Confirmation, MemberChange, Receipt};
use crate::config::{Description, Payload};
use crate::error::StoreError;
use crate::guarantees::{Guarantee, Guarantees};
use crate::net::wire;
use crate::protocol::members::{self, Answer, Request};
use crate::protocol::{Context, LogEnd, Protocol, Tasks};
use crate::status::Status;
use crate::store::autopilot::{Pilot, TimedWrite};
use crate::store::holders::Replicator;
use crate::store::probe::Prober;

/// How long a node keeps trying to leave, or to remove another node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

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
    pilot: Arc<Pilot>,
    replicator: Replicator,
}

impl Store {
    /// Starts to serve peers and to run the store's tasks. `detection` is the shortest time after which `protocol`
    /// suspects a silent leader.
    pub(crate) fn start(
        protocol: Arc<dyn Protocol>,
        description: &'static Description,
        context: Context,
        tasks: Arc<Tasks>,
        detection: Duration,
        supports_autopilot: bool,
    ) -> Arc<Self> {
        let prober = Prober::new(context.clone(), protocol.leader(), detection);
        let pilot = Arc::new(Pilot::new(protocol.clone(), description, context.clone()));
        let replicator = Replicator::new(context.clone(), protocol.clone(), description.has_log);
        let inner = Arc::new(StoreInner {
            protocol,
            description,
            context: context.clone(),
            prober,
            pilot,
            replicator,
        });

        context.transport.serve(inner.clone());
        inner.spawn_tasks();
        inner.pilot.spawn_tasks(supports_autopilot);

        let store = Arc::new(Self { inner, tasks, closing: Mutex::default() });
        store.watch_for_failures();
        store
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

    pub(crate) fn protocol<P: Protocol>(&self) -> Option<&P> {
        (&*self.inner.protocol as &dyn Any).downcast_ref()
    }

    pub(crate) fn log_end(&self) -> Option<LogEnd> {
        self.inner.protocol.log_end()
    }

    pub(crate) fn transfers(&self) -> &Arc<Transfers> {
        &self.inner.context.transfers
    }

    /// Fetches bytes from `source` that this node may write next.
    pub(crate) async fn fetch_for_write(
        &self,
        record: &Record,
        source: NodeId,
    ) -> Result<PinnedBlob, StoreError> {
        self.inner.fetch_for_write(record, source).await
    }

    pub(crate) fn time_write_if_leading(&self, bytes: u64) -> Option<TimedWrite<'_>> {
        let pilot = &self.inner.pilot;
        pilot.own_epoch().is_ok().then(|| pilot.time_write(bytes))
    }
}

impl StoreInner {
    /// Starts the tasks that run until the store closes.
    fn spawn_tasks(self: &Arc<Self>) {
        let context = &self.context;
        context.spawn(context.transfers.clone().maintain());
        let inner = self.clone();
        context.spawn(async move { inner.prober.run().await });
        let inner = self.clone();
        context.spawn(async move { inner.prober.detect_pauses().await });
        let inner = self.clone();
        context.spawn(async move { inner.replicator.run().await });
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
        may_write(id, from, leader, self.pilot.current())?;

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
            self.replicator.propose(checkpoint).boxed()
        };

        let _timed = (leader == context.local()).then(|| self.pilot.time_write(bytes));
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

    /// Returns the bytes of a write that `from` has forwarded in `request`.
    async fn obtain_for_write(
        &self,
        from: NodeId,
        record: &Record,
        request: Frame,
    ) -> Result<PinnedBlob, StoreError> {
        self.context.blobs().outbound().record_sent(record.digest, from);
        if request.body_len() == 0 && record.bytes > 0 && !self.context.blobs().holds(record.digest) {
            return self.fetch_for_write(record, from).await.inspect(PinnedBlob::unstage);
        }
        self.context.transfers.obtain(from, record, request).await
    }

    /// Fetches the bytes of `record` from `source`. A leader passes them on while they arrive, to as many nodes as
    /// their write will wait for.
    async fn fetch_for_write(&self, record: &Record, source: NodeId) -> Result<PinnedBlob, StoreError> {
        let Context { transfers, config, .. } = &self.context;
        if self.pilot.own_epoch().is_err() || config.payload == Payload::Inline {
            return transfers.fetch(record, &[source]).await;
        }

        transfers.blobs().outbound().record_sent(record.digest, source);
        let (mut receivers, needed) = self.replicator.first_receivers(record);
        receivers.sort_by_key(|node| *node != source);
        receivers.truncate(needed);
        receivers.retain(|node| *node != source);
        transfers.fetch_and_pass_on(record, source, receivers).await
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
        let Ok(epoch) = self.pilot.own_epoch() else { return Ok(()) };
        self.protocol.confirm(epoch, Confirmation::Index).await
    }

    /// On the leader of `epoch`, checks that enough live members would remain without it.
    async fn check_may_leave(&self, epoch: Epoch) -> Result<(), StoreError> {
        self.protocol
            .change_members(epoch, self.context.local(), Request::MayLeave)
            .await
            .into_result()
            .map(drop)
    }

    /// Transfers leadership if this node leads, has its copies moved, and then gives up its vote. Repeats each
    /// step until it succeeds.
    async fn leave(&self) -> Result<(), StoreError> {
        let transport = &*self.context.transport;
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        // The evacuation is not repeated once it is done, because the leader might refuse it when the vote is gone.
        let mut must_evacuate = self.replicator.has_holders();
        loop {
            let reason = if let Ok(epoch) = self.pilot.own_epoch() {
                must_evacuate = self.replicator.has_holders();
                self.check_may_leave(epoch).await?;
                self.pilot.transfer_leadership(None).await.err().map(|error| match error {
                    StoreError::Unavailable { reason } => reason,
                    error => error.to_string(),
                })
            } else {
                let answer = if must_evacuate {
                    members::ask_to_evacuate(transport, self.pilot.current()).await
                } else {
                    members::ask(transport, self.pilot.current(), Request::Leave).await
                };
                match answer {
                    Answer::Done if must_evacuate => {
                        must_evacuate = false;
                        continue;
                    }
                    Answer::Elsewhere(_) => Some("the leader is not connected".into()),
                    answer if answer.clone().into_result()? => return Ok(()),
                    _ if must_evacuate => Some("other nodes have not taken over its copies".into()),
                    _ => Some("the change of membership was not committed".into()),
                }
            };
            match reason {
                Some(reason) if Instant::now() >= deadline => return Err(StoreError::Unavailable { reason }),
                _ => tokio::time::sleep(self.context.retry_pause()).await,
            }
        }
    }

    /// Performs the next step of moving the copies of the leaving `node`, if this node leads.
    async fn evacuate(&self, node: NodeId) -> Answer {
        let Ok(epoch) = self.pilot.own_epoch() else { return Answer::Elsewhere(self.pilot.current()) };
        self.replicator.evacuate(epoch, node).await
    }

    async fn remove(&self, node: NodeId) -> Result<(), StoreError> {
        let epoch = self.pilot.own_epoch()?;
        if node == self.context.local() {
            self.check_may_leave(epoch).await?;
            let current = Some(self.pilot.transfer_leadership(None).await?);
            return Err(StoreError::NotAggregator { current });
        }

        let _removal = self.replicator.prepare_removal(epoch, node).await?;
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while Instant::now() < deadline {
            self.pilot.own_epoch()?;
            self.context.set_removed(node, true);
            let is_done = self.pilot.step(node, Request::Leave).await.into_result();
            if is_done.inspect_err(|_| self.context.set_removed(node, false))? {
                self.replicator.announce_departure(node).await;
                return Ok(());
            }
            tokio::time::sleep(self.context.retry_pause()).await;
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
                let receipt = match Box::pin(self.obtain_for_write(from, &record, request)).await {
                    Ok(blob) => {
                        let checkpoint =
                            Checkpoint::of_record(record, blob).with_holders(Holders::Preferably(vec![from]));
                        Box::pin(self.write(&checkpoint, from)).await
                    }
                    Err(error @ StoreError::Missing { .. }) => Err(StoreError::unavailable(error)),
                    Err(error) => Err(error),
                };
                Ok(wire::response(&receipt))
            }
            // The list goes into the body, because it may exceed the size limit of a head.
            wire::RECORDS => Ok(Frame::default().with_segment(wire::encode(&self.replicator.records()))),
            wire::MEMBERSHIP => {
                let answer = match wire::decode(&request.head)? {
                    Request::Demote | Request::Swap { .. } => {
                        Answer::Rejected("only the leader demotes a voter".into())
                    }
                    request => Box::pin(self.pilot.step(from, request)).await,
                };
                if let Answer::Rejected(reason) = &answer {
                    drop(self.context.refuse(from, reason.clone()));
                }
                Ok(wire::response(&answer))
            }
            wire::EVACUATE => Ok(wire::response(&self.evacuate(from).await)),
            wire::LINKS => Box::pin(self.pilot.answer(from, wire::decode(&request.head)?)).await,
            wire::HOLDER => Box::pin(self.replicator.answer(from, &request)).await,
            wire::ECHO => Ok(Frame { body: request.body, ..Frame::default() }),
            wire::PROBE => Ok(self.prober.on_probe()),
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
        self.inner.replicator.read(query).await
    }

    fn known(&self) -> Vec<Record> {
        self.inner.replicator.records()
    }

    fn known_in(&self, slot: Slot) -> Vec<Record> {
        self.inner.protocol.records_in(slot).into_iter().map(Record::resolved).collect()
    }

    async fn list(&self) -> Result<Vec<Record>, StoreError> {
        if !self.status().knows_all_records {
            return forward::records(&self.inner.context, self.inner.pilot.current()).await;
        }
        self.inner.catch_up_if_leading().await?;
        Ok(self.known())
    }

    async fn history(&self, slot: Slot) -> Result<Vec<Record>, StoreError> {
        let records = if self.status().knows_all_records {
            self.inner.catch_up_if_leading().await?;
            self.known_in(slot)
        } else {
            self.list().await?
        };
        Ok(records.into_iter().rev().filter(|record| record.id.slot == slot).collect())
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.inner.protocol.leader()
    }

    async fn confirm(&self, epoch: Epoch, by: Confirmation) -> Result<(), StoreError> {
        self.inner.protocol.confirm(epoch, by).await
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        self.inner.pilot.step_down(to).await
    }

    fn expect_writes(&self, bytes: u64) {
        self.inner.pilot.expect_writes(bytes);
    }

    fn set_fit(&self, is_fit: bool) {
        self.inner.pilot.set_fit(is_fit);
    }

    async fn change_members(&self, change: MemberChange) -> Result<(), StoreError> {
        let StoreInner { description, context, .. } = &*self.inner;
        match change {
            MemberChange::Remove(node) if description.changes_members => self.inner.remove(node).await,
            MemberChange::Leave if description.changes_members => {
                context.leaving.store(true, Ordering::Relaxed);
                self.inner.leave().await.inspect_err(|_| context.leaving.store(false, Ordering::Relaxed))?;
                self.inner.replicator.announce_departure(context.local()).await;
                Ok(())
            }
            _ => Err(StoreError::FixedMembers),
        }
    }

    fn guarantees(&self) -> Guarantees {
        self.inner.replicator.guarantees()
    }

    fn status(&self) -> Status {
        self.inner.replicator.status()
    }

    async fn close(&self) {
        let _closing = self.closing.lock().await;
        let context = &self.inner.context;
        context.closed.store(true, Ordering::SeqCst);
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.inner.protocol.close().await;
        context.transfers.close();
        if let Some(storage) = &context.storage {
            storage.close().await;
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.transfers().close();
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
