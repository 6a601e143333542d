//! Decides how one node sends a blob to many: directly, down a tree, or in a swarm. This module does no I/O.
//!
//! The decision estimates how long each strategy takes until all receivers have the blob, in the manner of the
//! LogGP model (Alexandrov et al. 1995): a message costs its size divided by a rate, plus a latency.

use std::time::Duration;

use super::options::Exchange;
use super::swarm::MAX_RELAYS;
use super::turns::PIECES_PER_RECEIVER;

/// The rate that is assumed until one is measured: 50 Mbit/s. It is low, because needless relaying costs a few
/// round trips, whereas needless direct sends cost the time of one copy per receiver.
const ASSUMED_BYTES_PER_S: f64 = 6.25e6;

/// Assumed time that a relay needs to verify and store a message before it passes the message on.
const RELAY_DELAY: Duration = Duration::from_millis(5);

/// Relaying must be estimated to be this many times as fast as direct sends. It needs more messages, and depends on
/// other nodes.
const LEAST_SPEEDUP: f64 = 1.25;

/// With fewer receivers, a tree reaches a majority no sooner than direct sends do.
const LEAST_TREE_RECEIVERS: f64 = 5.0;

/// How a blob gets from one node to several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strategy {
    /// The sender sends every copy itself.
    Direct,
    /// Every node that has the whole blob passes it on. Best for a blob with few chunks and many receivers.
    Tree,
    /// The receivers get different chunks, and relay them to each other. Best for a blob with many chunks.
    Swarm,
}

/// What a sender has measured of its links.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Links {
    /// The median round-trip time to the peers.
    pub(super) round_trip: Duration,
    /// By how much the round trip to the most distant receiver exceeds the median.
    pub(super) straggler_delay: Duration,
    /// The total rate when sending to several peers at once.
    pub(super) total_bytes_per_s: Option<f64>,
    /// The rate when sending to a single peer. It is lower than the total if packet loss, a long round trip or the
    /// peer's disk limits each connection. Relaying gains nothing then.
    pub(super) single_bytes_per_s: Option<f64>,
}

/// The estimated time until all receivers have a blob, in seconds, for each strategy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Estimates {
    direct_s: f64,
    tree_s: f64,
    swarm_s: f64,
}

impl Estimates {
    /// Estimates the transfer of a blob of `bytes` in this many `chunks`. A strategy that does not apply, or that
    /// `exchange` does not allow, takes infinitely long.
    pub(super) fn of(exchange: Exchange, bytes: u64, chunks: usize, receivers: usize, links: Links) -> Self {
        if exchange == Exchange::Star || receivers < 2 {
            return Self { direct_s: 0.0, tree_s: f64::INFINITY, swarm_s: f64::INFINITY };
        }
        // Each strategy measures only one of the two rates. The guess for the other rate is optimistic, so that a
        // strategy that may be faster gets tried.
        let single = links.single_bytes_per_s.or(links.total_bytes_per_s).unwrap_or(ASSUMED_BYTES_PER_S);
        let total = links
            .total_bytes_per_s
            .unwrap_or(ASSUMED_BYTES_PER_S)
            .max(links.single_bytes_per_s.unwrap_or(0.0));
        let bytes = bytes as f64;
        let chunks = chunks as f64;
        let receivers = receivers as f64;
        let round_trip_s = links.round_trip.as_secs_f64();
        let hop_s = (links.round_trip + RELAY_DELAY).as_secs_f64();
        // The chunks of a blob are sent only after the receiver has answered its manifest.
        let offer_s = if chunks > 1.0 { round_trip_s } else { 0.0 };

        let direct_s = offer_s + receivers * bytes / total + round_trip_s;

        // The number of nodes that have the blob doubles in each step.
        let tree_s =
            (receivers + 1.0).log2().ceil() * (offer_s + bytes / single + hop_s + round_trip_s / 2.0);

        // The last receiver gets its first chunk, and then relays its share of the chunks to all others.
        let share = (chunks / receivers).ceil();
        let sent_chunks = chunks.min(receivers) + chunks.max(share * (receivers - 1.0));
        let hops = 2.0 * share.min(PIECES_PER_RECEIVER as f64) + receivers / MAX_RELAYS.get() as f64;
        // Every receiver relays, so the most distant one delays all. The other strategies serve it last.
        let straggling_s = 2.0 * links.straggler_delay.as_secs_f64();
        let swarm_s = offer_s + sent_chunks * bytes / chunks / total + hops * hop_s + straggling_s;

        Self {
            direct_s,
            // A tree has many senders at once, which on a shared medium only lose packets.
            tree_s: if exchange == Exchange::Turns || receivers < LEAST_TREE_RECEIVERS {
                f64::INFINITY
            } else {
                tree_s
            },
            swarm_s: if chunks > 1.0 { swarm_s } else { f64::INFINITY },
        }
    }

    pub(super) fn fastest(self) -> Strategy {
        if self.direct_s / LEAST_SPEEDUP <= self.swarm_s.min(self.tree_s) {
            Strategy::Direct
        } else if self.swarm_beats_tree() {
            Strategy::Swarm
        } else {
            Strategy::Tree
        }
    }

    /// Returns the estimate for a swarm, or zero if a swarm is not possible.
    pub(super) fn swarm_duration(self) -> Duration {
        Duration::try_from_secs_f64(self.swarm_s).unwrap_or_default()
    }

    fn swarm_beats_tree(self) -> bool {
        self.swarm_s < self.tree_s
    }
}

#[cfg(test)]
mod tests {
    use super::Strategy::{Direct, Swarm, Tree};
    use super::*;

    fn links(round_trip_ms: u64, total_mbit_per_s: f64, single_mbit_per_s: f64) -> Links {
        Links {
            round_trip: Duration::from_millis(round_trip_ms),
            straggler_delay: Duration::ZERO,
            total_bytes_per_s: Some(total_mbit_per_s * 125e3),
            single_bytes_per_s: Some(single_mbit_per_s * 125e3),
        }
    }

    #[test]
    fn the_strategy_follows_from_size_receivers_and_links() {
        let slow = links(2, 20.0, 20.0);
        let lan = links(1, 1000.0, 1000.0);
        let distant = links(150, 1000.0, 1000.0);
        let lossy = links(100, 10.0, 1.0);
        let straggling = Links { straggler_delay: Duration::from_millis(400), ..lan };
        for (bytes, chunks, receivers, links, expected) in [
            (248_000, 1, 99, slow, Tree),
            (248_000, 1, 99, Links::default(), Tree),
            (248_000, 1, 9, slow, Tree),
            (248_000, 1, 4, slow, Direct),
            (1000, 1, 99, slow, Direct),
            (600_000, 5, 9, slow, Swarm),
            (600_000, 5, 99, slow, Tree),
            (8_000_000, 61, 99, slow, Swarm),
            (8_000_000, 61, 2, slow, Swarm),
            (8_000_000, 61, 1, slow, Direct),
            (248_000, 1, 9, lan, Direct),
            (248_000, 1, 99, lan, Tree),
            (248_000, 1, 99, distant, Direct),
            (248_000, 1, 9, lossy, Direct),
            (2_000_000, 15, 11, lan, Swarm),
            (2_000_000, 15, 11, straggling, Tree),
            (200_000_000, 1500, 11, straggling, Swarm),
        ] {
            let chosen = Estimates::of(Exchange::Swarm, bytes, chunks, receivers, links).fastest();
            assert_eq!(chosen, expected, "{bytes} B to {receivers} over {links:?}");
        }
    }

    #[test]
    fn a_star_never_relays_and_a_shared_medium_has_no_tree() {
        let choose =
            |exchange, bytes, chunks| Estimates::of(exchange, bytes, chunks, 99, Links::default()).fastest();
        assert_eq!([choose(Exchange::Star, 248_000, 1), choose(Exchange::Star, 8_000_000, 61)], [Direct; 2]);
        assert_eq!(
            [choose(Exchange::Turns, 248_000, 1), choose(Exchange::Turns, 8_000_000, 61)],
            [Direct, Swarm]
        );
    }
}
