//! The state that all tasks of one gossip node share. A single lock protects it, and tasks can wait for it to
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use replication::blobs::Blobs;
use replication::event::{StoreEvent, publish_epoch};
use replication::net::wire;
use replication::protocol::members::{Members, Place};
use replication::protocol::{Archive, Context, Retained};
use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId, Slot};
use support::changes::Changes;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use transport::{Class, Frame, TransportError};

use super::announce::Announcement;
use super::catalogue::{Catalogue, Learned};
use super::config::GossipConfig;
use super::detector::{Fingerprint, Health, Suspicions};
use super::election::{Election, Profile};
use super::messages::{Have, MAX_RUMOUR_METADATA_BYTES, Rumour, RumourResponse};
use super::recovery::{Recovered, keep_promises};
use super::{MAX_ANNOUNCED, tag};

/// Limits the background tasks, most of which send one small message. No probe starts while about this many
/// tasks are running, and other messages are dropped at about twice as many. Dropping them is safe, because
/// gossip delivers their content later.
const MAX_MESSAGES: usize = 256;

/// Number of background tasks allowed per peer on top of [`MAX_MESSAGES`], so that a node of a large cluster
/// can probe all its peers at once.
const PROBES_PER_PEER: usize = 4;

/// How long to wait for the reply to a message that carries no checkpoint bytes.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// What this node knows of a peer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Peer {
    pub(super) connected: bool,
    /// Whether the peer was ever connected or has appeared in gossip. Until then, it does not count as alive.
    pub(super) seen: bool,
    pub(super) health: Health,
    /// When it last answered a ping.
    pub(super) answered_at: Option<Instant>,
    /// Whether a direct probe of the peer has failed since `answered_at`.
    pub(super) missed_probe: bool,
    /// The fingerprints of this node and of the peer at an exchange that brought nothing of use. The exchange
    /// is not repeated until one of them changes, because some differences are permanent.
    pub(super) settled: Option<(Fingerprint, Fingerprint)>,
}

impl Peer {
    pub(super) fn lives(&self) -> bool {
        self.seen && self.health != Health::Dead
    }

    fn reachable(&self) -> bool {
        self.connected && self.lives()
    }

    /// Returns whether the peer is connected, is not considered dead, and did not miss its last direct probe.
    pub(super) fn is_direct(&self) -> bool {
        self.reachable() && !self.missed_probe
    }
}

pub(super) struct State {
    pub(super) election: Election,
    pub(super) catalogue: Catalogue,
    pub(super) retained: Retained,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) suspicions: Suspicions,
    pub(super) suspicions_changed_at: Option<Instant>,
    /// Whether this node still has to broadcast a suspicion or refutation.
    pub(super) must_broadcast: bool,
    pub(super) broadcast_at: Option<Instant>,
    /// When a direct probe last failed.
    pub(super) probe_failed_at: Option<Instant>,
    /// The earliest time for the next regular probe of a slow peer.
    pub(super) slow_probe_due: Instant,
    /// The peers from which an update is being pulled.
    pub(super) exchanging: BTreeSet<NodeId>,
    /// When this node last learned something that its peers may not know yet.
    pub(super) news_at: Option<Instant>,
    pub(super) profiles: BTreeMap<NodeId, Profile>,
    pub(super) profiles_fingerprint: Fingerprint,
    pub(super) members: Members,
    /// While this node is the aggregator: the membership configuration that each peer last confirmed.
    pub(super) confirmed: BTreeMap<NodeId, Place>,
    /// The newest configuration that is known to be committed.
    pub(super) committed: Option<Place>,
    /// The global checkpoint from which this node resumed as aggregator. The node may not write global
    /// checkpoints of an earlier round or phase.
    pub(super) base: Option<CheckpointId>,
    pub(super) fetching: BTreeSet<Digest>,
    pub(super) rng: ChaCha8Rng,
    pub(super) transferring_leadership: Option<Epoch>,
    suspected: Option<Epoch>,
    /// Set when the liveness connection reports that the aggregator of this epoch has crashed. The aggregator
    /// then counts as dead until the given time, regardless of the failure detector.
    crashed: Option<(Epoch, Instant)>,
    pub(super) closed: bool,
}

pub(super) struct Core {
    pub(super) config: GossipConfig,
    pub(super) local: NodeId,
    pub(super) context: Context,
    pub(super) archive: Archive,
    pub(super) blobs: Blobs,
    pub(super) changes: Changes,
    /// Notified when a peer answers a ping. Separate from `changes`, so that an idle node wakes few tasks.
    pub(super) answers: Changes,
    /// Wakes the probe task when a node becomes suspected or a suspicion changes.
    pub(super) suspicions_changed: Notify,
    pub(super) aggregator: watch::Sender<Option<Epoch>>,
    state: Mutex<State>,
    background: Mutex<JoinSet<()>>,
}

impl State {
    /// Returns the checkpoints of `slot` that may have been acknowledged, newest first.
    ///
    /// If this node is the aggregator, checkpoints of earlier epochs count only if it
    /// holds them. The node fetched the newest acknowledged checkpoint during its election. So a later
    /// checkpoint that it lacks was never acknowledged, and may no longer exist on any node.
    pub(super) fn newest_first(&self, slot: Slot) -> impl Iterator<Item = &Announcement> {
        let inherited = self.election.is_aggregator()
            && !matches!(slot, Slot::Worker { .. })
            && (matches!(slot, Slot::Named(_)) || self.catalogue.fits_announcement(MAX_ANNOUNCED));
        let since = self.election.current().filter(|_| inherited);
        let entries = self.catalogue.newest_first(slot);
        entries
            .filter(move |entry| entry.held || Some(entry.announced.id.epoch) >= since)
            .map(|entry| &entry.announced)
    }

    /// Discards the checkpoints that `id` replaces, with their bytes.
    pub(super) fn replace_older(&mut self, id: CheckpointId) {
        self.retained.discard_before(id, self.catalogue.retained_of(id.slot));
        self.forget_discarded(id.slot);
    }

    fn forget_discarded(&mut self, slot: Slot) {
        self.catalogue.prune(slot, |id| self.retained.all().find(id).is_some());
    }

    /// Returns whether a reachable node holds a newer global checkpoint than this node.
    pub(super) fn is_behind(&self) -> bool {
        let mut newer = self.catalogue.newest_first(Slot::Global).take_while(|entry| !entry.held);
        newer.any(|entry| !self.reachable_of(entry.replicas.clone()).is_empty())
    }

    /// Returns the aggregator if its liveness connection indicates a crash.
    fn crashed(&self) -> Option<NodeId> {
        let (epoch, until) = self.crashed?;
        (self.election.current() == Some(epoch) && Instant::now() < until).then_some(epoch.node)
    }

    /// The nodes that the failure detector considers alive, including this one.
    pub(super) fn live(&self, local: NodeId) -> BTreeSet<NodeId> {
        let crashed = self.crashed();
        let live = self.peers.iter().filter(|(node, peer)| Some(**node) != crashed && peer.lives());
        live.map(|(node, _)| *node).chain([local]).collect()
    }

    /// Returns the live nodes, except those that are [about to be declared dead](Health::Doubted). A node
    /// uses this stricter view to decide whether to vote for a candidate. Timers expire at slightly different
    /// times on different nodes, and a candidate should not be refused just because it was the first to
    /// declare the aggregator dead.
    pub(super) fn undoubted(&self, local: NodeId) -> BTreeSet<NodeId> {
        let mut live = self.live(local);
        live.retain(|node| self.peers.get(node).is_none_or(|peer| peer.health != Health::Doubted));
        live
    }

    /// Returns the peers that are connected and not considered dead. Being connected is not enough, because a
    /// crashed node stays connected for seconds.
    pub(super) fn reachable(&self) -> BTreeSet<NodeId> {
        let crashed = self.crashed();
        let reachable = self.peers.iter().filter(|(node, peer)| Some(**node) != crashed && peer.reachable());
        reachable.map(|(node, _)| *node).collect()
    }

    /// Returns those of `nodes` that are connected and not considered dead.
    pub(super) fn reachable_of(&self, mut nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let crashed = self.crashed();
        nodes.retain(|node| Some(*node) != crashed && self.peers.get(node).is_some_and(Peer::reachable));
        nodes
    }

    pub(super) fn connected(&self) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.connected).map(|(node, _)| *node).collect()
    }
}

impl Core {
    pub(super) fn new(config: GossipConfig, context: Context, recovered: Recovered, score: u32) -> Self {
        let local = context.local();
        let rng = context.rng();
        let Recovered { archive, retained, catalogue, promises, members, life } = recovered;
        let election = Election::new(local, members.len(), config.interval(), promises, Instant::now());

        let mut state = State {
            election,
            catalogue,
            retained,
            peers: members
                .nodes()
                .iter()
                .filter(|node| **node != local)
                .map(|node| (*node, Peer::default()))
                .collect(),
            suspicions: Suspicions::new(local, config.interval(), config.effective_timeout(), Instant::now()),
            suspicions_changed_at: None,
            must_broadcast: false,
            broadcast_at: None,
            probe_failed_at: None,
            slow_probe_due: Instant::now(),
            exchanging: BTreeSet::new(),
            news_at: None,
            profiles: BTreeMap::new(),
            profiles_fingerprint: Fingerprint::default(),
            members,
            confirmed: BTreeMap::new(),
            committed: None,
            base: None,
            fetching: BTreeSet::new(),
            rng,
            transferring_leadership: None,
            suspected: None,
            crashed: None,
            closed: false,
        };
        state.merge_profiles(&[(local, Profile { life, score })]);

        Self {
            config,
            local,
            archive,
            blobs: context.blobs().clone(),
            context,
            changes: Changes::default(),
            answers: Changes::default(),
            suspicions_changed: Notify::new(),
            aggregator: watch::Sender::new(None),
            state: Mutex::new(state),
            background: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `task` in the background until the store closes.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut background = self.background();
        if !self.state().closed {
            background.spawn(task);
        }
    }

    /// The background tasks, without those that have ended.
    fn background(&self) -> MutexGuard<'_, JoinSet<()>> {
        let mut background = self.background.lock();
        while background.try_join_next().is_some() {}
        background
    }

    /// Aborts all background tasks.
    pub(super) fn close(&self) {
        let mut background = self.background.lock();
        self.state().closed = true;
        background.abort_all();
        drop(background);
        self.changes.notify();
    }

    fn may_notify(&self) -> bool {
        let peers = self.state().peers.len();
        // This limit is higher than the one for probes, so that probes cannot crowd out acknowledgements.
        self.background().len() < 2 * MAX_MESSAGES + PROBES_PER_PEER * peers
    }

    pub(super) fn may_probe(&self) -> bool {
        let peers = self.state().peers.len();
        self.background().len() < MAX_MESSAGES + PROBES_PER_PEER * peers
    }

    /// Sends a small message without waiting for the result. The message may be lost, because gossip delivers
    /// the same information later.
    pub(super) fn notify(self: &Arc<Self>, peer: NodeId, class: Class, frame: Frame) {
        if !self.may_notify() {
            return;
        }
        let transport = self.context.transport.clone();
        self.spawn(async move {
            let _ = tokio::time::timeout(MESSAGE_TIMEOUT, transport.request(peer, class, frame)).await;
        });
    }

    /// Records that a checkpoint exists, along with its `metadata` and a peer that holds it (`replica`), if
    /// given.
    pub(super) fn learn(
        self: &Arc<Self>,
        announced: Announcement,
        metadata: Option<Metadata>,
        replica: Option<NodeId>,
    ) -> Learned {
        if !announced.plausible() {
            return Learned::Refused;
        }

        let learned = {
            let mut state = self.state();
            let learned = state.catalogue.learn(announced, replica.filter(|node| *node != self.local));
            if let Some(metadata) = metadata
                && learned != Learned::Refused
            {
                state.catalogue.describe(announced.id, metadata);
            }
            learned
        };

        self.bytes_arrived(announced.digest);
        self.changes.notify();
        learned
    }

    /// [Learns](Self::learn) of the checkpoint that `rumour` announces.
    pub(super) fn hear(self: &Arc<Self>, rumour: &Rumour, replica: Option<NodeId>) -> Learned {
        self.learn(rumour.announced, rumour.metadata.clone(), replica)
    }

    /// If the bytes of `digest` are stored, marks their checkpoints as held and acknowledges them to their
    /// writers.
    pub(super) fn bytes_arrived(self: &Arc<Self>, digest: Digest) {
        let Some(_pinned) = self.blobs.get(digest) else { return };
        let held = {
            let mut state = self.state();
            let held = state.catalogue.arrived(digest, self.local);
            for announced in &held {
                if let Some(record) = state.catalogue.record(announced.id) {
                    state.retained.merge(&record);
                }
            }
            for announced in &held {
                // Evict older checkpoints, with two exceptions. If this node has promised a later epoch to a
                // candidate, it keeps them because the candidate may still fetch them. If this node is the
                // writer, it evicts them only once enough replicas have the new checkpoint.
                let is_fenced = state.election.fences(announced.id.epoch).is_some();
                if announced.writer() != self.local && !is_fenced {
                    state.replace_older(announced.id);
                }
                state.forget_discarded(announced.id.slot);
            }
            held
        };

        for announced in held {
            self.acknowledge(&announced);
        }
        self.changes.notify();
    }

    /// Acknowledges a checkpoint to its writer once it is durable, unless this node has promised a later
    /// epoch.
    pub(super) fn acknowledge(self: &Arc<Self>, announced: &Announcement) {
        let Announcement { id, digest, .. } = *announced;
        let writer = announced.writer();
        if writer == self.local || !self.may_notify() {
            return;
        }
        let core = self.clone();
        self.spawn(async move {
            if let Err(error) = core.archive.flush().await {
                tracing::warn!(%error, %id, "not kept");
                return;
            }
            // Acknowledge only if this node has promised no later epoch. If this node makes such a promise
            // after the check, the write is still safe, because the promise lists this checkpoint for the
            // candidate to fetch.
            if core.state().election.fences(id.epoch).is_none() {
                let members = core.state().members.place();
                let have = Frame::new(tag::HAVE, wire::encode(&Have { id, digest, members }));
                let request = core.context.transport.request(writer, Class::Digest, have);
                let _ = tokio::time::timeout(MESSAGE_TIMEOUT, request).await;
            }
        });
    }

    /// Queues this node's election promises for writing to disk. They are durable after the next flush.
    pub(super) fn keep_promises(&self, state: &State) {
        keep_promises(&self.archive, state.election.promises());
    }

    pub(super) fn rumour(&self, announced: Announcement) -> Rumour {
        let metadata = self.state().catalogue.find(announced.id).and_then(|entry| entry.metadata.clone());
        let small = |metadata: &Metadata| wire::encode(metadata).len() <= MAX_RUMOUR_METADATA_BYTES.get();
        Rumour { announced, metadata: metadata.filter(small) }
    }

    /// Up to `most` random connected peers that are not in `without`.
    fn random_peers(&self, most: usize, without: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut state = self.state();
        let peers: Vec<NodeId> = state.connected().difference(without).copied().collect();
        peers.sample(&mut state.rng, most).copied().collect()
    }

    /// Returns to how many peers this node passes news on. News is small, so a chain would only delay it.
    pub(crate) fn fan_out(&self) -> usize {
        self.config.common.fan_out.unwrap_or(2) as usize
    }

    /// Sends a rumour (the announcement of a new checkpoint) to random connected peers that are not in
    /// `without`.
    pub(super) fn spread(self: &Arc<Self>, rumour: &Rumour, without: &BTreeSet<NodeId>) {
        self.tell(rumour, self.random_peers(self.fan_out(), without));
    }

    /// Sends a rumour to `peers`, in the background.
    pub(super) fn tell(self: &Arc<Self>, rumour: &Rumour, peers: Vec<NodeId>) {
        let frame = Frame::new(tag::RUMOUR, wire::encode(rumour));
        for peer in peers {
            let core = self.clone();
            let frame = frame.clone();
            let epoch = rumour.announced.id.epoch;
            self.spawn(async move {
                let request = core.context.transport.request(peer, Class::Digest, frame);
                if let Ok(Ok(response)) = tokio::time::timeout(MESSAGE_TIMEOUT, request).await {
                    core.on_rumour_response(epoch, &response);
                }
            });
        }
    }

    fn on_rumour_response(&self, epoch: Epoch, response: &Frame) {
        let Ok(RumourResponse { fenced_by }) = wire::decode(&response.head) else { return };
        if let Some(fenced_by) = fenced_by.filter(|by| *by > epoch) {
            self.state().election.fenced_by(fenced_by);
            self.changes.notify();
        }
    }

    /// Accepts `epoch` as the current epoch if it is newer, and reports the change of aggregator. Returns
    /// whether the epoch was accepted.
    pub(super) fn follow(self: &Arc<Self>, epoch: Epoch) -> bool {
        {
            let mut state = self.state();
            // Unknown nodes cannot lead.
            let known = epoch.node == self.local || state.peers.contains_key(&epoch.node);
            if !known && !state.members.contains(epoch.node) {
                return false;
            }

            if !state.election.follow(epoch) {
                return false;
            }
            // If the new aggregator is already suspected, restart its time to refute the suspicion. Otherwise
            // nodes that cannot reach each other yet would keep deposing each other.
            state.suspicions.restart_timer(epoch.node, Instant::now());
            if epoch.node != self.local {
                let peer = state.peers.entry(epoch.node).or_default();
                peer.seen = true;
                peer.health = Health::Alive;
            }
            self.suspicions_changed.notify_one();
            self.keep_promises(&state);

            publish_epoch(&self.aggregator, &*self.context.observer, Some(epoch), |_| !state.closed);
        }

        self.changes.notify();
        true
    }

    /// Handles the current epoch that a peer reports. This node adopts the epoch if it is newer and another
    /// node leads it. If the epoch names this node as the aggregator, it is recorded but not adopted, because
    /// a node becomes the aggregator only by winning an election.
    pub(super) fn on_peer_epoch(self: &Arc<Self>, epoch: Epoch) {
        if epoch.node != self.local {
            self.follow(epoch);
        } else if self.state().election.record_follower(epoch) {
            self.changes.notify();
        }
    }

    /// If this node is the aggregator, sends its epoch to `peers`.
    pub(super) fn announce_leadership(self: &Arc<Self>, peers: impl IntoIterator<Item = NodeId>) {
        let mine = self.state().election.current().filter(|epoch| epoch.node == self.local);
        if let Some(epoch) = mine {
            for peer in peers {
                self.notify(peer, Class::Election, Frame::new(tag::CLAIM, wire::encode(&epoch)));
            }
        }
    }

    /// Emits a `Suspected` event if the current aggregator is considered dead, once per suspicion.
    pub(super) fn report_suspicion(&self) {
        let suspected = {
            let mut state = self.state();
            let live = state.live(self.local);
            let gone = state.election.current().filter(|epoch| !live.contains(&epoch.node));
            let new = gone.is_some() && state.suspected != gone;
            state.suspected = gone;
            gone.filter(|_| new)
        };
        if suspected.is_some() {
            let connection_closed = self.state().crashed().is_some();
            self.context.observer.observe(StoreEvent::Suspected {
                epoch: suspected,
                silence_ns: None,
                connection_closed,
            });
        }
    }

    /// Called when the liveness connection to the aggregator of `epoch` is lost. Treats the aggregator as
    /// dead for one detection timeout, which gives the failure detector time to notice the crash too.
    pub(super) fn on_liveness_end(&self, epoch: Epoch) {
        self.state().crashed = Some((epoch, Instant::now() + self.config.effective_timeout()));
        self.report_suspicion();
        self.changes.notify();
    }

    /// The newest global checkpoint that this node holds.
    pub(super) fn global_base(&self) -> Option<CheckpointId> {
        self.state().catalogue.held_global().map(|entry| entry.announced.id)
    }

    /// Whether the peer certainly did not receive the request.
    pub(super) fn not_delivered(error: &TransportError) -> bool {
        matches!(error, TransportError::Unreachable { .. } | TransportError::Closed)
    }
}
