//! Tracks a write on its way to a quorum, and decides when its receivers are too slow. This module does no I/O.
//!
//! Copies that share a link delay each other, so a write first goes to only as many receivers as it needs. If
//! they take longer than expected, it also goes to spare ones, like a hedged request (Dean and Barroso 2013).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::checkpoint::NodeId;

/// A write is late once it has taken this many times as long as the previous one suggests.
const MAX_SLOWDOWN: f64 = 2.0;

/// Copies between peers may or may not share a channel. They get at most this multiple of the time so far.
const MAX_RELAYED_WAIT: f64 = 3.0;

/// Added to every deadline, for the jitter of schedulers and disks.
const SLACK: Duration = Duration::from_millis(10);

/// For how many writes a node remembers that some receivers were late, or that writes overlapped.
const WARY_WRITES: u32 = 16;

/// One in this many large writes checks whether another receiver has become faster than the quorum's.
const WRITES_PER_COMPARISON: u64 = 8;

/// The rate that is expected of a write that nothing can be compared with: 10 Mbit/s.
const ASSUMED_BYTES_PER_S: f64 = 1.25e6;

/// How fast a write reached its quorum.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    took: Duration,
    copies: usize,
    bytes: u64,
}

impl Pace {
    /// Returns a guess for `bytes`, for a node that has not measured a write yet.
    pub(super) fn assumed(bytes: u64) -> Self {
        Self { took: Duration::from_secs_f64(bytes as f64 / ASSUMED_BYTES_PER_S), copies: 1, bytes }
    }

    /// Returns the expected duration of `copies` copies of `bytes`. Fewer bytes may take just as long, because
    /// round trips may dominate.
    fn predict(self, copies: usize, bytes: u64) -> Duration {
        let growth = (copies as f64 * bytes as f64) / (self.copies as f64 * self.bytes as f64);
        self.took.mul_f64(growth.max(1.0))
    }

    /// Returns the share of one copy of `bytes` in the duration of a write.
    pub(super) fn per_copy(self, bytes: u64) -> Duration {
        self.predict(self.copies, bytes) / self.copies as u32
    }
}

/// What a node has learned from its earlier writes.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The receivers of earlier writes, starting with the quorum of the latest one.
    pub(super) fastest: Vec<NodeId>,
    pub(super) pace: Option<Pace>,
    /// The nodes whose links the store has measured to be slow.
    pub(super) slow: BTreeSet<NodeId>,
    /// Counts down the writes since the last one that needed spares.
    wary_writes: u32,
    /// Counts down the large writes since the last one that began before an earlier one had reached all receivers.
    crowded_writes: u32,
    large_writes: u64,
}

impl History {
    /// Learns from a write that has just reached its quorum.
    pub(super) fn record(&mut self, quorum: &Quorum, now: Instant) {
        if quorum.finishers.is_empty() {
            return;
        }

        self.wary_writes = if quorum.spares > 0 { WARY_WRITES } else { self.wary_writes.saturating_sub(1) };
        self.fastest.retain(|node| !quorum.finishers.contains(node));
        // A receiver that needed no transfer has not lost to the finishers.
        let unbeaten = self.fastest.iter().take_while(|node| quorum.confirmed.contains(node)).count();
        self.fastest.splice(unbeaten..unbeaten, quorum.finishers.iter().copied());
        self.pace =
            Some(Pace { took: now - quorum.begun, copies: quorum.finishers.len(), bytes: quorum.bytes });
    }

    /// Learns from a copy beyond the quorum. If it was faster than the quorum's copies together, those were
    /// limited by their receivers, so the next write prefers `node`.
    pub(super) fn record_extra_copy(&mut self, node: NodeId, bytes: u64, took: Duration) {
        if self.pace.is_some_and(|pace| took < pace.per_copy(bytes)) {
            self.fastest.retain(|other| *other != node);
            self.fastest.insert(0, node);
        }
    }

    /// Learns that `node` got a blob before the `pending` receivers, which had the same chance.
    pub(super) fn record_arrival(&mut self, node: NodeId, pending: &BTreeSet<NodeId>) {
        let overtaken = self.fastest.iter().position(|other| *other == node || pending.contains(other));
        self.fastest.retain(|other| *other != node);
        self.fastest.insert(overtaken.unwrap_or(self.fastest.len()), node);
    }

    pub(super) fn record_large_write(&mut self, overlaps: bool) {
        self.large_writes += 1;
        self.crowded_writes = if overlaps { WARY_WRITES } else { self.crowded_writes.saturating_sub(1) };
    }

    /// Returns whether writes follow each other so closely that an extra copy from the writer would delay the next.
    pub(super) fn is_crowded(&self) -> bool {
        self.crowded_writes > 0
    }

    /// Returns whether the writer should send a copy beyond the quorum itself, to measure its receiver.
    pub(super) fn is_comparison_due(&self) -> bool {
        self.large_writes.is_multiple_of(WRITES_PER_COMPARISON)
    }

    pub(super) fn has_met_slow_nodes(&self) -> bool {
        self.wary_writes > 0 || !self.slow.is_empty()
    }

    /// Returns the position of `node` among the fastest receivers. Other nodes follow, and slow ones come last.
    pub(super) fn rank(&self, node: NodeId) -> usize {
        if self.slow.contains(&node) {
            return usize::MAX;
        }
        self.fastest.iter().position(|fast| *fast == node).unwrap_or(self.fastest.len())
    }
}

/// The receivers of one write. The writer is not among them.
#[derive(Debug)]
pub(super) struct Quorum {
    needed: usize,
    bytes: u64,
    begun: Instant,
    /// The receivers that have neither confirmed the write nor failed.
    pub(super) pending: BTreeSet<NodeId>,
    /// The pending receivers that get the bytes by another route, or have them already.
    served: BTreeSet<NodeId>,
    pub(super) confirmed: BTreeSet<NodeId>,
    /// The receivers that needed a transfer and have confirmed it, in that order.
    finishers: Vec<NodeId>,
    /// When a transfer last finished, or spare receivers were added.
    changed_at: Instant,
    spares: usize,
    /// How often the quorum was late.
    pub(super) hedges: u32,
}

impl Quorum {
    pub(super) fn new(
        receivers: BTreeSet<NodeId>,
        served: BTreeSet<NodeId>,
        needed: usize,
        bytes: u64,
        now: Instant,
    ) -> Self {
        Self {
            needed,
            bytes,
            begun: now,
            pending: receivers,
            served,
            confirmed: BTreeSet::new(),
            finishers: Vec::new(),
            changed_at: now,
            spares: 0,
            hedges: 0,
        }
    }

    /// Records that `node` has confirmed the write, or has failed.
    pub(super) fn finish(&mut self, node: NodeId, is_stored: bool, now: Instant) {
        self.pending.remove(&node);
        let was_served = self.served.remove(&node);
        if is_stored {
            self.confirmed.insert(node);
        }
        if is_stored && !was_served {
            self.finishers.push(node);
            self.changed_at = now;
        }
    }

    fn shortfall(&self) -> usize {
        self.needed.saturating_sub(self.confirmed.len())
    }

    pub(super) fn is_reached(&self) -> bool {
        self.shortfall() == 0
    }

    /// Returns how many transfers should be running for the quorum.
    pub(super) fn width(&self) -> usize {
        if self.is_reached() { 0 } else { (self.shortfall() + self.spares).saturating_sub(self.served.len()) }
    }

    /// Returns how many transfers the quorum should have started, including the finished ones.
    pub(super) fn copies(&self) -> usize {
        self.width() + self.finishers.len()
    }

    /// Returns whether another receiver should join, because some have failed or are late. If the writer's own link
    /// is the cause, each spare makes it worse, so there are at most as many as the write needs receivers.
    pub(super) fn wants_receiver(&self) -> bool {
        !self.is_reached() && self.pending.len() < self.shortfall() + self.spares.min(self.needed)
    }

    /// Adds a spare for each receiver that is late.
    pub(super) fn hedge(&mut self, now: Instant) {
        let late = (self.shortfall() + self.spares).max(self.served.len());
        self.hedges += 1;
        self.spares = (self.spares + late).min(self.pending.len());
        self.changed_at = now;
    }

    /// Returns when to [`hedge`](Self::hedge), or `None` if nothing tells how long a transfer takes.
    /// `share_a_link` says that all copies leave through this node's link.
    pub(super) fn deadline(&self, pace: Option<Pace>, share_a_link: bool) -> Option<Instant> {
        let elapsed = self.changed_at - self.begun;
        let wait = if self.finishers.is_empty() {
            pace?.predict(self.width(), self.bytes).mul_f64(MAX_SLOWDOWN)
        } else {
            // A link that has carried the finished copies needs this much longer for all running ones.
            let factor = (self.shortfall() + self.spares) as f64 / self.finishers.len() as f64;
            elapsed.mul_f64(if share_a_link { factor } else { factor.clamp(1.0, MAX_RELAYED_WAIT) })
        };
        Some(self.changed_at + wait + SLACK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn three_of_six(served: &[u64], now: Instant) -> Quorum {
        Quorum::new((1..=6).map(NodeId).collect(), served.iter().copied().map(NodeId).collect(), 3, 1000, now)
    }

    #[test]
    fn served_receivers_count_until_they_fail() {
        let now = Instant::now();
        let mut quorum = three_of_six(&[1, 2], now);
        assert_eq!(quorum.width(), 1);

        quorum.finish(NodeId(1), true, now);
        quorum.finish(NodeId(2), false, now);
        assert_eq!(quorum.width(), 2);
        assert_eq!(quorum.deadline(None, true), None, "no transfer was timed");
    }

    #[test]
    fn a_receiver_passes_only_those_that_it_has_overtaken() {
        let mut history = History { fastest: [1, 2, 3].map(NodeId).into(), ..History::default() };
        history.record_arrival(NodeId(3), &[NodeId(2), NodeId(4)].into());
        history.record_arrival(NodeId(4), &[NodeId(2)].into());
        history.record_arrival(NodeId(5), &BTreeSet::new());
        assert_eq!(history.fastest, [1, 3, 4, 2, 5].map(NodeId));
    }

    #[test]
    fn a_receiver_that_needed_no_transfer_keeps_its_rank() {
        let now = Instant::now();
        let mut history = History { fastest: [1, 2, 3].map(NodeId).into(), ..History::default() };
        let mut quorum = three_of_six(&[1, 3], now);
        for node in [1, 3, 4] {
            quorum.finish(NodeId(node), true, now + SECOND);
        }

        history.record(&quorum, now + SECOND);
        assert_eq!(history.fastest, [1, 4, 2, 3].map(NodeId));
    }

    #[test]
    fn a_late_receiver_gets_a_spare_and_loses_its_rank() {
        let now = Instant::now();
        let mut history = History { fastest: [1, 2, 3].map(NodeId).into(), ..History::default() };
        let mut quorum = three_of_six(&[], now);
        quorum.finish(NodeId(2), true, now + SECOND * 2);
        quorum.finish(NodeId(3), true, now + SECOND * 2);
        assert_eq!(quorum.deadline(None, true), Some(now + SECOND * 3 + SLACK));

        quorum.hedge(now + SECOND * 3);
        assert_eq!(quorum.width(), 2);
        quorum.finish(NodeId(4), true, now + SECOND * 4);
        assert!(quorum.is_reached());

        history.record(&quorum, now + SECOND * 4);
        assert_eq!(history.fastest, [2, 3, 4, 1].map(NodeId));
        assert_eq!(three_of_six(&[], now).deadline(history.pace, true), Some(now + SECOND * 8 + SLACK));
    }
}
