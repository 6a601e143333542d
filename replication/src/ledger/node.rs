//! One member's state, shared by its tasks, and its changes: a block that was decided, an epoch, a write that waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_malachitebft_core_types::Round;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::chain::{Chain, Content, fits, quorum_of};
use super::config::LedgerConfig;
use super::context::Proposal;
use super::history::{History, Snapshot};
use super::journal::Journal;
use super::message::{CONSENSUS, Certified, Message};
use crate::acknowledged::Admission;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Epoch, NodeId, Record};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::timers::Timers;
use crate::transfer::{Distribution, Transfers, provision_timeout, stall_timeout};
use crate::transport::signer::Signer;
use crate::transport::{Class, Frame, Transport, TransportError};
use crate::wire;

/// What the consensus task is told.
#[derive(Debug)]
pub(super) enum Event {
    /// Another member says something about the next block.
    Message(Message),
    /// The bytes of a proposed block are here, or it is not valid.
    Checked(Proposal),
}

/// What a member learns from others after it was away.
#[derive(Debug)]
pub(super) enum Caught {
    /// The next block.
    Block(Certified),
    /// A later state.
    Snapshot(Snapshot, Chain),
}

/// A write that waits for its block.
pub(super) struct Waiting {
    pub(super) record: Record,
    pub(super) outcome: oneshot::Sender<Admission>,
}

pub(super) struct State {
    pub(super) chain: Chain,
    pub(super) history: History,
    /// Whether this node leads in the current epoch, which began in this life.
    pub(super) leads: bool,
    /// The epoch that this node proposed to begin last, in this life.
    claimed: Option<Epoch>,
    /// Whether the members vote about the next block in its first round, and this one has not given up on the aggregator.
    pub(super) follows: bool,
    /// When the aggregator gave the last sign of life.
    pub(super) contact: Instant,
    /// Heartbeats count until then: once something is proposed, it has to come to a decision.
    pub(super) decision_due: Option<Instant>,
    /// When the last block was decided.
    pub(super) decided: Instant,
    pub(super) waiting: VecDeque<Waiting>,
    /// An empty block is to be proposed, because a member has given up on this one.
    pub(super) renew: bool,
    /// Who is to take over from this node.
    pub(super) hand_over: Option<NodeId>,
    /// The members that there are to be.
    pub(super) members: Option<BTreeSet<NodeId>>,
    /// When other nodes answered a heartbeat of this one last.
    pub(super) answered: BTreeMap<NodeId, Instant>,
    pub(super) closed: bool,
}

/// What the tasks of a member share.
pub(super) struct Node {
    pub(super) config: LedgerConfig,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) signer: Arc<dyn Signer>,
    pub(super) transfers: Arc<Transfers>,
    pub(super) timers: Timers,
    pub(super) distribution: Distribution,
    pub(super) journal: Journal,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) aggregator: watch::Sender<Option<Epoch>>,
    /// The greatest number of blocks that another member has, and which one it is.
    pub(super) tip: watch::Sender<(u64, NodeId)>,
    /// Number of this member's blocks.
    pub(super) heights: watch::Sender<u64>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) state: Mutex<State>,
    /// Wakes the consensus task: there may be something to propose.
    pub(super) changed: Notify,
    /// One change of the members at a time.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// This node wants to leave.
    pub(super) leaves: AtomicBool,
    /// The consensus task waits for the disk.
    pub(super) flushing: AtomicBool,
    pub(super) background: Mutex<JoinSet<()>>,
}

impl State {
    pub(super) fn new(chain: Chain, history: History) -> Self {
        let now = Instant::now();
        Self {
            chain,
            history,
            leads: false,
            claimed: None,
            follows: true,
            contact: now,
            decision_due: None,
            decided: now,
            waiting: VecDeque::new(),
            renew: false,
            hand_over: None,
            members: None,
            answered: BTreeMap::new(),
            closed: false,
        }
    }

    /// The aggregator is alive.
    pub(super) fn hear_aggregator(&mut self, now: Instant) {
        if self.decision_due.is_none_or(|due| now < due) {
            self.contact = now;
        }
    }

    /// Begins the next height.
    fn decided(&mut self, now: Instant) {
        (self.contact, self.decided, self.decision_due) = (now, now, None);
        (self.follows, self.renew) = (true, false);
    }

    /// What this node proposes in its turn; `None` if there is nothing yet.
    pub(super) fn next_content(&mut self, local: NodeId, round: Round) -> Option<Content> {
        let epoch = self.chain.epoch().filter(|_| self.leads);
        let Some(epoch) = epoch else {
            let epoch = self.chain.next_epoch(local);
            self.claimed = Some(epoch);
            return Some(self.chain.continued(epoch));
        };
        if let Some(to) = self.hand_over {
            return Some(self.chain.continued(self.chain.next_epoch(to)));
        }
        let mut content = self.chain.continued(epoch);
        if let Some(members) = self.members.clone() {
            content.members = Some(members);
            return Some(content);
        }
        // Nobody waits for a write that was given up.
        self.waiting.retain(|waiting| !waiting.outcome.is_closed());
        for waiting in &self.waiting {
            content.puts.push(waiting.record.clone());
            if content.puts.len() > 1 && !fits(&content.puts) {
                content.puts.pop();
                break;
            }
        }
        let is_due = !content.puts.is_empty() || self.renew || round != Round::ZERO;
        is_due.then_some(content)
    }
}

impl Node {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn background(&self) -> MutexGuard<'_, JoinSet<()>> {
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        while background.try_join_next().is_some() {}
        background
    }

    pub(super) fn local(&self) -> NodeId {
        self.transport.local()
    }

    pub(super) fn current(&self) -> Option<Epoch> {
        *self.aggregator.borrow()
    }

    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.config.heartbeat_ms)
    }

    /// Silence after which an aggregator is given up.
    pub(super) fn suspicion_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.config.window.from_ms);
        configured.mul_f64(self.timers.election_scale(configured, self.current().map(|epoch| epoch.node)))
    }

    pub(super) fn put_timeout(&self, bytes: u64) -> Duration {
        Duration::from_millis(self.config.min_put_timeout_ms).max(stall_timeout(bytes))
    }

    /// Other members, in ascending order.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.state().chain.members().clone();
        peers.remove(&self.local());
        peers
    }

    /// Whether so many members are connected that they can decide.
    pub(super) fn has_quorum(&self, connected: &[NodeId]) -> bool {
        let state = self.state();
        let members = state.chain.members();
        let there = connected.iter().filter(|node| members.contains(node)).count();
        there + usize::from(members.contains(&self.local())) >= quorum_of(members.len())
    }

    /// Another member has so many blocks.
    pub(super) fn hear_of(&self, node: NodeId, height: u64) {
        self.tip.send_if_modified(|tip| {
            let newer = height > tip.0;
            if newer {
                *tip = (height, node);
            }
            newer
        });
    }

    /// Publishes `epoch` as the current one. Called under the lock, so that epochs are published in order.
    pub(super) fn publish(&self, state: &State) {
        // What this node led in an earlier life is over.
        let epoch = state.chain.epoch().filter(|epoch| epoch.node != self.local() || state.leads);
        if self.aggregator.send_if_modified(|known| std::mem::replace(known, epoch) != epoch) {
            self.observer.observe(StoreEvent::AggregatorChanged { epoch });
        }
    }

    /// Appends a block that was decided: now, if `live`, or while this node was away. Forgets the `logged` entries of its log.
    pub(super) fn append(self: &Arc<Self>, block: Certified, live: bool, logged: u64) {
        let state = &mut *self.state();
        let members = state.chain.members().clone();
        let changes = state.chain.append(block.value());
        let content = &block.value().block().content;
        for (record, admission) in content.puts.iter().zip(&changes.admissions) {
            if *admission == Admission::New {
                let Record { id, digest, bytes, .. } = *record;
                self.transfers.blobs().refer(id, digest);
                self.observer.observe(StoreEvent::Applied { id, digest, bytes });
                if !self.transfers.blobs().holds(digest) {
                    self.background().spawn(self.complete(record.clone()));
                }
            }
            while let Some(at) = state.waiting.iter().position(|waiting| waiting.record == *record) {
                // The writer may have given up.
                let _ = state.waiting.remove(at).map(|waiting| waiting.outcome.send(*admission));
            }
        }
        let slots: BTreeSet<_> = content.puts.iter().map(|record| record.id.slot).collect();
        let (discarded, snapshot) = state.history.add(block.clone(), &state.chain);
        self.journal.commit(&state.chain, Some(&block), slots, &discarded, snapshot.as_ref(), logged);
        // Only after the rows that refer to them are gone.
        changes.released.into_iter().for_each(|digest| self.transfers.blobs().release(digest));
        if changes.new_epoch {
            let began_now = live || state.claimed == Some(content.epoch);
            state.leads = began_now && content.epoch.node == self.local();
            self.forget_writes(state);
        }
        if members != *state.chain.members() {
            state.members = None;
            let now = state.chain.members();
            let voters: Vec<NodeId> = now.iter().copied().collect();
            tracing::info!(epoch = %content.epoch, members = ?voters, "members changed");
            if state.leads {
                let (lost, joined) = ((&members - now).first().copied(), (now - &members).first().copied());
                self.observer.observe(StoreEvent::VotersChanged { lost, joined, voters });
            }
        }
        state.decided(Instant::now());
        self.publish(state);
        self.heights.send_replace(state.chain.height());
    }

    /// Replaces the state with a later one of other members.
    pub(super) fn install(self: &Arc<Self>, snapshot: Snapshot, chain: Chain, logged: u64) {
        let state = &mut *self.state();
        let (before, blobs) = (state.chain.acknowledged().clone(), self.transfers.blobs());
        state.chain = chain;
        let now = state.chain.acknowledged();
        for record in now.records().filter(|record| before.find(record.id).is_none()) {
            blobs.refer(record.id, record.digest);
            if !blobs.holds(record.digest) {
                self.background().spawn(self.complete(record.clone()));
            }
        }
        let slots: BTreeSet<_> = before.slots().chain(now.slots()).collect();
        let discarded = state.history.replace(snapshot.clone());
        self.journal.commit(&state.chain, None, slots, &discarded, Some(&snapshot), logged);
        for record in before.records().filter(|record| !now.refers_to(record.digest)) {
            blobs.release(record.digest);
        }
        let latest = now.latest().map(|record| record.id);
        self.observer.observe(StoreEvent::SnapshotInstalled { latest });
        state.leads = false;
        self.forget_writes(state);
        state.decided(Instant::now());
        self.publish(state);
        self.heights.send_replace(state.chain.height());
    }

    /// Writes and changes of an epoch that is over: whoever waits for them learns that by the end of the channel.
    fn forget_writes(&self, state: &mut State) {
        state.waiting.clear();
        state.answered.clear();
        (state.hand_over, state.members) = (None, None);
    }

    /// Fetches the bytes of an acknowledged checkpoint, unless they come by themselves.
    fn complete(self: &Arc<Self>, record: Record) -> impl Future<Output = ()> + use<> {
        let (node, queued) = (self.clone(), self.transfers.enqueue(self.local(), record.id, record.bytes));
        async move {
            let needed = || node.state().chain.acknowledged().refers_to(record.digest);
            queued.turn().await;
            while node.transfers.is_overdue(record.digest, node.heartbeat() * 10, needed).await
                && node.bytes(&record).await.is_err()
            {}
        }
    }

    pub(super) async fn bytes(&self, record: &Record) -> Result<PinnedBlob, StoreError> {
        self.transfers.bytes_of(record, self.peers(), self.current(), self.config.seed).await
    }

    /// Keeps the bytes of a proposed block until it is decided. Returns whether they are all here.
    pub(super) fn stage(&self, content: &Content) -> bool {
        let stage = |record: &Record| {
            self.transfers.blobs().get(record.digest).map(|blob| blob.stage(Some(record.id)))
        };
        content.puts.iter().all(|record| stage(record).is_some())
    }

    /// Tells the consensus task that the bytes of a proposed block are here, once they are.
    pub(super) async fn obtain(self: Arc<Self>, proposal: Proposal, height: u64) {
        let missing = |record: &&Record| !self.transfers.blobs().holds(record.digest);
        let content = &proposal.value.block().content;
        for record in content.puts.iter().filter(missing) {
            // Its writer sends them to everybody.
            let mut wait = provision_timeout(record.bytes, self.config.nodes.len());
            let undecided = || self.state().chain.height() < height;
            while self.transfers.is_overdue(record.digest, wait, undecided).await
                && self.bytes(record).await.is_err()
            {
                wait = self.heartbeat();
            }
            if !undecided() {
                return;
            }
        }
        self.stage(content);
        if self.transfers.blobs().flush().await.is_ok() {
            // The task ends with the store.
            let _ = self.events.send(Event::Checked(proposal)).await;
        }
    }

    /// Sends `message` to every other member. It is repeated for a while also after this node has decided: others may have
    /// been unreachable.
    pub(super) fn tell_all(self: &Arc<Self>, message: &Message) {
        let class = if message.round() == Round::ZERO { Class::Digest } else { Class::Election };
        let frame = Frame::new(CONSENSUS, Vec::new()).with_segment(wire::encode(message));
        let until = Instant::now() + 2 * self.suspicion_timeout();
        for peer in self.peers() {
            let (node, frame) = (self.clone(), frame.clone());
            self.background().spawn(async move {
                while Instant::now() < until {
                    let request = node.transport.request(peer, class, frame.clone());
                    let Ok(answer) = tokio::time::timeout_at(until, request).await else { return };
                    match answer {
                        Ok(answer) => {
                            return wire::decode(&answer.head).map_or((), |tip| node.hear_of(peer, tip));
                        }
                        Err(TransportError::Refused { .. }) => return,
                        Err(_) => tokio::time::sleep(node.heartbeat()).await,
                    }
                }
            });
        }
    }

    /// Gives up the lead without a successor: this node does not send heartbeats any more, and others take over.
    pub(super) fn resign(&self) {
        let mut state = self.state();
        state.leads = false;
        self.forget_writes(&mut state);
        self.publish(&state);
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaves.load(Ordering::Relaxed)
    }
}
