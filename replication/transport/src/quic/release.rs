//! A socket wrapper that lets a closing node free its UDP port while the QUIC library, quinn, still holds the
//! socket. It also counts the datagrams that are sent, and reports who is heard from.
//!
//! quinn keeps its socket until every closed connection has drained, which takes three of QUIC's probe
//! timeouts. These depend on the measured round-trip time, so draining can take a second or more on a busy
//! machine. A node that has notified its peers of its shutdown need not wait that long.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::knock::Listeners;
use crate::DatagramCount;

type Socket = Arc<dyn AsyncUdpSocket>;

/// Forwards all calls to a socket until it is released. Afterwards it receives nothing and drops outgoing
/// datagrams.
#[derive(Debug)]
pub(super) struct Releasable {
    addr: SocketAddr,
    socket: RwLock<Option<Socket>>,
    /// All sent datagrams, including those outside any connection. Received datagrams are only counted per
    /// connection.
    pub(super) sent: Arc<Mutex<DatagramCount>>,
    pub(super) listeners: Listeners,
}

impl Releasable {
    pub(super) fn new(socket: Socket) -> io::Result<Arc<Self>> {
        let addr = socket.local_addr()?;
        let socket = RwLock::new(Some(socket));
        Ok(Arc::new(Self { addr, socket, sent: Arc::default(), listeners: Listeners::default() }))
    }

    /// Drops the socket. The port becomes free once any wrappers have sent their queued datagrams.
    pub(super) fn release(&self) {
        self.socket.write().take();
    }

    fn socket(&self) -> RwLockReadGuard<'_, Option<Socket>> {
        self.socket.read()
    }
}

impl AsyncUdpSocket for Releasable {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let socket = self.socket();
        let Some(socket) = socket.as_ref() else { return Ok(()) };
        socket.try_send(transmit)?;
        let bytes = transmit.contents.len();
        let mut sent = self.sent.lock();
        sent.sent_datagrams += transmit.segment_size.map_or(1, |segment| bytes.div_ceil(segment)) as u64;
        sent.sent_bytes += bytes as u64;
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let socket = self.socket();
        let Some(socket) = socket.as_ref() else { return Poll::Pending };
        let count = ready!(socket.poll_recv(cx, bufs, meta))?;
        self.listeners.notify(&meta[..count]);
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket().as_ref().map_or(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.socket().as_ref().map_or(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.socket().as_ref().is_none_or(|socket| socket.may_fragment())
    }
}

/// Waits until the socket is writable. It holds a reference to the underlying socket only while it waits, so
/// that it does not prevent the release.
#[derive(Debug)]
struct Writable {
    socket: Arc<Releasable>,
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let waiting = self.waiting.take().or_else(|| {
            let socket = self.socket.socket().clone();
            socket.map(AsyncUdpSocket::create_io_poller)
        });
        let Some(mut waiting) = waiting else { return Poll::Ready(Ok(())) };
        let writable = waiting.as_mut().poll_writable(cx);
        if writable.is_pending() {
            self.waiting = Some(waiting);
        }
        writable
    }
}
