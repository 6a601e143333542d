//! The state that a member's tasks share, and its updates for decided blocks, epochs and pending writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_malachitebft_core_types::Round;
use parking_lot::{Mutex, MutexGuard};
use replication::blobs::{Attempt, PinnedBlob};
use replication::event::{StoreEvent, publish_epoch};
use replication::net::wire;
use replication::protocol::{Admission, Context};
use replication::{Digest, Epoch, NodeId, Record, StoreError};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use transport::signer::Signer;
use transport::{Class, Frame, TransportError};

use super::block::Content;
use super::chain::{Chain, fits, quorum_of};
use super::context::Proposal;
use super::history::{History, Snapshot};
use super::journal::Journal;
use super::message::{CONSENSUS, Certified, Message};

/// How long a consensus message may go unanswered. This bounds what piles up for a peer that never answers.
const MAX_FLIGHT: Duration = Duration::from_secs(30);

/// An input for the consensus task.
#[derive(Debug)]
pub(super) enum Event {
    /// A consensus message from another member.
    Message(Message),
    /// A proposed block is valid, and its bytes are stored on this node.
    Checked(Proposal),
}

/// A block or snapshot fetched from a peer while catching up.
#[derive(Debug)]
pub(super) enum Caught {
    /// The next block.
    Block(Certified),
    /// A snapshot that is newer than this node's chain, with its decoded state.
    Snapshot(Snapshot, Chain),
}

/// A pending write, which waits until a block with its checkpoint is decided.
pub(super) struct Waiting {
    pub(super) record: Record,
    pub(super) attempt: Attempt,
    pub(super) outcome: oneshot::Sender<Admission>,
}

pub(super) struct State {
    pub(super) chain: Chain,
    pub(super) history: History,
    /// Whether this node leads the current epoch. A restart or a resignation clears this flag, even though
    /// the chain still names this node as the aggregator.
    pub(super) leads: bool,
    /// The last epoch in which this node has proposed to become the aggregator. Not kept across restarts.
    claimed: Option<Epoch>,
    /// Whether this node still accepts the aggregator. Becomes false when this node suspects the aggregator
    /// or voting moves past the first round, and true again when a block is decided.
    pub(super) follows: bool,
    /// When the last heartbeat arrived or the last block was decided. The election timeout runs from this
    /// time.
    pub(super) contact: Instant,
    /// Deadline for deciding a proposed block. After it, heartbeats no longer reset the election timeout.
    pub(super) decision_due: Option<Instant>,
    /// When the last block was decided.
    pub(super) decided: Instant,
    pub(super) waiting: VecDeque<Waiting>,
    /// Whether the aggregator should propose an empty block. This wins back a member whose election timeout
    /// has expired, because such a member follows the aggregator again only after the next block.
    pub(super) renew: bool,
    /// The target of a leadership transfer in progress.
    pub(super) leadership_transfer: Option<NodeId>,
    /// The member set to propose, during a membership change.
    pub(super) members: Option<BTreeSet<NodeId>>,
    /// When each peer last answered a heartbeat.
    pub(super) answered: BTreeMap<NodeId, Instant>,
    /// On the aggregator, the height of the chain when each joining node first asked. The node must reach this
    /// height, not the current one, which may keep moving away.
    pub(super) catch_up_heights: BTreeMap<NodeId, u64>,
}

/// The state and handles shared by a member's tasks.
pub(super) struct Node {
    pub(super) context: Context,
    pub(super) signer: Arc<dyn Signer>,
    pub(super) journal: Journal,
    pub(super) aggregator: watch::Sender<Option<Epoch>>,
    /// The greatest chain height that a peer has reported, and that peer. If this node's chain is shorter, it
    /// fetches the missing blocks from that peer.
    pub(super) tip: watch::Sender<(u64, NodeId)>,
    /// The height of this member's chain.
    pub(super) heights: watch::Sender<u64>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) state: Mutex<State>,
    /// Wakes the consensus task: there may be something to propose.
    pub(super) changed: Notify,
    /// Whether the consensus task is waiting for a flush of the write-ahead log.
    pub(super) flushing: AtomicBool,
    /// The consensus messages that have not been answered yet, by receiver.
    pub(super) in_flight: Mutex<BTreeSet<(NodeId, Digest)>>,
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
            leadership_transfer: None,
            members: None,
            answered: BTreeMap::new(),
            catch_up_heights: BTreeMap::new(),
        }
    }

    /// Restarts the election timeout after a heartbeat from the aggregator. Does nothing if a proposed block
    /// is overdue, so that an aggregator that makes no progress is replaced.
    pub(super) fn hear_aggregator(&mut self, now: Instant) {
        if self.decision_due.is_none_or(|due| now < due) {
            self.contact = now;
        }
    }

    /// Resets the timers and flags for the next height.
    fn decided(&mut self, now: Instant) {
        self.contact = now;
        self.decided = now;
        self.decision_due = None;
        self.follows = true;
        self.renew = false;
    }

    /// Returns the content that this node proposes in its turn, or `None` if there is nothing to propose yet.
    pub(super) fn next_content(&mut self, local: NodeId, round: Round) -> Option<Content> {
        let epoch = self.chain.epoch().filter(|_| self.leads);
        let Some(epoch) = epoch else {
            let epoch = self.chain.next_epoch(local);
            self.claimed = Some(epoch);
            return Some(self.chain.continued(epoch));
        };
        if let Some(to) = self.leadership_transfer {
            return Some(self.chain.continued(self.chain.next_epoch(to)));
        }

        let mut content = self.chain.continued(epoch);
        if let Some(members) = self.members.clone() {
            content.members = Some(members);
            return Some(content);
        }

        // Drop writes whose callers have stopped waiting.
        self.waiting.retain(|waiting| !waiting.outcome.is_closed());
        for waiting in &mut self.waiting {
            content.puts.push(waiting.record.clone());
            if content.puts.len() > 1 && !fits(&content.puts) {
                content.puts.pop();
                break;
            }
            waiting.attempt.is_proposed = true;
        }

        let is_due = !content.puts.is_empty() || self.renew || round != Round::ZERO;
        is_due.then_some(content)
    }
}

impl Node {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn current(&self) -> Option<Epoch> {
        *self.aggregator.borrow()
    }

    /// Returns the election timeout: how long the aggregator may be silent before it is suspected.
    pub(super) fn suspicion_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.context.config.election_timeout.from_ms);
        configured
            .mul_f64(self.context.timers.election_scale(configured, self.current().map(|epoch| epoch.node)))
    }

    /// Returns how long a round of consensus waits once a quorum has given up on the aggregator. Learned outages do
    /// not lengthen this time. It grows with every failed round anyway, and the two factors would multiply.
    pub(super) fn round_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.context.config.election_timeout.from_ms);
        configured
            .mul_f64(self.context.timers.round_trip_scale(configured, self.current().map(|epoch| epoch.node)))
    }

    /// Other members, in ascending order.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.state().chain.members().clone();
        peers.remove(&self.context.local());
        peers
    }

    /// Returns whether a quorum of members is connected, counting this node.
    pub(super) fn has_quorum(&self, connected: &[NodeId]) -> bool {
        let state = self.state();
        let members = state.chain.members();
        let there = connected.iter().filter(|node| members.contains(node)).count();
        there + usize::from(members.contains(&self.context.local())) >= quorum_of(members.len())
    }

    /// Records that `node` has reported a chain of `height` blocks.
    pub(super) fn hear_of(&self, node: NodeId, height: u64) {
        self.tip.send_if_modified(|tip| {
            let newer = height > tip.0;
            if newer {
                *tip = (height, node);
            }
            newer
        });
    }

    /// Announces the chain's current epoch to subscribers. The caller holds the state lock, so that epochs
    /// are announced in order.
    pub(super) fn publish(&self, state: &State) {
        // Publish no epoch if the chain names this node as aggregator but it has since restarted or resigned.
        let epoch = state.chain.epoch().filter(|epoch| epoch.node != self.context.local() || state.leads);
        publish_epoch(&self.aggregator, &*self.context.observer, epoch, |_| true);
    }

    /// Tells the chunk store about the checkpoints that were loaded from disk, and fetches their missing
    /// bytes.
    pub(super) fn resume(self: &Arc<Self>) {
        let chain = &self.state().chain;
        chain.acknowledged().records().for_each(|record| self.apply(record));
        self.settle(chain, chain.acknowledged().records());
    }

    /// Keeps the bytes of an acknowledged checkpoint, and fetches them if they are missing.
    fn apply(self: &Arc<Self>, record: &Record) {
        self.context.blobs().apply(record);
        if !self.context.blobs().holds(record.digest) {
            self.context.spawn(self.complete(record.clone()));
        }
    }

    /// Ends the promises for the saved checkpoints `applied`, and for the writes of the epochs that `chain`
    /// has left behind.
    fn settle<'a>(&self, chain: &Chain, applied: impl Iterator<Item = &'a Record>) {
        applied.for_each(|record| self.context.blobs().settle(record.id));
        self.context.blobs().settle_epochs_before(chain.epoch().unwrap_or_default().counter);
    }

    /// Appends a decided block and removes the `logged` entries from the write-ahead log. `live` is false if
    /// the block was fetched from a peer or replayed after a restart.
    pub(super) fn append(self: &Arc<Self>, block: Certified, live: bool, logged: u64) {
        let state = &mut *self.state();
        let members = state.chain.members().clone();
        let changes = state.chain.append(block.value());
        let content = &block.value().block().content;
        for (record, admission) in content.puts.iter().zip(&changes.admissions) {
            if *admission == Admission::New {
                let Record { id, digest, bytes, .. } = *record;
                self.apply(record);
                self.context.observer.observe(StoreEvent::Applied { id, digest, bytes });
            }
            while let Some(at) = state.waiting.iter().position(|waiting| waiting.record == *record) {
                // Sending fails if the writer has stopped waiting, which is harmless.
                let _ = state.waiting.remove(at).map(|waiting| waiting.outcome.send(*admission));
            }
        }

        let slots: BTreeSet<_> = content.puts.iter().map(|record| record.id.slot).collect();
        let (discarded, snapshot) = state.history.add(block.clone(), &state.chain);
        self.journal.commit(&state.chain, Some(&block), slots, &discarded, snapshot.as_ref(), logged);
        let admitted = content.puts.iter().zip(&changes.admissions);
        self.settle(&state.chain, admitted.filter(|(_, how)| **how == Admission::New).map(|(put, _)| put));
        // Release the bytes of evicted checkpoints only now, when no stored record refers to them any more.
        changes.released.into_iter().for_each(|digest| self.context.blobs().release_from_checkpoints(digest));

        if changes.new_epoch {
            let began_now = live || state.claimed == Some(content.epoch);
            state.leads = began_now && content.epoch.node == self.context.local();
            self.forget_writes(state);
        }

        if members != *state.chain.members() {
            state.members = None;
            state.catch_up_heights.clear();
            let now = state.chain.members();
            let voters: Vec<NodeId> = now.iter().copied().collect();
            tracing::info!(epoch = %content.epoch, members = ?voters, "members changed");
            if state.leads {
                let lost = (&members - now).first().copied();
                let joined = (now - &members).first().copied();
                self.context.observer.observe(StoreEvent::VotersChanged { lost, joined, voters });
            }
        }

        state.decided(Instant::now());
        self.publish(state);
        self.heights.send_replace(state.chain.height());
    }

    /// Replaces the state with a newer snapshot from other members.
    pub(super) fn install(self: &Arc<Self>, snapshot: Snapshot, chain: Chain, logged: u64) {
        let state = &mut *self.state();
        let before = state.chain.acknowledged().clone();
        let blobs = self.context.blobs();
        state.chain = chain;
        let now = state.chain.acknowledged();
        now.records().filter(|record| before.find(record.id).is_none()).for_each(|record| self.apply(record));
        let slots: BTreeSet<_> = before.slots().chain(now.slots()).collect();
        let discarded = state.history.replace(snapshot.clone());
        self.journal.commit(&state.chain, None, slots, &discarded, Some(&snapshot), logged);
        self.settle(&state.chain, now.records());
        for record in before.records().filter(|record| !now.refers_to(record.digest)) {
            blobs.release_from_checkpoints(record.digest);
        }
        let latest = now.latest().map(|record| record.id);
        self.context.observer.observe(StoreEvent::SnapshotInstalled { latest });
        state.leads = false;
        self.forget_writes(state);
        state.decided(Instant::now());
        self.publish(state);
        self.heights.send_replace(state.chain.height());
    }

    /// Drops the pending writes, leadership transfer and membership change of an epoch that has ended. The
    /// writes fail, because the channels on which they wait are closed.
    fn forget_writes(&self, state: &mut State) {
        state.waiting.clear();
        state.answered.clear();
        state.catch_up_heights.clear();
        state.leadership_transfer = None;
        state.members = None;
    }

    /// Fetches the bytes of an acknowledged checkpoint, unless another node sends them to this node first.
    fn complete(self: &Arc<Self>, record: Record) -> impl Future<Output = ()> + use<> {
        let node = self.clone();
        async move {
            let needed = || node.state().chain.acknowledged().refers_to(record.digest);
            node.receive(&record, node.context.retry_pause() * 10, needed).await;
        }
    }

    /// Waits for the bytes of `record` while they are `needed`, with a `pause` after each failed fetch.
    async fn receive(&self, record: &Record, pause: Duration, needed: impl Fn() -> bool) {
        loop {
            // Only members get deliveries. Trust only the leader: a deposed writer may promise them for ever.
            let is_member = self.state().chain.members().contains(&self.context.local());
            let leader = self.current().unwrap_or(record.id.epoch).node;
            let writer = is_member.then_some(leader);
            let goes_on = || needed() && self.current().is_none_or(|epoch| epoch.node == leader);
            if self.context.receive(record, writer, || self.peers(), goes_on).await.is_ok() || !needed() {
                return;
            }
            tokio::time::sleep(pause).await;
        }
    }

    pub(super) async fn bytes(&self, record: &Record) -> Result<PinnedBlob, StoreError> {
        self.context.fetch(record, self.peers(), self.current().map(|epoch| epoch.node)).await
    }

    /// Promises to keep the checkpoint bytes of a proposed block until the block is decided. Returns whether
    /// this node has all of those bytes.
    pub(super) fn promise(&self, content: &Content) -> bool {
        let promise =
            |record: &Record| self.context.blobs().get(record.digest).map(|blob| blob.promise(record.id));
        // Count instead of stopping at the first missing blob, so that every blob on this node is kept.
        content.puts.iter().filter_map(promise).count() == content.puts.len()
    }

    /// Obtains the checkpoint bytes of a proposed block. Then tells the consensus task that it may vote for the
    /// block.
    pub(super) async fn obtain(self: Arc<Self>, proposal: Proposal, height: u64) {
        let missing = |record: &&Record| !self.context.blobs().holds(record.digest);
        let content = &proposal.value.block().content;
        for record in content.puts.iter().filter(missing) {
            let undecided = || self.state().chain.height() < height;
            self.receive(record, self.context.retry_pause(), undecided).await;
            if !undecided() {
                return;
            }
        }
        if self.promise(content) {
            // Fails only when the store is closing.
            let _ = self.events.send(Event::Checked(proposal)).await;
        }
    }

    /// Sends `message` to every other member. A peer may be briefly unreachable, so this retries for up to
    /// two election timeouts, even if the block is decided meanwhile.
    ///
    /// Consensus repeats its votes while a round makes no progress. A copy that is still on its way is neither
    /// repeated nor cancelled: either would add to the queue that delays it.
    pub(super) fn tell_all(self: &Arc<Self>, message: &Message) {
        let class = if message.round() == Round::ZERO { Class::Digest } else { Class::Election };
        let encoded = wire::encode(message);
        let digest = Digest::of(&encoded);
        let frame = Frame::new(CONSENSUS, Vec::new()).with_segment(encoded);
        let until = Instant::now() + 2 * self.suspicion_timeout();
        for peer in self.peers() {
            if !self.in_flight.lock().insert((peer, digest)) {
                continue;
            }
            let node = self.clone();
            let frame = frame.clone();
            self.context.spawn(async move {
                node.tell(peer, class, frame, until).await;
                node.in_flight.lock().remove(&(peer, digest));
            });
        }
    }

    async fn tell(&self, peer: NodeId, class: Class, frame: Frame, retry_until: Instant) {
        while Instant::now() < retry_until {
            let request = self.context.timers.send_timed(peer, class, frame.clone());
            let Ok(answer) = tokio::time::timeout(MAX_FLIGHT, request).await else { return };
            match answer {
                Ok(answer) => return wire::decode(&answer.head).map_or((), |tip| self.hear_of(peer, tip)),
                Err(TransportError::Refused { .. }) => return,
                Err(_) => tokio::time::sleep(self.context.retry_pause()).await,
            }
        }
    }

    /// Gives up leadership without naming a successor. Heartbeats stop, so the other members start a
    /// failover.
    pub(super) fn resign(&self) {
        let mut state = self.state();
        state.leads = false;
        self.forget_writes(&mut state);
        self.publish(&state);
    }
}
