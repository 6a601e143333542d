//! The model of the simulated network: reachability, connections, and arrival times. Pure functions of events
//! and time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use super::lock;
use super::tamper::Tamper;
use crate::checkpoint::NodeId;
use crate::transport::{Falsify, Lane};

/// Bytes per packet, for loss and for estimated datagram counts.
pub const PACKET_BYTES: u64 = 1200;

/// Most retransmissions of one message; with a loss of 1 a message arrives very late instead of never.
const MAX_RETRANSMISSIONS: u32 = 64;

/// What is wrong with the messages that one node sends.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeFaults {
    /// Share of the packets to each of these nodes that is lost; 1 loses them for good.
    pub losses: BTreeMap<NodeId, f64>,
    /// Added to the delay.
    pub delay: Duration,
    /// Probability that a bit of a frame flips.
    pub corruption: f64,
}

/// The properties of every link of the network.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkSpec {
    /// One-way delay.
    pub delay: Duration,
    /// Added to the delay, uniformly between zero and this.
    pub jitter: Duration,
    /// Probability that a packet is lost, from 0 to 1.
    pub loss: f64,
    /// Probability that a request reaches its handler twice, from 0 to 1. The second answer is discarded.
    pub duplication: f64,
    /// Bytes that a node can send per second, and as many that it can receive, over all its links. `None` is unlimited.
    pub bandwidth_bytes_per_s: Option<u64>,
}

impl Default for LinkSpec {
    /// A delay of one millisecond, without jitter, loss, duplication or bandwidth limit.
    fn default() -> Self {
        Self {
            delay: Duration::from_millis(1),
            jitter: Duration::ZERO,
            loss: 0.0,
            duplication: 0.0,
            bandwidth_bytes_per_s: None,
        }
    }
}

impl LinkSpec {
    /// The delay that one loss adds to a packet: the longest round trip, and 25 ms for which QUIC may delay
    /// an acknowledgement.
    #[must_use]
    pub fn retransmission_timeout(&self) -> Duration {
        (self.delay + self.jitter) * 2 + Duration::from_millis(25)
    }

    fn handshake(&self) -> Duration {
        self.delay * 3
    }
}

/// A pair of nodes, the lower id first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pair(NodeId, NodeId);

impl Pair {
    pub(super) fn new(a: NodeId, b: NodeId) -> Self {
        Self(a.min(b), a.max(b))
    }
}

#[derive(Debug, Default)]
struct Connection {
    /// Whether both endpoints that are alive consider the connection open.
    up: bool,
    /// Whether an endpoint has crashed since then.
    stale: bool,
    /// Incremented when the connection is lost or replaced.
    generation: u64,
    /// Whether both endpoints reached each other at the last refresh.
    reachable: bool,
    /// Incremented at each change of reachability. It invalidates earlier timers.
    epoch: u64,
}

/// A pending change of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    pair: Pair,
    epoch: u64,
}

/// How the network delivers a message.
#[derive(Debug)]
pub(super) struct Departure {
    /// When the last byte arrives.
    pub(super) arrives: Instant,
    /// If the receiver's interface has a rate: when the first byte arrives there, and how long all of them take.
    pub(super) ingress: Option<(Instant, Duration)>,
    pub(super) lost_packets: u64,
}

/// When one direction of a node's interface becomes free, by lane.
#[derive(Debug, Clone, Copy)]
struct Busy {
    control: Instant,
    bulk: Instant,
}

/// The interfaces of all nodes. Networks of the same nodes may share them.
#[derive(Debug, Default)]
pub(super) struct Interfaces {
    /// Bytes per second of nodes that differ from the link's.
    pub(super) rates: BTreeMap<NodeId, u64>,
    /// Whether all nodes share one medium, in which one sends at a time.
    pub(super) shared: bool,
    egress: BTreeMap<NodeId, Busy>,
    ingress: BTreeMap<NodeId, Busy>,
}

/// Which pairs of nodes a change may connect or separate.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    Of(NodeId),
    All,
}

/// Timers to start, by their delay.
pub(super) type Timers = BTreeMap<Duration, Vec<Timer>>;

#[derive(Debug)]
pub(super) struct Model {
    seed: u64,
    pub(super) link: LinkSpec,
    /// Added to the delay of every link of a node, one way.
    pub(super) distances: BTreeMap<NodeId, Duration>,
    /// The known nodes, and whether each is up.
    nodes: BTreeMap<NodeId, bool>,
    cuts: BTreeSet<Pair>,
    paused: BTreeSet<NodeId>,
    /// Nodes whose messages are all lost, and nodes that receive nothing.
    send_omissions: BTreeSet<NodeId>,
    receive_omissions: BTreeSet<NodeId>,
    /// Probability that a bit of a frame flips in transit, and that a Byzantine node falsifies a frame.
    pub(super) corruption: f64,
    pub(super) falsified: BTreeMap<NodeId, (f64, Falsify)>,
    faults: BTreeMap<NodeId, NodeFaults>,
    connections: BTreeMap<Pair, Connection>,
    /// Pairs whose connection came or went since they were last [taken](Model::take_changed).
    changed: BTreeSet<Pair>,
    interfaces: Arc<Mutex<Interfaces>>,
    rng: BTreeMap<(NodeId, NodeId), ChaCha8Rng>,
}

impl Model {
    pub(super) fn new(
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        interfaces: Arc<Mutex<Interfaces>>,
    ) -> Self {
        Self {
            seed,
            link,
            distances: BTreeMap::new(),
            nodes: nodes.into_iter().map(|node| (node, false)).collect(),
            cuts: BTreeSet::new(),
            paused: BTreeSet::new(),
            send_omissions: BTreeSet::new(),
            receive_omissions: BTreeSet::new(),
            corruption: 0.0,
            falsified: BTreeMap::new(),
            faults: BTreeMap::new(),
            connections: BTreeMap::new(),
            changed: BTreeSet::new(),
            interfaces,
            rng: BTreeMap::new(),
        }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    fn pairs(&self, scope: Scope) -> Vec<Pair> {
        let of = |a: NodeId| self.nodes().filter(move |b| a < *b).map(move |b| Pair(a, b));
        match scope {
            Scope::Of(node) => {
                self.nodes().filter(|peer| *peer != node).map(|peer| Pair::new(node, peer)).collect()
            }
            Scope::All => self.nodes().flat_map(of).collect(),
        }
    }

    fn reachable(&self, pair: Pair) -> bool {
        let up = |node| self.nodes.get(&node).copied().unwrap_or(false);
        let running = |node| up(node) && !self.paused.contains(&node);
        running(pair.0) && running(pair.1) && !self.cuts.contains(&pair)
    }

    /// Whether a fault loses all messages of `from` to `to`.
    fn omits(&self, from: NodeId, to: NodeId) -> bool {
        self.send_omissions.contains(&from)
            || self.receive_omissions.contains(&to)
            || self.lost_share(from, to) >= 1.0
    }

    /// The share of packets that a fault loses.
    fn lost_share(&self, from: NodeId, to: NodeId) -> f64 {
        self.faults.get(&from).and_then(|of| of.losses.get(&to)).copied().unwrap_or_default()
    }

    /// Replaces what is wrong with the messages of `node`.
    pub(super) fn set_faults(&mut self, node: NodeId, faults: NodeFaults) {
        self.faults.insert(node, faults);
    }

    /// Whether both endpoints receive messages of each other, so that neither closes the connection.
    fn connected_both_ways(&self, pair: Pair) -> bool {
        self.reachable(pair) && !self.omits(pair.0, pair.1) && !self.omits(pair.1, pair.0)
    }

    /// Whether messages of `from` reach `to` now: the connection is open, both nodes are alive and reach each
    /// other, and neither has an omission fault.
    pub(super) fn carries(&self, from: NodeId, to: NodeId) -> bool {
        let pair = Pair::new(from, to);
        let whole = |connection: &Connection| connection.up && !connection.stale;
        let open = self.connections.get(&pair).is_some_and(whole);
        open && self.reachable(pair) && !self.omits(from, to)
    }

    /// Draws the corruption of a frame. Draws nothing if no corruption is configured, so that the random
    /// sequence of other runs does not change.
    pub(super) fn draw_corruption(&mut self, from: NodeId, to: NodeId) -> Option<Tamper> {
        let falsified = self.falsified.get(&from).copied();
        let own = self.faults.get(&from).map_or(0.0, |faults| faults.corruption);
        let corruption = self.corruption.max(own);
        let mut happens = |share: f64| share > 0.0 && self.rng(from, to).random::<f64>() < share;
        if let Some((share, falsify)) = falsified
            && happens(share)
        {
            return Some(Tamper::Falsify(falsify));
        }
        happens(corruption).then_some(Tamper::Flip)
    }

    /// The generation of the open connection of `pair`.
    pub(super) fn generation(&self, pair: Pair) -> Option<u64> {
        self.connections.get(&pair).filter(|connection| connection.up).map(|connection| connection.generation)
    }

    /// The peers to which `node` considers itself connected.
    pub(super) fn connected(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes().filter(|peer| self.generation(Pair::new(node, *peer)).is_some()).collect()
    }

    pub(super) fn pause(&mut self, node: NodeId) {
        self.paused.insert(node);
    }

    pub(super) fn resume(&mut self, node: NodeId) {
        self.paused.remove(&node);
    }

    /// Injects omission faults into `node`, or ends them.
    pub(super) fn omit(&mut self, node: NodeId, to_send: bool, to_receive: bool) {
        for (set, omits) in [(&mut self.send_omissions, to_send), (&mut self.receive_omissions, to_receive)] {
            if omits {
                set.insert(node);
            } else {
                set.remove(&node);
            }
        }
    }

    pub(super) fn set_up(&mut self, node: NodeId, up: bool) {
        self.nodes.insert(node, up);
        self.paused.remove(&node);
        if !up {
            for pair in self.pairs(Scope::Of(node)) {
                self.connections.entry(pair).or_default().stale = true;
            }
        }
    }

    /// `node` closes its connections. Only the peers that it reaches notice.
    pub(super) fn leave(&mut self, node: NodeId) {
        self.set_up(node, false);
        for pair in self.pairs(Scope::Of(node)) {
            if let Some(connection) =
                self.connections.get_mut(&pair).filter(|connection| connection.reachable)
            {
                connection.lose();
                self.changed.insert(pair);
            }
        }
    }

    /// Pairs whose connection came or went since the last call: by node, its peers and whether each is connected now.
    pub(super) fn take_changed(&mut self) -> BTreeMap<NodeId, Vec<(NodeId, bool)>> {
        let mut by_node: BTreeMap<NodeId, Vec<(NodeId, bool)>> = BTreeMap::new();
        for pair in std::mem::take(&mut self.changed) {
            let connected = self.generation(pair).is_some();
            by_node.entry(pair.0).or_default().push((pair.1, connected));
            by_node.entry(pair.1).or_default().push((pair.0, connected));
        }
        by_node
    }

    pub(super) fn cut(&mut self, a: NodeId, b: NodeId) {
        self.cuts.insert(Pair::new(a, b));
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        let cuts: Vec<_> =
            self.nodes().filter(|peer| *peer != node).map(|peer| Pair::new(node, peer)).collect();
        self.cuts.extend(cuts);
    }

    pub(super) fn partition(&mut self, groups: &[&[NodeId]]) {
        let group = |node: NodeId| groups.iter().position(|group| group.contains(&node));
        self.cuts =
            self.pairs(Scope::All).into_iter().filter(|pair| group(pair.0) != group(pair.1)).collect();
    }

    pub(super) fn repair(&mut self) {
        self.cuts.clear();
        self.send_omissions.clear();
        self.receive_omissions.clear();
    }

    /// Updates the reachability of the connections in `scope`. Returns the timers to start.
    pub(super) fn refresh(&mut self, scope: Scope, idle_timeout: Duration) -> Timers {
        let mut timers = Timers::new();
        for pair in self.pairs(scope) {
            let reachable = self.connected_both_ways(pair);
            let connection = self.connections.entry(pair).or_default();
            if connection.reachable == reachable {
                continue;
            }
            connection.reachable = reachable;
            connection.epoch += 1;
            let timer = Timer { pair, epoch: connection.epoch };
            if reachable && (!connection.up || connection.stale) {
                timers.entry(self.link.handshake()).or_default().push(timer);
            } else if !reachable && connection.up {
                timers.entry(idle_timeout).or_default().push(timer);
            }
        }
        timers
    }

    /// Handles a timer: a handshake is complete, or the idle timeout has expired.
    pub(super) fn fire(&mut self, timer: Timer) {
        let Some(connection) = self.connections.get_mut(&timer.pair) else { return };
        if connection.epoch != timer.epoch {
            return;
        }
        connection.lose();
        connection.up = connection.reachable;
        self.changed.insert(timer.pair);
    }

    fn delay(&self, from: NodeId, to: NodeId) -> Duration {
        let distance = |node| self.distances.get(&node).copied().unwrap_or_default();
        let fault = self.faults.get(&from).map(|faults| faults.delay).unwrap_or_default();
        self.link.delay + distance(from) + distance(to) + fault
    }

    /// Round-trip time of a small message on an idle link.
    pub(super) fn round_trip(&self, a: NodeId, b: NodeId) -> Duration {
        self.delay(a, b) + self.delay(b, a) + self.link.jitter
    }

    pub(super) fn send(
        &mut self,
        from: NodeId,
        to: NodeId,
        lane: Lane,
        bytes: u64,
        now: Instant,
    ) -> Departure {
        let LinkSpec { jitter, loss, .. } = self.link;
        let delay = self.delay(from, to);
        let (leaves, takes) = self.occupy(from, lane, bytes, now);
        let receiving = self.receiving(to, bytes);
        let loss = 1.0 - (1.0 - loss) * (1.0 - self.lost_share(from, to).min(1.0));
        let retransmission = self.link.retransmission_timeout();
        let rng = self.rng(from, to);
        let jitter = jitter.mul_f64(rng.random::<f64>());
        // A control message is lost as a whole, so that its exact size has no effect: the size of chitchat
        // messages is not seeded.
        let mut missing = if lane == Lane::Control { 1 } else { bytes.div_ceil(PACKET_BYTES) };
        let mut arrives = leaves + delay + jitter;
        let ingress = receiving.map(|receiving| (arrives - takes, receiving));
        let mut lost_packets = 0;
        for _ in 0..MAX_RETRANSMISSIONS {
            missing = (0..missing).map(|_| u64::from(loss > 0.0 && rng.random::<f64>() < loss)).sum();
            if missing == 0 {
                break;
            }
            lost_packets += missing;
            arrives += retransmission;
        }
        Departure { arrives, ingress, lost_packets }
    }

    /// Draws whether a request is delivered twice.
    pub(super) fn duplicates(&mut self, from: NodeId, to: NodeId) -> bool {
        let duplication = self.link.duplication;
        duplication > 0.0 && self.rng(from, to).random::<f64>() < duplication
    }

    pub(super) fn rng(&mut self, from: NodeId, to: NodeId) -> &mut ChaCha8Rng {
        let seed = self.seed;
        self.rng.entry((from, to)).or_insert_with(|| rng(seed, from, to))
    }

    /// Occupies the interface of `from`. Returns when the last byte has left, and how long all of them took.
    fn occupy(&self, from: NodeId, lane: Lane, bytes: u64, now: Instant) -> (Instant, Duration) {
        let mut interfaces = lock(&self.interfaces);
        let takes = interfaces.takes(from, bytes, self.link.bandwidth_bytes_per_s);
        let Some(takes) = takes else { return (now, Duration::ZERO) };
        let medium = if interfaces.shared { NodeId(0) } else { from };
        (pass(&mut interfaces.egress, medium, lane, now, takes), takes)
    }

    /// How long the interface of `to` takes to receive so many bytes, if it has a rate. A shared medium has carried them already.
    fn receiving(&self, to: NodeId, bytes: u64) -> Option<Duration> {
        let interfaces = lock(&self.interfaces);
        if interfaces.shared { None } else { interfaces.takes(to, bytes, self.link.bandwidth_bytes_per_s) }
    }
}

impl Interfaces {
    /// How long `node` takes for so many bytes, if it has a rate: its own or that of the link.
    fn takes(&self, node: NodeId, bytes: u64, of_link: Option<u64>) -> Option<Duration> {
        let rate = self.rates.get(&node).copied().or(of_link)?;
        Some(Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64))
    }

    /// Occupies the interface of `to` with a message that takes so long and begins to arrive at `first`. Returns when it has
    /// passed, if its last byte has arrived by then. Messages are to come in the order in which they begin to arrive.
    pub(super) fn receive(&mut self, to: NodeId, lane: Lane, first: Instant, takes: Duration) -> Instant {
        pass(&mut self.ingress, to, lane, first, takes)
    }
}

/// Passes a message through the interface of `node`, from `begins` on or when it is its turn. Returns when it has passed.
fn pass(
    interfaces: &mut BTreeMap<NodeId, Busy>,
    node: NodeId,
    lane: Lane,
    begins: Instant,
    takes: Duration,
) -> Instant {
    let busy = interfaces.entry(node).or_insert(Busy { control: begins, bulk: begins });
    busy.bulk = busy.bulk.max(begins) + takes;
    match lane {
        Lane::Control => {
            busy.control = busy.control.max(begins) + takes;
            busy.control
        }
        Lane::Bulk => busy.bulk,
    }
}

impl Connection {
    fn lose(&mut self) {
        self.up = false;
        self.stale = false;
        self.generation += 1;
    }
}

/// The random generator of a directed link. Each link has its own, so that traffic on one does not affect
/// another.
fn rng(seed: u64, from: NodeId, to: NodeId) -> ChaCha8Rng {
    let mut hasher = blake3::Hasher::new_derive_key("checkpoint channel network, dice of a link, 1");
    for word in [seed, from.0, to.0] {
        hasher.update(&word.to_be_bytes());
    }
    ChaCha8Rng::from_seed(*hasher.finalize().as_bytes())
}
