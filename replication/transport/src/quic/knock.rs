//! Waits cheaply until a process listens at an address.
//!
//! QUIC pads a handshake's first packet to 1,200 bytes and repeats it, so an unanswered attempt costs 7 kB. If all
//! nodes redial a dead host, that fills a slow shared link. A *knock* is the shortest packet of an unknown connection
//! that an endpoint answers, with a stateless reset (RFC 9000, section 10.3).

use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn::udp::{RecvMeta, Transmit};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::target::{as_ipv6, canonical};

/// Its first byte is that of a short header. The reset is one byte shorter, and so gets no answer itself.
const KNOCK: [u8; 22] = [0x40; 22];

/// The first knock is repeated when QUIC would repeat a first packet.
const FIRST_PAUSE_ROUND_TRIPS: u32 = 3;

/// Those who wait for a datagram from an address.
#[derive(Debug, Default)]
pub(super) struct Listeners(Mutex<Vec<(SocketAddr, oneshot::Sender<()>)>>);

impl Listeners {
    fn add(&self, address: SocketAddr) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut listeners = self.0.lock();
        listeners.retain(|(_, sender)| !sender.is_closed());
        listeners.push((canonical(address), sender));
        receiver
    }

    /// Wakes those who wait for the senders of `datagrams`.
    pub(super) fn notify(&self, datagrams: &[RecvMeta]) {
        let is_heard = |address| datagrams.iter().any(|datagram| canonical(datagram.addr) == address);
        // Dropping a sender wakes its receiver.
        self.0.lock().retain(|(address, _)| !is_heard(*address));
    }

    /// Knocks at `address`, with doubling pauses, until any datagram comes from there.
    pub(super) async fn knock(&self, socket: &dyn AsyncUdpSocket, address: SocketAddr, rtt: Duration) {
        let is_ipv6 = socket.local_addr().is_ok_and(|own| own.is_ipv6());
        let destination = if is_ipv6 { as_ipv6(address) } else { address };
        let knock = Transmit { destination, ecn: None, contents: &KNOCK, segment_size: None, src_ip: None };
        let mut answer = self.add(address);
        let mut pause = rtt * FIRST_PAUSE_ROUND_TRIPS;
        loop {
            // A knock that cannot be sent is like a lost one.
            let _ = socket.try_send(&knock);
            if timeout(pause, &mut answer).await.is_ok() {
                return;
            }
            pause *= 2;
        }
    }
}
