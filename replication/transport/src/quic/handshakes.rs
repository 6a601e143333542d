//! Adapts the timers of an endpoint's handshakes to the round trip that its latest handshake measured.
//!
//! Congestion control works within a connection, so it does not restrain a cluster that opens hundreds of
//! them. On a slow shared link their first packets fill the queue. With fixed timers, those packets would be
//! resent and their handshakes abandoned while they are still queued, and the queue would never drain.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The round trip that is assumed before any handshake has completed (RFC 9002, section 6.2.2).
const UNMEASURED_RTT: Duration = Duration::from_millis(333);

/// Lower limit on the assumed round trip.
const MIN_RTT: Duration = Duration::from_millis(100);

/// The assumed round trip as a multiple of the measured one, because the queue may still be growing.
const RTT_MARGIN: u32 = 2;

/// For how many of its round trips a measurement is used. A queue that has drained long ago must not delay
/// reconnecting after a partition.
const VALID_ROUND_TRIPS: u32 = 8;

/// How many assumed round trips a reply may take. QUIC resends a first packet after three.
const REPLY_ROUND_TRIPS: u32 = 6;

/// The time limit for a whole handshake, including the greeting, as a multiple of that for the first reply.
const REPLIES_PER_HANDSHAKE: u32 = 4;

#[derive(Debug, Clone, Copy)]
struct Measurement {
    rtt: Duration,
    at: Instant,
}

/// The timers that the handshakes of one endpoint share.
#[derive(Debug)]
pub(super) struct HandshakeTimers {
    min_reply_timeout: Duration,
    latest: Mutex<Option<Measurement>>,
}

impl HandshakeTimers {
    pub(super) fn new(min_reply_timeout: Duration) -> Self {
        Self { min_reply_timeout, latest: Mutex::new(None) }
    }

    /// Records the round trip of a handshake that has just completed.
    pub(super) fn record(&self, rtt: Duration) {
        *self.latest.lock() = Some(Measurement { rtt, at: Instant::now() });
    }

    /// Returns the round trip that a new connection should assume until it has measured its own.
    pub(super) fn initial_rtt(&self) -> Duration {
        let Some(latest) = *self.latest.lock() else { return UNMEASURED_RTT };
        if latest.at.elapsed() > latest.rtt * VALID_ROUND_TRIPS {
            return MIN_RTT;
        }
        MIN_RTT.max(latest.rtt * RTT_MARGIN)
    }

    /// Awaits the peer's first reply. Returns `None` if it takes too long.
    pub(super) async fn first_reply<T>(&self, reply: impl Future<Output = T>) -> Option<T> {
        self.timeout(1, reply).await
    }

    /// Awaits a whole handshake. Returns `None` if it takes too long.
    pub(super) fn completion<T>(
        &self,
        handshake: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        // Boxed, because the future is large and the task that awaits it lives as long as the connection.
        self.timeout(REPLIES_PER_HANDSHAKE, Box::pin(handshake))
    }

    async fn timeout<T>(&self, replies: u32, future: impl Future<Output = T>) -> Option<T> {
        let start = Instant::now();
        let deadline =
            || start + self.min_reply_timeout.max(self.initial_rtt() * REPLY_ROUND_TRIPS) * replies;
        let expiry = async {
            // Other handshakes may measure a longer round trip in the meantime.
            while Instant::now() < deadline() {
                sleep_until(deadline()).await;
            }
        };

        tokio::select! {
            biased;
            output = future => Some(output),
            () = expiry => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_slow_handshake_extends_the_timeout_of_a_pending_one() {
        let timers = HandshakeTimers::new(2 * SECOND);
        assert_eq!(timers.first_reply(sleep(3 * SECOND)).await, None);

        let reply = async {
            sleep(SECOND).await;
            timers.record(SECOND);
            sleep(2 * SECOND).await;
        };
        assert_eq!(timers.first_reply(reply).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_measurement_does_not_delay_reconnecting() {
        let timers = HandshakeTimers::new(2 * SECOND);
        timers.record(SECOND);
        assert_eq!(timers.initial_rtt(), 2 * SECOND);

        sleep(10 * SECOND).await;
        assert_eq!(timers.initial_rtt(), MIN_RTT);
        assert_eq!(timers.first_reply(sleep(3 * SECOND)).await, None);
    }
}
