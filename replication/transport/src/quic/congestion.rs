//! Congestion control: quinn's Cubic (RFC 9438), with two rules that use the round-trip time.
//!
//! **Random loss does not shrink the window.** Cubic takes every loss for congestion, so at a loss rate of 3%
//! it sends about seven packets per round trip, however fast the link is. Like TCP Veno (Fu and Liew 2003),
//! this controller takes a loss for random if the round-trip time shows no queue. A shallow queue or a
//! policer drops packets without delaying them, and is recognised by its loss rate instead.
//!
//! **A large window grows only while the path holds it.** Bytes that are travelling need no buffer, so on a
//! long path the window may far exceed the connection's [share of the socket buffer](super::socket). Once the
//! round-trip time rises, further bytes would only wait in a queue, so slow start slows down as in HyStart++
//! (RFC 9406), and growth stops at that share.
//!
//! A long queue alone does not shrink the window. Beside a TCP flow that fills a deep queue, a connection that yields to
//! delay gets next to nothing, and an unreplicated checkpoint is worse than a slow ping.
//!
//! Both rules compare with the connection's shortest round trip. Jitter that adds more than half to it, or a change to a
//! longer route, looks like a queue, so that every loss shrinks the window.
//!
//! quinn's own BBR is no alternative. It overestimates the bandwidth and is not paced at its estimate, so it
//! floods slow links with packets that are dropped.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;

/// A loss counts as congestion from this queueing delay on, as a fraction of the shortest round trip.
const CONGESTED_DELAY_FRACTION: f64 = 0.2;

/// Jitter explains a delay of up to this many times its lowest average. The longest delay is twice the true
/// average, which is somewhat higher.
const JITTER_FACTOR: f64 = 2.5;

/// Jitter explains at most this fraction of the shortest round trip. A queue that never drains looks the same.
const MAX_JITTER_FRACTION: f64 = 0.5;

/// The smoothed round-trip time starts as a single sample. It counts as an average after this many deliveries.
const WARM_UP_DELIVERIES: u64 = 4;

/// A loss counts as congestion from this queueing delay on, however long the path is.
const CONGESTED_DELAY: Duration = Duration::from_millis(30);

/// A higher loss rate than this shows that a queue overflows.
const MAX_RANDOM_LOSS_RATE: f64 = 0.125;

/// The loss rate is a moving average over this many bytes. With about 128 packets, random loss of 5% stays
/// five standard deviations below [`MAX_RANDOM_LOSS_RATE`].
const LOSS_AVERAGE_BYTES: f64 = 180_000.0;

/// How long an overflow is remembered. The path may have gained capacity since.
const OVERFLOW_MEMORY: Duration = Duration::from_secs(30);

/// After an overflow, every loss counts as congestion from this fraction of its window on. Losses are detected
/// late, so that window was already too large for a neighbour to get its share.
const NEAR_OVERFLOW_FRACTION: f64 = 0.7;

/// The path is full when a round trip takes this many times as long as the shortest one.
const FULL_PATH_RTT_FACTOR: f64 = 1.5;

/// Slow start is this many times slower on a full path, so that it overshoots less before a loss ends it.
const FULL_PATH_GROWTH_DIVISOR: u64 = 4;

/// A packet that was overtaken is lost after this many round trips. As in RACK (RFC 8985), it does not matter how
/// many packets overtook it.
///
/// quinn neither adapts to reordering nor undoes its reaction to a false loss. It also times only the packets that
/// were not overtaken, so reordering shortens its round trip, and its default of 9/8 is too low.
pub(super) const LOSS_ROUND_TRIPS: f32 = 1.5;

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

/// The round-trip times that are known when a packet is acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundTrips {
    /// That of the packet itself.
    pub(crate) sample: Duration,
    pub(crate) smoothed: Duration,
    pub(crate) min: Duration,
}

/// What acknowledgements and losses have shown about a path.
#[derive(Debug, Clone, Default)]
pub(crate) struct Path {
    rtt: Duration,
    min_rtt: Duration,
    /// The lowest smoothed round-trip time. Queues drain now and then, so only jitter keeps it above `min_rtt`.
    min_smoothed_rtt: Duration,
    deliveries: u64,
    /// When the last packet that met a queue was sent.
    last_queued: Option<Instant>,
    /// Fraction of the recent bytes that were lost, counted since the last overflow.
    loss_rate: f64,
    overflow: Option<Overflow>,
}

/// A time at which the loss rate exceeded [`MAX_RANDOM_LOSS_RATE`].
#[derive(Debug, Clone, Copy)]
struct Overflow {
    at: Instant,
    /// The window after it was reduced.
    window_bytes: u64,
}

impl Path {
    pub(crate) fn record_delivery(&mut self, sent: Instant, bytes: u64, rtt: RoundTrips) {
        self.deliveries += 1;
        self.loss_rate *= decay(bytes);

        // A queue raises both values. One late acknowledgement raises only the sample, and a queue that has
        // drained only the average.
        self.rtt = rtt.smoothed.min(rtt.sample);
        self.min_rtt = rtt.min;
        if self.deliveries <= WARM_UP_DELIVERIES || rtt.smoothed < self.min_smoothed_rtt {
            self.min_smoothed_rtt = rtt.smoothed;
        }

        if self.has_queue() {
            self.last_queued = Some(sent);
        }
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

    /// Returns by how many bytes an acknowledgement grows the window during slow start.
    pub(crate) fn slow_start_growth(&self, acknowledged_bytes: u64) -> u64 {
        if self.is_full() { acknowledged_bytes / FULL_PATH_GROWTH_DIVISOR } else { acknowledged_bytes }
    }

    /// Returns whether the round trip is longer than bursts and jitter explain.
    fn has_queue(&self) -> bool {
        let jitter = self.min_smoothed_rtt.saturating_sub(self.min_rtt).mul_f64(JITTER_FACTOR);
        let least = self.min_rtt.mul_f64(CONGESTED_DELAY_FRACTION);
        let most = self.min_rtt.mul_f64(MAX_JITTER_FRACTION);
        let tolerated_delay = jitter.clamp(least, most).min(CONGESTED_DELAY);
        self.rtt >= self.min_rtt + tolerated_delay
    }

    pub(crate) fn is_overflowing(&self) -> bool {
        self.loss_rate > MAX_RANDOM_LOSS_RATE
    }

    /// Returns whether congestion explains the loss of a packet from the time `sent`, at a window of `window_bytes`.
    pub(crate) fn is_congested(&self, now: Instant, sent: Instant, window_bytes: u64) -> bool {
        // The queue may have drained by the time that the loss is detected.
        let had_queue = self.last_queued >= Some(sent);

        let recent_overflow = self.overflow.filter(|overflow| now < overflow.at + OVERFLOW_MEMORY);
        let is_near_overflow = recent_overflow.is_some_and(|overflow| {
            window_bytes as f64 >= NEAR_OVERFLOW_FRACTION * overflow.window_bytes as f64
        });

        had_queue || self.has_queue() || is_near_overflow || self.is_overflowing()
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
        let sample = now.saturating_duration_since(sent);
        self.path.record_delivery(sent, bytes, RoundTrips { sample, smoothed: rtt.get(), min: rtt.min() });

        if self.window() < self.buffer_share_bytes || !self.path.is_full() {
            // quinn's Cubic uses the number of bytes only during slow start.
            self.cubic.on_ack(now, sent, self.path.slow_start_growth(bytes), app_limited, rtt);
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.path.record_loss(lost_bytes);

        let is_ecn_mark = lost_bytes == 0;
        if is_ecn_mark || is_persistent || self.path.is_congested(now, sent, self.window()) {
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

    fn deliver(path: &mut Path, sent: Instant, min_rtt_ms: u64, rtt_ms: u64) {
        let rtt = Duration::from_millis(rtt_ms);
        let min = Duration::from_millis(min_rtt_ms);
        path.record_delivery(sent, PACKET_BYTES, RoundTrips { sample: rtt, smoothed: rtt, min });
    }

    /// Returns a path without jitter.
    fn path(min_rtt_ms: u64, rtt_ms: u64) -> Path {
        let mut path = Path::default();
        for _ in 0..WARM_UP_DELIVERIES {
            deliver(&mut path, Instant::now(), min_rtt_ms, min_rtt_ms);
        }
        deliver(&mut path, Instant::now(), min_rtt_ms, rtt_ms);
        path
    }

    #[test]
    fn a_loss_is_congestion_only_behind_a_queue() {
        let now = Instant::now();
        let is_congested = |min_rtt_ms, rtt_ms| path(min_rtt_ms, rtt_ms).is_congested(now, now, 100_000);
        assert!(!is_congested(80, 95));
        assert!(is_congested(80, 105));
        assert!(is_congested(2, 3));
        assert!(is_congested(600, 640));
    }

    #[test]
    fn jitter_is_no_queue_even_if_the_first_round_trip_was_short() {
        let mut path = Path::default();
        for rtt_ms in [40, 42, 44, 46, 48, 50, 54] {
            deliver(&mut path, Instant::now(), 40, rtt_ms);
        }
        assert!(!path.has_queue());

        deliver(&mut path, Instant::now(), 40, 65);
        assert!(path.has_queue());
    }

    #[test]
    fn a_queue_that_has_drained_explains_only_earlier_losses() {
        let before = Instant::now();
        let mut path = path(80, 120);
        let after = Instant::now() + Duration::from_millis(10);
        deliver(&mut path, after, 80, 80);

        assert!(path.is_congested(after, before, 100_000));
        assert!(!path.is_congested(after, after, 100_000));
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
        assert!(path.is_congested(now, now, 70_000));
        assert!(!path.is_congested(now, now, 45_000));
        assert!(!path.is_congested(now + OVERFLOW_MEMORY, now, 70_000));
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
