//! The state of the simulated network: which nodes can reach each other, which connections are open, and when
//! a message arrives. This module only computes; the parent module does the waiting and the delivery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use super::lock;
use super::tamper::Tamper;
use crate::checkpoint::NodeId;
use crate::net::transport::route::{Bottleneck, Capacity, LinkModel, Queue, Route};
use crate::net::transport::{Falsify, IdleTimeouts, Lane};
use crate::support::hash::FastMap;

/// Size of a simulated packet, in bytes. Messages are divided into packets of this size to simulate loss and
/// to estimate datagram counts.
pub const PACKET_BYTES: u64 = 1200;

/// Maximum number of retransmissions per message. Because of this limit, a message still arrives, very late,
/// if the link loses every packet.
const MAX_RETRANSMISSIONS: u32 = 64;

/// How long a sender still counts as sharing a bottleneck's buffer after its last message has passed. On a
/// real link, concurrent messages are interleaved and share the buffer until all have finished. The
/// simulation sends them one after another, so without this delay it would count too few senders.
const FLOW_LINGER: Duration = Duration::from_secs(1);

/// QUIC's initial congestion window (RFC 9002, section 7.2).
const INITIAL_WINDOW_BYTES: u64 = 10 * PACKET_BYTES;

/// Faults that affect the messages sent by one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeFaults {
    /// Packet loss by destination, from 0 to 1. At 1, messages are dropped instead of retransmitted.
    pub losses: BTreeMap<NodeId, f64>,
    /// Additional one-way delay.
    pub delay: Duration,
    /// Probability that a bit of a frame flips.
    pub corruption: f64,
}

/// The properties of every link of the network.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkSpec {
    /// One-way delay.
    pub delay: Duration,
    /// Upper bound of a uniformly distributed additional delay.
    pub jitter: Duration,
    /// Probability that a packet is lost, from 0 to 1.
    pub loss: f64,
    /// Probability that a request reaches its handler twice, from 0 to 1. The second answer is discarded.
    pub duplication: f64,
    /// Bandwidth of each node in each direction, summed over all its links. `None` is unlimited.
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
    /// Returns the delay that one loss adds to a packet: the longest round trip plus QUIC's maximum
    /// acknowledgement delay of 25 ms.
    #[must_use]
    pub fn retransmission_timeout(&self) -> Duration {
        (self.delay + self.jitter) * 2 + Duration::from_millis(25)
    }

    fn handshake(&self) -> Duration {
        self.delay * 3
    }
}

/// A pair of nodes, the lower id first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Pair(NodeId, NodeId);

impl Pair {
    pub(super) fn new(a: NodeId, b: NodeId) -> Self {
        Self(a.min(b), a.max(b))
    }
}

#[derive(Debug, Default)]
struct Connection {
    /// Whether the connection counts as open. It stays open after one endpoint crashes, until the other
    /// endpoint notices.
    up: bool,
    /// Whether an endpoint has crashed since the connection was opened.
    stale: bool,
    /// Incremented when the connection is lost or replaced.
    generation: u64,
    /// Whether the two nodes could reach each other at the last call of `Model::refresh`.
    reachable: bool,
    /// Requests that wait for a response, in either direction.
    requests: u32,
    /// Whether a request has been open since the two nodes lost contact. Only the first such request starts
    /// the idle timeout.
    is_missed: bool,
    /// Incremented whenever `reachable` changes. A timer that was started with an earlier value is ignored
    /// when it fires.
    epoch: u64,
    /// The bulk bytes sent in each direction since the connection was opened. They determine how far the
    /// congestion window has grown.
    bulk_bytes: [u64; 2],
}

/// A timer that opens a connection when its handshake completes, or closes it when its idle timeout expires.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    pair: Pair,
    epoch: u64,
}

/// The sender and the receiver of a message.
type Flow = (NodeId, NodeId);

/// The path and timing of one message, computed when the message is sent.
#[derive(Debug)]
pub(super) struct Departure {
    /// When the last byte arrives, unless the message has to queue at one of the remaining `bottlenecks`.
    pub(super) arrives: Instant,
    /// When the first byte reaches the remaining `bottlenecks`, having already passed the sender's own link.
    pub(super) first_arrives: Instant,
    pub(super) bottlenecks: Vec<Bottleneck>,
    /// The bytes that pass each bottleneck, including retransmissions after a buffer overflowed.
    pub(super) link_bytes: u64,
    pub(super) relays: Vec<NodeId>,
    pub(super) lost_packets: u64,
}

/// How much of a bottleneck's capacity is already reserved by queued control and bulk messages; see
/// [`Capacity::pass`].
#[derive(Debug, Default)]
struct Busy {
    control: u64,
    bulk: u64,
    /// For each sender and receiver, when their last bulk message passed this bottleneck. Used to count the
    /// senders that share the buffer, so it stays empty if the buffer is unlimited.
    flows: BTreeMap<Flow, Instant>,
    /// No entry of `flows` is earlier than this, so that most messages need not search them for expired ones.
    earliest_flow: Option<Instant>,
}

/// The queues at all bottlenecks. Two networks of the same nodes, such as the two planes, can share these
/// queues so that they compete for bandwidth.
#[derive(Debug, Default)]
pub(super) struct Interfaces {
    /// The time of the first message. Bandwidth traces are replayed from this time.
    start: Option<Instant>,
    queues: BTreeMap<Queue, Busy>,
}

/// Which connections a change to the network may affect: those of one node, or all of them.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    Of(NodeId),
    All,
}

/// Timers that the caller must start, grouped by the time after which they fire.
pub(super) type Timers = BTreeMap<Duration, Vec<Timer>>;

#[derive(Debug)]
pub(super) struct Model {
    seed: u64,
    pub(super) link: LinkSpec,
    /// A model of the route between each pair of nodes. If it is set, its bottlenecks replace the bandwidth
    /// of `link`, and its delay and loss are added to those of `link`.
    pub(super) routes: Option<Arc<dyn LinkModel>>,
    /// Nodes whose bandwidth differs from that of `link`, in bytes per second.
    pub(super) bandwidths: BTreeMap<NodeId, u64>,
    /// The keep-alive and idle timers of the connections. Set only if the network imitates QUIC's overhead
    /// and timing.
    pub(super) quic: Option<IdleTimeouts>,
    /// For each node, an extra one-way delay on all of its links.
    pub(super) distances: BTreeMap<NodeId, Duration>,
    /// The known nodes, and whether each is up.
    nodes: BTreeMap<NodeId, bool>,
    cuts: BTreeSet<Pair>,
    paused: BTreeSet<NodeId>,
    /// Nodes whose outgoing messages are all dropped. `receive_omissions` is the same for incoming messages.
    send_omissions: BTreeSet<NodeId>,
    receive_omissions: BTreeSet<NodeId>,
    /// Probability that a bit of a frame flips in transit.
    pub(super) corruption: f64,
    pub(super) falsified: BTreeMap<NodeId, (f64, Falsify)>,
    faults: BTreeMap<NodeId, NodeFaults>,
    connections: FastMap<Pair, Connection>,
    /// Pairs whose connection was opened or lost since the last call of [`Model::take_changed`].
    changed: BTreeSet<Pair>,
    interfaces: Arc<Mutex<Interfaces>>,
    rng: FastMap<(NodeId, NodeId), ChaCha8Rng>,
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
            routes: None,
            bandwidths: BTreeMap::new(),
            quic: None,
            distances: BTreeMap::new(),
            nodes: nodes.into_iter().map(|node| (node, false)).collect(),
            cuts: BTreeSet::new(),
            paused: BTreeSet::new(),
            send_omissions: BTreeSet::new(),
            receive_omissions: BTreeSet::new(),
            corruption: 0.0,
            falsified: BTreeMap::new(),
            faults: BTreeMap::new(),
            connections: FastMap::default(),
            changed: BTreeSet::new(),
            interfaces,
            rng: FastMap::default(),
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

    /// Returns whether a fault drops all messages from `from` to `to`.
    fn omits(&self, from: NodeId, to: NodeId) -> bool {
        self.send_omissions.contains(&from)
            || self.receive_omissions.contains(&to)
            || self.lost_share(from, to) >= 1.0
    }

    /// Returns the injected packet loss from `from` to `to`.
    fn lost_share(&self, from: NodeId, to: NodeId) -> f64 {
        self.faults.get(&from).and_then(|of| of.losses.get(&to)).copied().unwrap_or_default()
    }

    pub(super) fn set_faults(&mut self, node: NodeId, faults: NodeFaults) {
        self.faults.insert(node, faults);
    }

    /// Returns whether messages get through in both directions, so that neither endpoint closes the
    /// connection.
    fn connected_both_ways(&self, pair: Pair) -> bool {
        self.reachable(pair) && !self.omits(pair.0, pair.1) && !self.omits(pair.1, pair.0)
    }

    /// Whether messages of `from` reach `to` now: the connection is open, both nodes are alive and reach each
    /// other, and neither has an omission fault.
    pub(super) fn carries(&self, from: NodeId, to: NodeId) -> bool {
        let pair = Pair::new(from, to);
        let open = self.connections.get(&pair).filter(|connection| connection.up && !connection.stale);
        open.is_some_and(|open| open.reachable || (self.reachable(pair) && !self.omits(from, to)))
    }

    /// Decides randomly whether and how to corrupt a frame. Consumes no random numbers if no corruption is
    /// configured, so that the random sequence of such runs is unaffected.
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

    /// Returns the generation number of the connection between `pair`, or `None` if it is not open. The
    /// number changes when the connection is lost or replaced.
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

    /// Closes the connections of `node`. Only reachable peers notice.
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

    /// Ends the connection of `pair` before its idle timeout, if its link is down.
    pub(super) fn disconnect(&mut self, pair: Pair) {
        if let Some(connection) = self.connections.get_mut(&pair).filter(|it| it.up && !it.reachable) {
            connection.lose();
            self.changed.insert(pair);
        }
    }

    /// Returns, for each node, the peers whose connection changed since the last call, and whether each is
    /// connected now.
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
            if self.connections.entry(pair).or_default().reachable == reachable {
                continue;
            }
            let handshake = self.link.handshake() + self.route(pair.0, pair.1).delay * 3;
            let connection = self.connections.entry(pair).or_default();
            connection.is_missed = connection.requests > 0;
            connection.reachable = reachable;
            connection.epoch += 1;
            let timer = Timer { pair, epoch: connection.epoch };
            if reachable && (!connection.up || connection.stale) {
                timers.entry(handshake).or_default().push(timer);
            } else if !reachable && connection.up {
                let quiet = self.quic.filter(|_| !connection.is_missed).map(|quic| quic.quiet_timeout());
                timers.entry(quiet.unwrap_or(idle_timeout)).or_default().push(timer);
            }
        }
        timers
    }

    /// Applies an expired timer: opens the connection after a handshake, or closes it after the idle timeout.
    /// Ignores the timer if reachability has changed since it was started.
    pub(super) fn fire(&mut self, timer: Timer) {
        let Some(connection) = self.connections.get_mut(&timer.pair) else { return };
        if connection.epoch != timer.epoch {
            return;
        }
        connection.lose();
        connection.up = connection.reachable;
        self.changed.insert(timer.pair);
    }

    /// Records that a request between `pair` awaits its response. If the link is down and this is the first
    /// request during the outage, returns the idle timer that the caller must start.
    pub(super) fn open_request(&mut self, pair: Pair) -> Option<Timer> {
        let connection = self.connections.get_mut(&pair)?;
        connection.requests += 1;
        let is_first = !connection.reachable && !std::mem::replace(&mut connection.is_missed, true);
        is_first.then_some(Timer { pair, epoch: connection.epoch })
    }

    pub(super) fn close_request(&mut self, pair: Pair) {
        self.connections.entry(pair).and_modify(|connection| connection.requests -= 1);
    }

    pub(super) fn route(&self, from: NodeId, to: NodeId) -> Route {
        if let Some(routes) = &self.routes {
            return routes.link(from, to);
        }
        let at = |queue, node| {
            let bytes_per_s = self.bandwidths.get(&node).copied().or(self.link.bandwidth_bytes_per_s)?;
            Some(Bottleneck::new(queue, Capacity::Rate { bytes_per_s }))
        };
        let bottlenecks = [at(Queue::Uplink(from), from), at(Queue::Downlink(to), to)];
        Route { bottlenecks: bottlenecks.into_iter().flatten().collect(), ..Route::default() }
    }

    fn delay(&self, from: NodeId, to: NodeId) -> Duration {
        let distance = |node| self.distances.get(&node).copied().unwrap_or_default();
        let fault = self.faults.get(&from).map(|faults| faults.delay).unwrap_or_default();
        self.link.delay + distance(from) + distance(to) + fault
    }

    /// Round-trip time of a small message on an idle link.
    pub(super) fn round_trip(&self, a: NodeId, b: NodeId) -> Duration {
        let distance = self.routes.as_ref().map(|routes| routes.link(a, b).delay).unwrap_or_default();
        self.delay(a, b) + self.delay(b, a) + distance * 2 + self.link.jitter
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
        let Route { delay: distance, loss: route_loss, mut bottlenecks, relays } = self.route(from, to);
        let delay = self.delay(from, to) + distance;

        let is_congestion_controlled = self.quic.is_some() && lane == Lane::Bulk;
        let overflow = match is_congestion_controlled {
            true => lock(&self.interfaces).overflow_loss(&bottlenecks, (from, to), delay * 2, now),
            false => 0.0,
        };
        let dropped_bytes = (bytes as f64 * overflow / (1.0 - overflow)) as u64;
        let link_bytes = bytes + dropped_bytes;

        let passage = match bottlenecks.first().map(|first| first.queue) {
            None | Some(Queue::Downlink(_)) => Passage { first_byte: now, last_byte: now },
            Some(_) => lock(&self.interfaces).pass(&bottlenecks.remove(0), (from, to), lane, now, link_bytes),
        };
        let mut leaves = passage.last_byte;

        let loss = 1.0 - (1.0 - loss) * (1.0 - self.lost_share(from, to).min(1.0)) * (1.0 - route_loss);
        if is_congestion_controlled {
            let connection = self.connections.entry(Pair::new(from, to)).or_default();
            let slow_start = delay * 2 * connection.slow_start_round_trips(from < to, bytes);
            leaves = leaves.max(now + slow_start.max(congested_time(bytes, delay * 2, loss)));
        }

        let retransmission = self.link.retransmission_timeout() + distance * 2;
        let rng = self.rng(from, to);
        let share = rng.random::<f64>();
        let jitter = if jitter.is_zero() { jitter } else { jitter.mul_f64(share) };

        // Treat a control message as one packet, so that its exact size does not affect the random losses.
        let mut missing = if lane == Lane::Control { 1 } else { bytes.div_ceil(PACKET_BYTES) };
        let mut arrives = leaves + delay + jitter;
        let first_arrives = passage.first_byte + delay + jitter;
        let mut lost_packets = dropped_bytes / PACKET_BYTES;
        for _ in 0..if loss > 0.0 { MAX_RETRANSMISSIONS } else { 0 } {
            missing = (0..missing).map(|_| u64::from(rng.random::<f64>() < loss)).sum();
            if missing == 0 {
                break;
            }
            lost_packets += missing;
            arrives += retransmission;
        }

        Departure { arrives, first_arrives, bottlenecks, link_bytes, relays, lost_packets }
    }

    /// Decides randomly whether a request is delivered twice.
    pub(super) fn duplicates(&mut self, from: NodeId, to: NodeId) -> bool {
        let duplication = self.link.duplication;
        duplication > 0.0 && self.rng(from, to).random::<f64>() < duplication
    }

    pub(super) fn rng(&mut self, from: NodeId, to: NodeId) -> &mut ChaCha8Rng {
        let seed = self.seed;
        self.rng.entry((from, to)).or_insert_with(|| rng(seed, from, to))
    }
}

/// The times at which a message has passed a bottleneck.
pub(super) struct Passage {
    first_byte: Instant,
    pub(super) last_byte: Instant,
}

impl Interfaces {
    /// Queues a message at the bottleneck `at`. `ready` is the time at which its first byte arrives there.
    /// Control messages overtake bulk data. Calls must be made in ascending order of `ready`.
    pub(super) fn pass(
        &mut self,
        at: &Bottleneck,
        flow: Flow,
        lane: Lane,
        ready: Instant,
        bytes: u64,
    ) -> Passage {
        let start = *self.start.get_or_insert(ready);
        let ready = ready.saturating_duration_since(start);
        let bytes = bytes as f64 * at.transmissions;
        let busy = self.queues.entry(at.queue).or_default();
        let behind_bulk = at.capacity.pass(&mut busy.bulk, ready, bytes);
        let (first, last) = match lane {
            Lane::Control => at.capacity.pass(&mut busy.control, ready, bytes),
            Lane::Bulk => behind_bulk,
        };
        if lane == Lane::Bulk && at.buffer_bytes.is_some() {
            busy.flows.insert(flow, start + last);
            busy.earliest_flow = busy.earliest_flow.into_iter().chain([start + last]).min();
        }
        Passage { first_byte: start + first, last_byte: start + last }
    }

    /// Returns when the last queued message passes. Valid only for bottlenecks with a constant rate.
    pub(super) fn drained_at(&self) -> Option<Instant> {
        Some(self.start? + Duration::from_nanos(self.queues.values().map(|busy| busy.bulk).max()?))
    }

    /// Returns the fraction of the packets of `flow` that are dropped because a buffer on `route` overflows.
    /// Only the bottleneck with the highest loss counts.
    fn overflow_loss(&mut self, route: &[Bottleneck], flow: Flow, round_trip: Duration, now: Instant) -> f64 {
        let loss = |at: &Bottleneck| {
            let Busy { flows, earliest_flow, .. } = self.queues.entry(at.queue).or_default();
            if earliest_flow.is_some_and(|until| until + FLOW_LINGER <= now) {
                flows.retain(|_, until| *until + FLOW_LINGER > now);
                *earliest_flow = flows.values().min().copied();
            }
            at.overflow_loss(flows.len() + usize::from(!flows.contains_key(&flow)), round_trip)
        };
        route.iter().map(loss).fold(0.0, f64::max)
    }
}

/// Returns the time to send `bytes` on a lossy path, where congestion control limits the rate. Uses the TCP
/// throughput formula of Mathis et al. (1997).
fn congested_time(bytes: u64, round_trip: Duration, loss: f64) -> Duration {
    let packets_per_round_trip = 1.22 / loss.sqrt();
    round_trip.mul_f64((bytes / PACKET_BYTES) as f64 / packets_per_round_trip)
}

impl Connection {
    /// Returns how many extra round trips it takes to send `bytes` because the congestion window is still
    /// small. This models slow start, in which the window grows by every byte sent and so doubles in each
    /// round trip.
    fn slow_start_round_trips(&mut self, from_lower_id: bool, bytes: u64) -> u32 {
        let sent = &mut self.bulk_bytes[usize::from(from_lower_id)];
        let window = INITIAL_WINDOW_BYTES + *sent;
        *sent += bytes;
        bytes.div_ceil(window).max(1).ilog2()
    }

    fn lose(&mut self) {
        self.bulk_bytes = [0; 2];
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
