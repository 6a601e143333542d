//! The state of the simulated network: which nodes can reach each other, which connections are open, and the
//! conditions between them. This module only computes; the parent module does the waiting and the delivery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use support::NodeId;
use support::hash::FastMap;

use super::driver::Driver;
use super::overhead::MAX_ACK_DELAY;
use super::packets::{Conditions, LinkId, Senders};
use super::tamper::Tamper;
use crate::quic::{SOCKET_BUFFER_BYTES, buffer_share};
use crate::route::{Bottleneck, Capacity, LinkModel, Queue, Route};
use crate::{Falsify, IdleTimeouts};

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
    pub(super) fn retransmission_timeout(&self) -> Duration {
        (self.delay + self.jitter) * 2 + MAX_ACK_DELAY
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
}

/// A timer that opens a connection when its handshake completes, or closes it when its idle timeout expires.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    pair: Pair,
    epoch: u64,
}

/// One direction between two nodes in the packet simulation.
#[derive(Debug, Clone)]
pub(super) struct Direction {
    pub(super) link: LinkId,
    pub(super) relays: Vec<NodeId>,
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
    driver: Driver,
    /// By sender and receiver. Both directions of a pair are added with its first message.
    directions: FastMap<(NodeId, NodeId), Direction>,
    rng: FastMap<(NodeId, NodeId), ChaCha8Rng>,
}

impl Model {
    pub(super) fn new(
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        driver: Driver,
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
            driver,
            directions: FastMap::default(),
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
        self.update_paths(Scope::Of(node));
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

        if let Some(Direction { link, .. }) = self.directions.get(&(timer.pair.0, timer.pair.1)) {
            self.driver.with(|packets| {
                packets.reconnect(*link);
                packets.reconnect(link.reverse());
            });
        }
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

    /// The smoothed round-trip time of small messages.
    pub(super) fn round_trip(&self, a: NodeId, b: NodeId) -> Duration {
        if let Some(direction) = self.directions.get(&(a, b)) {
            return self.driver.with(|packets| packets.round_trip(direction.link));
        }
        self.propagation(a, b) + self.link.jitter
    }

    /// The round-trip time without queues and jitter.
    pub(super) fn propagation(&self, a: NodeId, b: NodeId) -> Duration {
        let distance = self.routes.as_ref().map(|routes| routes.link(a, b).delay).unwrap_or_default();
        self.delay(a, b) + self.delay(b, a) + distance * 2
    }

    pub(super) fn direction(&mut self, from: NodeId, to: NodeId) -> Direction {
        if let Some(direction) = self.directions.get(&(from, to)) {
            return direction.clone();
        }

        let pair = Pair::new(from, to);
        let seed = rng(!self.seed, pair.0, pair.1).random();
        let link = self.driver.with(|packets| packets.add_links(seed));
        self.update_path(pair.0, pair.1, link);
        self.update_path(pair.1, pair.0, link.reverse());
        self.directions[&(from, to)].clone()
    }

    /// Passes changed delays, losses and bandwidths on to the packet simulation.
    pub(super) fn update_paths(&mut self, scope: Scope) {
        for Pair(a, b) in self.pairs(scope) {
            if let Some(&Direction { link, .. }) = self.directions.get(&(a, b)) {
                self.update_path(a, b, link);
                self.update_path(b, a, link.reverse());
            }
        }
    }

    fn update_path(&mut self, from: NodeId, to: NodeId, link: LinkId) {
        let route = self.route(from, to);
        // Total loss is an omission, during which messages are held back instead of being retransmitted.
        let injected = Some(self.lost_share(from, to)).filter(|share| *share < 1.0).unwrap_or_default();
        let path = Conditions {
            delay_ns: (self.delay(from, to) + route.delay).as_nanos() as u64,
            jitter_ns: self.link.jitter.as_nanos() as u64,
            loss: 1.0 - (1.0 - self.link.loss) * (1.0 - injected) * (1.0 - route.loss),
            bottlenecks: route.bottlenecks,
            senders: self.senders(),
        };

        self.driver.with(|packets| packets.set_path(link, path));
        self.directions.insert((from, to), Direction { link, relays: route.relays });
    }

    fn senders(&self) -> Senders {
        if self.quic.is_none() {
            return Senders::Ideal;
        }
        Senders::Quic { buffer_share_bytes: buffer_share(SOCKET_BUFFER_BYTES, self.nodes.len() - 1) }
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
