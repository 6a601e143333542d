//! Connects this node's state to the gossip library chitchat. Publishes this node's values, starts exchanges
//! with the peers whose gossip state [differs](super::probe), and applies the values that they published.
//!
//! chitchat's own gossip schedule and failure detector are not used, because both need constant traffic in
//! which every message lists every node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, FailureDetectorConfig, NodeState};
use rand::seq::IndexedRandom;
use replication::checkpoint::{CheckpointId, Epoch, NodeId};
use replication::support::limit::Limit;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::MAX_ANNOUNCED;
use super::announce::{Announcement, epoch_to_text, parse_epoch};
use super::catalogue::MAX_SLOTS;
use super::core::Core;
use super::detector::fingerprint;
use super::network::{Addresses, Bridge};
use super::probe::StateSync;

/// How often chitchat removes the state of nodes that stopped long ago.
const HOUSEKEEPING: Duration = Duration::from_secs(3600);

/// Interval at which a node exchanges state with a random peer even if nothing has changed. The exchange
/// carries chitchat's heartbeats, without which chitchat would remove live nodes.
const REFRESH: Limit<Duration> = Limit::new("gossip refresh", 300_000, 2000);

/// How long the state of a dead node is kept.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(24 * 60 * 60);

/// The pause between two reads of the peers' gossip states is at least this duration times the number of
/// peers. Without a pause, a node of a large cluster would spend all its time reading.
const PAUSE_PER_NODE: Duration = Duration::from_micros(500);

/// In a cluster with at most this many peers, a node probes each peer as soon as it connects. In a larger
/// cluster, it does so only for suspected peers.
const MAX_GREETED: usize = 16;

const RESIGNED: &str = "x";
const SCORE: &str = "s";
const EPOCH: &str = "e";
const RECORD: &str = "r";

pub(super) fn chitchat_config(id: chitchat::ChitchatId) -> ChitchatConfig {
    ChitchatConfig {
        listen_addr: id.gossip_advertise_addr,
        chitchat_id: id,
        cluster_id: "checkpoints".into(),
        gossip_interval: HOUSEKEEPING,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            sampling_window_size: 1,
            max_interval: HOUSEKEEPING,
            initial_interval: HOUSEKEEPING,
            dead_node_grace_period: DEAD_NODE_GRACE,
            ..FailureDetectorConfig::default()
        },
        marked_for_deletion_grace_period: DEAD_NODE_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// This node's initial values in gossip state.
pub(super) fn first_values(score: u32) -> Vec<(String, String)> {
    vec![(SCORE.into(), score.to_string())]
}

struct PeerGossip {
    /// The node's restart counter, and the version of its state.
    version: (u64, u64),
    score: Option<u32>,
    epoch: Option<Epoch>,
    resigned: Option<Epoch>,
    holds: Vec<Announcement>,
}

impl PeerGossip {
    fn read(life: u64, state: &NodeState) -> Self {
        let holds = state.iter_prefix(RECORD).take(MAX_ANNOUNCED + MAX_SLOTS);
        Self {
            version: (life, state.max_version()),
            score: state.get(SCORE).and_then(|score| score.parse().ok()),
            epoch: state.get(EPOCH).and_then(parse_epoch),
            resigned: state.get(RESIGNED).and_then(parse_epoch),
            holds: holds.filter_map(|(_, value)| Announcement::parse(&value.value)).collect(),
        }
    }
}

pub(super) struct Driver {
    pub(super) core: Arc<Core>,
    pub(super) handle: ChitchatHandle,
    pub(super) bridge: Bridge,
    pub(super) addresses: Addresses,
    /// Each announced checkpoint is published under a numbered key in the gossip state (`r0`, `r1`, ...).
    /// This maps the checkpoint to that number.
    pub(super) places: BTreeMap<CheckpointId, usize>,
    /// Peers to exchange state with.
    pub(super) exchanges: mpsc::Receiver<NodeId>,
}

impl Driver {
    /// Gossips until the store closes.
    pub(super) async fn run(mut self) {
        let mut connected = self.core.transport.connected();
        connected.mark_changed();
        let mut next = Instant::now();
        let mut next_refresh = next + REFRESH.get();
        // `was_read` is when the peers' gossip states were last read. `due` is when to read them next, and is
        // set only if a gossip message has arrived since then.
        let (mut was_read, mut due) = (next, None::<Instant>);
        loop {
            tokio::select! {
                biased;
                changed = connected.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now = connected.borrow_and_update().clone();
                    self.on_connected(&now);
                }
                () = tokio::time::sleep_until(next) => {
                    next = Instant::now() + self.core.config.interval();
                    if Instant::now() >= next_refresh {
                        next_refresh = Instant::now() + REFRESH.get();
                        self.refresh();
                    }
                    self.write().await;
                    self.core.fetch_missing();
                }
                Some(peer) = self.exchanges.recv() => self.gossip_with(peer),
                () = self.bridge.processed(), if due.is_none() => {
                    due = Some(was_read + PAUSE_PER_NODE * self.core.state().peers.len() as u32);
                }
                () = tokio::time::sleep_until(due.unwrap_or(next)), if due.is_some() => {
                    (was_read, due) = (Instant::now(), None);
                    self.read().await;
                }
            }
        }
    }

    fn on_connected(&self, now: &[NodeId]) {
        let mut new = Vec::new();
        let mut state = self.core.state();
        for node in now {
            // Track the node even if it is not a member, because it may be about to join.
            if self.addresses.learn(*node) {
                state.peers.entry(*node).or_default();
            }
        }
        let now: BTreeSet<NodeId> = now.iter().copied().collect();
        for (node, peer) in &mut state.peers {
            let connected = now.contains(node);
            if connected && !peer.connected {
                new.push(*node);
                peer.seen = true;
            }
            peer.connected = connected;
        }
        let is_small = state.peers.len() <= MAX_GREETED;
        let to_probe = new.iter().copied().filter(|node| is_small || state.suspicions.is_suspected(*node));
        let to_probe: Vec<NodeId> = to_probe.collect();
        drop(state);
        to_probe.into_iter().for_each(|node| self.core.probe(node, StateSync::IfDifferent));
        self.core.announce_leadership(new);
        self.core.changes.notify();
    }

    fn refresh(&self) {
        let reachable: Vec<NodeId> = self.core.state().reachable().into_iter().collect();
        let peer = reachable.choose(&mut self.core.state().rng).copied();
        peer.into_iter().for_each(|peer| self.gossip_with(peer));
    }

    fn gossip_with(&self, peer: NodeId) {
        if self.addresses.learn(peer) && self.handle.gossip(self.addresses.gossip_address(peer)).is_err() {
            tracing::warn!("chitchat has ended");
        }
    }

    /// Updates this node's gossip state with its current epoch, whether it has resigned as aggregator, and
    /// the checkpoints that it holds.
    async fn write(&mut self) {
        let (epoch, resigned, announced) = {
            let state = self.core.state();
            let epoch = state.election.current();
            let resigned = epoch.filter(|_| state.election.is_aggregator() && state.election.has_resigned());
            (epoch, resigned, state.catalogue.to_announce(MAX_ANNOUNCED))
        };
        let before = self.places.len();
        let wanted: BTreeSet<CheckpointId> = announced.iter().map(|announced| announced.id).collect();
        let freed: Vec<usize> =
            self.places.iter().filter(|(id, _)| !wanted.contains(id)).map(|(_, place)| *place).collect();
        self.places.retain(|id, _| wanted.contains(id));
        let mut values =
            vec![(EPOCH.to_owned(), epoch_to_text(epoch)), (RESIGNED.to_owned(), epoch_to_text(resigned))];
        values.extend(freed.iter().map(|place| (format!("{RECORD}{place}"), String::new())));
        let taken: BTreeSet<usize> = self.places.values().copied().collect();
        let mut free = (0..before + wanted.len()).filter(|place| !taken.contains(place));
        for announced in announced {
            if self.places.contains_key(&announced.id) {
                continue;
            }
            if let Some(place) = free.next() {
                self.places.insert(announced.id, place);
                values.retain(|(key, _)| *key != format!("{RECORD}{place}"));
                values.push((format!("{RECORD}{place}"), announced.to_text()));
            }
        }
        let write = |chitchat: &mut chitchat::Chitchat| {
            for (key, value) in &values {
                // Skip unchanged values, because setting one would create a new version that has to be
                // gossiped.
                if chitchat.self_node_state().get(key).unwrap_or_default() != value {
                    chitchat.self_node_state().set(key, value);
                }
            }
            (chitchat.self_chitchat_id().generation_id, chitchat.self_node_state().max_version())
        };
        let version = self.handle.with_chitchat(write).await;
        self.core.state().version = version;
        self.update_fingerprint();
    }

    /// Reads and applies the gossip state of each peer whose state has changed since the last read.
    async fn read(&mut self) {
        let versions: BTreeMap<NodeId, (u64, u64)> =
            self.core.state().peers.iter().map(|(node, peer)| (*node, peer.version)).collect();
        let read = |chitchat: &mut chitchat::Chitchat| {
            let named = |id| self.addresses.named(id);
            // chitchat keeps a separate state for each time that a node has started. It sorts these states by
            // restart counter, so the newest is inserted last and overwrites the others.
            let mut news: BTreeMap<NodeId, PeerGossip> = BTreeMap::new();
            for (id, state) in chitchat.node_states() {
                let Some((node, life)) = named(id).filter(|(node, _)| *node != self.core.local) else {
                    continue;
                };

                if versions.get(&node).is_some_and(|version| *version < (life, state.max_version())) {
                    news.insert(node, PeerGossip::read(life, state));
                }
            }
            news.into_iter().collect::<Vec<_>>()
        };
        let news = self.handle.with_chitchat(read).await;
        if news.is_empty() {
            return;
        }
        for (node, news) in news {
            self.update_peer(node, &news);
            self.core.learn_all(node, news.holds);
            if let Some(epoch) = news.epoch {
                self.core.on_peer_epoch(epoch);
            }
            let election = &mut self.core.state().election;
            if election.current().is_some_and(|epoch| epoch.node == node) {
                election.set_resigned(news.resigned);
            }
        }
        self.update_fingerprint();
        self.core.changes.notify();
    }

    fn update_peer(&self, node: NodeId, news: &PeerGossip) {
        let state = &mut *self.core.state();
        if let Some(peer) = state.peers.get_mut(&node) {
            if news.version.0 > peer.version.0 {
                state.suspicions.forget_mistakes(node);
            }
            (peer.version, peer.seen) = (news.version, true);
        }
        let fitness = state.fitness.entry(node).or_default();
        fitness.score = news.score.or(fitness.score);
        let globals = news.holds.iter().filter(|held| held.id.slot == replication::checkpoint::Slot::Global);
        fitness.freshest = globals.map(Announcement::order).max();
    }

    /// Recomputes the fingerprint that pings compare: a hash of the gossip state versions of the live
    /// members. Other nodes are left out, because chitchat eventually stops sending their state, and the
    /// fingerprints of two nodes would then never agree.
    fn update_fingerprint(&self) {
        let state = &mut *self.core.state();
        let words = state.live_members(self.core.local).into_iter().flat_map(|node| {
            let (start, version) = state.peers.get(&node).map_or(state.version, |peer| peer.version);
            [node.0, start, version]
        });
        let fingerprint = fingerprint(words);
        if std::mem::replace(&mut state.fingerprint, fingerprint) != fingerprint {
            state.news_at = Some(Instant::now());
        }
    }
}
