//! A simulated in-process network with delay, jitter, loss, duplication, bandwidth limits, partitions, pauses
//! and crashes. It runs on tokio's clock.
//!
//! With a paused clock and one thread, the same seed gives the same run. Each directed link has its own
//! seeded random generator, nothing iterates in hash order, and waiting tasks are woken in order. There is
//! one exception: if two tasks await `connected()` of the same node, `tokio::sync::watch` wakes them in
//! random order.
//!
//! # What is modelled
//! - **Connections** behave as in [`quic`](super::quic): each pair of nodes that can reach each other has
//!   one. If the peer crashes or becomes unreachable, the connection stays listed in `connected` until the
//!   idle timeout expires. Only [`Transport::close`] is noticed immediately. When a node restarts, requests
//!   that were sent to it before the restart fail.
//! - **Loss** affects single packets. As on any reliable stream, a lost packet is sent again, which delays
//!   its message; it is not an error.
//! - **Pauses** stop the messages of a node, not its tasks: messages from and to it are held until it
//!   resumes.
//! - **Duplication** delivers a request to its handler a second time, a little later. The second response is
//!   discarded.
//! - **Reordering** is a result of jitter: messages do not wait for each other.
//! - **Omission** drops all messages that a node sends, or that it should receive. Its connections time out
//!   like those of a silent node.
//! - **Corruption** flips a bit of an encoded frame, which then goes through the codec of [`super::frame`]. A
//!   **Byzantine** node changes a frame before encoding it, so the codec cannot detect the change.
//! - **Bandwidth** limits a node's total send rate and total receive rate, or the bottlenecks of a
//!   [`LinkModel`]. Concurrent transfers share it. Control messages overtake bulk data, unless the network
//!   [imitates QUIC](ChannelNetwork::imitate_quic).
//!
//! # What is not modelled
//! A handshake has no separate packets: it fails or succeeds as a whole after one and a half round trips.
//! Unless [`ChannelNetwork::imitate_quic`] is called, there are no headers, acknowledgements, keep-alives or
//! congestion control, and datagram counts are estimated from frame sizes. Cancelling a request takes effect
//! immediately at both ends, so a message that is in flight is never delivered.

mod driver;
mod model;
mod overhead;
mod packets;
mod progress;
mod queue;
mod tamper;
mod window;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use driver::Driver;
use model::{Direction, Model, Pair, Scope, Timer};
pub use model::{LinkSpec, NodeFaults};
use overhead::{Cost, KeepAlive, LINK_PACKET_BYTES};
use packets::MessageId;
use parking_lot::Mutex;
use progress::Flows;
use support::NodeId;
use support::changes::Changes;
use support::hash::FastMap;
use support::pool::Assembly;
use tamper::Tamper;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::frame::{self, FrameError, Status};
use super::quic::MAX_BULK_MESH;
use super::route::LinkModel;
use super::signer::{Signature, Signer};
use super::traffic::FrameCounters;
use super::{
    Class, DatagramCount, Falsify, Frame, Handler, IdleTimeouts, Lane, Refusal, Traffic, Transport,
    TransportError,
};
use crate::MAX_BODY_BYTES;

/// Default idle timeout, the same as in [`QuicConfig::new`](super::quic::QuicConfig::new).
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The simulated network. Clones share it.
///
/// The network keeps each node's request handler alive until that node closes or crashes.
#[derive(Clone)]
pub struct ChannelNetwork {
    net: Arc<Net>,
}

impl fmt::Debug for ChannelNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelNetwork").field("model", &*self.net.model.lock()).finish_non_exhaustive()
    }
}

struct Net {
    driver: Driver,
    /// The key of the keyed hashes that replace real signatures in simulations; see `Sealer`.
    secret: [u8; 32],
    idle_timeout: Duration,
    max_body_bytes: u64,
    model: Mutex<Model>,
    endpoints: Mutex<FastMap<NodeId, Arc<Endpoint>>>,
    changes: Changes,
    flows: Flows,
    timers: Mutex<JoinSet<()>>,
    /// Number of frames with a flipped bit that the codec rejected. `undetected` counts those it accepted.
    refused: AtomicU64,
    undetected: AtomicU64,
}

/// A node's endpoint on the simulated network. A restarted node gets a new one.
struct Endpoint {
    id: NodeId,
    handler: Mutex<Option<Arc<dyn Handler>>>,
    connected: watch::Sender<Vec<NodeId>>,
    closed: AtomicBool,
    frames: FrameCounters,
    datagrams: Mutex<(DatagramCount, DatagramCount)>,
    kept_alive: Mutex<KeepAlive>,
}

impl ChannelNetwork {
    /// Creates a network for `nodes`, none of which has joined yet. Every link has the properties of `link`.
    #[must_use]
    pub fn new(seed: u64, link: LinkSpec, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self::with_limits(seed, link, nodes, DEFAULT_IDLE_TIMEOUT, MAX_BODY_BYTES)
    }

    /// Like [`ChannelNetwork::new`], with a custom idle timeout and body size limit.
    #[must_use]
    pub fn with_limits(
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        idle_timeout: Duration,
        max_body_bytes: u64,
    ) -> Self {
        Self::over(Driver::default(), seed, link, nodes, (idle_timeout, max_body_bytes))
    }

    /// Creates a second network of the same nodes, for example for the other plane. The two networks share
    /// each node's bandwidth.
    #[must_use]
    pub fn beside(&self, seed: u64, idle_timeout: Duration, max_body_bytes: u64) -> Self {
        let (link, nodes) = {
            let model = self.net.model.lock();
            (model.link, model.nodes().collect::<Vec<_>>())
        };
        let limits = (idle_timeout, max_body_bytes);
        Self::over(self.net.driver.clone(), seed, link, nodes, limits)
    }

    fn over(
        driver: Driver,
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        (idle_timeout, max_body_bytes): (Duration, u64),
    ) -> Self {
        let net = Net {
            driver: driver.clone(),
            secret: blake3::derive_key("simulated signatures", &seed.to_be_bytes()),
            idle_timeout,
            max_body_bytes,
            model: Mutex::new(Model::new(seed, link, nodes, driver)),
            endpoints: Mutex::default(),
            changes: Changes::default(),
            flows: Flows::default(),
            timers: Mutex::default(),
            refused: AtomicU64::new(0),
            undetected: AtomicU64::new(0),
        };
        Self { net: Arc::new(net) }
    }

    /// Starts or restarts `node` and returns its transport. If the id is unknown, it is added to the network.
    /// If the node is already running, it is crashed first. Must be called inside a tokio runtime.
    pub fn join(&self, node: NodeId) -> Arc<dyn Transport> {
        self.crash(node);
        let endpoint = Arc::new(Endpoint {
            id: node,
            handler: Mutex::default(),
            connected: watch::Sender::new(Vec::new()),
            closed: AtomicBool::new(false),
            frames: FrameCounters::default(),
            datagrams: Mutex::default(),
            kept_alive: Mutex::default(),
        });

        self.net.endpoints.lock().insert(node, endpoint.clone());
        self.net.change(Scope::Of(node), |model| model.set_up(node, true));

        // If the node has restarted, its old connections still count as open until the peers notice the
        // crash.
        let connected = self.net.model.lock().connected(node);
        endpoint.connected.send_if_modified(|known| {
            let changed = *known != connected;
            *known = connected;
            changed
        });
        Arc::new(ChannelTransport { net: self.net.clone(), endpoint })
    }

    /// As [`ChannelNetwork::join`], for a node that crashed or closed.
    pub fn restart(&self, node: NodeId) -> Arc<dyn Transport> {
        self.join(node)
    }

    /// Crashes `node`: its transport is closed, and its peers notice only by the idle timeout.
    pub fn crash(&self, node: NodeId) {
        let endpoint = self.net.endpoints.lock().remove(&node);
        if let Some(endpoint) = endpoint {
            endpoint.shut();
            self.net.change(Scope::Of(node), |model| model.set_up(node, false));
        }
    }

    /// Partitions the network by cutting every link between nodes of different groups. Unlisted nodes form an
    /// additional group. Replaces earlier cuts.
    pub fn partition(&self, groups: &[&[NodeId]]) {
        self.net.change(Scope::All, |model| model.partition(groups));
    }

    /// Cuts the link between two nodes, in both directions.
    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.net.change(Scope::Of(a), |model| model.cut(a, b));
    }

    /// Cuts all links of `node`.
    pub fn isolate(&self, node: NodeId) {
        self.net.change(Scope::Of(node), |model| model.isolate(node));
    }

    /// Injects omission faults: `node` drops outgoing messages, incoming messages, or both, until
    /// [`ChannelNetwork::repair`].
    pub fn omit(&self, node: NodeId, to_send: bool, to_receive: bool) {
        self.net.change(Scope::Of(node), |model| model.omit(node, to_send, to_receive));
    }

    /// Sets the probability that a bit of a frame flips in transit, on every link.
    pub fn set_corruption(&self, share: f64) {
        self.net.model.lock().corruption = share;
    }

    /// Makes `node` Byzantine: it passes the fraction `share` of the frames that it sends through `falsify`.
    pub fn set_byzantine(&self, node: NodeId, share: f64, falsify: Falsify) {
        self.net.model.lock().falsified.insert(node, (share, falsify));
    }

    /// Returns how many frames with a flipped bit the codec rejected, and how many it accepted.
    #[must_use]
    pub fn corrupted(&self) -> (u64, u64) {
        (self.net.refused.load(Ordering::Relaxed), self.net.undetected.load(Ordering::Relaxed))
    }

    /// Repairs all cut links and ends all omission faults.
    pub fn repair(&self) {
        self.net.change(Scope::All, Model::repair);
    }

    /// Holds all messages from and to `node`, until it resumes or its connections time out.
    pub fn pause(&self, node: NodeId) {
        self.net.change(Scope::Of(node), |model| model.pause(node));
    }

    /// Ends a pause: the held messages are delivered.
    pub fn resume(&self, node: NodeId) {
        self.net.change(Scope::Of(node), |model| model.resume(node));
    }

    /// Sets the probability that a packet is lost, on every link.
    pub fn set_loss(&self, loss: f64) {
        let mut model = self.net.model.lock();
        model.link.loss = loss;
        model.update_paths(Scope::All);
    }

    /// Adds `delay`, one way, to every link of `node`.
    pub fn set_distance(&self, node: NodeId, delay: Duration) {
        let mut model = self.net.model.lock();
        model.distances.insert(node, delay);
        model.update_paths(Scope::Of(node));
    }

    /// Replaces the properties of every link.
    pub fn set_link(&self, link: LinkSpec) {
        let mut model = self.net.model.lock();
        model.link = link;
        model.update_paths(Scope::All);
    }

    /// Replaces the faults that affect the messages sent by `node`.
    pub fn set_faults(&self, node: NodeId, faults: NodeFaults) {
        self.net.change(Scope::Of(node), |model| model.set_faults(node, faults));
    }

    /// Sets the bandwidth of `node` in bytes per second, overriding that of the [`LinkSpec`].
    pub fn set_bandwidth(&self, node: NodeId, bytes_per_s: u64) {
        let mut model = self.net.model.lock();
        model.bandwidths.insert(node, bytes_per_s);
        model.update_paths(Scope::Of(node));
    }

    /// Sets a model of the route between each pair of nodes. A route's delay and loss are added to those of
    /// the [`LinkSpec`], and its bottlenecks replace the `LinkSpec`'s bandwidth.
    pub fn set_routes(&self, routes: Arc<dyn LinkModel>) {
        let mut model = self.net.model.lock();
        model.routes = Some(routes);
        model.update_paths(Scope::All);
    }

    /// Makes the network imitate [QUIC](super::quic) more closely. Traffic counts then include headers,
    /// acknowledgements and keep-alives. Each connection has a congestion window, full queues drop packets, and
    /// control messages wait behind bulk data. A dead peer is noticed later if its connection is unused. Must be
    /// called before any node joins.
    pub fn imitate_quic(&self, timeouts: IdleTimeouts) {
        self.net.model.lock().quic = Some(timeouts);
    }
}

impl Net {
    /// Applies `change` to the network model, starts the resulting handshake and idle timers, and wakes all
    /// waiting tasks. `scope` must cover every pair of nodes that the change may connect or disconnect.
    fn change(self: &Arc<Self>, scope: Scope, change: impl FnOnce(&mut Model)) {
        let timers = {
            let mut model = self.model.lock();
            change(&mut model);
            model.refresh(scope, self.idle_timeout)
        };
        let mut running = self.timers.lock();
        while running.try_join_next().is_some() {}
        for (after, timers) in timers {
            running.spawn(fire(Arc::downgrade(self), Instant::now() + after, timers));
        }
        drop(running);
        self.publish();
    }

    /// Notifies every node of its newly opened and lost connections.
    fn publish(&self) {
        let (changed, meshed) = {
            let mut model = self.model.lock();
            (model.take_changed(), model.nodes().count() <= MAX_BULK_MESH + 1)
        };

        for (node, peers) in changed {
            let Some(endpoint) = self.endpoints.lock().get(&node).cloned() else { continue };
            endpoint.connected.send_if_modified(|connected| {
                let mut changed = false;
                for (peer, up) in peers {
                    if let Some(timeouts) = self.quic() {
                        let relays = self.model.lock().route(node, peer).relays.len() as u64;
                        endpoint.kept_alive.lock().set_relays(peer, relays);
                        endpoint.keep_alive(peer, up, meshed, timeouts);
                    }
                    match (connected.binary_search(&peer), up) {
                        (Err(at), true) => connected.insert(at, peer),
                        (Ok(at), false) => {
                            connected.remove(at);
                        }
                        _ => continue,
                    }
                    changed = true;
                }
                changed
            });
        }

        self.changes.notify();
    }

    /// Returns whether the connection between `pair` that has this `generation` number was lost or replaced.
    fn is_lost(&self, pair: Pair, generation: u64) -> bool {
        self.model.lock().generation(pair) != Some(generation)
    }

    /// Delivers one message of `bytes` and returns when it has arrived. If the link is cut, waits until it is
    /// repaired.
    async fn carry(&self, from: &Endpoint, to: NodeId, lane: Lane, bytes: u64) {
        let in_flight = (lane == Lane::Bulk).then(|| self.flows.begin(from.id, to));
        if lane == Lane::Bulk {
            // Without acknowledgements, a sender stops after one window.
            self.until_carried(from.id, to).await;
        }

        let quic = self.quic();
        let now = Instant::now();
        let (cost, link_bytes) = match quic {
            Some(_) => (overhead::of_frame(bytes), overhead::of_frame(bytes).link_bytes()),
            None => (Cost { datagrams: bytes.div_ceil(LINK_PACKET_BYTES), bytes }, bytes),
        };
        let Direction { link, relays } = self.model.lock().direction(from.id, to);
        if let Some(timeouts) = quic {
            if lane == Lane::Control {
                let acknowledgement = from.kept_alive.lock().sent(to, now);
                self.count_sent(from, &relays, lane, acknowledgement);
            }
            self.at_both_ends((from, to), lane, |end, peer| end.used(peer, lane, now, timeouts));
        }

        let message = self.driver.at(now, |packets| packets.send(link, lane, link_bytes));
        let sending = Sending { net: self, from, to, lane, relays: &relays, message };
        self.driver.arrival(message).await;
        drop(sending);

        self.until_carried(from.id, to).await;
        if let Some(in_flight) = in_flight {
            in_flight.arrived();
        }

        let Some(to) = self.endpoints.lock().get(&to).cloned() else { return };
        to.datagram(lane, |count| {
            count.received_datagrams += cost.datagrams;
            count.received_bytes += cost.bytes;
        });
        if quic.is_some() && lane == Lane::Control {
            let acknowledgement = to.kept_alive.lock().received(from.id, Instant::now());
            self.count_sent(&to, &relays, lane, acknowledgement);
        }
    }

    /// If messages from `from` to `to` do not get through, waits for the first retransmission that does.
    async fn until_carried(&self, from: NodeId, to: NodeId) {
        while !self.model.lock().carries(from, to) {
            self.changes.until(|| self.model.lock().carries(from, to).then_some(())).await;
            let retransmission = self.model.lock().link.retransmission_timeout();
            sleep(retransmission).await;
        }
    }

    /// Accounts for QUIC's acknowledgement of a response, which has no message to travel with.
    fn acknowledge_response(&self, from: &Endpoint, to: NodeId, lane: Lane) {
        match lane {
            // The packet simulation has sent it, but not counted it.
            Lane::Bulk => from.datagram(lane, |count| Cost::bare(1).add_to(count)),
            // `KeepAlive` counts it.
            Lane::Control => {
                let link = self.model.lock().direction(from.id, to).link;
                self.driver.at(Instant::now(), |packets| packets.acknowledge(link));
            }
        }
    }

    fn quic(&self) -> Option<IdleTimeouts> {
        self.model.lock().quic
    }

    /// Adds `cost` to the sent counters of the sender and of every node that relays the datagrams. A crashed
    /// node still relays, because only its process has stopped and its host still forwards packets. It has no
    /// counters any more, so its share is added to the sender's.
    fn count_sent(&self, from: &Endpoint, relays: &[NodeId], lane: Lane, cost: Cost) {
        if cost == Cost::default() {
            return;
        }
        from.datagram(lane, |count| cost.add_to(count));
        for relay in relays {
            self.endpoints
                .lock()
                .get(relay)
                .map_or(from, Arc::as_ref)
                .datagram(lane, |count| cost.add_to(count));
        }
    }

    /// Updates the keep-alive state at both ends of a connection, and counts the pings that `update` returns.
    fn at_both_ends(
        &self,
        (from, to): (&Endpoint, NodeId),
        lane: Lane,
        update: impl Fn(&mut KeepAlive, NodeId) -> Cost,
    ) {
        let endpoints = self.endpoints.lock();
        for (end, peer) in [(Some(from), to), (endpoints.get(&to).map(Arc::as_ref), from.id)] {
            let Some(end) = end else { continue };
            let pings = update(&mut end.kept_alive.lock(), peer);
            self.count_sent(end, &[], lane, pings);
        }
    }

    /// Marks a request as open until the returned guard is dropped, because QUIC sends keep-alives more often
    /// while a request is open. Returns `None` unless the network imitates QUIC.
    fn open_request<'a>(self: &'a Arc<Self>, from: &'a Endpoint, to: NodeId) -> Option<OpenRequest<'a>> {
        let timeouts = self.quic()?;
        let now = Instant::now();
        let timer = self.model.lock().open_request(Pair::new(from.id, to));
        if let Some(timer) = timer {
            self.timers.lock().spawn(fire(Arc::downgrade(self), now + self.idle_timeout, vec![timer]));
        }
        self.at_both_ends((from, to), Lane::Control, |end, peer| end.change_requests(peer, 1, now, timeouts));
        Some(OpenRequest { net: self, from, to, timeouts })
    }

    /// Returns a frame as it arrives, with any corruption that the model chooses.
    fn arrived(
        &self,
        (from, to): (NodeId, NodeId),
        (status, class): (Status, Class),
        frame: Frame,
    ) -> Result<Frame, FrameError> {
        let mut model = self.model.lock();
        let Some(tamper) = model.draw_corruption(from, to) else { return Ok(frame) };
        let sealer = Sealer { secret: self.secret, local: from };
        let random = (&sealer as &dyn Signer, model.rng(from, to));
        let delivered = tamper::deliver(tamper, (status, class), frame, self.max_body_bytes, random);
        if matches!(tamper, Tamper::Flip) {
            let counter = if delivered.is_err() { &self.refused } else { &self.undetected };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        delivered
    }

    /// Delivers a request a second time, while the connection lasts.
    fn deliver_again(self: &Arc<Self>, from: &Arc<Endpoint>, to: NodeId, lane: Lane, request: Frame) {
        let pair = Pair::new(from.id, to);
        let Some(generation) = self.model.lock().generation(pair) else { return };
        let net = Arc::downgrade(self);
        let from = from.clone();
        self.timers.lock().spawn(async move {
            let Some(net) = net.upgrade() else { return };
            let again = async {
                net.carry(&from, to, lane, frame::encoded_len(&request)).await;
                let endpoint = net.endpoints.lock().get(&to).cloned();
                if let Some(endpoint) = endpoint {
                    let _discarded = run_handler(net.clone(), endpoint, from.id, joined(request)).await;
                }
            };
            tokio::select! {
                biased;
                () = net.changes.until(|| net.is_lost(pair, generation).then_some(())) => {}
                () = again => {}
            }
        });
    }

    /// Delivers a request and its response. Never returns if the peer cannot respond; the caller cancels it
    /// when the connection is lost.
    async fn exchange(
        self: &Arc<Self>,
        from: &Arc<Endpoint>,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        let bytes = frame::encoded_len(&request);
        from.frames.sent(class, bytes);
        self.carry(from, to, class.lane(), bytes).await;

        let endpoint = self.endpoints.lock().get(&to).cloned();
        let Some(endpoint) = endpoint else { return std::future::pending().await };
        endpoint.frames.received(class, bytes);
        if self.model.lock().duplicates(from.id, to) {
            self.deliver_again(from, to, class.lane(), request.clone());
        }

        let result = match self.arrived((from.id, to), (Status::Request, class), request) {
            Ok(request) => run_handler(self.clone(), endpoint.clone(), from.id, joined(request)).await?,
            // Refuse a corrupt request, as the QUIC transport does.
            Err(error) => Err(Refusal(error.to_string())),
        };
        let (response, refused) = match result {
            Ok(response) => match frame::check(&response, self.max_body_bytes) {
                Ok(()) => (response, false),
                Err(error) => (frame::refusal(&format!("the response cannot be sent: {error}")), true),
            },
            Err(refusal) => (frame::refusal(&refusal.0), true),
        };

        let bytes = frame::encoded_len(&response);
        endpoint.frames.sent(class, bytes);
        self.carry(&endpoint, from.id, class.lane(), bytes).await;
        from.frames.received(class, bytes);
        if self.quic().is_some() {
            self.acknowledge_response(from, to, class.lane());
        }

        let status = if refused { Status::Refusal } else { Status::Response };
        let response = self.arrived((to, from.id), (status, class), response).map_err(|error| {
            let reason = format!("its response is invalid: {error}");
            TransportError::Interrupted { peer: to, reason }
        })?;
        if refused {
            Err(TransportError::Refused { peer: to, reason: frame::refusal_text(&response) })
        } else {
            Ok(joined(response))
        }
    }
}

/// A message in the packet simulation. Dropping this guard ends its transmission, and counts what was sent.
struct Sending<'a> {
    net: &'a Net,
    from: &'a Endpoint,
    to: NodeId,
    lane: Lane,
    relays: &'a [NodeId],
    message: MessageId,
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        let Self { net, from, to, lane, relays, message } = *self;
        let usage = net.driver.with(|packets| packets.finish(message));
        if usage.lost_packets > 0 {
            from.datagram(lane, |count| count.lost_packets += usage.lost_packets);
        }
        if net.quic().is_none() {
            return net.count_sent(from, relays, lane, Cost { datagrams: usage.packets, bytes: usage.bytes });
        }

        net.count_sent(from, relays, lane, Cost::of_link_bytes(usage.packets, usage.bytes));
        if usage.acknowledgements > 0 {
            let Some(receiver) = net.endpoints.lock().get(&to).cloned() else { return };
            net.count_sent(&receiver, relays, lane, Cost::bare(usage.acknowledgements));
        }
    }
}

struct OpenRequest<'a> {
    net: &'a Net,
    from: &'a Endpoint,
    to: NodeId,
    timeouts: IdleTimeouts,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.net.model.lock().close_request(Pair::new(self.from.id, self.to));
        let now = Instant::now();
        let close = |end: &mut KeepAlive, peer| end.change_requests(peer, -1, now, self.timeouts);
        self.net.at_both_ends((self.from, self.to), Lane::Control, close);
    }
}

async fn fire(net: Weak<Net>, at: Instant, timers: Vec<Timer>) {
    sleep_until(at).await;
    if let Some(net) = net.upgrade() {
        {
            let mut model = net.model.lock();
            timers.into_iter().for_each(|timer| model.fire(timer));
        }
        net.publish();
    }
}

/// Runs the handler of `endpoint` in a separate task, which stops when this future is dropped or the node
/// shuts down.
async fn run_handler(
    net: Arc<Net>,
    endpoint: Arc<Endpoint>,
    from: NodeId,
    request: Frame,
) -> Result<Result<Frame, super::Refusal>, TransportError> {
    let peer = endpoint.id;
    let mut task = AbortOnDrop(tokio::spawn(async move {
        let handler = net.changes.until(|| match endpoint.is_shut() {
            true => Some(None),
            false => endpoint.handler.lock().clone().map(Some),
        });
        let handler = handler.await?;
        tokio::select! {
            biased;
            () = net.changes.until(|| endpoint.is_shut().then_some(())) => None,
            answer = handler.handle(from, request) => Some(answer),
        }
    }));

    match (&mut task.0).await {
        Ok(Some(answer)) => Ok(answer),
        Err(error) => {
            Err(TransportError::Interrupted { peer, reason: format!("its handler failed: {error}") })
        }
        // The node has crashed and does not respond.
        Ok(None) => std::future::pending().await,
    }
}

struct AbortOnDrop<T>(JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Joins the segments of the body into one, because a frame that arrives over QUIC has at most one segment.
fn joined(mut frame: Frame) -> Frame {
    frame.body.retain(|segment| !segment.is_empty());
    if frame.body.len() > 1 {
        let mut body = Assembly::new(frame.body_len());
        let mut at = 0;
        for segment in &frame.body {
            body.write(at, segment);
            at += segment.len();
        }
        frame.body = vec![body.finish()];
    }
    frame
}

impl Endpoint {
    fn shut(&self) {
        self.closed.store(true, Ordering::Release);
        self.connected.send_replace(Vec::new());
        *self.handler.lock() = None;
    }

    fn is_shut(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Starts or stops counting keep-alive packets to `peer`, after the connections to it were opened (`up`)
    /// or lost. If `meshed` is true, the control and the bulk connection open together. Otherwise the bulk
    /// connection opens on first use.
    fn keep_alive(&self, peer: NodeId, up: bool, meshed: bool, timeouts: IdleTimeouts) {
        for lane in [Lane::Control, Lane::Bulk] {
            let mut kept_alive = self.kept_alive.lock();
            if up {
                if meshed || lane == Lane::Control {
                    kept_alive.opened(peer, lane, Instant::now());
                }
            } else {
                let cost = kept_alive.lost(peer, lane, Instant::now(), timeouts);
                self.datagram(lane, |count| cost.add_to(count));
            }
        }
    }

    fn datagram(&self, lane: Lane, update: impl FnOnce(&mut DatagramCount)) {
        let mut datagrams = self.datagrams.lock();
        update(match lane {
            Lane::Control => &mut datagrams.0,
            Lane::Bulk => &mut datagrams.1,
        });
    }
}

/// Simulates signatures with a keyed hash, which is 100 times faster than real signing. All nodes share one
/// key. A node still cannot forge signatures, because `sign` always includes the id of the local node.
#[derive(Debug)]
struct Sealer {
    secret: [u8; 32],
    local: NodeId,
}

impl Sealer {
    fn seal(&self, node: NodeId, message: &[u8]) -> Signature {
        let mut hasher = blake3::Hasher::new_keyed(&self.secret);
        let hash = hasher.update(&node.0.to_be_bytes()).update(message).finalize();
        Signature([*hash.as_bytes(); 2])
    }
}

impl Signer for Sealer {
    fn sign(&self, message: &[u8]) -> Signature {
        self.seal(self.local, message)
    }

    fn verifies(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        self.seal(node, message) == *signature
    }
}

struct ChannelTransport {
    net: Arc<Net>,
    endpoint: Arc<Endpoint>,
}

impl fmt::Debug for ChannelTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelTransport").field("local", &self.endpoint.id).finish_non_exhaustive()
    }
}

#[async_trait]
impl Transport for ChannelTransport {
    fn is_simulated(&self) -> bool {
        true
    }

    fn local(&self) -> NodeId {
        self.endpoint.id
    }

    fn peers(&self) -> Vec<NodeId> {
        self.net.model.lock().nodes().filter(|id| *id != self.endpoint.id).collect()
    }

    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        if self.endpoint.is_shut() {
            return Err(TransportError::Closed);
        }
        frame::check(&request, self.net.max_body_bytes).map_err(FrameError::into_transport)?;
        let pair = Pair::new(self.endpoint.id, to);
        let generation = self.net.model.lock().generation(pair);
        let generation = generation.ok_or(TransportError::Unreachable { peer: to })?;
        let _open = self.net.open_request(&self.endpoint, to);
        let interruption = || {
            if self.endpoint.is_shut() {
                return Some(TransportError::Closed);
            }
            let lost = || TransportError::Interrupted { peer: to, reason: "the connection was lost".into() };
            self.net.is_lost(pair, generation).then(lost)
        };
        tokio::select! {
            biased;
            error = self.net.changes.until(interruption) => Err(error),
            result = self.net.exchange(&self.endpoint, to, class, request) => result,
        }
    }

    fn has_exited(&self, peer: NodeId) -> bool {
        !self.net.endpoints.lock().contains_key(&peer)
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if !self.endpoint.is_shut() {
            *self.endpoint.handler.lock() = Some(handler);
            self.net.changes.notify();
        }
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.endpoint.connected.subscribe()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let model = self.net.model.lock();
        let trip = |peer| (peer, model.round_trip(self.endpoint.id, peer));
        model.connected(self.endpoint.id).into_iter().map(trip).collect()
    }

    fn shortest_round_trip(&self) -> Option<Duration> {
        let model = self.net.model.lock();
        let trip = |peer| model.propagation(self.endpoint.id, peer);
        model.connected(self.endpoint.id).into_iter().map(trip).min()
    }

    fn disconnect(&self, peer: NodeId) {
        self.net.change(Scope::Of(peer), |model| model.disconnect(Pair::new(self.endpoint.id, peer)));
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        let model = self.net.model.lock();
        let local = self.endpoint.id;
        self.net.flows.progress(local, peer, |peer| model.carries(local, peer) && model.carries(peer, local))
    }

    fn signer(&self) -> Arc<dyn Signer> {
        Arc::new(Sealer { secret: self.net.secret, local: self.endpoint.id })
    }

    fn traffic(&self) -> Traffic {
        let (mut control, mut bulk) = *self.endpoint.datagrams.lock();
        if let Some(timeouts) = self.net.quic() {
            let kept_alive = self.endpoint.kept_alive.lock();
            let now = Instant::now();
            kept_alive.since(Lane::Control, now, timeouts).add_to(&mut control);
            kept_alive.since(Lane::Bulk, now, timeouts).add_to(&mut bulk);
        }
        Traffic { frames: self.endpoint.frames.snapshot(), control, bulk, ..Traffic::default() }
    }

    async fn close(&self) {
        if self.endpoint.is_shut() {
            return;
        }
        self.net.endpoints.lock().remove(&self.endpoint.id);
        if let Some(timeouts) = self.net.quic() {
            let kept_alive = std::mem::take(&mut *self.endpoint.kept_alive.lock());
            for lane in [Lane::Control, Lane::Bulk] {
                let costs = [kept_alive.since(lane, Instant::now(), timeouts), kept_alive.close(lane)];
                self.endpoint.datagram(lane, |count| costs.into_iter().for_each(|cost| cost.add_to(count)));
            }
        }
        self.endpoint.shut();
        self.net.change(Scope::Of(self.endpoint.id), |model| model.leave(self.endpoint.id));
    }
}
