//! Estimates how fast this node can send, to a single peer and to several at once. This module does no I/O.
//!
//! A *burst* lasts while at least one large request is in flight. Its rate is the highest average that it reached
//! in its second half, so that neither the nearest peers nor a slow or dead one decide the estimate.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::strategy::Links;
use crate::checkpoint::NodeId;

/// An estimate is the median rate of this many bursts, the most recent ones.
const BURSTS: usize = 5;

/// Lower bound of a burst's duration without its round trip, which is itself only an estimate.
const LEAST_DURATION: Duration = Duration::from_micros(100);

#[derive(Debug)]
struct Burst {
    begun: Instant,
    requests: u32,
    in_flight: u32,
    peers: BTreeSet<NodeId>,
    delivered_bytes: u64,
    bytes_per_s: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Uplink {
    burst: Option<Burst>,
    /// The rates of bursts to one peer, in bytes per second.
    single: VecDeque<f64>,
    /// The rates of bursts to several peers.
    total: VecDeque<f64>,
}

impl Uplink {
    /// Records that a request to `peer` starts. Call [`end`](Self::end) once for each call.
    pub(super) fn begin(&mut self, peer: NodeId, now: Instant) {
        let new = || Burst {
            begun: now,
            requests: 0,
            in_flight: 0,
            peers: BTreeSet::new(),
            delivered_bytes: 0,
            bytes_per_s: None,
        };
        let burst = self.burst.get_or_insert_with(new);
        burst.requests += 1;
        burst.in_flight += 1;
        burst.peers.insert(peer);
    }

    /// Records that a request has delivered `bytes` to a peer with this `round_trip`.
    pub(super) fn delivered(&mut self, bytes: u64, round_trip: Duration, now: Instant) {
        let Some(burst) = &mut self.burst else { return };
        burst.delivered_bytes += bytes;
        if burst.in_flight > burst.requests.div_ceil(2) {
            return;
        }
        let took = (now - burst.begun).saturating_sub(round_trip).max(LEAST_DURATION);
        let bytes_per_s = burst.delivered_bytes as f64 / took.as_secs_f64();
        burst.bytes_per_s = Some(bytes_per_s.max(burst.bytes_per_s.unwrap_or(0.0)));
    }

    /// Records that a request has succeeded, has failed or was cancelled.
    pub(super) fn end(&mut self) {
        self.burst.iter_mut().for_each(|burst| burst.in_flight -= 1);
        let Some(burst) = self.burst.take_if(|burst| burst.in_flight == 0) else { return };
        let rates = if burst.peers.len() == 1 { &mut self.single } else { &mut self.total };
        rates.extend(burst.bytes_per_s);
        rates.drain(..rates.len().saturating_sub(BURSTS));
    }

    pub(super) fn links(&self, round_trip: Duration) -> Links {
        let median = |rates: &VecDeque<f64>| {
            let mut sorted = Vec::from(rates.clone());
            sorted.sort_by(f64::total_cmp);
            sorted.get(sorted.len() / 2).copied()
        };
        Links {
            round_trip,
            total_bytes_per_s: median(&self.total),
            single_bytes_per_s: median(&self.single),
            ..Links::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_rates_are_measured_and_single_peers_do_not_distort_them() {
        let mut uplink = Uplink::default();
        let begun = Instant::now();
        let round_trip = Duration::from_millis(50);
        let mut burst = |answered_after_s: &[u64]| {
            (0..answered_after_s.len()).for_each(|peer| uplink.begin(NodeId(peer as u64), begun));
            for after_s in answered_after_s {
                uplink.delivered(1000, round_trip, begun + round_trip + Duration::from_secs(*after_s));
                uplink.end();
            }
            let links = uplink.links(round_trip);
            (links.single_bytes_per_s, links.total_bytes_per_s)
        };
        assert_eq!(burst(&[2]), (Some(500.0), None));
        assert_eq!(burst(&[0, 2, 2, 100]), (Some(500.0), Some(1500.0)));
        assert_eq!([burst(&[2]).0, burst(&[100]).0], [Some(500.0); 2]);
        let slower = (0..BURSTS).map(|_| burst(&[10])).last();
        assert_eq!(slower, Some((Some(100.0), Some(1500.0))));
    }
}
