//! Runs chitchat, and keeps its key-value state and the node's state in step.
//!
//! Only a node that claims an epoch sets keys. If every node announced what it holds, the traffic of a checkpoint
//! would grow with the square of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState};
use rand::seq::IteratorRandom;
use replication::CheckpointId;
use replication::event::StoreEvent;
use replication::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::node::{Claim, Node, Stage};
use crate::socket::{address_of, node_at};

const CLAIM_KEY: &str = "claim";
/// The key of the nodes that have left the cluster.
const LEFT_KEY: &str = "left";
/// The prefix of the numbered keys of pointers. They are reused, because a deletion would be gossiped too.
const POINTER_PREFIX: &str = "#";
/// Larger records are not gossiped. The library cannot send a value that exceeds a datagram.
const MAX_GOSSIPED_RECORD_BYTES: usize = 4096;
/// A dead node is forgotten after this many timeouts, so that restarts do not lengthen the digests for ever.
const TIMEOUTS_UNTIL_FORGOTTEN: u32 = 100;

#[derive(Serialize, Deserialize)]
enum Pointer {
    Record(Record),
    /// The record must be read from the leader.
    Id(CheckpointId),
}

impl Pointer {
    fn to(record: &Record) -> Self {
        let is_small = wire::encode(record).len() <= MAX_GOSSIPED_RECORD_BYTES;
        if is_small { Self::Record(record.clone()) } else { Self::Id(record.id) }
    }

    fn id(&self) -> CheckpointId {
        match self {
            Self::Record(Record { id, .. }) | Self::Id(id) => *id,
        }
    }
}

fn encode(value: &impl Serialize) -> String {
    BASE64_STANDARD_NO_PAD.encode(wire::encode(value))
}

fn decode<T: DeserializeOwned>(value: &str) -> Option<T> {
    wire::decode(&BASE64_STANDARD_NO_PAD.decode(value).ok()?).ok()
}

fn node_of(id: &ChitchatId) -> NodeId {
    node_at(id.gossip_advertise_addr)
}

fn claim_of(keys: &NodeState) -> Option<Claim> {
    let claim: Claim = decode(keys.get(CLAIM_KEY)?)?;
    (claim.epoch.node == node_of(keys.chitchat_id()) && claim.epoch.counter <= u64::MAX / 2).then_some(claim)
}

/// Returns the library's configuration. `generation` must differ between the starts of a node.
pub(crate) fn config(context: &Context, timeout: Duration, generation: u64) -> ChitchatConfig {
    let address = address_of(context.local());
    ChitchatConfig {
        chitchat_id: ChitchatId::new("", generation, address),
        cluster_id: String::new(),
        gossip_interval: context.heartbeat(),
        listen_addr: address,
        // Seeds are fixed, but the transport's peers are not. `run` introduces those instead.
        seed_nodes: Vec::new(),
        // A node is dead after a silence of phi times the mean interval of its heartbeats, in which the initial
        // interval counts as five samples. The measured mean depends on the cluster, so it gets only one sample:
        // the silence is then `timeout` plus a fifth of the last interval.
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: 6.0 / 5.0,
            sampling_window_size: 1,
            initial_interval: timeout,
            max_interval: 5 * timeout,
            dead_node_grace_period: TIMEOUTS_UNTIL_FORGOTTEN * timeout,
        },
        marked_for_deletion_grace_period: Duration::ZERO,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Refreshes the view whenever the node or the library has news, and once per heartbeat. Dropping the future stops
/// the library.
pub(crate) async fn run(node: Arc<Node>, handle: ChitchatHandle) {
    let context = &node.context;
    let library = handle.chitchat();
    let listener = node.clone();
    let _subscription = library.lock().await.subscribe_event("", move |_| listener.refresh.notify_one());
    let mut live_nodes = library.lock().await.live_nodes_watcher();
    let mut rng = context.rng();
    let mut ticks = interval(context.heartbeat());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut view = View {
        node: node.clone(),
        last_live: BTreeMap::new(),
        pointers: Vec::new(),
        followed: None,
        missing_since: None,
    };
    let mut announced = None;

    loop {
        let idle_since = Instant::now();
        let is_tick = tokio::select! {
            biased;
            ended = handle.termination_watcher() => return context.supervisor.fail(&format!("chitchat stopped: {ended:?}")),
            _ = ticks.tick() => true,
            _ = live_nodes.changed() => false,
            () = node.refresh.notified() => false,
        };
        if idle_since.elapsed() > node.timeout / 2 {
            // This process was paused, so the silence of its peers means nothing.
            node.state().listening_since = Instant::now();
        }

        let mut library = library.lock().await;
        let leads = node.own_epoch();
        view.publish(library.self_node_state());
        view.read_members(&library);
        view.read_leader(&library);
        node.changes.notify();

        if std::mem::replace(&mut announced, leads) != leads && leads.is_some() {
            // A failover should not wait for the next rounds of gossip.
            for peer in node.reachable() {
                _ = handle.gossip(address_of(peer));
            }
        }
        if is_tick && let Some(stranger) = strangers(context, &library).into_iter().choose(&mut rng) {
            _ = handle.gossip(address_of(stranger));
        }
    }
}

/// Returns the connected peers that the library does not know.
fn strangers(context: &Context, library: &Chitchat) -> Vec<NodeId> {
    let known: BTreeSet<NodeId> = library.node_states().keys().map(node_of).collect();
    context.transport.connected().borrow().iter().copied().filter(|peer| !known.contains(peer)).collect()
}

struct View {
    node: Arc<Node>,
    /// When the library last considered each node alive.
    last_live: BTreeMap<NodeId, Instant>,
    /// The checkpoint under each numbered key of this node.
    pointers: Vec<Option<CheckpointId>>,
    /// The epoch whose pointers were last read, and the version of its leader's keys.
    followed: Option<(Epoch, u64)>,
    /// Since when no live node has claimed the promised epoch.
    missing_since: Option<Instant>,
}

impl View {
    /// Writes this node's claim and pointers to its `keys`.
    fn publish(&mut self, keys: &mut NodeState) {
        let state = self.node.state();
        let Some(claim) = state.claim.filter(|claim| claim.epoch == state.promised) else { return };

        if claim.stage == Stage::Leading {
            let mut new: BTreeMap<_, _> =
                state.retained.records().into_iter().map(|record| (record.id, record)).collect();
            self.pointers.resize(self.pointers.len().max(new.len()), None);
            for pointer in &mut self.pointers {
                pointer.take_if(|id| new.remove(id).is_none());
            }
            for (index, free) in self.pointers.iter_mut().enumerate().filter(|(_, id)| id.is_none()) {
                let pointer = new.pop_first().map(|(_, record)| Pointer::to(&record));
                *free = pointer.as_ref().map(Pointer::id);
                keys.set(
                    format!("{POINTER_PREFIX}{index}"),
                    pointer.as_ref().map(encode).unwrap_or_default(),
                );
            }
            keys.set(LEFT_KEY, encode(&state.left));
        }
        // Last, because keys arrive in the order of their changes: no follower sees the pointers of an earlier epoch.
        keys.set(CLAIM_KEY, encode(&claim));
    }

    fn read_members(&mut self, library: &Chitchat) {
        let mut state = self.node.state();
        for (id, keys) in library.node_states() {
            state.known.insert(node_of(id));
            state.left.extend(keys.get(LEFT_KEY).and_then(decode::<Vec<NodeId>>).unwrap_or_default());
        }

        // The library's timeout is fixed, so what a slower pace adds to it is waited out here.
        let now = Instant::now();
        let grace = self.node.timeout.mul_f64(self.node.context.timers.stretch() - 1.0);
        self.last_live.retain(|_, at| now - *at < grace);
        self.last_live.extend(library.live_nodes().map(|id| (node_of(id), now)));
        state.live = self.last_live.keys().copied().filter(|node| !state.left.contains(node)).collect();
        state.live.remove(&self.node.context.local());
    }

    /// Follows the highest claim, and notices when its node has died or resigned.
    fn read_leader(&mut self, library: &Chitchat) {
        let node = self.node.clone();
        let claims = library.node_states().values().filter_map(|keys| Some((claim_of(keys)?, keys)));
        let Some((Claim { epoch, stage }, keys)) = claims.max_by_key(|(claim, _)| claim.epoch) else {
            return self.miss_leader();
        };

        let own_epoch = node.own_epoch();
        let Ok(state) = node.enter(epoch) else { return self.miss_leader() };
        let can_split = 2 * node.write_quorum <= state.members();
        if let Some(yields) = own_epoch.filter(|own| *own < epoch && stage == Stage::Leading && can_split) {
            node.context.observer.observe(StoreEvent::RivalAggregators { stays: epoch, yields });
        }

        let is_held = stage != Stage::Resigned && library.live_nodes().any(|id| id == keys.chitchat_id());
        let follows = stage == Stage::Leading && epoch.node != node.context.local();
        if is_held && follows {
            node.context.publish_leader(&node.leader, epoch);
        }
        drop(state);

        if follows {
            self.follow(epoch, keys);
        }
        if is_held {
            self.missing_since = None;
            node.state().vacant_since = None;
        } else {
            self.miss_leader();
        }
    }

    fn miss_leader(&mut self) {
        let Node { context, timeout, leader, .. } = &*self.node;
        let epoch = *leader.borrow();
        let silence = *timeout + self.missing_since.get_or_insert_with(Instant::now).elapsed();
        // The library's timeout is fixed, so an adaptive one is waited out here.
        let scale = context.timers.election_scale(*timeout, epoch.map(|epoch| epoch.node));

        let mut state = self.node.state();
        let waited = silence.min(state.listening_since.elapsed());
        if state.vacant_since.is_none() && waited.div_duration_f64(*timeout) >= scale {
            state.vacant_since = Some(Instant::now());
            // The library does not tell when the last heartbeat arrived.
            context.observer.observe(StoreEvent::Suspected {
                epoch,
                silence_ns: None,
                connection_closed: false,
            });
            if let Some(epoch) = epoch {
                context.timers.suspect(epoch.node, silence);
            }
        }
    }

    /// Starts to fetch the checkpoints to which the leader's `keys` newly point.
    fn follow(&mut self, epoch: Epoch, keys: &NodeState) {
        let before = self.followed.replace((epoch, keys.max_version()));
        if before == self.followed {
            return;
        }
        let seen_version =
            before.filter(|(followed, _)| *followed == epoch).map_or(0, |(_, version)| version);

        let mut state = self.node.state();
        state.wanted.clear();
        for (_, entry) in keys.iter_prefix(POINTER_PREFIX) {
            let Some(pointer) = decode::<Pointer>(&entry.value) else { continue };
            state.wanted.insert(pointer.id());
            if entry.version > seen_version {
                self.node.context.spawn(self.node.clone().adopt(epoch, pointer));
            }
        }
    }
}

impl Node {
    /// Gets a checkpoint and retains it, unless the leader of `epoch` drops it or is replaced first.
    async fn adopt(self: Arc<Self>, epoch: Epoch, pointer: Pointer) {
        let id = pointer.id();
        let is_wanted = || self.state().wanted.contains(&id);
        let adopting = async {
            while is_wanted() {
                let checkpoint = match &pointer {
                    Pointer::Record(record) => {
                        let writer = (id.epoch == epoch).then_some(epoch.node);
                        let blob = self.context.receive(record, writer, || self.reachable(), is_wanted).await;
                        blob.ok().map(|blob| Checkpoint::of_record(record.clone(), blob))
                    }
                    Pointer::Id(_) => {
                        self.context.read_from(epoch.node, Query::Named(id)).await.ok().flatten()
                    }
                };
                if let Some(checkpoint) = checkpoint
                    && let Ok(mut state) = self.enter(epoch)
                {
                    state.store(&checkpoint);
                    state.retained.acknowledge(id);
                    // No write waits for this copy, but it may be the only one after a disaster.
                    return self.context.blobs().flush_soon();
                }
                sleep(self.timeout).await;
            }
        };
        self.unless(|state| state.promised != epoch, adopting).await;
    }
}
