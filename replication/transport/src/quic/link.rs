//! Establishes and maintains connections: dialling, accepting, and the greeting that completes them.
//!
//! ```text
//!   dialler                                                      acceptor
//!      | ------- TLS: I am node-1, this is .../control ---------->  | is the key that of a peer?
//!      | --- first stream: magic, version, incarnation, attempt --> | newer than the current connection?
//!      | <------------- magic, version, incarnation --------------  | admitted; else closed with a code
//! ```
//!
//! In TLS 1.3, the dialler's handshake completes before the acceptor has checked the dialler's key. A
//! connection therefore counts as live only once the acceptor has answered the greeting.
//!
//! A node keeps control connections to all peers. In each pair, the node with the lower id dials immediately.
//! The other node dials only if no connection arrives within [`HIGHER_ID_DELAY`]. So either node can
//! reconnect after a restart, yet the two rarely dial at the same time.
//!
//! Small clusters maintain bulk connections in the same way. In a large cluster, most pairs never need one.
//! So with more than [`MAX_BULK_MESH`] peers, a bulk connection is dialled by the first node that has data to
//! send ([`Shared::connection`]), and closed when unused ([`super::demand`]).

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::rustls::pki_types::CertificateDer;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, SendStream, VarInt};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use support::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::closing::{answers_pings, code};
use super::demand::Usage;
use super::dial::Attempt;
use super::failure::{ALREADY_RUNNING, Failure, UNKNOWN_CA};
use super::pool::{Counting, Duplicate, Link, Origin, PoolEntry};
use super::silence::until_silent;
use super::socket::{BULK_WINDOW_BYTES, MAX_CONTROL_STREAMS};
use super::stream::answer;
use super::target::{Target, is_alias};
use super::{Shared, Stranger};
use crate::handshake_slots::HandshakeSlots;
use crate::identity::{CLIENT, PublicKey};
use crate::{Lane, frame};

/// Default of [`QuicConfig::handshake_timeout`](super::QuicConfig::handshake_timeout).
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the node with the higher id waits for a connection before it dials.
pub const HIGHER_ID_DELAY: Duration = Duration::from_millis(100);

/// How long a bulk request waits for its connection to be opened, if so far only the control connection to
/// the peer exists.
const BULK_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of peers that an endpoint dials at the same time, not counting retries. Without a limit,
/// many nodes starting on few cores would overload the CPU, and all their handshakes would time out
/// repeatedly.
pub const MAX_FIRST_ATTEMPTS: usize = 8;

/// Pause after the first failed connection attempt. It doubles with each further failure.
pub const FIRST_BACKOFF: Duration = Duration::from_millis(20);

/// Limit on the doubling of the pause between connection attempts. Each actual pause is a random 50% to 100%
/// of the computed length.
pub const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// During a long outage, the pause between connection attempts grows beyond [`MAX_BACKOFF`], to the duration
/// of the outage divided by this number. This saves traffic. A peer that restarts dials this node
/// itself, so it need not wait for the pause.
const OUTAGE_PER_BACKOFF: u32 = 8;

/// The longest pause between connection attempts.
pub const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(20);

/// How long requests may continue on an old connection after a new connection between the same two processes
/// has replaced it.
pub const RETIREMENT: Duration = Duration::from_secs(1);

/// The first message on a new connection. The dialling node sends it, and the accepting node responds with a
/// greeting whose `attempt` is 0. Later versions must keep its length and its first three bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Greeting {
    incarnation: u64,
    attempt: u64,
}

const GREETING_BYTES: usize = 19;

impl Greeting {
    fn encode(self) -> [u8; GREETING_BYTES] {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..2].copy_from_slice(&frame::MAGIC);
        bytes[2] = frame::VERSION;
        bytes[3..11].copy_from_slice(&self.incarnation.to_be_bytes());
        bytes[11..].copy_from_slice(&self.attempt.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let [m0, m1, version, rest @ ..] = bytes else { return Err(Failure::refused("truncated greeting")) };
        if [*m0, *m1] != frame::MAGIC {
            return Err(Failure::refused(frame::FrameError::Foreign));
        }
        if *version != frame::VERSION {
            return Err(Failure::Version { theirs: *version });
        }
        let word =
            |at: usize| rest.get(at..at + 8).and_then(|word| word.try_into().ok()).map(u64::from_be_bytes);
        match (word(0), word(8)) {
            (Some(incarnation), Some(attempt)) => Ok(Self { incarnation, attempt }),
            _ => Err(Failure::refused("truncated greeting")),
        }
    }
}

/// Decodes a greeting for a fuzz target, and asserts that it encodes to the same bytes. Trailing bytes are
/// ignored.
///
/// # Errors
/// The greeting is invalid.
#[cfg(feature = "fuzz")]
pub fn greeting(bytes: &[u8]) -> Result<(), crate::Refusal> {
    let greeting = Greeting::decode(bytes);
    let greeting = greeting.map_err(|failure| crate::Refusal(format!("{failure:?}")))?;
    assert_eq!(Some(greeting.encode().as_slice()), bytes.get(..GREETING_BYTES));
    Ok(())
}

/// Maintains one live connection to `peer` on `lane` whenever it is needed, until the task is stopped.
pub(super) async fn maintain(
    shared: Arc<Shared>,
    endpoint: Endpoint,
    first_attempts: Arc<Semaphore>,
    (peer, lane): (NodeId, Lane),
) {
    let mut rng = backoff_rng(shared.config.seed, peer, lane);
    let mut serving = JoinSet::new();
    let mut failures = 0;
    let mut failing_since = Instant::now();
    let mut reconfigured = shared.reconfigured.subscribe();
    let mut targets = shared.targets_of(peer);
    let waits = shared.local > peer && !shared.is_client();

    loop {
        while serving.try_join_next().is_some() {}
        until_liveness(&shared, peer, lane, false).await;
        let when_needed = lane == Lane::Bulk && shared.bulk_on_demand();
        if when_needed {
            // Waiting cannot fail, because `shared` owns the sender of the watch channel.
            let _ = shared.bulk_needs.subscribe().wait_for(|needs| needs.contains_key(&peer)).await;
        }

        let delay = if waits && !when_needed { HIGHER_ID_DELAY } else { Duration::ZERO };
        if failures == 0 {
            failing_since = Instant::now();
        } else if lane == Lane::Bulk && shared.pool.live(peer, Lane::Control).is_none() {
            // While the peer is down, retry only the control connection. Dial the bulk connection once the
            // control connection is up.
            until_liveness(&shared, peer, Lane::Control, true).await;
            failures = 0;
            continue;
        }
        let pause = delay + backoff(&mut rng, failures, failing_since.elapsed());
        let has_new_target = |(): &()| shared.targets_of(peer).iter().any(|new| !targets.contains(new));
        let has_news = tokio::select! {
            biased;
            () = until_liveness(&shared, peer, lane, true) => true,
            () = async { drop(reconfigured.wait_for(has_new_target).await) } => true,
            () = sleep(pause) => false,
        };
        targets = shared.targets_of(peer);
        if has_news {
            failures = 0;
            continue;
        }

        // Limit the concurrency of first attempts only. Retries are already spaced by the backoff, and
        // retries to dead peers must not delay attempts to reach live peers.
        let turn = if failures == 0 { first_attempts.acquire().await.ok() } else { None };
        if shared.pool.live(peer, lane).is_some() {
            continue;
        }
        let attempt = Attempt::new(&shared, &endpoint, peer, lane, failures);
        let result = shared.handshakes.completion(dial(&shared, &attempt)).await;
        drop(turn);

        match result.flatten() {
            Some((link, counting)) => {
                failures = 0;
                match shared.pool.admit(link, counting) {
                    Ok((entry, replaced)) => serving.spawn(serve(shared.clone(), entry, replaced)),
                    Err(Duplicate(entry)) => serving.spawn(serve_briefly(shared.clone(), entry)),
                };
            }
            None => {
                // Do not count the failure if the peer has connected to this node in the meantime.
                failures = if shared.pool.live(peer, lane).is_some() { 0 } else { failures + 1 };
                attempt.conclude().iter().for_each(|failure| shared.log_failure(peer, lane, failure));
            }
        }
    }
}

/// Returns the random numbers for the backoff of one connection, independent of those of the others.
fn backoff_rng(seed: u64, peer: NodeId, lane: Lane) -> ChaCha8Rng {
    let stream = (peer.0 << 1) | u64::from(lane == Lane::Bulk);
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    rng.set_stream(stream);
    rng
}

fn backoff(rng: &mut ChaCha8Rng, failures: u32, outage: Duration) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
    let ceiling = FIRST_BACKOFF.saturating_mul(1 << doublings.min(16)).min(MAX_BACKOFF);
    ceiling.max((outage / OUTAGE_PER_BACKOFF).min(MAX_OUTAGE_BACKOFF)).mul_f64(rng.random_range(0.5..=1.0))
}

/// Waits until a live connection to `peer` on `lane` exists (if `live` is true) or no longer exists (if
/// false).
async fn until_liveness(shared: &Shared, peer: NodeId, lane: Lane, live: bool) {
    let mut changes = shared.pool.changes();
    // Waiting cannot fail, because `shared` keeps the pool alive.
    let _ = changes.wait_for(|_| shared.pool.live(peer, lane).is_some() == live).await;
}

/// Dials a peer and exchanges greetings. The result is not in the pool yet.
async fn dial(shared: &Arc<Shared>, attempt: &Attempt<'_>) -> Option<(Link, Counting)> {
    let Attempt { peer, lane, .. } = *attempt;
    let (target, connection) = tokio::select! {
        biased;
        // Abandon this attempt if the peer has connected to this node in the meantime, for example because
        // the peer was not up yet when the first packet was sent. That is safe only before the greeting is
        // sent: afterwards the peer may have accepted this connection, and the attempt must be completed.
        () = until_liveness(shared, peer, lane, true) => return None,
        connected = attempt.connect() => connected?,
    };
    shared.handshakes.record(connection.rtt());

    greet(shared, connection, peer, lane).await.map_err(|failure| attempt.record(target, failure)).ok()
}

async fn greet(
    shared: &Shared,
    connection: Connection,
    peer: NodeId,
    lane: Lane,
) -> Result<(Link, Counting), Failure> {
    let counting = shared.pool.count(lane, connection.clone());
    if shared.pool.live(peer, lane).is_some() {
        connection.close(code::DUPLICATE, b"");
        return Err(Failure::Duplicate);
    }

    let attempt = shared.next_attempt();
    let greeting = Greeting { incarnation: shared.incarnation, attempt };
    let (mut send, mut recv) = connection.open_bi().await?;
    let greeted = async {
        let failed = |error: &dyn fmt::Display| Failure::of(&connection, error);
        send.write_all(&greeting.encode()).await.map_err(|error| failed(&error))?;
        let _ = send.finish();
        let answer = recv.read_to_end(GREETING_BYTES).await.map_err(|error| failed(&error))?;
        Greeting::decode(&answer)
    };
    let answer = greeted.await.inspect_err(|failure| close_on(&connection, failure))?;

    let origin = Origin { dialled_by: shared.local, attempt, peer_incarnation: answer.incarnation };
    Ok((Link::new(peer, lane, origin, connection), counting))
}

fn close_on(connection: &Connection, failure: &Failure) {
    match failure {
        Failure::Refused(reason) => connection.close(code::REFUSED, reason.as_bytes()),
        Failure::Revoked { generation } => connection.close(code::REVOKED, generation.to_string().as_bytes()),
        Failure::Version { .. } => {
            connection.close(code::OTHER_VERSION, frame::VERSION.to_string().as_bytes())
        }
        _ => {}
    }
}

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(shared: Arc<Shared>, endpoint: Endpoint) {
    let mut serving = JoinSet::new();
    let mut handshakes = HandshakeSlots::default();
    while let Some(incoming) = endpoint.accept().await {
        while serving.try_join_next().is_some() {}
        let addr = shared.tunnels.origin_of(incoming.remote_address());
        if is_alias(addr) {
            // Its tunnel has closed already.
            incoming.ignore();
            continue;
        }
        // TCP has its own handshake.
        let is_validated = incoming.remote_address_validated() || is_alias(incoming.remote_address());
        if !is_validated && handshakes.is_busy() {
            // The dialler must repeat its attempt with a token that is sent to its address (RFC 9000, section
            // 8.1.2). This fails only for an address that is already validated.
            let _ = incoming.retry();
            continue;
        }
        let Some(slot) = handshakes.admit(is_validated.then_some(addr.ip())) else {
            incoming.refuse();
            continue;
        };

        let shared = shared.clone();
        serving.spawn(async move {
            let handshake = shared.handshakes.completion(accept_connection(&shared, incoming));
            let result = slot.run(handshake).await.flatten();

            match result.unwrap_or_else(|| Err(Failure::Lost("handshake not completed".into()))) {
                Ok((admitted, mut answer)) => {
                    // Answer the greeting. Ignore errors: they occur only if the connection is lost, and the
                    // code that serves the connection detects that.
                    let greeting = Greeting { incarnation: shared.incarnation, attempt: 0 };
                    let _ = answer.write_all(&greeting.encode()).await;
                    let _ = answer.finish();
                    match admitted {
                        Admitted::Peer(entry, replaced, _slot) => serve(shared, entry, replaced).await,
                        Admitted::Client(link, counting) => serve_client(shared, link, counting).await,
                    }
                }
                Err(Failure::Refused(reason) | Failure::Tls { by_peer: false, reason, .. }) => {
                    shared.refused_connection(addr, &reason)
                }
                Err(Failure::RefusedByPeer(reason) | Failure::Tls { reason, .. }) => {
                    shared.refused_by_peer(addr, &reason)
                }
                Err(failure @ Failure::Version { .. }) => {
                    shared.refused_connection(addr, &failure.to_string())
                }
                Err(failure) => tracing::debug!(%addr, %failure, "incoming connection not established"),
            }
        });
    }
}

enum Admitted {
    /// A new connection to a peer, the old connection that it replaces, and its slot if the peer is untrusted.
    Peer(PoolEntry, Option<Link>, Option<OwnedSemaphorePermit>),
    Client(Link, Counting),
}

/// Completes the TLS handshake. Records a dialler with an unknown key as a [`Stranger`].
async fn authenticate(shared: &Shared, incoming: Incoming) -> Result<Connection, Failure> {
    let address = shared.tunnels.origin_of(incoming.remote_address());
    let config = shared.routes.lock().configs.accepting(shared.handshakes.initial_rtt());
    let mut connecting = incoming.accept_with(Arc::new(config))?;
    let name = connecting
        .handshake_data()
        .await?
        .downcast::<HandshakeData>()
        .ok()
        .and_then(|hello| hello.server_name);

    let connected = connecting.await.map_err(Failure::from);
    if let Err(Failure::Tls { alert: UNKNOWN_CA, by_peer: false, .. }) = connected {
        let label = name.and_then(|name| Some(name.split_once('.')?.1.to_owned()));
        let stranger = Stranger { address, refused_at: Instant::now(), label };
        shared.refusals.send_modify(|refusals| refusals.stranger = Some(stranger));
    }
    connected
}

/// Authenticates the dialling node, reads its greeting, and admits or refuses the connection. The caller must
/// answer the greeting on the returned stream.
async fn accept_connection(
    shared: &Arc<Shared>,
    incoming: Incoming,
) -> Result<(Admitted, SendStream), Failure> {
    let connection = authenticate(shared, incoming).await?;
    shared.handshakes.record(connection.rtt());

    let (peer, lane) = identify(shared, &connection).inspect_err(|failure| close_on(&connection, failure))?;
    let counting = shared.pool.count(lane, connection.clone());
    let slot = connection_slot(shared, peer).inspect_err(|failure| close_on(&connection, failure))?;
    if lane == Lane::Control {
        connection.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_CONTROL_STREAMS));
    }

    let (send, mut recv) = connection.accept_bi().await?;
    let bytes = recv.read_to_end(GREETING_BYTES).await.map_err(|error| Failure::of(&connection, &error));
    let greeting = bytes
        .and_then(|bytes| Greeting::decode(&bytes))
        .inspect_err(|failure| close_on(&connection, failure))?;

    let origin =
        Origin { dialled_by: peer, attempt: greeting.attempt, peer_incarnation: greeting.incarnation };
    let link = Link::new(peer, lane, origin, connection);
    if peer == CLIENT {
        return Ok((Admitted::Client(link, counting), send));
    }

    refuse_second_process(shared, &link).await.inspect_err(|failure| close_on(&link.connection, failure))?;
    // The peer can delay its greeting until its key is revoked, and must then not displace the key's successor.
    if !check_key(shared, &link) {
        return Err(Failure::refused("no longer a peer"));
    }

    let (entry, replaced) = shared.pool.admit(link, counting).map_err(|Duplicate(entry)| {
        // Closing immediately is safe: the dialling node sends no requests until its greeting is answered.
        entry.link.connection.close(code::DUPLICATE, b"");
        Failure::Duplicate
    })?;
    if lane == Lane::Bulk {
        entry.link.connection.set_receive_window(VarInt::from_u32(BULK_WINDOW_BYTES));
    }
    Ok((Admitted::Peer(entry, replaced, slot), send))
}

/// Counts a new connection against the budget of `peer`, if it has one.
fn connection_slot(shared: &Shared, peer: NodeId) -> Result<Option<OwnedSemaphorePermit>, Failure> {
    let budget = shared.handler.borrow().as_ref().and_then(|handler| handler.budget(peer));
    let refusal = || Failure::Refused(format!("node {peer} has too many connections"));
    budget.map(|budget| shared.slots.of(peer, budget).try_connect().ok_or_else(refusal)).transpose()
}

/// Refuses `link` if another process with the same node id is connected and still answers, for example
/// because the host's disk was cloned. The two would replace each other's connections, and vote twice.
///
/// The process at the node's preferred target is never refused, so an ordinary restart does not wait.
async fn refuse_second_process(shared: &Shared, link: &Link) -> Result<(), Failure> {
    let Some(first) = shared.pool.of_other_process(link) else { return Ok(()) };
    let [here, there] =
        [&link.connection, &first].map(|connection| shared.tunnels.origin_of(connection.remote_address()));
    if here == there || shared.targets_of(link.peer).first() == Some(&Target::from(here)) {
        return Ok(());
    }
    if answers_pings(&first).await {
        return Err(Failure::Refused(format!("{ALREADY_RUNNING} {} at {}", link.peer, there.ip())));
    }
    Ok(())
}

/// Returns the key with which the peer has authenticated itself.
fn key_of(connection: &Connection) -> Option<PublicKey> {
    let presented = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    PublicKey::from_der(presented.first()?)
}

/// Returns the peer or client that owns `key`.
fn peer_with(shared: &Shared, key: PublicKey) -> Result<NodeId, Failure> {
    let routes = shared.routes.lock();
    let revoked = &routes.identity.revoked;
    if revoked.keys.contains(&key) {
        return Err(Failure::Revoked { generation: revoked.generation });
    }

    match routes.identity.owner_of(key) {
        Some(peer) if peer == shared.local => {
            Err(Failure::Refused(format!("it claims to be node {peer}, which is this node")))
        }
        Some(peer) if routes.peers.contains_key(&peer) => Ok(peer),
        Some(CLIENT) if shared.config.clients => Ok(CLIENT),
        _ => Err(Failure::refused("its key does not belong to a peer")),
    }
}

/// Closes `link` unless its key is still that of a peer. Returns whether it is.
fn check_key(shared: &Shared, link: &Link) -> bool {
    let is_accepted = key_of(&link.connection).is_some_and(|key| shared.accepts(link.peer, key));
    if !is_accepted {
        link.connection.close(code::REFUSED, b"no longer a peer");
    }
    is_accepted
}

/// Identifies the peer by its key, and the lane by the application protocol.
fn identify(shared: &Shared, connection: &Connection) -> Result<(NodeId, Lane), Failure> {
    let key = key_of(connection).ok_or_else(|| Failure::refused("it has no key"))?;
    let peer = peer_with(shared, key)?;

    let protocol = connection
        .handshake_data()
        .and_then(|data| data.downcast::<HandshakeData>().ok())
        .and_then(|data| data.protocol);
    [Lane::Control, Lane::Bulk]
        .into_iter()
        .filter(|lane| peer != CLIENT || *lane == Lane::Control)
        .find(|lane| protocol.as_deref() == Some(&shared.config.plane.protocol(*lane)[..]))
        .map(|lane| (peer, lane))
        .ok_or_else(|| Failure::refused("it speaks another protocol"))
}

/// Answers the peer's requests on the connection `entry` until that connection ends. Also closes `replaced`,
/// the previous connection to the peer.
async fn serve(shared: Arc<Shared>, entry: PoolEntry, replaced: Option<Link>) {
    let link = &entry.link;
    // The key may have been revoked since it was last checked.
    let mut reconfigured = shared.reconfigured.subscribe();
    if !check_key(&shared, link) {
        return;
    }

    let address = link.connection.remote_address();
    if let Some(tunnel) = shared.tunnels.find(address) {
        tunnel.attach(link.connection.clone());
    }
    shared.contacts.lock().entry(link.peer).or_default().connected(address);
    tracing::debug!(peer = %link.peer, lane = ?link.lane, dialled_by = %link.origin.dialled_by, "connected");

    let mut handlers = JoinSet::new();
    let mut retired = replaced.is_none();
    let mut retirement = pin!(retire(replaced.map(Retiring), link.origin.peer_incarnation));
    let ends_unused = link.lane == Lane::Bulk && link.origin.dialled_by == shared.local;
    let mut usage = Usage::since(Instant::now());
    let mut looks = shared.looks();
    let is_watched = link.lane == Lane::Control && shared.config.quiet_keep_alive.is_some();
    let mut silence = pin!(until_silent(&link.connection, &link.requests, &shared.config));

    let reason = loop {
        tokio::select! {
            () = &mut silence, if is_watched => break ConnectionError::TimedOut,
            Ok(()) = reconfigured.changed() => {
                if !check_key(&shared, link) {
                    break ConnectionError::LocallyClosed;
                }
            }
            // Read and discard the peer's one-byte pings. QUIC has already acknowledged them.
            Ok(_) = link.connection.read_datagram() => {}
            stream = link.connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    handlers.spawn(answer(shared.clone(), link.peer, link.lane, send, recv));
                }
                Err(reason) => break reason,
            },
            Some(ended) = handlers.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(peer = %link.peer, %error, "a handler failed");
                }
            }
            () = &mut retirement, if !retired => retired = true,
            _ = looks.tick(), if ends_unused => shared.end_unused(link, &mut usage, !handlers.is_empty()),
        }
    };
    tracing::debug!(peer = %link.peer, lane = ?link.lane, %reason, "disconnected");
}

/// Handles the requests of a client until the connection ends. Clients are not in the pool, because nodes
/// send them no requests.
async fn serve_client(shared: Arc<Shared>, link: Link, counting: Counting) {
    let mut handlers = JoinSet::new();
    while let Ok((send, recv)) = link.connection.accept_bi().await {
        while handlers.try_join_next().is_some() {}
        handlers.spawn(answer(shared.clone(), link.peer, link.lane, send, recv));
    }
    drop(counting);
}

/// Answers requests on a redundant connection for a short time, then closes it. If two nodes dial each other
/// simultaneously, only one connection is kept, but the peer may already have sent requests on the other.
async fn serve_briefly(shared: Arc<Shared>, entry: PoolEntry) {
    let connection = entry.link.connection.clone();
    let mut serving = pin!(serve(shared, entry, None));
    if timeout(RETIREMENT, &mut serving).await.is_err() {
        connection.close(code::REPLACED, b"");
    }
}

/// A replaced connection. It is closed when dropped.
struct Retiring(Link);

impl Drop for Retiring {
    fn drop(&mut self) {
        self.0.connection.close(code::REPLACED, b"");
    }
}

/// Closes the replaced connection `old`. First gives its requests time to finish, unless the peer has
/// restarted.
async fn retire(old: Option<Retiring>, peer_incarnation: u64) {
    if old.as_ref().is_some_and(|old| old.0.origin.peer_incarnation == peer_incarnation) {
        sleep(RETIREMENT).await;
    }
}

impl Shared {
    /// Returns the live connection to `peer` on `lane`. If the peer has a control connection but no bulk
    /// connection yet, requests one and waits for it. The caller must hold the guard from
    /// [`need_bulk`](Self::need_bulk), or no bulk connection is dialled.
    pub(super) async fn connection(&self, peer: NodeId, lane: Lane) -> Option<Connection> {
        let live = |lane| self.pool.live(peer, lane);
        if lane == Lane::Bulk && !self.is_client() && live(lane).is_none() {
            self.bulk_needs.send_modify(|_| ());
            let mut changes = self.pool.changes();
            let decided = changes.wait_for(|_| live(Lane::Bulk).is_some() || live(Lane::Control).is_none());
            let _ = timeout(BULK_TIMEOUT, decided).await;
        }
        live(lane)
    }

    fn log_failure(&self, peer: NodeId, lane: Lane, failure: &Failure) {
        match failure {
            Failure::Refused(reason) | Failure::Tls { by_peer: false, reason, .. } => {
                self.refused_connection(peer, reason)
            }
            Failure::RefusedByPeer(reason) | Failure::Tls { reason, .. } => {
                self.refused_by_peer(peer, reason)
            }
            Failure::Version { .. } => self.refused_by_peer(peer, &failure.to_string()),
            failure => tracing::debug!(%peer, ?lane, %failure, "not connected"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_round_trips_and_garbage_is_refused() {
        let greeting = Greeting { incarnation: u64::MAX - 3, attempt: 9 };
        let bytes = greeting.encode();
        assert_eq!(Greeting::decode(&bytes).unwrap(), greeting);
        for end in 0..bytes.len() {
            assert!(matches!(Greeting::decode(&bytes[..end]), Err(Failure::Refused(_))));
        }
        let mut other = bytes;
        other[2] = 77;
        let reason = Greeting::decode(&other).unwrap_err().to_string();
        assert!(reason.contains("77") && reason.contains(&frame::VERSION.to_string()), "{reason}");
    }

    #[test]
    fn backoff_starts_short_grows_and_stays_below_its_ceiling() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        assert_eq!(backoff(&mut rng, 0, Duration::ZERO), Duration::ZERO);
        for failures in 1..100 {
            let pause = backoff(&mut rng, failures, Duration::ZERO);
            assert!(pause >= FIRST_BACKOFF / 2 && pause <= MAX_BACKOFF, "{failures}: {pause:?}");
        }
        assert!(backoff(&mut rng, 1, Duration::ZERO) <= FIRST_BACKOFF);
        assert!(backoff(&mut rng, 50, Duration::ZERO) >= MAX_BACKOFF / 2);
        let after_a_day = backoff(&mut rng, 5000, Duration::from_secs(86_400));
        assert!((MAX_OUTAGE_BACKOFF / 2..=MAX_OUTAGE_BACKOFF).contains(&after_a_day));
    }
    proptest::proptest! {
        #[test]
        fn any_bytes_decode_to_a_greeting_or_fail(bytes in proptest::collection::vec(0_u8.., 0..40)) {
            for bytes in [bytes.clone(), [&frame::MAGIC[..], &[frame::VERSION], &bytes].concat()] {
                if let Ok(greeting) = Greeting::decode(&bytes) {
                    proptest::prop_assert_eq!(&greeting.encode()[..], &bytes[..GREETING_BYTES]);
                }
            }
        }
    }
}
