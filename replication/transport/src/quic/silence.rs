//! Pings a peer frequently while a request to it is waiting, to detect quickly that the peer has stopped
//! responding.
//!
//! Unused connections can then do with infrequent keep-alives. That saves much traffic, because most
//! connections are unused and their number grows with the square of the cluster size. See
//! [`QuicConfig::quiet_keep_alive`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::Notify;

use super::QuicConfig;

/// A peer counts as silent only after its pings have gone unanswered for at least this many round trips.
/// QUIC's own minimum of three probe timeouts (RFC 9000, section 10.1) is similar.
const MIN_ROUND_TRIPS: u32 = 6;

/// Tracks this node's open requests to one peer, on both the control and the bulk connection.
#[derive(Debug, Default)]
pub(super) struct Requests {
    open: AtomicU32,
    /// Whether a request was cancelled or has failed since the last check.
    unanswered: AtomicBool,
    started: Notify,
}

/// A guard that counts one request as open until the guard is dropped.
pub(super) struct OpenRequest {
    requests: Arc<Requests>,
    pub(super) answered: bool,
}

impl Requests {
    pub(super) fn open(self: Arc<Self>) -> OpenRequest {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.started.notify_one();
        OpenRequest { requests: self, answered: false }
    }

    fn are_waiting(&self) -> bool {
        self.unanswered.swap(false, Ordering::Relaxed) || self.open.load(Ordering::Relaxed) > 0
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.requests.unanswered.fetch_or(!self.answered, Ordering::Relaxed);
        self.requests.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Pings the peer while requests wait for it. Returns when pings have gone unanswered for the idle timeout.
pub(super) async fn until_silent(connection: &Connection, requests: &Requests, config: &QuicConfig) {
    loop {
        requests.started.notified().await;
        let mut before = Received::on(connection);
        // Measure the silence by counting checks, not by the clock, so that a pause of this process does not
        // count as silence of the peer.
        let mut since_first_ping = None::<Duration>;
        loop {
            tokio::time::sleep(config.keep_alive).await;
            let now = Received::on(connection);
            since_first_ping = since_first_ping
                .filter(|_| now.datagrams == before.datagrams)
                .map(|time| time + config.keep_alive);
            match since_first_ping {
                Some(time) if time >= config.control_idle_timeout.max(connection.rtt() * MIN_ROUND_TRIPS) => {
                    return;
                }
                None if !requests.are_waiting() => break,
                _ => {}
            }

            // quinn has no API to send a ping, so send a one-byte datagram, which the peer also acknowledges.
            if now.stream_frames == before.stream_frames
                && connection.send_datagram(Bytes::from_static(&[0])).is_ok()
            {
                since_first_ping.get_or_insert_default();
            }
            before = now;
        }
    }
}

/// How much a connection has received so far.
struct Received {
    datagrams: u64,
    stream_frames: u64,
}

impl Received {
    fn on(connection: &Connection) -> Self {
        let stats = connection.stats();
        Self { datagrams: stats.udp_rx.datagrams, stream_frames: stats.frame_rx.stream }
    }
}
