//! The state that a node's tasks share, behind one lock, with notifications of its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::MAX_ANNOUNCED;
use super::announce::Announcement;
use super::catalogue::{Catalogue, Learned};
use super::config::GossipConfig;
use super::election::{Election, Fitness, Followed};
use super::fetch::Uploads;
use super::messages::{Have, MAX_RUMOUR_METADATA_BYTES, Rumour, RumourResponse, Yield};
use super::recovery::{Recovered, keep_promises, keep_slot};
use crate::archive::Archive;
use crate::blobs::Blobs;
use crate::changes::Changes;
use crate::checkpoint::{CheckpointId, Digest, Epoch, Metadata, NodeId, Slot};
use crate::event::{Observer, StoreEvent};
use crate::members::{Members, Place};
use crate::timers::Timers;
use crate::transfer::{Transfers, swarm};
use crate::transport::{Class, Frame, Transport, TransportError};
use crate::wire;

/// Most pairs of rival aggregators that are remembered, so that each is reported once.
const RIVALS_REMEMBERED: usize = 64;

/// Most small messages in flight. Further ones are not sent; gossip delivers the same information later.
const MAX_MESSAGES: usize = 256;

/// Timeout of a small message.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// What this node knows of a peer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Peer {
    pub(super) connected: bool,
    /// When it last connected. For an aggregator that was not seen alive yet, when its epoch became
    /// known.
    pub(super) since: Option<Instant>,
    /// Whether it is alive by the failure detector; none until it was seen alive.
    pub(super) alive: Option<bool>,
    /// When its last heartbeat arrived, and the timeout after which it is suspected.
    pub(super) silence: Option<(Instant, Duration)>,
    /// Whether it has been silent for so long that this node no longer keeps others from replacing it.
    pub(super) doubted: bool,
    /// Life and version of the gossip state that was read last.
    pub(super) version: (u64, u64),
    /// The last [`RumourResponse::pulled`] that it sent.
    pub(super) pulled: u8,
}

impl Peer {
    fn lives(&self) -> bool {
        self.alive.unwrap_or(self.connected)
    }

    fn reachable(&self) -> bool {
        self.connected && self.lives()
    }

    /// Whether it has been silent for two thirds of its timeout, and for more than some late heartbeats.
    pub(super) fn is_doubtful(&self, interval: Duration) -> bool {
        self.silence.is_some_and(|(heard_at, timeout)| {
            let last_contact = self.since.map_or(heard_at, |since| since.max(heard_at));
            last_contact.elapsed() > (timeout * 2 / 3).max(interval * 3)
        })
    }
}

pub(super) struct State {
    pub(super) election: Election,
    pub(super) catalogue: Catalogue,
    pub(super) uploads: Uploads,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) fitness: BTreeMap<NodeId, Fitness>,
    pub(super) members: Members,
    /// The configuration that each peer has confirmed to this aggregator.
    pub(super) confirmed: BTreeMap<NodeId, Place>,
    /// The newest configuration that is known to be committed.
    pub(super) committed: Option<Place>,
    /// The checkpoint from which this node continues as aggregator.
    pub(super) base: Option<CheckpointId>,
    pub(super) fetching: BTreeSet<Digest>,
    pub(super) rng: ChaCha8Rng,
    pub(super) handing_over: Option<Epoch>,
    suspected: Option<Epoch>,
    /// The aggregator of this epoch crashed, according to its lifeline. It counts as dead until the given
    /// time, whatever gossip says.
    crashed: Option<(Epoch, Instant)>,
    rivals: BTreeSet<(Epoch, Epoch)>,
    pub(super) closed: bool,
}

pub(super) struct Core {
    pub(super) config: GossipConfig,
    pub(super) local: NodeId,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) timers: Timers,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) archive: Archive,
    pub(super) blobs: Blobs,
    pub(super) transfers: Arc<Transfers>,
    pub(super) changes: Changes,
    pub(super) aggregator: watch::Sender<Option<Epoch>>,
    /// Held during a change of the membership, so that there is one at a time.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// This node wants to leave the cluster.
    pub(super) leaving: AtomicBool,
    state: Mutex<State>,
    background: Mutex<JoinSet<()>>,
}

impl State {
    /// The checkpoints of `slot` that may have been acknowledged, newest first.
    ///
    /// An aggregator that was elected by a majority has fetched those of earlier epochs. One that it does not hold was
    /// only announced, and its bytes may exist nowhere.
    pub(super) fn newest_first(&self, slot: Slot) -> impl Iterator<Item = &Announcement> {
        let inherited = self.election.is_linear()
            && self.election.is_aggregator()
            && !matches!(slot, Slot::Worker { .. })
            && (matches!(slot, Slot::Named(_)) || self.catalogue.fits_announcement(MAX_ANNOUNCED));
        let since = self.election.current().filter(|_| inherited);
        let entries = self.catalogue.newest_first(slot);
        entries
            .filter(move |entry| entry.held || Some(entry.announced.id.epoch) >= since)
            .map(|entry| &entry.announced)
    }

    /// The aggregator, if its lifeline says that it crashed.
    fn crashed(&self) -> Option<NodeId> {
        let (epoch, until) = self.crashed?;
        (self.election.current() == Some(epoch) && Instant::now() < until).then_some(epoch.node)
    }

    /// Nodes that are alive, this one included. That is what the failure detector says. Before it has said anything,
    /// connected peers count as alive, and so does the aggregator: others may know it before this node is
    /// connected to it.
    pub(super) fn live(&self, local: NodeId) -> BTreeSet<NodeId> {
        let (crashed, aggregator) = (self.crashed(), self.election.current().map(|epoch| epoch.node));
        let unseen = |node: &NodeId, peer: &Peer| peer.alive.is_none() && Some(*node) == aggregator;
        let lives =
            |node: &NodeId, peer: &Peer| Some(*node) != crashed && (peer.lives() || unseen(node, peer));
        let live = self.peers.iter().filter(|(node, peer)| lives(node, peer));
        live.map(|(node, _)| *node).chain([local]).collect()
    }

    /// The live nodes, without an aggregator that this node doubts. It does not suspect it yet, but helps a
    /// candidate that does. The last heartbeat reaches nodes one after the other, so a majority that suspects
    /// comes much later than the first who does. Followers in Raft vote at the low end of the window in the
    /// same way.
    pub(super) fn undoubted(&self, local: NodeId) -> BTreeSet<NodeId> {
        let mut live = self.live(local);
        live.retain(|node| !self.peers.get(node).is_some_and(|peer| peer.doubted));
        live
    }

    /// Peers that can answer a request. A dead node stays connected for seconds, until it is suspected.
    pub(super) fn reachable(&self) -> BTreeSet<NodeId> {
        let crashed = self.crashed();
        let reachable = self.peers.iter().filter(|(node, peer)| Some(**node) != crashed && peer.reachable());
        reachable.map(|(node, _)| *node).collect()
    }

    /// The nodes among `nodes` that can answer a request.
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
    pub(super) fn new(
        config: GossipConfig,
        (transport, transfers, observer): (Arc<dyn Transport>, Arc<Transfers>, Arc<dyn Observer>),
        recovered: Recovered,
        score: u32,
        rng: ChaCha8Rng,
    ) -> Self {
        let local = transport.local();
        let Recovered { archive, catalogue, promises, members, .. } = recovered;
        let cluster = (members.len(), config.linear());
        let election = Election::new(local, cluster, config.interval(), promises, Instant::now());
        let freshest = catalogue.held_global().map(|entry| entry.announced.order());
        let state = State {
            election,
            catalogue,
            uploads: Uploads::default(),
            peers: members
                .nodes()
                .iter()
                .filter(|node| **node != local)
                .map(|node| (*node, Peer::default()))
                .collect(),
            fitness: BTreeMap::from([(local, Fitness { freshest, score: Some(score) })]),
            members,
            confirmed: BTreeMap::new(),
            committed: None,
            base: None,
            fetching: BTreeSet::new(),

            rng,
            handing_over: None,
            suspected: None,
            crashed: None,
            rivals: BTreeSet::new(),
            closed: false,
        };
        Self {
            config,
            local,
            transport,
            timers: transfers.timers().clone(),
            observer,
            archive,
            blobs: transfers.blobs().clone(),
            transfers,
            changes: Changes::default(),
            aggregator: watch::Sender::new(None),
            changing: tokio::sync::Mutex::new(()),
            leaving: AtomicBool::new(false),
            state: Mutex::new(state),
            background: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        while background.try_join_next().is_some() {}
        background
    }

    /// Aborts all background tasks.
    pub(super) fn close(&self) {
        let mut background = self.background.lock().unwrap_or_else(PoisonError::into_inner);
        self.state().closed = true;
        background.abort_all();
        drop(background);
        self.transfers.close();
        self.changes.notify();
    }

    fn may_notify(&self) -> bool {
        self.background().len() < MAX_MESSAGES
    }

    /// Sends a small message without waiting for the result. Nothing depends on it: gossip delivers the same
    /// information later.
    pub(super) fn notify(self: &Arc<Self>, peer: NodeId, class: Class, frame: Frame) {
        if !self.may_notify() {
            return;
        }
        let transport = self.transport.clone();
        self.spawn(async move {
            let _ = tokio::time::timeout(MESSAGE_TIMEOUT, transport.request(peer, class, frame)).await;
        });
    }

    /// Records a checkpoint, and a node that holds it.
    pub(super) fn learn(
        self: &Arc<Self>,
        announced: Announcement,
        metadata: Option<Metadata>,
        holder: Option<NodeId>,
    ) -> Learned {
        if !announced.plausible() {
            return Learned::Refused;
        }
        let learned = {
            let mut state = self.state();
            let learned = state.catalogue.learn(announced, holder.filter(|node| *node != self.local));
            if let (Some(metadata), false) = (metadata, learned == Learned::Refused) {
                state.catalogue.describe(announced.id, metadata);
            }
            if matches!(&learned, Learned::New(released) if !released.is_empty()) {
                // The rows on disk must not refer to released bytes.
                keep_slot(&self.archive, &state.catalogue, announced.id.slot);
            }
            learned
        };
        if let Learned::New(released) = &learned {
            released.iter().for_each(|digest| self.blobs.release(*digest));
        }
        self.bytes_arrived(announced.digest);
        self.changes.notify();
        learned
    }

    /// The bytes of `digest` may be here: marks the checkpoints that are complete with them as held, and
    /// acknowledges them to their writers.
    pub(super) fn bytes_arrived(self: &Arc<Self>, digest: Digest) {
        let Some(_pinned) = self.blobs.get(digest) else { return };
        let held = {
            let mut state = self.state();
            let held = state.catalogue.arrived(digest, self.local);
            for announced in &held {
                self.blobs.refer(announced.id, digest);
                // A candidate that was promised a later epoch may count on what this node held then. The writer waits until
                // enough others have the new checkpoint.
                let is_fenced = state.election.fences(announced.id.epoch).is_some();
                if announced.writer() != self.local && !is_fenced {
                    self.replace_older(&mut state, announced.id);
                }
                keep_slot(&self.archive, &state.catalogue, announced.id.slot);
            }
            let freshest = state.catalogue.held_global().map(|entry| entry.announced.order());
            state.fitness.entry(self.local).or_default().freshest = freshest;
            held
        };
        for announced in held {
            let Announcement { id, digest, bytes, .. } = announced;
            self.observer.observe(StoreEvent::Applied { id, digest, bytes });
            self.acknowledge(&announced);
        }
        self.changes.notify();
    }

    /// Gives up the checkpoints whose place `id` takes, with their bytes.
    pub(super) fn replace_older(&self, state: &mut State, id: CheckpointId) {
        let released = state.catalogue.replace_older(id);
        if !released.is_empty() {
            // The rows on disk must not refer to released bytes.
            keep_slot(&self.archive, &state.catalogue, id.slot);
        }
        released.into_iter().for_each(|digest| self.blobs.release(digest));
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
            // A candidate that gets a promise after this check learns that this node holds the checkpoint.
            if core.state().election.fences(id.epoch).is_none() {
                let members = core.state().members.place();
                let have = Frame::new(wire::GOSSIP_HAVE, wire::encode(&Have { id, digest, members }));
                let request = core.transport.request(writer, Class::Digest, have);
                let _ = tokio::time::timeout(MESSAGE_TIMEOUT, request).await;
            }
        });
    }

    /// Writes the promises. They are durable after the next flush.
    pub(super) fn keep_promises(&self, state: &State) {
        keep_promises(&self.archive, state.election.promises());
    }

    pub(super) fn rumour(&self, announced: Announcement, carried: bool) -> Rumour {
        let metadata = self.state().catalogue.find(announced.id).and_then(|entry| entry.metadata.clone());
        let small = |metadata: &Metadata| wire::encode(metadata).len() <= MAX_RUMOUR_METADATA_BYTES;
        Rumour { announced, metadata: metadata.filter(small), carried }
    }

    /// Random connected peers, at most so many, none of `without`.
    fn random_peers(&self, most: usize, without: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut state = self.state();
        let peers: Vec<NodeId> = state.connected().difference(without).copied().collect();
        peers.sample(&mut state.rng, most).copied().collect()
    }

    /// Sends a rumour to random peers, none of `without`.
    pub(super) fn spread(self: &Arc<Self>, rumour: &Rumour, without: &BTreeSet<NodeId>) {
        // Whom no rumour reaches learns of the checkpoint by gossip, and fetches what is on its way already. Beside so many bytes a
        // message to everybody is nothing.
        let by_writer = rumour.announced.writer() == self.local;
        let is_large = rumour.announced.bytes >= swarm::LEAST_BYTES as u64;
        let tells_all = rumour.carried && by_writer && is_large;
        let fan_out = if tells_all { usize::MAX } else { self.config.fan_out as usize };
        let peers = self.random_peers(fan_out, without);
        let frame = Frame::new(wire::GOSSIP_RUMOUR, wire::encode(rumour));
        for peer in peers {
            let (core, frame, epoch) = (self.clone(), frame.clone(), rumour.announced.id.epoch);
            self.spawn(async move {
                let request = core.transport.request(peer, Class::Digest, frame);
                if let Ok(Ok(response)) = tokio::time::timeout(MESSAGE_TIMEOUT, request).await {
                    core.on_rumour_response(peer, epoch, &response);
                }
            });
        }
    }

    fn on_rumour_response(&self, from: NodeId, epoch: Epoch, response: &Frame) {
        let Ok(RumourResponse { fenced_by, pulled }) = wire::decode(&response.head) else { return };
        if let Some(peer) = self.state().peers.get_mut(&from)
            && std::mem::replace(&mut peer.pulled, pulled) != pulled
        {
            self.timers.record_remote_progress();
        }
        if let Some(fenced_by) = fenced_by.filter(|by| *by > epoch) {
            self.state().election.fenced_by(fenced_by);
            self.changes.notify();
        }
    }

    /// Follows `epoch` if it is newer than the current one, and reports the change. Returns whether it is
    /// newer.
    pub(super) fn follow(self: &Arc<Self>, epoch: Epoch) -> bool {
        let (followed, yields) = {
            let mut state = self.state();
            // Unknown nodes cannot lead.
            let known = epoch.node == self.local || state.peers.contains_key(&epoch.node);
            if !known && !state.members.contains(epoch.node) {
                return false;
            }
            let followed = state.election.follow(epoch);
            let Followed::New { previous } = followed else { return false };
            // The epoch may become known before heartbeats of its aggregator arrive, for example after a
            // pause. If the aggregator counted as dead meanwhile, nodes that do not hear each other yet would
            // depose each other in turns.
            if let Some(peer) = state.peers.get_mut(&epoch.node) {
                peer.doubted = false;
                if peer.alive != Some(true) {
                    (peer.alive, peer.since) = (None, Some(Instant::now()));
                }
            }
            self.keep_promises(&state);
            let mine = previous.filter(|previous| previous.node == self.local && epoch.node != self.local);
            let yields = mine.filter(|mine| state.handing_over != Some(*mine) && !self.config.linear());
            self.aggregator.send_replace(Some(epoch).filter(|_| !state.closed));
            (epoch, yields)
        };
        self.observer.observe(StoreEvent::AggregatorChanged { epoch: Some(followed) });
        if let Some(yields) = yields {
            let rivals = Yield { stays: epoch, yields };
            self.report_rivals(rivals);
            let connected = self.state().connected();
            for peer in connected {
                self.notify(peer, Class::Election, Frame::new(wire::GOSSIP_YIELD, wire::encode(&rivals)));
            }
        }
        self.changes.notify();
        true
    }

    /// Handles the epoch that a peer follows. Only this node itself starts its own epochs.
    pub(super) fn on_peer_epoch(self: &Arc<Self>, epoch: Epoch) {
        if epoch.node != self.local {
            self.follow(epoch);
        } else if self.state().election.record_follower(epoch) {
            self.changes.notify();
        }
    }

    /// Reports two simultaneous aggregators, once per pair.
    pub(super) fn report_rivals(&self, Yield { stays, yields }: Yield) {
        let new = {
            let mut state = self.state();
            if state.rivals.len() >= RIVALS_REMEMBERED {
                state.rivals.pop_first();
            }
            state.rivals.insert((stays, yields))
        };
        if new {
            self.observer.observe(StoreEvent::RivalAggregators { stays, yields });
        }
    }

    /// Announces to `peers` that this node leads, if it does.
    pub(super) fn announce_leadership(self: &Arc<Self>, peers: impl IntoIterator<Item = NodeId>) {
        let mine = self.state().election.current().filter(|epoch| epoch.node == self.local);
        if let Some(epoch) = mine {
            for peer in peers {
                self.notify(peer, Class::Election, Frame::new(wire::GOSSIP_CLAIM, wire::encode(&epoch)));
            }
        }
    }

    /// Reports the aggregator as suspected, once, if it does not seem to be alive.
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
            let lifeline = self.state().crashed().is_some();
            self.observer.observe(StoreEvent::Suspected { epoch: suspected, silence_ns: None, lifeline });
        }
    }

    /// The lifeline to the aggregator of `epoch` ended. The aggregator counts as dead for as long as gossip
    /// may need to detect the failure.
    pub(super) fn on_lifeline_end(&self, epoch: Epoch) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_silent_for_two_thirds_of_its_timeout_is_doubted() {
        let (interval, timeout) = (Duration::from_millis(100), Duration::from_millis(900));
        let silent = |timeout| Peer { silence: Some((Instant::now(), timeout)), ..Peer::default() };
        let (peer, hasty) = (silent(timeout), silent(interval * 2));
        assert!(!Peer::default().is_doubtful(interval), "it has never been heard");
        tokio::time::advance(interval * 3).await;
        assert!(!hasty.is_doubtful(interval), "some heartbeats may be late");
        tokio::time::advance(interval * 3).await;
        assert!(hasty.is_doubtful(interval) && !peer.is_doubtful(interval));
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(peer.is_doubtful(interval));
        let connected_again = Peer { since: Some(Instant::now()), ..peer };
        assert!(!connected_again.is_doubtful(interval));
    }
}
