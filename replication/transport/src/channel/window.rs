//! When a simulated QUIC connection may send: its windows, its round-trip estimate and its pacer.
//!
//! The transport's own [`Path`] decides what counts as congestion. quinn's Cubic and pacer cannot run outside a
//! real connection, so they are modelled here. Packets keep their order, so the wait for overtaken ones is left out.

use std::time::{Duration, Instant};

use super::overhead::LINK_PACKET_BYTES;
use crate::quic::BULK_WINDOW_BYTES;
use crate::quic::congestion::{Path, RoundTrips};

const PACKET_BYTES: f64 = LINK_PACKET_BYTES as f64;
/// quinn starts with 12,000 bytes.
const INITIAL_WINDOW_PACKETS: f64 = 8.0;
const MIN_WINDOW_PACKETS: f64 = 2.0;

/// The pacer sends this many windows per round trip.
const PACING_GAIN: f64 = 1.25;
/// It allows bursts of this duration, but of at least [`MIN_BURST_PACKETS`].
const BURST_NS: f64 = 2e6;
const MIN_BURST_PACKETS: f64 = 10.0;

/// Cubic's congestion window (RFC 8312).
#[derive(Debug)]
struct Cubic {
    packets: f64,
    /// When the window was last reduced. `None` during slow start.
    reduced_ns: Option<u64>,
    /// The window at which growth levels off.
    plateau_packets: f64,
    /// How long after the reduction it does so.
    plateau_s: f64,
}

impl Cubic {
    const BETA: f64 = 0.7;
    const C: f64 = 0.4;
    /// The growth in packets per round trip that is as fast as Reno's.
    const RENO_GROWTH: f64 = 3.0 * (1.0 - Self::BETA) / (1.0 + Self::BETA);

    /// Returns whether a packet was sent before the last reduction, and so says nothing about the new window.
    fn is_stale(&self, sent_ns: u64) -> bool {
        self.reduced_ns.is_some_and(|reduced_ns| sent_ns <= reduced_ns)
    }

    fn grow(&mut self, now_ns: u64, acknowledged_packets: f64, rtt_ns: u64) {
        let Some(reduced_ns) = self.reduced_ns else {
            self.packets += acknowledged_packets;
            return;
        };

        let elapsed_s = (now_ns - reduced_ns) as f64 / 1e9;
        let rtt_s = rtt_ns.max(1) as f64 / 1e9;
        let cubic = self.plateau_packets + Self::C * (elapsed_s + rtt_s - self.plateau_s).powi(3);
        let reno = self.plateau_packets * Self::BETA + Self::RENO_GROWTH * elapsed_s / rtt_s;
        let growth = if cubic < reno {
            reno - self.packets
        } else {
            (cubic / self.packets - 1.0) * acknowledged_packets
        };
        self.packets += growth.clamp(0.0, acknowledged_packets);
    }

    fn reduce(&mut self, now_ns: u64) {
        let is_shrinking = self.packets < self.plateau_packets;
        self.plateau_packets = self.packets * if is_shrinking { f64::midpoint(1.0, Self::BETA) } else { 1.0 };
        self.plateau_s = (self.plateau_packets * (1.0 - Self::BETA) / Self::C).cbrt();
        self.packets = (self.packets * Self::BETA).max(MIN_WINDOW_PACKETS);
        self.reduced_ns = Some(now_ns);
    }
}

/// The congestion state of one direction of a connection.
#[derive(Debug)]
pub(super) struct Window {
    cubic: Cubic,
    path: Path,
    /// Turns nanoseconds into the instants that `path` compares. Its value does not matter.
    origin: Instant,
    buffer_share_bytes: u64,
    min_rtt_ns: u64,
    smoothed_rtt_ns: u64,
    paced_until_ns: u64,
}

impl Window {
    /// Returns the state after a handshake that has measured `rtt_ns`.
    pub(super) fn new(rtt_ns: u64, buffer_share_bytes: u64) -> Self {
        Self {
            cubic: Cubic {
                packets: INITIAL_WINDOW_PACKETS,
                reduced_ns: None,
                plateau_packets: 0.0,
                plateau_s: 0.0,
            },
            path: Path::default(),
            origin: Instant::now(),
            buffer_share_bytes,
            min_rtt_ns: rtt_ns,
            smoothed_rtt_ns: rtt_ns,
            paced_until_ns: 0,
        }
    }

    fn instant(&self, at_ns: u64) -> Instant {
        self.origin + Duration::from_nanos(at_ns)
    }

    /// Returns how many bytes may be in flight.
    pub(super) fn bytes(&self) -> u64 {
        ((self.cubic.packets * PACKET_BYTES) as u64).min(BULK_WINDOW_BYTES.into())
    }

    /// Returns when the pacer allows the next packet.
    pub(super) fn paced_until_ns(&self) -> u64 {
        self.paced_until_ns
    }

    pub(super) fn on_sent(&mut self, now_ns: u64, bytes: u64) {
        let ns_per_packet = self.smoothed_rtt_ns as f64 / (PACING_GAIN * self.cubic.packets);
        let burst_ns = BURST_NS.max(MIN_BURST_PACKETS * ns_per_packet) as u64;
        let start_ns = self.paced_until_ns.max(now_ns.saturating_sub(burst_ns));
        self.paced_until_ns = start_ns + (bytes as f64 / PACKET_BYTES * ns_per_packet) as u64;
    }

    /// Handles the acknowledgement of `bytes`. `is_app_limited` means that the sender has nothing to send.
    pub(super) fn on_ack(&mut self, now_ns: u64, sent_ns: u64, bytes: u64, is_app_limited: bool) {
        let sample_ns = now_ns - sent_ns;
        self.min_rtt_ns = self.min_rtt_ns.min(sample_ns);
        self.smoothed_rtt_ns = (7 * self.smoothed_rtt_ns + sample_ns) / 8;
        let rtt = RoundTrips {
            sample: Duration::from_nanos(sample_ns),
            smoothed: Duration::from_nanos(self.smoothed_rtt_ns),
            min: Duration::from_nanos(self.min_rtt_ns),
        };
        self.path.record_delivery(self.instant(sent_ns), bytes, rtt);
        if self.cubic.is_stale(sent_ns) {
            return;
        }

        let limit_bytes =
            if self.path.is_full() { self.buffer_share_bytes } else { BULK_WINDOW_BYTES.into() };
        if self.bytes() < limit_bytes && !is_app_limited {
            let is_slow_start = self.cubic.reduced_ns.is_none();
            let bytes = if is_slow_start { self.path.slow_start_growth(bytes) } else { bytes };
            self.cubic.grow(now_ns, bytes as f64 / PACKET_BYTES, self.smoothed_rtt_ns);
        }
    }

    pub(super) fn on_loss(&mut self, now_ns: u64, sent_ns: u64, bytes: u64) {
        let now = self.instant(now_ns);
        self.path.record_loss(bytes);

        if self.path.is_congested(now, self.instant(sent_ns), self.bytes()) && !self.cubic.is_stale(sent_ns) {
            self.cubic.reduce(now_ns);
        }
        if self.path.is_overflowing() {
            self.path.record_overflow(now, self.bytes());
        }
    }
}
