//! The transport between processes and hosts: QUIC with mutual authentication, one endpoint per plane.
//!
//! ```text
//!   mod         QuicTransport: open, request, close
//!   socket      UDP socket, buffers, windows, timers
//!   congestion  Cubic that tolerates random loss and fills long paths
//!   endpoint    the bound socket and its tasks
//!   release     frees the socket early on close, and counts sent datagrams
//!   link        dials, accepts, maintains the mesh
//!   target      where a peer may be; `dial` finds out where it is, and `failure` why it is not
//!   knock       waits cheaply for a peer that was lost
//!   tunnel      datagrams in a TCP connection, which `tcp` opens
//!   admission   slots for connections and requests
//!   handshakes  timers that follow the measured round trip
//!   stream      one request and its response on one stream
//!   demand      on-demand bulk connections
//!   pool        the live connection per peer and lane; datagram counters
//!   probe       detects that a peer's process has exited
//!   impair      seeded delay, jitter, loss and reordering between endpoint and socket
//!   corrupt     flipped bits between codec and connection
//! ```
//!
//! Each pair of nodes has a control connection and a bulk connection ([`Lane`]); large clusters open the
//! latter on demand. Both nodes send requests on them, whichever dialled. They are kept alive and
//! re-established in the background. A request to a peer without a live control connection fails immediately.
//!
//! A killed peer is detected when its host reports the closed port during a pending request, or when the
//! restarted process answers the old connection with a stateless reset. A stopped or partitioned peer is
//! detected by the idle timeout. In all cases pending requests fail with
//! [`Interrupted`](TransportError::Interrupted).
//!
//! Bulk data does not delay control messages, because they use separate connections. This module does not
//! interpret frames. The handler says which peers are untrusted ([`Handler::budget`]).

#[cfg(feature = "fuzz")]
pub use link::greeting;
mod admission;
mod closing;
pub(super) mod congestion;
pub mod corrupt;
mod demand;
mod dial;
mod endpoint;
mod failure;
mod handshakes;
pub mod impair;
mod knock;
mod link;
mod pool;
mod probe;
mod release;
mod silence;
mod socket;
mod stream;
mod target;
mod tcp;
mod tunnel;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use admission::Slots;
use async_trait::async_trait;
use corrupt::Corruption;
pub use demand::MAX_BULK_MESH;
use endpoint::{Bound, Running};
use handshakes::HandshakeTimers;
pub use link::{
    FIRST_BACKOFF, HANDSHAKE_TIMEOUT, HIGHER_ID_DELAY, MAX_BACKOFF, MAX_FIRST_ATTEMPTS, MAX_OUTAGE_BACKOFF,
    RETIREMENT,
};
use parking_lot::Mutex;
use pool::Pool;
use quinn::AsyncUdpSocket;
use socket::ConnectionConfigs;
pub(super) use socket::buffer_share;
pub use socket::{
    BULK_WINDOW_BYTES, CONTROL_WINDOW_BYTES, MAX_BULK_STREAMS, MAX_CONTROL_STREAMS, SOCKET_BUFFER_BYTES,
    STREAM_WINDOW_BYTES,
};
use stream::Priorities;
pub(super) use stream::SMALL_MESSAGE_BYTES;
use support::NodeId;
pub use target::{ConnectFailure, Peers, Proxy, Target, Via};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::identity::{self, Identity, IdentityError, Plane, PublicKey};
use super::signer::Signer;
use super::traffic::FrameCounters;
use super::{Class, DatagramCount, Frame, Handler, IdleTimeouts, Lane, Traffic, Transport, TransportError};
use crate::MAX_BODY_BYTES;

/// How long [`Transport::close`] waits for the socket to be released.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Wraps the socket of an endpoint, for example to inject delay and loss.
pub type SocketWrapper = Arc<dyn Fn(Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> + Send + Sync>;

/// Configuration of a [`QuicTransport`].
#[derive(Clone)]
pub struct QuicConfig {
    /// Identity of this node. [`Transport::local`] is its id.
    pub identity: Identity,
    pub plane: Plane,
    /// The local address to bind. With port 0 the system chooses a port.
    pub bind: SocketAddr,
    /// The other nodes' addresses on this plane. Can be set later, see [`QuicTransport::set_peers`].
    pub peers: BTreeMap<NodeId, SocketAddr>,
    /// Limit on the body of a frame in both directions, in bytes.
    pub max_body_bytes: u64,
    /// A control connection is closed after this long without a packet from the peer. A bulk connection waits
    /// [eight times](super::BULK_IDLE_FACTOR) as long. If the two endpoints have different values, the
    /// shorter one applies.
    pub control_idle_timeout: Duration,
    /// The dialling endpoint sends a keep-alive after this long without traffic; on a bulk connection, after
    /// eight times as long.
    pub keep_alive: Duration,
    /// The keep-alive interval of a control connection on which no request is waiting. Such a connection is
    /// closed after three of these intervals without a packet. If this is set, `keep_alive` and
    /// `control_idle_timeout` apply only while a request is waiting for the peer.
    pub quiet_keep_alive: Option<Duration>,
    /// While a request is waiting for its response, the transport checks at this interval whether the peer's
    /// process has exited.
    pub probe_after: Duration,
    /// How long a dialling node waits for the peer's first reply before it dials again. It waits longer while
    /// other handshakes measure long round trips.
    pub handshake_timeout: Duration,
    /// Size of the send and receive buffers to request from the kernel, in bytes.
    pub socket_buffer_bytes: usize,
    /// How long an unused bulk connection stays open. Applies only with more than [`MAX_BULK_MESH`] peers,
    /// where bulk connections are opened on demand. Defaults to the idle timeout of a bulk connection.
    pub bulk_unused_after: Option<Duration>,
    /// Keeps bulk connections open even in a large cluster. Set this if the peers cannot dial this endpoint,
    /// because they could not reopen a closed connection.
    pub keeps_bulk: bool,
    /// Seed of the random pauses between attempts to connect.
    pub seed: u64,
    /// Whether to accept connections from clients ([`identity::CLIENT`]), which use the cluster without being
    /// nodes of it. Any number of clients may connect. They get only a control connection, and are not listed
    /// as peers.
    pub clients: bool,
    pub wrap_socket: Option<SocketWrapper>,
    /// Injected corruption of outgoing frames.
    pub corruption: Corruption,
}

impl QuicConfig {
    /// Creates a configuration with default limits and timers, and no peers yet.
    #[must_use]
    pub fn new(identity: Identity, plane: Plane, bind: SocketAddr) -> Self {
        Self {
            seed: identity.node().0,
            clients: false,
            identity,
            plane,
            bind,
            peers: BTreeMap::new(),
            max_body_bytes: MAX_BODY_BYTES,
            control_idle_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_secs(1),
            quiet_keep_alive: None,
            probe_after: Duration::from_millis(100),
            handshake_timeout: HANDSHAKE_TIMEOUT,
            socket_buffer_bytes: SOCKET_BUFFER_BYTES,
            bulk_unused_after: None,
            keeps_bulk: false,
            wrap_socket: None,
            corruption: Corruption::default(),
        }
    }

    /// Returns the keep-alive interval that quinn applies to a control connection.
    fn quic_keep_alive(&self) -> Duration {
        self.quiet_keep_alive.unwrap_or(self.keep_alive)
    }

    /// Returns the idle timeout that quinn applies to a control connection.
    fn quic_idle_timeout(&self) -> Duration {
        let idle_timeout = self.control_idle_timeout;
        self.quiet_keep_alive.map_or(idle_timeout, |quiet_keep_alive| {
            IdleTimeouts { keep_alive: self.keep_alive, idle_timeout, quiet_keep_alive }.quiet_timeout()
        })
    }
}

impl fmt::Debug for QuicConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicConfig")
            .field("identity", &self.identity)
            .field("plane", &self.plane)
            .field("bind", &self.bind)
            .field("peers", &self.peers)
            .field("max_body_bytes", &self.max_body_bytes)
            .field("control_idle_timeout", &self.control_idle_timeout)
            .field("keep_alive", &self.keep_alive)
            .field("quiet_keep_alive", &self.quiet_keep_alive)
            .field("probe_after", &self.probe_after)
            .field("socket_buffer_bytes", &self.socket_buffer_bytes)
            .field("bulk_unused_after", &self.bulk_unused_after)
            .field("keeps_bulk", &self.keeps_bulk)
            .field("seed", &self.seed)
            .field("clients", &self.clients)
            .field("wrap_socket", &self.wrap_socket.is_some())
            .finish()
    }
}

/// An error while opening or reconfiguring a [`QuicTransport`].
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("UDP port {} of {} is already in use by another process", .addr.port(), .addr.ip())]
    AddressInUse { addr: SocketAddr },
    #[error("cannot open a UDP socket on {addr}: {error}")]
    Socket { addr: SocketAddr, error: std::io::Error },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot set up TLS for QUIC: {0}")]
    Crypto(String),
    #[error("invalid transport configuration: {0}")]
    Config(String),
    #[error("a transport must be opened inside a tokio runtime")]
    NoRuntime,
}

/// Counters of refused connections and frames since the transport was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refusals {
    /// Number of connections that this node refused because of a wrong key, node id or protocol.
    pub connections: u64,
    /// Number of this node's connection attempts that a peer refused.
    pub by_peers: u64,
    /// Number of invalid requests that authenticated peers sent.
    pub frames: u64,
    /// The peer and reason of the last refusal.
    pub last: Option<String>,
    /// The last dialler that has presented an unknown key.
    pub stranger: Option<Stranger>,
}

/// A dialler that has accepted this node's key, and so may have a newer list of keys. Nothing about it is authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stranger {
    pub address: SocketAddr,
    pub refused_at: Instant,
    /// Its entry for this node in [`Identity::labels`].
    pub label: Option<String>,
}

/// Maximum number of refusals that are remembered, so that a repeated refusal is logged only once.
const MAX_LOGGED_REFUSALS: usize = 64;
/// How long a refusal is remembered at least. This limits the rate at which peers can cause log lines.
const REFUSAL_MEMORY: Duration = Duration::from_secs(60);

/// The state that the transport's tasks share.
struct Shared {
    local: NodeId,
    /// A random number that distinguishes this process from earlier processes of the same node.
    incarnation: u64,
    config: QuicConfig,
    signer: Arc<dyn Signer>,
    granted_buffer: usize,
    attempts: AtomicU64,
    handshakes: HandshakeTimers,
    priorities: Priorities,
    routes: Mutex<Routes>,
    /// Notified after `routes` was replaced.
    reconfigured: watch::Sender<()>,
    pool: Arc<Pool>,
    /// Number of bulk requests per peer, including those still waiting for a connection. Watchers are
    /// notified only when a request finds no connection.
    bulk_needs: watch::Sender<BTreeMap<NodeId, u32>>,
    frames: FrameCounters,
    slots: Slots,
    probes: Semaphore,
    handler: watch::Sender<Option<Arc<dyn Handler>>>,
    refusals: watch::Sender<Refusals>,
    logged_refusals: Mutex<BTreeMap<String, Instant>>,
    contacts: Mutex<BTreeMap<NodeId, dial::Contact>>,
    socket: Arc<release::Releasable>,
    tunnels: Arc<tunnel::Tunnels>,
    closed: AtomicBool,
}

/// Addresses of the peers, and the parameters of connections to them.
struct Routes {
    /// The node's current credentials. They start as `QuicConfig::identity`, and `reconfigure` replaces them.
    identity: Identity,
    peers: Peers,
    configs: ConnectionConfigs,
}

impl Shared {
    fn peers(&self) -> Vec<NodeId> {
        self.routes.lock().peers.keys().copied().collect()
    }

    fn targets_of(&self, peer: NodeId) -> Vec<Target> {
        self.routes.lock().peers.get(&peer).cloned().unwrap_or_default()
    }

    /// Returns whether `peer` is a peer now, and `key` is its key.
    fn accepts(&self, peer: NodeId, key: PublicKey) -> bool {
        let routes = self.routes.lock();
        routes.peers.contains_key(&peer) && routes.identity.public_keys.get(&peer) == Some(&key)
    }

    /// Whether this endpoint is a client of the nodes that it dials.
    fn is_client(&self) -> bool {
        self.local == identity::CLIENT
    }

    fn next_attempt(&self) -> u64 {
        self.attempts.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns `error`, or [`TransportError::Closed`] if this transport was closed.
    fn gone(&self, error: TransportError) -> TransportError {
        if self.closed.load(Ordering::Acquire) { TransportError::Closed } else { error }
    }

    fn is_news(&self, who: &impl fmt::Display, reason: &str) -> bool {
        let mut logged = self.logged_refusals.lock();
        if logged.len() >= MAX_LOGGED_REFUSALS {
            logged.retain(|_, at| at.elapsed() < REFUSAL_MEMORY);
        }
        logged.len() < MAX_LOGGED_REFUSALS
            && logged.insert(format!("{who}: {reason}"), Instant::now()).is_none()
    }

    fn refused_connection(&self, who: impl fmt::Display, reason: &str) {
        if self.is_news(&who, reason) {
            tracing::warn!(%who, reason, "connection refused");
        }
        self.note(format!("{who}: {reason}"), |refusals| refusals.connections += 1);
    }

    fn refused_by_peer(&self, who: impl fmt::Display, reason: &str) {
        if self.is_news(&who, reason) {
            tracing::warn!(%who, reason, "the peer refused this node's connection");
        }
        self.note(format!("by {who}: {reason}"), |refusals| refusals.by_peers += 1);
    }

    fn refused_frame(&self, peer: NodeId, reason: &str) {
        if self.is_news(&peer, reason) {
            tracing::warn!(%peer, reason, "frame refused");
        }
        self.note(format!("node {peer}: {reason}"), |refusals| refusals.frames += 1);
    }

    fn note(&self, last: String, count: impl FnOnce(&mut Refusals)) {
        self.refusals.send_modify(|refusals| {
            count(refusals);
            refusals.last = Some(last);
        });
    }
}

/// One node's endpoint on one plane, over QUIC. See the documentation of the module.
pub struct QuicTransport {
    shared: Arc<Shared>,
    addr: SocketAddr,
    /// Datagrams sent through the socket.
    sent: Arc<Mutex<DatagramCount>>,
    running: Mutex<Option<Running>>,
    /// Held while closing, so that a second call waits for the first.
    closing: tokio::sync::Mutex<()>,
}

impl fmt::Debug for QuicTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicTransport")
            .field("local", &self.shared.local)
            .field("plane", &self.shared.config.plane)
            .field("addr", &self.addr)
            .field("connected", &*self.shared.pool.connected().borrow())
            .finish_non_exhaustive()
    }
}

impl QuicTransport {
    /// Binds the socket and starts to connect to the peers. Dropping the transport stops everything. Prefer
    /// [`Transport::close`], which notifies the peers and waits.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn bind(config: QuicConfig) -> Result<Arc<Self>, BindError> {
        let bound = Arc::new(Bound::open(&config)?);
        Self::on(bound, config)
    }

    /// Like [`QuicTransport::bind`], but creates `count` client transports that share one socket. Each client
    /// has its own connections. Sharing saves CPU time, because one wake-up reads the datagrams of all
    /// clients.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn bind_clients(config: &QuicConfig, count: usize) -> Result<Vec<Arc<Self>>, BindError> {
        if config.identity.node() != identity::CLIENT {
            return Err(BindError::Config("only clients can share a socket".into()));
        }
        let bound = Arc::new(Bound::open(config)?);
        // Different seeds, so that refused clients do not all retry at the same time.
        let config = |number| QuicConfig { seed: config.seed.wrapping_add(number), ..config.clone() };
        (0..count as u64).map(|number| Self::on(bound.clone(), config(number))).collect()
    }

    fn on(bound: Arc<Bound>, config: QuicConfig) -> Result<Arc<Self>, BindError> {
        if config.keep_alive >= config.control_idle_timeout {
            return Err(BindError::Config("keep_alive must be below control_idle_timeout".into()));
        }

        let addr = bound.addr;
        let granted_buffer = bound.granted_buffer;
        let sent = bound.socket.sent.clone();
        let share_bytes = buffer_share(granted_buffer, config.peers.len());
        let configs = ConnectionConfigs::new(&config, share_bytes)?;

        let mut incarnation = [0; 8];
        identity::random(&mut incarnation)?;
        let peers = config.peers.clone();
        let shared = Arc::new(Shared {
            local: config.identity.node(),
            incarnation: u64::from_be_bytes(incarnation),
            granted_buffer,
            attempts: AtomicU64::new(0),
            handshakes: HandshakeTimers::new(config.handshake_timeout),
            priorities: Priorities::default(),
            routes: Mutex::new(Routes { identity: config.identity.clone(), peers: BTreeMap::new(), configs }),
            reconfigured: watch::Sender::default(),
            pool: Arc::new(Pool::new()),
            bulk_needs: watch::Sender::default(),
            frames: FrameCounters::default(),
            slots: Slots::new(),
            probes: Semaphore::new(probe::MAX_PROBES),
            handler: watch::Sender::new(None),
            refusals: watch::Sender::new(Refusals::default()),
            logged_refusals: Mutex::default(),
            contacts: Mutex::default(),
            socket: bound.socket.clone(),
            tunnels: bound.tunnels.clone(),
            closed: AtomicBool::new(false),
            signer: Arc::new(config.identity.keyring()),
            config,
        });

        let mut accepting = JoinSet::new();
        if !shared.is_client() {
            accepting.spawn(link::accept(shared.clone(), bound.endpoint.clone()));
        }
        let running = Running { bound, accepting, keeping: BTreeMap::new() };
        let transport = Arc::new(Self {
            shared,
            addr,
            sent,
            running: Mutex::new(Some(running)),
            closing: tokio::sync::Mutex::new(()),
        });

        transport.set_peers(peers)?;
        Ok(transport)
    }

    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Replaces the set of peers and their addresses. Connections to removed peers are closed. A changed
    /// address is used from the next connection attempt on.
    ///
    /// A peer with port 0 may connect to this node, but is never dialled. An entry for this node itself is
    /// ignored. Has no effect on a closed transport.
    ///
    /// # Errors
    /// [`BindError::Identity`] or [`BindError::Crypto`], as when opening.
    pub fn set_peers(&self, peers: BTreeMap<NodeId, SocketAddr>) -> Result<(), BindError> {
        let identity = self.shared.routes.lock().identity.clone();
        let targets = |address: SocketAddr| Vec::from_iter((address.port() != 0).then(|| address.into()));
        self.reconfigure(
            identity,
            peers.into_iter().map(|(peer, address)| (peer, targets(address))).collect(),
        )
    }

    /// Like [`set_peers`](Self::set_peers), but with any number of targets for each peer. Also replaces the known
    /// keys by those of `identity`, which must belong to the same node. Connections that
    /// were authenticated with a key that is gone are closed.
    ///
    /// # Errors
    /// As [`set_peers`](Self::set_peers).
    pub fn reconfigure(&self, identity: Identity, mut peers: Peers) -> Result<(), BindError> {
        let shared = &self.shared;
        peers.remove(&shared.local);
        let config = QuicConfig { identity, ..shared.config.clone() };
        let share_bytes = buffer_share(shared.granted_buffer, peers.len());
        let configs = ConnectionConfigs::new(&config, share_bytes)?;

        let mut running = self.running.lock();
        let Some(running) = running.as_mut() else { return Ok(()) };
        // A client accepts no connections, because nodes never dial it.
        if !shared.is_client() {
            running.accept(configs.accepting(shared.handshakes.initial_rtt()));
        }
        *shared.routes.lock() = Routes { identity: config.identity, peers: peers.clone(), configs };
        shared.reconfigured.send_replace(());

        running.keeping.retain(|id, _| peers.contains_key(id));
        shared.contacts.lock().retain(|id, _| peers.contains_key(id));
        for link in shared.pool.remove_unless(|id| peers.contains_key(&id)) {
            link.connection.close(closing::code::REFUSED, b"no longer a peer");
        }

        for id in peers.into_iter().filter(|(_, targets)| !targets.is_empty()).map(|(id, _)| id) {
            running.keeping.entry(id).or_insert_with(|| {
                let keep = |lane| {
                    let bound = &running.bound;
                    link::maintain(
                        shared.clone(),
                        bound.endpoint.clone(),
                        bound.first_attempts.clone(),
                        (id, lane),
                    )
                };
                let lanes: &[Lane] =
                    if shared.is_client() { &[Lane::Control] } else { &[Lane::Control, Lane::Bulk] };
                lanes.iter().copied().map(keep).collect()
            });
        }
        Ok(())
    }

    /// Watches the counters of refused connections and frames. They include refusals by this node and by its
    /// peers.
    #[must_use]
    pub fn refusals(&self) -> watch::Receiver<Refusals> {
        self.shared.refusals.subscribe()
    }

    /// Returns why `peer` was not reached at each of its targets. Empty if it is connected, or if no attempt has
    /// failed since it last was.
    #[must_use]
    pub fn failures(&self, peer: NodeId) -> Vec<(Target, ConnectFailure)> {
        let failures = self.shared.contacts.lock().get(&peer).map(dial::Contact::failures);
        failures.filter(|_| !self.is_live(peer, Lane::Control)).unwrap_or_default()
    }

    /// Returns the most telling of the [`failures`](Self::failures).
    #[must_use]
    pub fn failure(&self, peer: NodeId) -> Option<ConnectFailure> {
        self.failures(peer).into_iter().map(|(_, failure)| failure).max()
    }

    /// Returns the address of `peer` if it is connected over UDP.
    #[must_use]
    pub fn udp_address_of(&self, peer: NodeId) -> Option<SocketAddr> {
        let address = self.shared.pool.live(peer, Lane::Control)?.remote_address();
        (!target::is_alias(address)).then(|| target::canonical(address))
    }

    /// Accepts peers that dial `listener` [over TCP](Via::Tcp), until the future is dropped. Those that are connected
    /// by then stay connected.
    pub fn listen_on_tcp(&self, listener: TcpListener) -> impl Future<Output = ()> + Send + use<> {
        self.shared.tunnels.clone().accept(listener)
    }

    /// Returns whether there is a live connection to `peer` on `lane`.
    #[must_use]
    pub fn is_live(&self, peer: NodeId, lane: Lane) -> bool {
        self.shared.pool.live(peer, lane).is_some()
    }

    /// Waits until there is a live control connection to one of the peers. Has no timeout of its own.
    pub async fn any_ready(&self) {
        let mut changes = self.shared.pool.changes();
        let live = |id: NodeId| self.is_live(id, Lane::Control);
        // Waiting cannot fail, because this transport keeps the pool alive.
        let _ = changes.wait_for(|_| self.shared.peers().into_iter().any(live)).await;
    }

    /// Waits until there are live control connections to all of `peers`. Has no timeout of its own.
    pub async fn ready(&self, peers: &[NodeId]) {
        let mut changes = self.shared.pool.changes();
        // Waiting cannot fail, because this transport keeps the pool alive.
        let _ = changes.wait_for(|_| peers.iter().all(|id| self.is_live(*id, Lane::Control))).await;
    }

    /// Returns the size of the receive buffer that the kernel granted, in bytes. It may be smaller than
    /// [`QuicConfig::socket_buffer_bytes`].
    #[must_use]
    pub fn granted_buffer_bytes(&self) -> usize {
        self.shared.granted_buffer
    }

    async fn exchange(
        &self,
        to: NodeId,
        class: Class,
        request: Frame,
        max_response_bytes: u64,
    ) -> Result<Frame, TransportError> {
        let request = stream::request(&self.shared, to, class, request, max_response_bytes);
        let mut open = self.shared.pool.requests(to).map(silence::Requests::open);
        let response = probe::unless_ended(&self.shared, to, request).await;
        if let Some(open) = &mut open {
            open.answered = matches!(response, Ok(_) | Err(TransportError::Refused { .. }));
        }
        response
    }
}

#[async_trait]
impl Transport for QuicTransport {
    fn local(&self) -> NodeId {
        self.shared.local
    }

    fn peers(&self) -> Vec<NodeId> {
        self.shared.peers()
    }

    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        self.exchange(to, class, request, u64::MAX).await
    }

    async fn request_within(
        &self,
        to: NodeId,
        class: Class,
        request: Frame,
        max_response_bytes: u64,
    ) -> Result<Frame, TransportError> {
        self.exchange(to, class, request, max_response_bytes).await
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if !self.shared.closed.load(Ordering::Acquire) {
            self.shared.handler.send_replace(Some(handler));
        }
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.shared.pool.connected()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.shared.pool.round_trips(quinn::Connection::rtt)
    }

    fn shortest_round_trip(&self) -> Option<Duration> {
        self.shared.pool.round_trips(quinn::Connection::min_rtt).into_iter().map(|(_, time)| time).min()
    }

    fn incarnation(&self, peer: NodeId) -> Option<u64> {
        self.shared.pool.process(peer).map(|process| process.incarnation)
    }

    fn has_exited(&self, peer: NodeId) -> bool {
        self.shared.pool.has_exited(peer)
    }

    fn disconnect(&self, peer: NodeId) {
        // The pool then closes the bulk connection too.
        if let Some(connection) = self.shared.pool.live(peer, Lane::Control) {
            connection.close(closing::code::CLOSING, b"");
        }
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        self.shared.pool.bulk_stream_frames(peer)
    }

    fn signer(&self) -> Arc<dyn Signer> {
        self.shared.signer.clone()
    }

    fn traffic(&self) -> Traffic {
        let (control, bulk) = self.shared.pool.datagrams();
        let sent = *self.sent.lock();
        let rest = |of: fn(&DatagramCount) -> u64| of(&sent).saturating_sub(of(&control) + of(&bulk));
        let mut traffic =
            Traffic { frames: self.shared.frames.snapshot(), control, bulk, ..Traffic::default() };
        // Skip clients: they may share a socket, so its counters include the datagrams of other clients.
        if !self.shared.is_client() {
            traffic.unconnected.sent_datagrams = rest(|count| count.sent_datagrams);
            traffic.unconnected.sent_bytes = rest(|count| count.sent_bytes);
        }
        traffic
    }

    async fn close(&self) {
        let _closing = self.closing.lock().await;
        self.shared.closed.store(true, Ordering::Release);
        let running = self.running.lock().take();
        if let Some(running) = running {
            running.shut_down(self.shared.pool.connections()).await;
        }
        self.shared.pool.remove_unless(|_| false);
        // Drop the handler to break a reference cycle: the handler often owns this transport.
        self.shared.handler.send_replace(None);
    }
}
