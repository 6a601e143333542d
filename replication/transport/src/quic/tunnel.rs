//! Carries QUIC's datagrams in a TCP connection, for a peer whose network blocks UDP.
//!
//! Each datagram follows its length in two bytes, as in RFC 4571. To quinn, a tunnel is one more address of its
//! socket, the tunnel's *alias*. So keys, lanes and budgets are the same as over UDP.
//!
//! Until a peer has proved its key, its tunnel holds a [handshake slot](HandshakeSlots), and is limited in time and
//! bytes. From then on it lasts as long as its QUIC connections, which the peer's budget limits.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, BytesMut};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Connection, UdpPoller};
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::closing::code;
use super::target::{as_ipv6, canonical, is_alias};
use crate::handshake_slots::{HandshakeSlot, HandshakeSlots};

/// The largest datagram that quinn accepts. The first two letters of a text protocol are a larger length.
const MAX_DATAGRAM_BYTES: usize = 1472;
/// What a tunnel may deliver, and how long it may last, until a key is proved. A handshake takes 3 kB.
const MAX_UNPROVEN_BYTES: usize = 32 * 1024;
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// Beyond this backlog, datagrams are dropped as in a router, and QUIC slows down.
const MAX_UNSENT_BYTES: usize = 1024 * 1024;
/// How many received datagrams of all tunnels may wait for quinn. TCP holds back further ones.
const MAX_RECEIVED: usize = 256;
const READ_BUFFER_BYTES: usize = 32 * 1024;
/// The time for the last datagrams, which say why a connection was closed.
const LINGER: Duration = Duration::from_millis(500);
/// The pause after a listener has failed, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A datagram, and the alias of its tunnel.
type Received = (SocketAddr, Vec<u8>);

/// One TCP connection.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub(super) alias: SocketAddr,
    /// The other end, which may be a proxy.
    pub(super) remote: SocketAddr,
    writer: OwnedWriteHalf,
    unsent: Mutex<BytesMut>,
    has_backlog: Notify,
    /// The connections in this tunnel whose peer has proved its key.
    connections: watch::Sender<Vec<Connection>>,
}

impl Tunnel {
    /// Keeps the tunnel open for the authenticated `connection`, and closes that if the tunnel breaks.
    pub(super) fn attach(&self, connection: Connection) {
        self.connections.send_modify(|connections| {
            connections.retain(|connection| connection.close_reason().is_none());
            connections.push(connection);
        });
    }

    fn open_connection(&self) -> Option<Connection> {
        self.connections.borrow().iter().find(|connection| connection.close_reason().is_none()).cloned()
    }

    fn send(&self, transmit: &Transmit<'_>) {
        let mut unsent = self.unsent.lock();
        if unsent.len() >= MAX_UNSENT_BYTES {
            return;
        }
        for datagram in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
            unsent.put_u16(datagram.len() as u16);
            unsent.put_slice(datagram);
        }

        if self.write(&mut unsent).is_err() {
            self.has_backlog.notify_one();
        }
    }

    fn write(&self, unsent: &mut BytesMut) -> io::Result<()> {
        while !unsent.is_empty() {
            let written = self.writer.try_write(unsent)?;
            unsent.advance(written);
        }
        Ok(())
    }

    /// Writes what [`send`](Self::send) could not. The reader notices a broken connection, after its last datagram.
    async fn write_backlog(&self) {
        let is_blocked = || {
            self.write(&mut self.unsent.lock()).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        loop {
            self.has_backlog.notified().await;
            while self.writer.writable().await.is_ok() && is_blocked() {}
        }
    }

    /// Passes datagrams on until the connection ends or breaks a limit.
    async fn read(&self, reader: OwnedReadHalf, received: mpsc::Sender<Received>) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, reader);
        let mut unproven_bytes = 0;
        loop {
            if reader.buffer().len() < MAX_DATAGRAM_BYTES {
                // A proxy with Nagle's algorithm, such as tinyproxy 1.11, holds back the rest until this is
                // acknowledged. Linux would delay that by 40 ms, and forgets the option again.
                reader.get_ref().as_ref().set_quickack(true)?;
            }

            let bytes = usize::from(reader.read_u16().await?);
            if self.connections.borrow().is_empty() {
                unproven_bytes += bytes;
            }
            if !(1..=MAX_DATAGRAM_BYTES).contains(&bytes) || unproven_bytes > MAX_UNPROVEN_BYTES {
                return Err(io::ErrorKind::InvalidData.into());
            }

            let mut datagram = vec![0; bytes];
            reader.read_exact(&mut datagram).await?;
            received.send((self.alias, datagram)).await.map_err(io::Error::other)?;
        }
    }

    /// Returns when no key was proved in time, or the last connection has ended.
    async fn until_unused(&self, slot: Option<HandshakeSlot>) {
        let mut connections = self.connections.subscribe();
        let proof = timeout(PROOF_TIMEOUT, async { drop(connections.wait_for(|all| !all.is_empty()).await) });
        match slot {
            Some(slot) => _ = slot.run(proof).await,
            None => _ = proof.await,
        }

        while let Some(connection) = self.open_connection() {
            connection.closed().await;
            sleep(LINGER).await;
        }
    }

    async fn run(
        self: Arc<Self>,
        reader: OwnedReadHalf,
        received: mpsc::Sender<Received>,
        slot: Option<HandshakeSlot>,
    ) {
        let mut unused = pin!(self.until_unused(slot));
        tokio::select! {
            () = &mut unused => return,
            () = self.write_backlog() => {}
            ended = self.read(reader, received) => tracing::debug!(remote = %self.remote, ?ended, "tunnel closed"),
        }

        if self.open_connection().is_some() {
            let _ = timeout(LINGER, unused).await;
        }
        while let Some(connection) = self.open_connection() {
            connection.close(code::CLOSING, b"");
        }
    }
}

/// The tunnels of one endpoint. They end when it is dropped.
#[derive(Debug)]
pub(super) struct Tunnels {
    by_alias: Mutex<BTreeMap<SocketAddr, Weak<Tunnel>>>,
    opened: AtomicU32,
    received: mpsc::Sender<Received>,
    slots: Mutex<HandshakeSlots>,
    tasks: Mutex<JoinSet<()>>,
}

impl Tunnels {
    /// Returns the tunnels of the socket `udp`, and a socket that has the datagrams of both.
    pub(super) fn beside(
        udp: Arc<dyn AsyncUdpSocket>,
        is_ipv6: bool,
    ) -> (Arc<Self>, Arc<dyn AsyncUdpSocket>) {
        let (sender, receiver) = mpsc::channel(MAX_RECEIVED);
        let tunnels = Arc::new(Self {
            by_alias: Mutex::default(),
            opened: AtomicU32::new(0),
            received: sender,
            slots: Mutex::default(),
            tasks: Mutex::default(),
        });
        let socket = Socket { udp, is_ipv6, tunnels: tunnels.clone(), received: Mutex::new(receiver) };
        (tunnels, Arc::new(socket))
    }

    pub(super) fn find(&self, alias: SocketAddr) -> Option<Arc<Tunnel>> {
        self.by_alias.lock().get(&canonical(alias))?.upgrade()
    }

    /// Returns the real address behind `address`, which may be an alias.
    pub(super) fn origin_of(&self, address: SocketAddr) -> SocketAddr {
        canonical(self.find(address).map_or(address, |tunnel| tunnel.remote))
    }

    /// Turns `stream` into a tunnel, and returns its alias. An accepted stream comes with its `slot`.
    pub(super) fn open(&self, stream: TcpStream, slot: Option<HandshakeSlot>) -> io::Result<SocketAddr> {
        stream.set_nodelay(true)?;
        let remote = stream.peer_addr()?;
        let (reader, writer) = stream.into_split();

        let [port, second, third, fourth] = self.opened.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let alias = SocketAddr::from((Ipv4Addr::new(239, second, third, fourth), u16::from(port) + 1));
        let tunnel = Arc::new(Tunnel {
            alias,
            remote,
            writer,
            unsent: Mutex::default(),
            has_backlog: Notify::new(),
            connections: watch::Sender::default(),
        });
        {
            let mut by_alias = self.by_alias.lock();
            by_alias.retain(|_, tunnel| tunnel.strong_count() > 0);
            by_alias.insert(alias, Arc::downgrade(&tunnel));
        }

        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(tunnel.run(reader, self.received.clone(), slot));
        Ok(alias)
    }

    pub(super) async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, remote)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let slot = self.slots.lock().admit_shared(Some(remote.ip()));
            if let Err(error) = self.open(stream, Some(slot)) {
                tracing::debug!(%remote, %error, "tunnel not accepted");
            }
        }
    }

    pub(super) fn close(&self) {
        self.tasks.lock().abort_all();
    }
}

/// A UDP socket together with its tunnels.
#[derive(Debug)]
struct Socket {
    udp: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    tunnels: Arc<Tunnels>,
    received: Mutex<mpsc::Receiver<Received>>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !is_alias(transmit.destination) {
            return self.udp.try_send(transmit);
        }
        if let Some(tunnel) = self.tunnels.find(transmit.destination) {
            tunnel.send(transmit);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Tunnels get at most half of the buffers, so that neither kind of peer can starve the other.
        let mut filled = 0;
        let mut received = self.received.lock();
        while filled < bufs.len() / 2
            && let Poll::Ready(Some((alias, datagram))) = received.poll_recv(cx)
        {
            let addr = if self.is_ipv6 { as_ipv6(alias) } else { alias };
            let len = datagram.len();
            bufs[filled][..len].copy_from_slice(&datagram);
            meta[filled] = RecvMeta { addr, len, stride: len, ..RecvMeta::default() };
            filled += 1;
        }

        match self.udp.poll_recv(cx, &mut bufs[filled..], &mut meta[filled..]) {
            Poll::Pending if filled > 0 => Poll::Ready(Ok(filled)),
            polled => polled.map_ok(|count| filled + count),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
