//! Estimates whether the link to a peer is slow enough to gain from compression. This module does no I/O.
//!
//! Each large request yields one sample of the link's speed: all bytes exchanged with the peer while the
//! request was in flight, divided by that time. This is the delivery rate of BBR (Cardwell et al. 2016).
//! Pauses and a busy peer can only lower a sample, so the estimate relies on the fast samples.
//!
//! A swarm transfer has only one small request in flight per peer, so latency dominates its samples and would
//! make a fast link look slow. A sample therefore also counts as fast if the request itself was fast once the
//! round-trip time is subtracted from its duration.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::checkpoint::NodeId;

/// Links slower than this (200 Mbit/s) get compressed data. Compression pays off there, because even one core
/// of a single-board computer compresses at about 400 Mbit/s.
pub(super) const SLOW_BYTES_PER_S: f64 = 25e6;

/// Minimum size of a request that is used to estimate bandwidth. The duration of a smaller request mostly
/// reflects the round-trip time.
pub(super) const MIN_SAMPLE_BYTES: u64 = 32 * 1024;

const SAMPLES: usize = 32;

/// If a link's speed samples have all been slow for this long, its older samples are discarded, so that
/// compression starts at once. Otherwise old fast samples would hide the slowdown for minutes, because a slow
/// link yields few new samples.
const DISCARD_SAMPLES_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Link {
    delivered_bytes: u64,
    /// The shortest round-trip time seen, which is the best estimate of the link's latency. Longer round
    /// trips include time spent in queues.
    round_trip: Option<Duration>,
    /// Whether each of the last samples was fast.
    samples: VecDeque<bool>,
    /// How long requests were in flight since the last fast sample.
    slow_for: Duration,
    last_end: Option<Instant>,
}

/// A request in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flight {
    peer: NodeId,
    begun: Instant,
    /// How long the request would take if it carried no data.
    latency: Duration,
    delivered_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Rates(BTreeMap<NodeId, Link>);

impl Rates {
    /// Starts timing a request to `peer` that needs `hops` round trips. `round_trip` is the transport's
    /// current estimate of the round-trip time.
    pub(super) fn begin(
        &mut self,
        peer: NodeId,
        round_trip: Option<Duration>,
        hops: u32,
        now: Instant,
    ) -> Flight {
        let link = self.0.entry(peer).or_default();
        link.round_trip = link.round_trip.into_iter().chain(round_trip).min();
        let latency = link.round_trip.unwrap_or_default() * hops;
        Flight { peer, begun: now, latency, delivered_bytes: link.delivered_bytes }
    }

    /// Records that the request `flight` has finished after transferring `bytes`, and adds a speed sample if
    /// the request was large enough.
    pub(super) fn end(&mut self, flight: Flight, bytes: u64, now: Instant) {
        if bytes < MIN_SAMPLE_BYTES {
            return;
        }
        let link = self.0.entry(flight.peer).or_default();
        link.delivered_bytes += bytes;
        let is_fast = |bytes: u64, time: Duration| bytes as f64 > SLOW_BYTES_PER_S * time.as_secs_f64();
        let delivered = link.delivered_bytes - flight.delivered_bytes;
        let took = now - flight.begun;
        let is_fast = is_fast(delivered, took) || is_fast(bytes, took.saturating_sub(flight.latency));
        let since = link.last_end.replace(now).map_or(flight.begun, |end| end.max(flight.begun));
        link.slow_for = if is_fast { Duration::ZERO } else { link.slow_for + (now - since) };
        if link.slow_for > DISCARD_SAMPLES_AFTER {
            link.samples.clear();
        }
        link.samples.push_back(is_fast);
        if link.samples.len() > SAMPLES {
            link.samples.pop_front();
        }
    }

    /// Returns whether the link to `peer` is slow enough for compression. A link counts as fast only if at
    /// least 8 of its last 32 samples are fast, because even a rate-limited link lets single bursts through
    /// at full speed. A link with too few samples therefore counts as slow, which is harmless because
    /// needless compression costs little.
    pub(super) fn is_slow(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_none_or(|link| 4 * link.samples.iter().filter(|fast| **fast).count() < SAMPLES)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_estimate_follows_the_link_also_with_concurrent_requests() {
        let mut rates = Rates::default();
        let mut now = Instant::now();
        let peer = NodeId(2);
        assert!(rates.is_slow(peer));
        for (bytes_per_s, is_slow) in [(100e6, false), (12e6, true), (60e6, false)] {
            let step = Duration::from_secs_f64(1e6 / bytes_per_s);
            let mut flights: VecDeque<Flight> = (0..8).map(|_| rates.begin(peer, None, 1, now)).collect();
            for _ in 0..SAMPLES {
                now += step;
                rates.end(flights.pop_front().unwrap(), 1_000_000, now);
                flights.push_back(rates.begin(peer, None, 1, now));
            }
            assert_eq!(rates.is_slow(peer), is_slow, "{bytes_per_s}");
        }
    }
}
