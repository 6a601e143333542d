//! A simulated network inside one process: delay, jitter, loss, duplication, bandwidth, partitions, pauses
//! and crashes, in tokio's time.
//!
//! With a paused clock and one thread, a run is a function of the seed. Every random choice comes from the
//! ChaCha stream of its directed link, nothing iterates in hash order, and waiting tasks are woken in order.
//! (`tokio::sync::watch` wakes several waiters in random order, so two tasks that await `connected()` of one
//! node are an exception.)
//!
//! # What is modelled
//! - **Connections** as in [`quic`](super::quic): each pair of nodes that reach each other has one. It
//!   survives silence shorter than the idle timeout, and `connected` shows it until then. A crashed or
//!   unreachable peer is silent; only [`Transport::close`] is noticed at once. A restarted node interrupts
//!   the requests to its previous life.
//! - **Loss** affects packets of [`PACKET_BYTES`]. As on any reliable stream, a lost packet delays its
//!   message by one retransmission timeout; it is not an error.
//! - **Pauses** stop the messages of a node, not its tasks: messages from and to it are held until it
//!   resumes.
//! - **Duplication** delivers a request to its handler a second time, a little later. The second response is
//!   discarded.
//! - **Reordering** is a result of jitter: messages do not wait for each other.
//! - **Omission** loses all messages that a node sends, or that it should receive. Its connections end like
//!   those of a silent node.
//! - **Corruption** flips a bit of an encoded frame, which then goes through the codec of [`super::frame`]. A
//!   **Byzantine** node changes a bit before it encodes a frame, so the codec cannot detect it.
//! - **Bandwidth** limits what a node sends and what it receives, each over all its links. Messages take turns as
//!   a whole, and control messages take precedence over bulk. Two QUIC connections behave like that when one is
//!   nearly idle.
//!
//! # What is not modelled
//! Handshakes fail or succeed as a whole, after one and a half round trips. Without
//! [`ChannelNetwork::count_as_quic`] there are no headers, acknowledgements and keep-alives: datagram counts are
//! estimates from the bytes of frames. Dropping a
//! request takes effect at once, also at the peer; a message in flight is then never delivered.

mod model;
mod overhead;
mod progress;
mod tamper;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use model::{Interfaces, Model, Pair, Scope, Timer};
pub use model::{LinkSpec, NodeFaults, PACKET_BYTES};
use overhead::KeepAlive;
use progress::Flows;
use tamper::Tamper;

use super::count::FrameCounters;
use super::frame::{self, FrameError, Status};
use super::quic::MAX_BULK_MESH;
use super::signer::{Signature, Signer};
use super::{
    Class, DatagramCount, Falsify, Frame, Handler, Lane, Refusal, Traffic, Transport, TransportError,
};
use crate::changes::Changes;
use crate::checkpoint::{MAX_PARAMETER_BYTES, NodeId};

/// Default idle timeout: that of [`QuicConfig::new`](super::quic::QuicConfig::new).
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The simulated network. Clones share it.
///
/// It owns the handlers of its nodes until they close or crash.
#[derive(Clone)]
pub struct ChannelNetwork {
    net: Arc<Net>,
}

impl fmt::Debug for ChannelNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelNetwork").field("model", &*lock(&self.net.model)).finish_non_exhaustive()
    }
}

struct Net {
    interfaces: Arc<Mutex<Interfaces>>,
    /// Seals messages in place of signatures.
    secret: [u8; 32],
    idle_timeout: Duration,
    /// Datagrams are counted like those of QUIC, with pings of quiet connections at this interval.
    keep_alive: Mutex<Option<Duration>>,
    max_body_bytes: u64,
    model: Mutex<Model>,
    endpoints: Mutex<BTreeMap<NodeId, Arc<Endpoint>>>,
    changes: Changes,
    flows: Flows,
    timers: Mutex<JoinSet<()>>,
    /// Number of frames with a flipped bit that the codec refused, and that it accepted.
    refused: AtomicU64,
    undetected: AtomicU64,
}

/// The endpoint of a node, for one life of that node.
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
    /// Creates a network for `nodes`, none of which has joined yet. All links are as in `link`.
    #[must_use]
    pub fn new(seed: u64, link: LinkSpec, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self::with_limits(seed, link, nodes, DEFAULT_IDLE_TIMEOUT, MAX_PARAMETER_BYTES)
    }

    /// As [`ChannelNetwork::new`], with another idle timeout and another limit on bodies in bytes.
    #[must_use]
    pub fn with_limits(
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        idle_timeout: Duration,
        max_body_bytes: u64,
    ) -> Self {
        Self::over(Arc::default(), seed, link, nodes, (idle_timeout, max_body_bytes))
    }

    /// Another network of the same nodes, over the same interfaces: they share the bandwidth.
    #[must_use]
    pub fn beside(&self, seed: u64, idle_timeout: Duration, max_body_bytes: u64) -> Self {
        let (link, nodes) = {
            let model = lock(&self.net.model);
            (model.link, model.nodes().collect::<Vec<_>>())
        };
        let limits = (idle_timeout, max_body_bytes);
        Self::over(self.net.interfaces.clone(), seed, link, nodes, limits)
    }

    fn over(
        interfaces: Arc<Mutex<Interfaces>>,
        seed: u64,
        link: LinkSpec,
        nodes: impl IntoIterator<Item = NodeId>,
        (idle_timeout, max_body_bytes): (Duration, u64),
    ) -> Self {
        let net = Net {
            interfaces: interfaces.clone(),
            secret: blake3::derive_key("simulated signatures", &seed.to_be_bytes()),
            idle_timeout,
            keep_alive: Mutex::default(),
            max_body_bytes,
            model: Mutex::new(Model::new(seed, link, nodes, interfaces)),
            endpoints: Mutex::default(),
            changes: Changes::default(),
            flows: Flows::default(),
            timers: Mutex::default(),
            refused: AtomicU64::new(0),
            undetected: AtomicU64::new(0),
        };
        Self { net: Arc::new(net) }
    }

    /// Starts a life of `node` and returns its transport. Must be called inside a tokio runtime. An unknown
    /// id is added to the network; a node that is up crashes first.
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
        lock(&self.net.endpoints).insert(node, endpoint.clone());
        self.net.change(Scope::Of(node), |model| model.set_up(node, true));
        // To its peers, connections of an earlier life are open until they notice.
        let connected = lock(&self.net.model).connected(node);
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
        let endpoint = lock(&self.net.endpoints).remove(&node);
        if let Some(endpoint) = endpoint {
            endpoint.shut();
            self.net.change(Scope::Of(node), |model| model.set_up(node, false));
        }
    }

    /// Partitions the network: cuts every link between nodes of different groups. Nodes in no group form one
    /// more. Replaces earlier cuts.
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

    /// Injects omission faults: `node` loses what it sends, what it receives, or both, until
    /// [`ChannelNetwork::repair`].
    pub fn omit(&self, node: NodeId, to_send: bool, to_receive: bool) {
        self.net.change(Scope::Of(node), |model| model.omit(node, to_send, to_receive));
    }

    /// Sets the probability that a bit of a frame flips in transit, on every link.
    pub fn set_corruption(&self, share: f64) {
        lock(&self.net.model).corruption = share;
    }

    /// Makes `node` Byzantine: it replaces this share of its frames by lies.
    pub fn set_byzantine(&self, node: NodeId, share: f64, falsify: Falsify) {
        lock(&self.net.model).falsified.insert(node, (share, falsify));
    }

    /// Number of frames with a flipped bit that the codec refused, and number that it accepted.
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
        lock(&self.net.model).link.loss = loss;
    }

    /// Adds `delay`, one way, to every link of `node`.
    pub fn set_distance(&self, node: NodeId, delay: Duration) {
        lock(&self.net.model).distances.insert(node, delay);
    }

    /// Replaces the properties of every link.
    pub fn set_link(&self, link: LinkSpec) {
        lock(&self.net.model).link = link;
    }

    /// Replaces what is wrong with the messages that `node` sends.
    pub fn set_faults(&self, node: NodeId, faults: NodeFaults) {
        self.net.change(Scope::Of(node), |model| model.set_faults(node, faults));
    }

    /// Gives `node` another bandwidth than the link's, in bytes per second, on all networks that share its interface.
    pub fn set_bandwidth(&self, node: NodeId, bytes_per_s: u64) {
        lock(&self.net.interfaces).rates.insert(node, bytes_per_s);
    }

    /// From now on counts datagrams as if QUIC carried the frames: with headers, acknowledgements, and pings of connections that are
    /// quiet for `keep_alive`.
    pub fn count_as_quic(&self, keep_alive: Duration) {
        *lock(&self.net.keep_alive) = Some(keep_alive);
    }

    /// Lets all nodes share one medium of the link's bandwidth, as with Wi-Fi.
    pub fn share_medium(&self) {
        lock(&self.net.interfaces).shared = true;
    }
}

impl Net {
    /// Changes the model, starts the resulting timers, and notifies all waiting tasks. `scope` says which pairs of nodes the change
    /// may connect or separate.
    fn change(self: &Arc<Self>, scope: Scope, change: impl FnOnce(&mut Model)) {
        let timers = {
            let mut model = lock(&self.model);
            change(&mut model);
            model.refresh(scope, self.idle_timeout)
        };
        let mut running = lock(&self.timers);
        while running.try_join_next().is_some() {}
        for (after, timers) in timers {
            running.spawn(fire(Arc::downgrade(self), Instant::now() + after, timers));
        }
        drop(running);
        self.publish();
    }

    /// Tells every node which of its connections came or went.
    fn publish(&self) {
        let (changed, meshed) = {
            let mut model = lock(&self.model);
            (model.take_changed(), model.nodes().count() <= MAX_BULK_MESH + 1)
        };
        for (node, peers) in changed {
            let Some(endpoint) = lock(&self.endpoints).get(&node).cloned() else { continue };
            endpoint.connected.send_if_modified(|connected| {
                let mut changed = false;
                for (peer, up) in peers {
                    endpoint.keep_alive(peer, up, meshed, *lock(&self.keep_alive));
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

    /// Waits until the connection `generation` of `pair` is lost.
    async fn until_lost(&self, pair: Pair, generation: u64) {
        let gone = || lock(&self.model).generation(pair) != Some(generation);
        self.changes.until(|| gone().then_some(())).await;
    }

    async fn until_shut(&self, endpoint: &Endpoint) {
        self.changes.until(|| endpoint.is_shut().then_some(())).await;
    }

    /// Delivers one message of `bytes`. Returns when it has arrived, which takes until cut links on its way
    /// are repaired.
    async fn carry(&self, from: &Endpoint, to: NodeId, lane: Lane, bytes: u64) {
        let in_flight = (lane == Lane::Bulk).then(|| self.flows.begin(from.id, to));
        let departure = lock(&self.model).send(from.id, to, lane, bytes, Instant::now());
        let keep_alive = *lock(&self.keep_alive);
        let cost = match keep_alive {
            Some(_) => overhead::of_frame(bytes),
            None => overhead::Cost { datagrams: bytes.div_ceil(PACKET_BYTES), bytes },
        };
        from.datagram(lane, |count| {
            cost.add_to(count);
            count.sent_datagrams += departure.lost_packets;
            count.sent_bytes += departure.lost_packets * PACKET_BYTES.min(bytes);
            count.lost_packets += departure.lost_packets;
        });
        if let Some(interval) = keep_alive {
            if lane == Lane::Control {
                let acknowledgement = lock(&from.kept_alive).sent(to, Instant::now());
                from.datagram(lane, |count| acknowledgement.add_to(count));
            }
            let other = lock(&self.endpoints).get(&to).cloned();
            for (end, peer) in [(Some(from), to), (other.as_deref(), from.id)] {
                let Some(end) = end else { continue };
                let quiet = lock(&end.kept_alive).used(peer, lane, Instant::now(), interval);
                end.datagram(lane, |count| quiet.add_to(count));
            }
        }
        let mut arrives = departure.arrives;
        if let Some((first, takes)) = departure.ingress {
            // Only then is it known what began to arrive before.
            sleep_until(first).await;
            arrives = arrives.max(lock(&self.interfaces).receive(to, lane, first, takes));
        }
        sleep_until(arrives).await;
        while !lock(&self.model).carries(from.id, to) {
            self.changes.until(|| lock(&self.model).carries(from.id, to).then_some(())).await;
            let retransmission = lock(&self.model).link.retransmission_timeout();
            sleep(retransmission).await;
        }
        if let Some(in_flight) = in_flight {
            in_flight.arrived();
        }
        if let Some(to) = lock(&self.endpoints).get(&to) {
            let acknowledgement = match (keep_alive, lane) {
                (Some(_), Lane::Control) => lock(&to.kept_alive).received(from.id, Instant::now()),
                _ => overhead::Cost::default(),
            };
            to.datagram(lane, |count| {
                count.received_datagrams += cost.datagrams;
                count.received_bytes += cost.bytes;
                acknowledgement.add_to(count);
            });
        }
    }

    /// Returns a frame as it arrives, with the corruption that the model draws.
    fn arrived(
        &self,
        (from, to): (NodeId, NodeId),
        (status, class): (Status, Class),
        frame: Frame,
    ) -> Result<Frame, FrameError> {
        let mut model = lock(&self.model);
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
        let Some(generation) = lock(&self.model).generation(pair) else { return };
        let (net, from) = (Arc::downgrade(self), from.clone());
        lock(&self.timers).spawn(async move {
            let Some(net) = net.upgrade() else { return };
            let again = async {
                net.carry(&from, to, lane, frame::encoded_len(&request)).await;
                let endpoint = lock(&net.endpoints).get(&to).cloned();
                if let Some(endpoint) = endpoint {
                    let _discarded = run_handler(net.clone(), endpoint, from.id, joined(request)).await;
                }
            };
            tokio::select! {
                biased;
                () = net.until_lost(pair, generation) => {}
                () = again => {}
            }
        });
    }

    /// Delivers a request and its response. Never returns if the peer cannot respond; the caller ends it with
    /// the connection.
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
        let endpoint = lock(&self.endpoints).get(&to).cloned();
        let Some(endpoint) = endpoint else { return std::future::pending().await };
        endpoint.frames.received(class, bytes);
        if lock(&self.model).duplicates(from.id, to) {
            self.deliver_again(from, to, class.lane(), request.clone());
        }
        let result = match self.arrived((from.id, to), (Status::Request, class), request) {
            Ok(request) => run_handler(self.clone(), endpoint.clone(), from.id, joined(request)).await?,
            // A QUIC endpoint responds to an invalid frame in the same way.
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
        if class.lane() == Lane::Bulk && lock(&self.keep_alive).is_some() {
            from.datagram(class.lane(), |count| overhead::of_acknowledgement().add_to(count));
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

async fn fire(net: Weak<Net>, at: Instant, timers: Vec<Timer>) {
    sleep_until(at).await;
    if let Some(net) = net.upgrade() {
        {
            let mut model = lock(&net.model);
            timers.into_iter().for_each(|timer| model.fire(timer));
        }
        net.publish();
    }
}

/// Runs the handler of `endpoint` on a task of its own, which ends with this future or with the node.
async fn run_handler(
    net: Arc<Net>,
    endpoint: Arc<Endpoint>,
    from: NodeId,
    request: Frame,
) -> Result<Result<Frame, super::Refusal>, TransportError> {
    let peer = endpoint.id;
    let mut task = JoinSet::new();
    task.spawn(async move {
        let answer = async {
            let handler = net.changes.until(|| lock(&endpoint.handler).clone()).await;
            Some(handler.handle(from, request).await)
        };
        tokio::select! {
            biased;
            () = net.until_shut(&endpoint) => None,
            answer = answer => answer,
        }
    });
    match task.join_next().await {
        Some(Ok(Some(answer))) => Ok(answer),
        Some(Err(error)) => {
            Err(TransportError::Interrupted { peer, reason: format!("its handler failed: {error}") })
        }
        // The node has crashed and does not respond.
        Some(Ok(None)) | None => std::future::pending().await,
    }
}

/// Joins the segments of the body into one, as in a received frame.
fn joined(mut frame: Frame) -> Frame {
    frame.body.retain(|segment| !segment.is_empty());
    if frame.body.len() > 1 {
        frame.body = vec![frame.body.concat().into()];
    }
    frame
}

impl Endpoint {
    fn shut(&self) {
        self.closed.store(true, Ordering::Release);
        self.connected.send_replace(Vec::new());
        *lock(&self.handler) = None;
    }

    fn is_shut(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// The connections to `peer` have come up, or are lost. Unless nodes are `meshed`, one for bulk data comes up when it is used.
    fn keep_alive(&self, peer: NodeId, up: bool, meshed: bool, interval: Option<Duration>) {
        let Some(interval) = interval else { return };
        for lane in [Lane::Control, Lane::Bulk] {
            let mut kept_alive = lock(&self.kept_alive);
            if up {
                if meshed || lane == Lane::Control {
                    kept_alive.opened(peer, lane, Instant::now());
                }
            } else {
                let cost = kept_alive.lost(peer, lane, Instant::now(), interval);
                self.datagram(lane, |count| cost.add_to(count));
            }
        }
    }

    fn datagram(&self, lane: Lane, update: impl FnOnce(&mut DatagramCount)) {
        let mut datagrams = lock(&self.datagrams);
        update(match lane {
            Lane::Control => &mut datagrams.0,
            Lane::Bulk => &mut datagrams.1,
        });
    }
}

/// Signatures in the simulation: a keyed hash, which takes a hundredth of the time. The network knows the secret of all,
/// and a node asks only for its own signatures.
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
    fn local(&self) -> NodeId {
        self.endpoint.id
    }

    fn peers(&self) -> Vec<NodeId> {
        lock(&self.net.model).nodes().filter(|id| *id != self.endpoint.id).collect()
    }

    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        if self.endpoint.is_shut() {
            return Err(TransportError::Closed);
        }
        frame::check(&request, self.net.max_body_bytes).map_err(FrameError::into_transport)?;
        let pair = Pair::new(self.endpoint.id, to);
        let generation = lock(&self.net.model).generation(pair);
        let generation = generation.ok_or(TransportError::Unreachable { peer: to })?;
        tokio::select! {
            biased;
            () = self.net.until_shut(&self.endpoint) => Err(TransportError::Closed),
            () = self.net.until_lost(pair, generation) => {
                Err(TransportError::Interrupted { peer: to, reason: "the connection was lost".into() })
            }
            result = self.net.exchange(&self.endpoint, to, class, request) => result,
        }
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if !self.endpoint.is_shut() {
            *lock(&self.endpoint.handler) = Some(handler);
            self.net.changes.notify();
        }
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.endpoint.connected.subscribe()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let model = lock(&self.net.model);
        let trip = |peer| (peer, model.round_trip(self.endpoint.id, peer));
        model.connected(self.endpoint.id).into_iter().map(trip).collect()
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        let (model, local) = (lock(&self.net.model), self.endpoint.id);
        self.net.flows.progress(local, peer, |peer| model.carries(local, peer) && model.carries(peer, local))
    }

    fn signer(&self) -> Arc<dyn Signer> {
        Arc::new(Sealer { secret: self.net.secret, local: self.endpoint.id })
    }

    fn traffic(&self) -> Traffic {
        let (mut control, mut bulk) = *lock(&self.endpoint.datagrams);
        if let Some(interval) = *lock(&self.net.keep_alive) {
            let (kept_alive, now) = (lock(&self.endpoint.kept_alive), Instant::now());
            kept_alive.since(Lane::Control, now, interval).add_to(&mut control);
            kept_alive.since(Lane::Bulk, now, interval).add_to(&mut bulk);
        }
        Traffic { frames: self.endpoint.frames.snapshot(), control, bulk, ..Traffic::default() }
    }

    async fn close(&self) {
        if self.endpoint.is_shut() {
            return;
        }
        lock(&self.net.endpoints).remove(&self.endpoint.id);
        if let Some(interval) = *lock(&self.net.keep_alive) {
            let kept_alive = std::mem::take(&mut *lock(&self.endpoint.kept_alive));
            for lane in [Lane::Control, Lane::Bulk] {
                let costs = [kept_alive.since(lane, Instant::now(), interval), kept_alive.close(lane)];
                self.endpoint.datagram(lane, |count| costs.into_iter().for_each(|cost| cost.add_to(count)));
            }
        }
        self.endpoint.shut();
        self.net.change(Scope::Of(self.endpoint.id), |model| model.leave(self.endpoint.id));
    }
}
