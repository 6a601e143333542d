//! Congestion control: quinn's Cubic (RFC 9438), with two rules that use the round-trip time.
//!
//! **Random loss does not shrink the window.** Cubic takes every loss for congestion, so at a loss rate of 3%
//! it sends about seven packets per round trip, however fast the link is. Like TCP Veno (Fu and Liew 2003),
//! this controller takes a loss for random if the round-trip time shows no queue. A shallow queue or a
//! policer drops packets without delaying them, and is recognised by its loss rate instead.
//!
//! **A large window grows only while the path holds it.** Bytes that are travelling need no buffer, so on a
//! long path the window may far exceed the connection's [share of the socket buffer](super::socket). Once the
//! round-trip time rises, further bytes would only wait in a queue, so growth stops at that share.
//!
//! Both rules compare with the connection's shortest round trip. Heavy jitter or a change to a longer route
//! looks like a queue, which leaves plain Cubic.
//!
//! quinn's own BBR is no alternative. It overestimates the bandwidth and is not paced at its estimate, so it
//! floods slow links with packets that are dropped.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;

/// A loss counts as congestion from this queueing delay on, as a fraction of the shortest round trip.
const CONGESTED_DELAY_FRACTION: f64 = 0.25;

/// A loss counts as congestion from this queueing delay on, however long the path is.
const CONGESTED_DELAY: Duration = Duration::from_millis(30);

/// A higher loss rate than this shows that a queue overflows.
const MAX_RANDOM_LOSS_RATE: f64 = 0.125;

/// The loss rate is a moving average over this many bytes. With about 128 packets, random loss of 5% stays
/// five standard deviations below [`MAX_RANDOM_LOSS_RATE`].
const LOSS_AVERAGE_BYTES: f64 = 180_000.0;

/// How long an overflow is remembered. The path may have gained capacity since.
const OVERFLOW_MEMORY: Duration = Duration::from_secs(30);

/// The path is full when a round trip takes this many times as long as the shortest one.
const FULL_PATH_RTT_FACTOR: f64 = 1.5;

/// Creates the controller of each connection.
#[derive(Debug)]
pub(super) struct Factory {
    /// The window up to which a connection grows even if its packets wait in a queue.
    pub(super) buffer_share_bytes: u64,
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(DelayAwareCubic {
            cubic: Cubic::new(Arc::default(), now, current_mtu),
            buffer_share_bytes: self.buffer_share_bytes,
            path: Path::default(),
        })
    }
}

/// What acknowledgements and losses have shown about a path.
#[derive(Debug, Clone, Default)]
pub(crate) struct Path {
    rtt: Duration,
    min_rtt: Duration,
    /// Fraction of the recent bytes that were lost, counted since the last overflow.
    loss_rate: f64,
    overflow: Option<Overflow>,
}

/// A time at which the loss rate exceeded [`MAX_RANDOM_LOSS_RATE`].
#[derive(Debug, Clone, Copy)]
struct Overflow {
    at: Instant,
    /// The window after it was reduced. From this size on, every loss counts as congestion.
    window_bytes: u64,
}

impl Path {
    pub(crate) fn record_delivery(&mut self, bytes: u64, rtt: Duration, min_rtt: Duration) {
        self.rtt = rtt;
        self.min_rtt = min_rtt;
        self.loss_rate *= decay(bytes);
    }

    pub(crate) fn record_loss(&mut self, bytes: u64) {
        self.loss_rate = 1.0 - (1.0 - self.loss_rate) * decay(bytes);
    }

    pub(crate) fn record_overflow(&mut self, at: Instant, window_bytes: u64) {
        self.overflow = Some(Overflow { at, window_bytes });
        self.loss_rate = 0.0;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rtt >= self.min_rtt.mul_f64(FULL_PATH_RTT_FACTOR)
    }

    pub(crate) fn is_overflowing(&self) -> bool {
        self.loss_rate > MAX_RANDOM_LOSS_RATE
    }

    /// Returns whether congestion explains a loss at a window of `window_bytes`.
    pub(crate) fn is_congested(&self, now: Instant, window_bytes: u64) -> bool {
        let tolerated_delay = self.min_rtt.mul_f64(CONGESTED_DELAY_FRACTION).min(CONGESTED_DELAY);
        let has_queue = self.rtt >= self.min_rtt + tolerated_delay;

        let recent_overflow = self.overflow.filter(|overflow| now < overflow.at + OVERFLOW_MEMORY);
        let is_near_overflow = recent_overflow.is_some_and(|overflow| window_bytes >= overflow.window_bytes);

        has_queue || is_near_overflow || self.is_overflowing()
    }
}

/// Returns the weight that the past keeps in the loss rate after `bytes` more bytes.
fn decay(bytes: u64) -> f64 {
    (1.0 - bytes as f64 / LOSS_AVERAGE_BYTES).max(0.0)
}

#[derive(Debug, Clone)]
struct DelayAwareCubic {
    cubic: Cubic,
    buffer_share_bytes: u64,
    path: Path,
}

impl Controller for DelayAwareCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // A queue raises both values. One late acknowledgement raises only the sample, and a queue that has
        // drained only the average.
        let current_rtt = rtt.get().min(now.saturating_duration_since(sent));
        self.path.record_delivery(bytes, current_rtt, rtt.min());

        if self.window() < self.buffer_share_bytes || !self.path.is_full() {
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.path.record_loss(lost_bytes);

        let is_ecn_mark = lost_bytes == 0;
        if is_ecn_mark || is_persistent || self.path.is_congested(now, self.window()) {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
        if self.path.is_overflowing() {
            self.path.record_overflow(now, self.window());
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1452;

    fn path(min_rtt_ms: u64, rtt_ms: u64) -> Path {
        let mut path = Path::default();
        path.record_delivery(PACKET_BYTES, Duration::from_millis(rtt_ms), Duration::from_millis(min_rtt_ms));
        path
    }

    #[test]
    fn a_loss_is_congestion_only_behind_a_queue() {
        let is_congested =
            |min_rtt_ms, rtt_ms| path(min_rtt_ms, rtt_ms).is_congested(Instant::now(), 100_000);
        assert!(!is_congested(80, 95));
        assert!(is_congested(80, 105));
        assert!(is_congested(2, 3));
        assert!(is_congested(600, 640));
    }

    #[test]
    fn an_overflow_limits_the_tolerance_for_a_while() {
        let now = Instant::now();
        let mut path = path(80, 80);
        path.record_loss(3 * PACKET_BYTES);
        assert!(!path.is_overflowing());
        path.record_loss(20 * PACKET_BYTES);
        assert!(path.is_overflowing());

        path.record_overflow(now, 70_000);
        assert!(path.is_congested(now, 70_000));
        assert!(!path.is_congested(now, 50_000));
        assert!(!path.is_congested(now + OVERFLOW_MEMORY, 70_000));
    }

    #[test]
    fn ecn_marks_and_persistent_congestion_always_shrink_the_window() {
        let shrinks = |is_persistent, lost_bytes| {
            let now = Instant::now();
            let cubic = Cubic::new(Arc::default(), now, 1200);
            let mut controller = DelayAwareCubic { cubic, buffer_share_bytes: 100_000, path: path(80, 80) };
            controller.on_congestion_event(now, now, is_persistent, lost_bytes);
            controller.window() < controller.initial_window()
        };
        assert!(!shrinks(false, PACKET_BYTES));
        assert!(shrinks(false, 0));
        assert!(shrinks(true, PACKET_BYTES));
    }
}
