//! Runs the rounds of gossip: writes this node's values into chitchat's state, gossips with a few peers, and
//! reads what they sent.
//!
//! chitchat counts heartbeats: one more with each message that arrives. This module decides when to gossip and with whom, from the seed,
//! and who is suspected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, FailureDetectorConfig, NodeState};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use super::MAX_ANNOUNCED;
use super::announce::{Announcement, epoch_to_text, parse_epoch};
use super::catalogue::MAX_SLOTS;
use super::config::GossipConfig;
use super::core::Core;
use super::detector::{PauseGuard, Silence, Suspicions};
use super::network::{Addresses, Bridge};
use crate::checkpoint::{CheckpointId, Epoch, NodeId};

/// How often chitchat forgets nodes that are long dead. It would also gossip then, which is dropped, and judge who lives, which is not asked.
const HOUSEKEEPING: Duration = Duration::from_secs(3600);

/// A connected peer that was never seen alive is dead after this many timeouts: it may have crashed
/// before it had sent the two heartbeats that it takes.
const UNSEEN_TIMEOUTS: u32 = 2;

/// How long the state of a dead node is kept.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(24 * 60 * 60);

/// So long after reading the states of all nodes, for each of them, they are read again at the earliest: otherwise a node among
/// hundreds would do nothing else.
const PAUSE_PER_NODE: Duration = Duration::from_micros(500);

/// Among at most so many peers a node gossips at once with each that connects. Among hundreds that would be more than all later gossip.
const MAX_GREETED: usize = 16;

const SCORE: &str = "s";
const EPOCH: &str = "e";
const RECORD: &str = "r";

pub(super) fn chitchat_config(config: &GossipConfig, id: chitchat::ChitchatId) -> ChitchatConfig {
    ChitchatConfig {
        listen_addr: id.gossip_advertise_addr,
        chitchat_id: id,
        cluster_id: "checkpoints".into(),
        gossip_interval: HOUSEKEEPING,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            sampling_window_size: 1,
            max_interval: HOUSEKEEPING,
            initial_interval: config.interval(),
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
    /// The life of the node and the version of its state.
    version: (u64, u64),
    score: Option<u32>,
    epoch: Option<Epoch>,
    holds: Vec<Announcement>,
}

impl PeerGossip {
    fn read(life: u64, state: &NodeState) -> Self {
        let holds = state.iter_prefix(RECORD).take(MAX_ANNOUNCED + MAX_SLOTS);
        Self {
            version: (life, state.max_version()),
            score: state.get(SCORE).and_then(|score| score.parse().ok()),
            epoch: state.get(EPOCH).and_then(parse_epoch),
            holds: holds.filter_map(|(_, value)| Announcement::parse(&value.value)).collect(),
        }
    }
}

pub(super) struct Driver {
    pub(super) core: Arc<Core>,
    pub(super) handle: ChitchatHandle,
    pub(super) bridge: Bridge,
    pub(super) addresses: Addresses,
    /// The number of the key under which each checkpoint is announced.
    pub(super) places: BTreeMap<CheckpointId, usize>,
    pub(super) suspicions: Suspicions,
    pub(super) pause_guard: PauseGuard,
}

impl Driver {
    /// Gossips until the store closes.
    pub(super) async fn run(mut self) {
        let mut connected = self.core.transport.connected();
        connected.mark_changed();
        let mut next = Instant::now();
        // When to read what has arrived; none: nothing has.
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
                    next = self.next_round();
                    self.follow_round_trips();
                    self.write().await;
                    self.gossip();
                    self.read().await;
                    self.core.fetch_missing();
                }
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

    fn follow_round_trips(&mut self) {
        let Core { config, timers, aggregator, .. } = &*self.core;
        let leader = aggregator.borrow().map(|epoch| epoch.node);
        let scale = timers.election_scale(config.effective_timeout(), leader);
        self.suspicions.set_scale(scale);
        self.core.state().election.set_interval(config.interval().mul_f64(scale));
    }

    fn next_round(&self) -> Instant {
        let jitter = self.core.state().rng.random_range(0.9..1.1);
        Instant::now() + self.core.config.interval().mul_f64(jitter)
    }

    fn on_connected(&self, now: &[NodeId]) {
        let mut new = Vec::new();
        let mut state = self.core.state();
        for node in now {
            // The node may be about to join.
            if self.addresses.learn(*node) {
                state.peers.entry(*node).or_default();
            }
        }
        let now: BTreeSet<NodeId> = now.iter().copied().collect();
        for (node, peer) in &mut state.peers {
            let connected = now.contains(node);
            if connected && !peer.connected {
                new.push(*node);
                peer.since = Some(Instant::now());
            }
            peer.connected = connected;
        }
        let greets = state.peers.len() <= MAX_GREETED;
        drop(state);
        for node in new.iter().filter(|_| greets) {
            self.gossip_with(*node);
        }
        self.core.announce_leadership(new);
        self.core.changes.notify();
    }

    fn gossip(&self) {
        let peers: Vec<NodeId> = {
            let mut state = self.core.state();
            let connected: Vec<NodeId> = state.connected().into_iter().collect();
            connected.sample(&mut state.rng, self.core.config.fan_out as usize).copied().collect()
        };
        for peer in peers {
            self.gossip_with(peer);
        }
    }

    fn gossip_with(&self, peer: NodeId) {
        if self.addresses.learn(peer) && self.handle.gossip(self.addresses.gossip_address(peer)).is_err() {
            tracing::warn!("chitchat has ended");
        }
    }

    /// Writes the values that have changed.
    async fn write(&mut self) {
        let (epoch, announced) = {
            let state = self.core.state();
            (state.election.current(), state.catalogue.to_announce(MAX_ANNOUNCED))
        };
        let before = self.places.len();
        let wanted: BTreeSet<CheckpointId> = announced.iter().map(|announced| announced.id).collect();
        let freed: Vec<usize> =
            self.places.iter().filter(|(id, _)| !wanted.contains(id)).map(|(_, place)| *place).collect();
        self.places.retain(|id, _| wanted.contains(id));
        let mut values = vec![(EPOCH.to_owned(), epoch_to_text(epoch))];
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
                // Setting an unchanged value would create a new version.
                if chitchat.self_node_state().get(key) != Some(value) {
                    chitchat.self_node_state().set(key, value);
                }
            }
        };
        self.handle.with_chitchat(write).await;
    }

    /// Reads the states that have changed since the last time.
    async fn read(&mut self) {
        let versions: BTreeMap<NodeId, (u64, u64)> =
            self.core.state().peers.iter().map(|(node, peer)| (*node, peer.version)).collect();
        let read = |chitchat: &mut chitchat::Chitchat| {
            let named = |id| self.addresses.named(id);
            let now = Instant::now();
            // The state of an earlier life is obsolete: that of the newest one comes last, and stays.
            let mut news: BTreeMap<NodeId, PeerGossip> = BTreeMap::new();
            for (id, state) in chitchat.node_states() {
                let Some((node, life)) = named(id).filter(|(node, _)| *node != self.core.local) else {
                    continue;
                };
                self.suspicions.on_heartbeat(node, (life, u64::from(state.heartbeat())), now);
                if versions.get(&node).is_some_and(|version| *version < (life, state.max_version())) {
                    news.insert(node, PeerGossip::read(life, state));
                }
            }
            news.into_iter().collect::<Vec<_>>()
        };
        let news = self.handle.with_chitchat(read).await;
        let live = self.suspicions.live(Instant::now()).into_iter().collect();
        self.record_silences(self.suspicions.silences());
        if self.update_peers(&live, &news) {
            self.core.report_suspicion();
            self.core.changes.notify();
        }
        for (node, news) in news {
            self.core.learn_all(node, news.holds);
            if let Some(epoch) = news.epoch {
                self.core.on_peer_epoch(epoch);
            }
        }
    }

    /// Records the last heartbeats.
    fn record_silences(&self, silences: Vec<Silence>) {
        let peers = &mut self.core.state().peers;
        for (node, silence) in silences {
            if let Some(peer) = peers.get_mut(&node) {
                peer.silence = Some(silence);
            }
        }
    }

    /// Updates liveness and fitness; true if something changed.
    fn update_peers(&mut self, live: &BTreeSet<NodeId>, news: &[(NodeId, PeerGossip)]) -> bool {
        let may_suspect = self.pause_guard.may_suspect(Instant::now());
        let unseen_timeout =
            self.core.timers.reply_timeout(self.core.config.effective_timeout()) * UNSEEN_TIMEOUTS;
        let state = &mut *self.core.state();
        let mut changed = !news.is_empty();
        for (node, peer) in &mut state.peers {
            // A peer that was never seen alive is not dead at once: its first heartbeats may take a while.
            let unseen = || peer.since.is_none_or(|since| since.elapsed() < unseen_timeout);
            let now = match peer.alive {
                _ if live.contains(node) => Some(true),
                known if !may_suspect => known,
                None if unseen() => None,
                _ => Some(false),
            };
            changed |= peer.alive != now;
            peer.alive = now;
            peer.doubted = may_suspect && peer.is_doubtful(self.core.config.interval());
        }
        for (node, news) in news {
            if let Some(peer) = state.peers.get_mut(node) {
                peer.version = news.version;
            }
            let fitness = state.fitness.entry(*node).or_default();
            fitness.score = news.score.or(fitness.score);
            let globals = news.holds.iter().filter(|held| held.id.slot == crate::checkpoint::Slot::Global);
            fitness.freshest = globals.map(Announcement::order).max();
        }
        changed
    }
}
