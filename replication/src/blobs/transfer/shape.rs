//! The shapes in which a blob spreads, and how many receivers a node should serve at a time. This module does no I/O.
//!
//! Durations are estimated as in the LogGP model (Alexandrov et al. 1995): a message costs its size divided by a
//! rate, plus a latency.

use std::time::Duration;

use support::NodeId;

use super::links::slow_start_round_trips;
use super::{PIECE_BYTES, pull};

/// Assumed time that a relay needs to verify and store a piece before it passes the piece on.
const RELAY_DELAY_S: f64 = 0.003;

/// Each hop delays a blob by one piece. All hops together should add at most one in this many copies.
pub(super) const PIECES_PER_HOP: u64 = 32;

/// Which nodes send, and who chooses their receivers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// Only the origin sends. `in_turns`, it serves only as many receivers at a time as keep its link busy.
    Star { in_turns: bool },
    /// The origin arranges the receivers in a tree, the fastest first.
    Tree,
    /// Every receiver chooses its own successors. Without a `fan_out`, their number follows the link.
    Epidemic { fan_out: Option<usize> },
}

impl Shape {
    pub(super) const STAR: Self = Self::Star { in_turns: false };

    pub(super) fn is_star(self) -> bool {
        matches!(self, Self::Star { .. })
    }
}

/// One blob on a typical link.
#[derive(Debug, Clone, Copy)]
pub(super) struct Costs {
    pub(super) bytes: u64,
    pub(super) chunks: usize,
    pub(super) bytes_per_s: f64,
    pub(super) round_trip: Duration,
}

impl Costs {
    fn copy_s(self) -> f64 {
        self.bytes as f64 / self.bytes_per_s
    }

    /// Returns the degree with which one node reaches `receivers` soonest.
    pub(super) fn best_degree(self, shape: Shape, receivers: usize) -> usize {
        match shape {
            Shape::Star { in_turns: true } => self.degree_that_fills_the_link(),
            Shape::Star { in_turns: false } => usize::MAX,
            Shape::Epidemic { fan_out: Some(fan_out) } => fan_out,
            _ => (1..=receivers).min_by_key(|degree| self.duration(shape, receivers, *degree)).unwrap_or(1),
        }
    }

    /// Returns how many copies at a time it takes to keep a link busy.
    pub(super) fn degree_that_fills_the_link(self) -> usize {
        let idle = (2 + slow_start_round_trips(self.bytes)) * self.round_trip;
        2.max(1 + (idle.as_secs_f64() / self.copy_s()).ceil() as usize)
    }

    /// Estimates the time until `receivers` have the blob, if every node serves `degree` of them at a time.
    pub(super) fn duration(self, shape: Shape, receivers: usize, degree: usize) -> Duration {
        let level_s = degree.min(receivers) as f64 * self.copy_s();
        let round_trip_s = self.round_trip.as_secs_f64();
        let streamed_s = level_s / self.chunks as f64;

        let (hops, hop_s) = match shape {
            // A single chunk cannot be streamed. Instead all nodes that have it send again in each step, as in a
            // binomial tree (Johnsson and Ho 1989).
            Shape::Tree if self.chunks == 1 => {
                (receivers.max(1).ilog(degree + 1) as usize, level_s + 2.0 * round_trip_s)
            }
            _ => (depth(receivers, degree) - 1, streamed_s + round_trip_s / 2.0),
        };
        Duration::from_secs_f64(2.0 * round_trip_s + level_s + hops as f64 * (hop_s + RELAY_DELAY_S))
    }

    /// Returns the size of the pieces in a tree of `receivers`. They are small in a deep one, unless those in flight
    /// would then not fill the link.
    pub(super) fn piece_bytes(self, receivers: usize, degree: usize) -> u64 {
        let hops = depth(receivers, degree) as u64 - 1;
        let window_bytes = (2.0 * self.bytes_per_s * self.round_trip.as_secs_f64()) as u64;
        let bytes = self.bytes.checked_div(hops * PIECES_PER_HOP).unwrap_or(u64::MAX);
        bytes.max(window_bytes / pull::max_pieces_in_flight() as u64).min(PIECE_BYTES.get())
    }
}

/// Returns the number of levels below the root of a full tree. At least 1.
fn depth(receivers: usize, degree: usize) -> usize {
    let mut depth = 1;
    let mut width = degree;
    let mut reached = degree;
    while reached < receivers {
        depth += 1;
        width *= degree;
        reached += width;
    }
    depth
}

/// Deals `nodes` out to at most `parts` shares of nearly equal size. No share is empty.
pub(super) fn shares(nodes: &[NodeId], parts: usize) -> impl Iterator<Item = Vec<NodeId>> {
    (0..parts.min(nodes.len())).map(move |part| nodes[part..].iter().step_by(parts).copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_degree_follows_from_size_receivers_and_link() {
        for (bytes, chunks, receivers, mbit_per_s, round_trip_ms, expected) in [
            (8_000_000, 122, 10, 20.0, 2, 1),
            (8_000_000, 122, 300, 20.0, 2, 2),
            (2_000_000, 31, 20, 100.0, 80, 2),
            (2_000_000, 31, 4, 1000.0, 300, 4),
            (248_000, 1, 2, 20.0, 2, 2),
            (248_000, 1, 63, 20.0, 2, 1),
            (1000, 1, 20, 20.0, 2, 20),
        ] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let costs = Costs { bytes, chunks, bytes_per_s: mbit_per_s * 125e3, round_trip };
            assert_eq!(costs.best_degree(Shape::Tree, receivers), expected, "{costs:?} to {receivers}");
        }
    }
}
