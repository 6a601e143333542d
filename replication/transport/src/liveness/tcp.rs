//! Liveness connections over TCP and TLS, authenticated with the nodes' keys. When a process exits
//! for any reason, the kernel closes its connections, and its peers notice within a round trip.
//!
//! A connection carries a single byte, with which the accepting node confirms that it has verified the peer's
//! key. Every node listens on its replication plane address and keeps only the newest connection from
//! each peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use support::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, JoinHandle};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Liveness, LivenessCount};
use crate::handshake_slots::HandshakeSlots;
use crate::identity::{Identity, IdentityError, PublicKey, server_name};
use crate::quic::QuicTransport;

/// Timeout of a connection attempt, and of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed attempt is retried.
const RETRY: Duration = Duration::from_millis(100);
/// The byte with which the accepting node confirms that it has verified the peer's key.
const ESTABLISHED: u8 = 1;

/// An error of [`TcpLiveness::bind`].
#[derive(Debug, thiserror::Error)]
pub enum LivenessError {
    #[error("cannot listen for liveness connections on TCP {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// The liveness connections of one node, over TCP.
pub struct TcpLiveness {
    local: SocketAddr,
    routes: SharedRoutes,
    counters: Arc<Counters>,
    listening: JoinHandle<()>,
    transport: OnceLock<Arc<QuicTransport>>,
    held: OpenConnections,
}

/// The peers, and how to authenticate them.
struct Routes {
    identity: Identity,
    peers: BTreeMap<NodeId, SocketAddr>,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

type SharedRoutes = Arc<Mutex<Arc<Routes>>>;

impl Routes {
    fn new(identity: Identity, peers: BTreeMap<NodeId, SocketAddr>) -> Result<Arc<Self>, IdentityError> {
        let connector = TlsConnector::from(Arc::new(identity.liveness_client()?));
        let acceptor = TlsAcceptor::from(Arc::new(identity.liveness_server()?));
        Ok(Arc::new(Self { identity, peers, connector, acceptor }))
    }
}

/// The newest incoming connection of each peer.
type OpenConnections = Arc<Mutex<BTreeMap<NodeId, AbortHandle>>>;

impl fmt::Debug for TcpLiveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpLiveness").field("local", &self.local).finish_non_exhaustive()
    }
}

impl TcpLiveness {
    /// Listens on `local` for liveness connections from `peers`. Outgoing connections use the same IP
    /// address.
    ///
    /// # Errors
    /// Fails if the address cannot be bound or the identity cannot be used.
    pub async fn bind(
        identity: Identity,
        local: SocketAddr,
        peers: BTreeMap<NodeId, SocketAddr>,
    ) -> Result<Arc<Self>, LivenessError> {
        let routes = Arc::new(Mutex::new(Routes::new(identity, peers)?));
        let listener = TcpListener::bind(local).await;
        let listener = listener.map_err(|error| LivenessError::Listen { address: local, error })?;
        let local = listener.local_addr().unwrap_or(local);
        let counters = Arc::<Counters>::default();
        let held = OpenConnections::default();
        let listening = tokio::spawn(listen(Listener {
            socket: listener,
            routes: routes.clone(),
            counters: counters.clone(),
            held: held.clone(),
        }));
        Ok(Arc::new(Self { local, routes, counters, listening, held, transport: OnceLock::new() }))
    }

    /// Dials a peer with port 0 at the address at which `transport` is connected to it.
    pub fn follow(&self, transport: Arc<QuicTransport>) {
        self.transport.get_or_init(|| transport);
    }

    /// Replaces the identity and the peers, and closes the connections from former peers.
    pub fn reconfigure(
        &self,
        identity: Identity,
        peers: BTreeMap<NodeId, SocketAddr>,
    ) -> Result<(), IdentityError> {
        let routes = Routes::new(identity, peers)?;
        *self.routes.lock() = routes.clone();

        for (_, connection) in self.held.lock().extract_if(.., |node, _| !routes.peers.contains_key(node)) {
            connection.abort();
        }
        Ok(())
    }

    /// Returns the address of the listening socket.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Makes one attempt to connect to `node`, and waits until the connection closes.
    async fn once(&self, node: NodeId) -> io::Result<()> {
        let routes = self.routes.lock().clone();
        let listed = routes.peers.get(&node).copied().filter(|address| address.port() != 0);
        let address = listed
            .or_else(|| self.transport.get()?.udp_address_of(node))
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        let name = ServerName::try_from(server_name(node)).map_err(io::Error::other)?;

        let connecting = async {
            let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            // Connect from this node's own IP address, because packet captures attribute traffic to nodes by
            // address.
            if !self.local.ip().is_unspecified() {
                socket.bind(SocketAddr::new(self.local.ip(), 0))?;
            }

            let stream = socket.connect(address).await?;
            stream.set_nodelay(true)?;
            let stream = Counting { stream, counters: self.counters.clone() };
            let mut stream = routes.connector.connect(name, stream).await?;
            if stream.read_u8().await? != ESTABLISHED {
                return Err(io::ErrorKind::InvalidData.into());
            }
            io::Result::Ok(stream)
        };

        let mut stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await??;
        self.counters.connections.fetch_add(1, Ordering::Relaxed);
        // Any data, error or end of stream counts as a closed connection.
        let _ = stream.read_u8().await;
        Ok(())
    }
}

impl Drop for TcpLiveness {
    fn drop(&mut self) {
        self.close();
    }
}

#[async_trait]
impl Liveness for TcpLiveness {
    fn count(&self) -> LivenessCount {
        self.counters.snapshot()
    }

    /// Closes incoming connections and stops listening. Calling it again has no effect.
    fn close(&self) {
        self.listening.abort();
        for connection in std::mem::take(&mut *self.held.lock()).into_values() {
            connection.abort();
        }
    }

    async fn ended(&self, node: NodeId) {
        while let Err(error) = self.once(node).await {
            tracing::debug!(%error, %node, "cannot open the liveness connection; retrying");
            tokio::time::sleep(RETRY).await;
        }
    }
}

struct Listener {
    socket: TcpListener,
    routes: SharedRoutes,
    counters: Arc<Counters>,
    held: OpenConnections,
}

async fn listen(listener: Listener) {
    let mut handshakes = HandshakeSlots::default();
    let listener = Arc::new(listener);
    loop {
        let (stream, address) = match listener.socket.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a liveness connection");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        };
        let Some(slot) = handshakes.admit(Some(address.ip())) else { continue };

        let listener = listener.clone();
        tokio::spawn(async move {
            match slot.run(tokio::time::timeout(HANDSHAKE_TIMEOUT, accept(&listener, stream))).await {
                Some(Ok(Ok((node, connection)))) => hold(&listener, node, connection),
                Some(Ok(Err(error))) => tracing::debug!(%error, "refused a liveness connection"),
                Some(Err(_)) | None => tracing::debug!("liveness handshake not completed"),
            }
        });
    }
}

type Accepted = tokio_rustls::server::TlsStream<Counting>;

async fn accept(listener: &Listener, stream: TcpStream) -> io::Result<(NodeId, Accepted)> {
    stream.set_nodelay(true)?;
    let stream = Counting { stream, counters: listener.counters.clone() };
    let routes = listener.routes.lock().clone();
    let mut stream = routes.acceptor.accept(stream).await?;
    let (_, session) = stream.get_ref();
    let key = session.peer_certificates().and_then(|presented| PublicKey::from_der(presented.first()?));
    let node =
        key.and_then(|key| routes.identity.owner_of(key)).filter(|node| routes.peers.contains_key(node));
    let node = node.ok_or_else(|| io::Error::other("the key does not belong to a peer"))?;
    stream.write_u8(ESTABLISHED).await?;
    stream.flush().await?;
    Ok((node, stream))
}

/// Keeps a connection open until the peer closes it. Replaces an older connection from the same peer.
fn hold(listener: &Listener, node: NodeId, mut connection: Accepted) {
    listener.counters.connections.fetch_add(1, Ordering::Relaxed);
    let holding = tokio::spawn(async move {
        let _ = connection.read_u8().await;
    });
    if let Some(older) = listener.held.lock().insert(node, holding.abort_handle()) {
        older.abort();
    }
}

#[derive(Debug, Default)]
struct Counters {
    connections: AtomicU64,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
}

impl Counters {
    fn snapshot(&self) -> LivenessCount {
        LivenessCount {
            connections: self.connections.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
        }
    }
}

/// A connection whose bytes are counted.
struct Counting {
    stream: TcpStream,
    counters: Arc<Counters>,
}

impl AsyncRead for Counting {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = (buf.filled().len() - before) as u64;
        self.counters.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        read
    }
}

impl AsyncWrite for Counting {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = &written {
            self.counters.sent_bytes.fetch_add(*bytes as u64, Ordering::Relaxed);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::KeySet;

    const LIMIT: Duration = Duration::from_secs(30);

    async fn node(keys: &KeySet, node: u64, peers: &[(u64, SocketAddr)]) -> Arc<TcpLiveness> {
        let peers = peers.iter().map(|(node, address)| (NodeId(*node), *address)).collect();
        let identity = keys.identity(NodeId(node)).unwrap();
        TcpLiveness::bind(identity, "127.0.0.1:0".parse().unwrap(), peers).await.unwrap()
    }

    fn nowhere() -> SocketAddr {
        "127.0.0.1:1".parse().unwrap()
    }

    async fn until(what: &str, mut seen: impl FnMut() -> bool) {
        let waiting = async {
            while !seen() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LIMIT, waiting).await.unwrap_or_else(|_| panic!("{what}"));
    }

    #[tokio::test]
    async fn a_connection_stays_open_until_its_node_closes() {
        let keys = KeySet::generate([1, 2, 9].map(NodeId)).unwrap();
        let aggregator = node(&keys, 1, &[(2, nowhere())]).await;
        let worker = node(&keys, 2, &[(1, aggregator.local_addr())]).await;
        let following = worker.clone();
        let ended = tokio::spawn(async move { following.ended(NodeId(1)).await });
        until("a connection", || worker.count().connections == 1 && aggregator.count().connections == 1)
            .await;
        assert!(!ended.is_finished());
        let sent = worker.count().sent_bytes;
        let received = worker.count().received_bytes;
        // Each end sends a nonce, a key share, its public key, a signature and a MAC.
        let handshake_bytes = 32 + 32 + 44 + 64 + 32;
        assert!(sent.min(received) > handshake_bytes, "the handshake is counted: {sent} {received}");
        aggregator.close();
        tokio::time::timeout(LIMIT, ended).await.unwrap().unwrap();
        assert_eq!(aggregator.count().sent_bytes, worker.count().received_bytes);
    }

    #[tokio::test]
    async fn unknown_nodes_are_refused() {
        let keys = KeySet::generate([1, 2, 9].map(NodeId)).unwrap();
        let other = KeySet::generate([1, 2, 9].map(NodeId)).unwrap();
        let aggregator = node(&keys, 1, &[(2, nowhere())]).await;
        for (stranger, whom) in [
            (node(&other, 2, &[(1, aggregator.local_addr())]).await, "of another run"),
            (node(&keys, 9, &[(1, aggregator.local_addr())]).await, "that is not a peer"),
        ] {
            let ended = stranger.once(NodeId(1)).await;
            assert!(ended.is_err(), "a node {whom} was accepted");
            assert_eq!(stranger.count().connections, 0);
        }
        assert_eq!(aggregator.count().connections, 0);
    }

    #[tokio::test]
    async fn idle_connections_of_a_stranger_do_not_keep_a_peer_out() {
        let keys = KeySet::generate([1, 2].map(NodeId)).unwrap();
        let aggregator = node(&keys, 1, &[(2, nowhere())]).await;
        let mut idle = Vec::new();
        for _ in 0..150 {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
            idle.push(socket.connect(aggregator.local_addr()).await.unwrap());
        }

        let worker = node(&keys, 2, &[(1, aggregator.local_addr())]).await;
        tokio::select! {
            ended = worker.once(NodeId(1)) => panic!("the first attempt failed: {ended:?}"),
            () = until("a connection", || aggregator.count().connections == 1) => {}
        }
    }

    #[tokio::test]
    async fn a_connection_is_retried_until_its_node_listens() {
        let keys = KeySet::generate([1, 2, 9].map(NodeId)).unwrap();
        let first = node(&keys, 1, &[(2, nowhere())]).await;
        let address = first.local_addr();
        let identity = keys.identity(NodeId(1)).unwrap();
        first.close();
        until("the port is free", || Arc::strong_count(&first) == 1 && first.listening.is_finished()).await;
        let worker = node(&keys, 2, &[(1, address)]).await;
        let following = worker.clone();
        let ended = tokio::spawn(async move { following.ended(NodeId(1)).await });
        let again = TcpLiveness::bind(identity, address, [(NodeId(2), nowhere())].into()).await.unwrap();
        until("a connection", || again.count().connections == 1).await;
        assert!(!ended.is_finished());
        ended.abort();
    }
}
