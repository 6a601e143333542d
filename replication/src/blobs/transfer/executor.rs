//! The executor: sends the orders of a [`Plan`] to their nodes, and turns the answers into its events.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, BoxFuture, OptionFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use support::NodeId;
use support::changes::Changes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use transport::{Class, Frame, TransportError};

use super::links::MIN_SAMPLE_BYTES;
use super::plan::{Event, Goal, Order, Plan, Task};
use super::protocol::{Await, Outcome, Subject, Take};
use super::{
    HEDGE_AFTER, MAX_PROVISION_TIMEOUT, RECHECK_INTERVAL, RETRY_PAUSE, TRANSFER_GRACE, Transfers,
    provision_timeout, stall_timeout,
};
use crate::blobs::{Claim, PinnedBlob, Sender};
use crate::net::wire;

/// How often a receiver is told to take a blob from its origin, if it keeps failing to.
const MAX_ATTEMPTS: u32 = 8;

/// A refused order is repeated, because its root may have been damaged on the way.
const MAX_REFUSALS: u32 = 3;

/// A running transfer to several receivers. Dropping it cancels the transfer; receivers keep the chunks that have arrived.
pub struct Transfer {
    pub(super) run: Arc<Run>,
    /// The executor. `None` if it is to go on without this handle, or if the store was closed.
    pub(super) task: Option<tokio::task::AbortHandle>,
}

impl fmt::Debug for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transfer").field("subject", &self.run.subject).finish_non_exhaustive()
    }
}

impl Transfer {
    /// Waits until `receiver` has the blob, or will not get it.
    pub async fn reached(&self, receiver: NodeId) {
        self.run.until(|plan| !plan.is_pending(receiver)).await;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.task.iter().for_each(tokio::task::AbortHandle::abort);
    }
}

/// What others can see of a transfer.
pub(super) struct Run {
    pub(super) subject: Subject,
    /// The first receiver that has reported a full disk.
    pub(super) full: OnceLock<NodeId>,
    plan: Mutex<Plan>,
    has_ended: AtomicBool,
    changes: Changes,
}

impl Run {
    pub(super) fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock()
    }

    /// Waits until the plan meets `condition`, or the transfer has ended.
    pub(super) async fn until(&self, condition: impl Fn(&Plan) -> bool) {
        let is_met = || self.has_ended.load(Ordering::Relaxed) || condition(&self.plan());
        self.changes.until(|| is_met().then_some(())).await;
    }
}

impl Transfers {
    /// Pursues `goal` in the background. The receivers `served` have `blob`, or get it by another route.
    pub(super) fn start(
        self: &Arc<Self>,
        blob: PinnedBlob,
        subject: Subject,
        goal: Goal,
        served: &[NodeId],
    ) -> Transfer {
        let sender = if self.classes.bulk == Class::Blob { Sender::Store } else { Sender::Courier };
        // A write that starts now must see that the courier will serve these nodes.
        let own = goal.receivers.iter().filter(|node| sender == Sender::Courier && !served.contains(node));
        let claims = own
            .filter_map(|node| Some((*node, self.blobs.try_claim(blob.digest(), *node, sender)?)))
            .collect();

        let nodes = goal.receivers.len() + 1;
        let run = Arc::new(Run {
            subject,
            full: OnceLock::new(),
            plan: Mutex::new(Plan::new(goal, served, Instant::now())),
            has_ended: AtomicBool::new(false),
            changes: Changes::default(),
        });
        self.register(&run);

        let (silent, reports) = mpsc::channel(nodes);
        let executor = Executor { transfers: self.clone(), run: run.clone(), blob, sender, nodes, silent };
        let task = self.spawn(async move {
            tokio::select! {
                biased;
                () = executor.execute(claims, reports) => {}
                () = executor.transfers.obsolete(executor.run.subject) => {}
            }
        });
        Transfer { run, task }
    }

    fn register(&self, run: &Arc<Run>) {
        let runs = &mut self.state().runs;
        runs.push(run.clone());

        let large = || runs.iter().filter(|run| run.subject.bytes >= MIN_SAMPLE_BYTES);
        let urgent = large().filter(|run| !run.plan().is_reached()).count();
        large().for_each(|run| run.plan().record_rivals(urgent.saturating_sub(1)));
    }
}

struct Executor {
    transfers: Arc<Transfers>,
    run: Arc<Run>,
    blob: PinnedBlob,
    sender: Sender,
    nodes: usize,
    /// Takes the nodes that do not answer. Their orders go on.
    silent: mpsc::Sender<NodeId>,
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.transfers.state().runs.retain(|run| !Arc::ptr_eq(run, &self.run));
        self.run.has_ended.store(true, Ordering::Relaxed);
        self.run.changes.notify();
    }
}

/// The orders that are being carried out.
#[derive(Default)]
struct Running<'a> {
    answers: FuturesUnordered<Abortable<BoxFuture<'a, Event>>>,
    handles: BTreeMap<NodeId, AbortHandle>,
    claims: BTreeMap<NodeId, Claim>,
}

impl Executor {
    async fn execute(&self, claims: BTreeMap<NodeId, Claim>, mut silent: mpsc::Receiver<NodeId>) {
        let mut running = Running { claims, ..Running::default() };
        let mut turn = None;
        let mut is_first_turn = true;
        let mut event = Event::Tick;

        loop {
            self.handle(event, &mut running);
            self.run.changes.notify();
            let (is_finished, wants_turn) = {
                let plan = self.run.plan();
                (plan.is_finished(), plan.is_reached() && plan.has_waiting())
            };
            if is_finished {
                return;
            }
            // Right after a turn, the remaining copies lack a free source.
            if wants_turn && turn.is_none() && event != Event::Turn {
                let is_first = std::mem::take(&mut is_first_turn);
                turn = Some(self.transfers.turn(self.run.subject, is_first).boxed());
            }

            event = loop {
                tokio::select! {
                    biased;
                    Some(answer) = running.answers.next() => if let Ok(event) = answer { break event },
                    Some(node) = silent.recv() => break Event::Silent(node),
                    Some(()) = OptionFuture::from(turn.as_mut()) => {
                        turn = None;
                        break Event::Turn;
                    }
                    () = self.deadline() => break Event::Tick,
                }
            };
        }
    }

    async fn deadline(&self) {
        let deadline = self.run.plan().deadline(&self.transfers.blobs.links());
        match deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => pending().await,
        }
    }

    /// Passes `event` to the plan, and starts the resulting orders.
    fn handle<'a>(&'a self, event: Event, running: &mut Running<'a>) {
        let blobs = &self.transfers.blobs;
        if let Event::Stored { node, .. } = event
            && !self.is_tiny()
        {
            blobs.outbound().record_sent(self.blob.digest(), node);
        }
        if let Event::Stored { node, .. } | Event::Failed(node) = event {
            running.claims.remove(&node);
        }

        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let orders = self.run.plan().on(event, &mut blobs.links(), Instant::now());
            tracing::trace!(digest = %self.blob.digest(), ?event, ?orders);
            for Order { to, task } in orders {
                running.handles.remove(&to).inspect(AbortHandle::abort);
                let answer = match task {
                    Task::Stop => {
                        if self.sender == Sender::Store {
                            running.claims.remove(&to);
                        }
                        continue;
                    }
                    Task::Take(_) | Task::Await if !self.claim(to, &mut running.claims) => {
                        events.push_back(Event::Served(to));
                        continue;
                    }
                    Task::Take(take) => self.take(to, take).boxed(),
                    Task::Await => self.await_epidemic(to).boxed(),
                    Task::Reconnect => self.reconnect(to).boxed(),
                    Task::Follow => {
                        running.claims.remove(&to);
                        self.follow(to).boxed()
                    }
                };
                let (answer, handle) = abortable(answer);
                running.answers.push(answer);
                running.handles.insert(to, handle);
            }
        }
    }

    /// Returns whether sending the blob twice is cheaper than avoiding that, as for the writes of a key-value store.
    fn is_tiny(&self) -> bool {
        self.sender == Sender::Store && self.blob.size() < MIN_SAMPLE_BYTES
    }

    /// Makes this transfer the only one that sends the blob to `node`. Returns false if another one has come first.
    fn claim(&self, node: NodeId, claims: &mut BTreeMap<NodeId, Claim>) -> bool {
        if self.is_tiny() || claims.contains_key(&node) {
            return true;
        }
        let claim = self.transfers.blobs.try_claim(self.blob.digest(), node, self.sender);
        claim.map(|claim| claims.insert(node, claim)).is_some()
    }

    /// Tells `node` to take the blob, and waits until it has or cannot.
    async fn take(&self, node: NodeId, take: Take) -> Event {
        let is_relayed = take.from != self.transfers.transport.local();
        tokio::select! {
            biased;
            event = self.order(node, take) => event,
            () = self.silence(node, is_relayed) => Event::Failed(node),
        }
    }

    async fn order(&self, node: NodeId, take: Take) -> Event {
        let Self { transfers, run, blob, .. } = self;
        let queued = run.subject.write.map(|write| transfers.enqueue(node, write, blob.size()));
        let is_relayed = take.from != transfers.transport.local();
        // After a failover, an application sends again what most of its receivers have.
        let probably_lacks =
            self.sender == Sender::Store && !transfers.blobs.outbound().was_sent(blob.digest(), node);
        // That saves a round trip, but the root of a small blob is all its bytes.
        let attaches_root = !is_relayed && (probably_lacks || blob.manifest().is_some());

        for attempt in 1..=MAX_ATTEMPTS {
            OptionFuture::from(queued.as_ref().map(|queued| queued.turn())).await;
            let root = if attaches_root { blob.root().await } else { None };
            match transfers.send_order(node, run.subject, &take, root).await {
                Ok(Outcome::Stored { bytes }) => {
                    return Event::Stored { node, bytes: bytes.min(blob.size()) };
                }
                Ok(Outcome::Raced { bytes }) if take.is_race => {
                    return Event::Raced { node, bytes: bytes.min(blob.size()) };
                }
                Ok(Outcome::SourceFailed) if is_relayed => return Event::SourceFailed(node),
                Ok(Outcome::SourceFailed)
                    if transfers.blobs.holds(blob.digest()) && blob.repair().await.is_ok() =>
                {
                    sleep(RETRY_PAUSE).await
                }
                Ok(Outcome::DiskFull) => {
                    let _ = run.full.set(node);
                    break;
                }
                Err(TransportError::Unreachable { .. } | TransportError::Interrupted { .. }) => {
                    return Event::Unreachable(node);
                }
                Err(TransportError::Refused { .. }) if attempt < MAX_REFUSALS => {}
                Ok(_) | Err(_) => break,
            }
        }
        Event::Failed(node)
    }

    /// Repeats the order of an unreachable node. One that returns much later needs the checkpoint that is the
    /// newest by then, and this one would compete with it.
    async fn reconnect(&self, node: NodeId) -> Event {
        let mut gone_since = Instant::now();
        let mut progress = self.transfers.timers.progress(Some(node));
        loop {
            sleep(RETRY_PAUSE).await;
            let event = self.take(node, Take::all_from(self.transfers.transport.local())).await;
            if event != Event::Unreachable(node) {
                return event;
            }

            if std::mem::replace(&mut progress, self.transfers.timers.progress(Some(node))) != progress {
                gone_since = Instant::now();
            }
            let is_needed = self.sender == Sender::Store && !self.run.plan().is_reached();
            let patience = if is_needed { stall_timeout(self.blob.size()) } else { TRANSFER_GRACE };
            if gone_since.elapsed() >= patience {
                return Event::Failed(node);
            }
        }
    }

    /// Collects the confirmation of `node`, and sends it the bytes only if their other route fails.
    async fn follow(&self, node: NodeId) -> Event {
        let Self { transfers, run, blob, .. } = self;
        let idle = provision_timeout(blob.size(), self.nodes);
        // After the quorum, the traffic with other nodes may belong to later writes.
        let forgotten = async {
            run.until(Plan::is_reached).await;
            transfers.stalled(Some(node), idle.max(TRANSFER_GRACE)).await;
        };

        let is_announced = transfers.blobs.outbound().announced.contains(&blob.digest());
        let has_arrived = is_announced
            && tokio::select! {
                biased;
                is_stored = self.confirmation(node) => is_stored,
                () = transfers.stalled(None, idle) => false,
                () = forgotten => false,
            };
        if has_arrived {
            return Event::Stored { node, bytes: 0 };
        }

        let _claim = transfers.blobs.claim(blob.digest(), node, self.sender).await;
        // An order would carry all bytes of a small blob, so ask first.
        if blob.manifest().is_none() && self.confirms_within(node, Duration::ZERO).await {
            return Event::Stored { node, bytes: 0 };
        }
        self.take(node, Take::all_from(transfers.transport.local())).await
    }

    async fn await_epidemic(&self, node: NodeId) -> Event {
        tokio::select! {
            biased;
            is_stored = self.confirmation(node) => match is_stored {
                true => Event::Stored { node, bytes: 0 },
                false => Event::SourceFailed(node),
            },
            () = self.silence(node, true) => Event::SourceFailed(node),
        }
    }

    /// Waits until `node` has got the bytes from anywhere, and has confirmed the write. Returns false if it
    /// refuses or is unreachable.
    async fn confirmation(&self, node: NodeId) -> bool {
        let wait = MAX_PROVISION_TIMEOUT.get();
        loop {
            let begun = Instant::now();
            let is_stored = self.confirms_within(node, wait).await;
            if is_stored || begun.elapsed() < wait {
                return is_stored;
            }
        }
    }

    async fn confirms_within(&self, node: NodeId, wait: Duration) -> bool {
        let Subject { digest, write: Some(write), .. } = self.run.subject else { return false };
        let Transfers { transport, timers, classes, .. } = &*self.transfers;
        let head = wire::encode(&Await { digest, write, timeout_ms: wait.as_millis() as u64 });
        let answer = transport.request(node, classes.control, Frame::new(wire::BLOB_AWAIT, head));
        matches!(timers.reply(wait + TRANSFER_GRACE, answer).await, Ok(Ok(_)))
    }

    /// Returns once `node` has stopped receiving. This node cannot see relayed bytes, so it asks about them, and
    /// keeps the write from timing out meanwhile.
    async fn silence(&self, node: NodeId, is_relayed: bool) {
        let timers = &self.transfers.timers;
        let idle = stall_timeout(self.blob.size());
        let mut moved_at = Instant::now();
        let mut progress = timers.progress(Some(node));
        let mut pause = HEDGE_AFTER;

        while moved_at.elapsed() < idle || moved_at.elapsed() < timers.reply_timeout(idle) {
            sleep(pause).await;
            let earlier = std::mem::replace(&mut progress, timers.progress(Some(node)));
            if !is_relayed && progress != earlier {
                moved_at = Instant::now();
                continue;
            }

            pause = RECHECK_INTERVAL.min(2 * pause);
            if self.is_receiving(node).await && is_relayed {
                timers.record_remote_progress();
                moved_at = Instant::now();
            }
        }
    }

    /// Asks `node` whether it is receiving the blob. Reports it if the answer is overdue, because its connection
    /// would reveal a crash only after seconds.
    async fn is_receiving(&self, node: NodeId) -> bool {
        let Transfers { blobs, timers, transport, .. } = &*self.transfers;
        // The longer a copy takes, the more a false alarm costs, and the longer queues can be.
        let patience = HEDGE_AFTER.max(blobs.links().copy_time(transport.local(), self.blob.size()) / 8);
        let mut answer = pin!(self.transfers.ask_if_under_way(node, self.blob.digest(), node));
        let in_time = timers.reply(patience, &mut answer).await;
        if !matches!(in_time, Ok(Some(_))) {
            let _ = self.silent.try_send(node);
        }
        let answer = match in_time {
            Ok(answer) => answer,
            Err(_) => answer.await,
        };
        answer.is_some_and(|answer| answer.is_under_way)
    }
}
