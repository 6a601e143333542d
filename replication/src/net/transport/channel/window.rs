//! When a simulated QUIC connection may send: its windows, its round-trip estimate and its pacer.

use super::overhead::LINK_PACKET_BYTES;

const PACKET: f64 = LINK_PACKET_BYTES as f64;

/// quinn's pacer sends this many windows per round trip.
const PACING_GAIN: f64 = 1.25;
/// It allows bursts of this duration, but of at least [`MIN_BURST_PACKETS`].
const BURST_NS: f64 = 2e6;
const MIN_BURST_PACKETS: f64 = 10.0;

/// The parameters of CUBIC (RFC 9438).
const BETA: f64 = 0.7;
const C: f64 = 0.4;

/// The congestion state of one direction of a connection.
#[derive(Debug)]
pub(super) struct Window {
    packets: f64,
    /// The time of the last congestion event, and the window before it.
    congestion: Option<(u64, f64)>,
    receive_window_bytes: u64,
    smoothed_rtt_ns: u64,
    paced_until_ns: u64,
}

impl Window {
    pub(super) fn new(round_trip_ns: u64, receive_window_bytes: u64) -> Self {
        Self {
            packets: 10.0,
            congestion: None,
            receive_window_bytes,
            smoothed_rtt_ns: round_trip_ns,
            paced_until_ns: 0,
        }
    }

    /// Returns how many bytes may be in flight.
    pub(super) fn bytes(&self) -> u64 {
        ((self.packets * PACKET) as u64).min(self.receive_window_bytes)
    }

    /// Returns when the pacer allows the next packet.
    pub(super) fn paced_until_ns(&self) -> u64 {
        self.paced_until_ns
    }

    pub(super) fn on_sent(&mut self, now_ns: u64, bytes: u64) {
        let ns_per_byte = self.smoothed_rtt_ns as f64 / (PACING_GAIN * self.packets * PACKET);
        let burst_ns = BURST_NS.max(MIN_BURST_PACKETS * PACKET * ns_per_byte) as u64;
        let start_ns = self.paced_until_ns.max(now_ns.saturating_sub(burst_ns));
        self.paced_until_ns = start_ns + (bytes as f64 * ns_per_byte) as u64;
    }

    /// Handles the acknowledgement of `bytes`. `is_app_limited` means that the sender has nothing to send.
    pub(super) fn on_ack(&mut self, now_ns: u64, sent_ns: u64, bytes: u64, is_app_limited: bool) {
        self.smoothed_rtt_ns = (7 * self.smoothed_rtt_ns + (now_ns - sent_ns)) / 8;
        if is_app_limited || self.bytes() == self.receive_window_bytes {
            return;
        }

        let acknowledged = bytes as f64 / PACKET;
        match self.congestion {
            None => self.packets += acknowledged,
            Some((at_ns, _)) if sent_ns <= at_ns => {}
            Some((at_ns, before)) => {
                let plateau_s = (before * (1.0 - BETA) / C).cbrt();
                let target = before + C * ((now_ns - at_ns) as f64 / 1e9 - plateau_s).powi(3);
                let per_round_trip = (target - self.packets).clamp(0.53, self.packets / 2.0);
                self.packets += per_round_trip * acknowledged / self.packets;
            }
        }
    }

    pub(super) fn on_loss(&mut self, now_ns: u64, sent_ns: u64) {
        if self.congestion.is_none_or(|(at_ns, _)| sent_ns > at_ns) {
            self.congestion = Some((now_ns, self.packets));
            self.packets = (self.packets * BETA).max(2.0);
        }
    }
}
