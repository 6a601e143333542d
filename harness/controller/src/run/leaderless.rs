//! Computes how long a run had no aggregator, from events with timestamps on a common clock.
//!
//! A period without an aggregator starts when an aggregator begins a leadership transfer or is killed by a
//! fault. It ends when the aggregator of a later epoch accepts its first worker. Events of different nodes
//! may arrive in any order.

use std::collections::BTreeMap;

use replication::{Epoch, NodeId};
use workloads::federated::Event;

/// When each aggregator started and stopped serving.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeaderlessSpans {
    /// When each epoch's aggregator began to transfer leadership.
    transferring_leadership: BTreeMap<Epoch, u64>,
    /// When each epoch's aggregator was killed.
    crashed: BTreeMap<Epoch, u64>,
    /// Kills that were requested but not yet confirmed, by node.
    ordered: BTreeMap<NodeId, Epoch>,
    /// When each epoch's aggregator accepted its first worker.
    serving: BTreeMap<Epoch, u64>,
}

impl LeaderlessSpans {
    pub(super) fn observe(&mut self, at_ns: u64, event: &Event) {
        match *event {
            Event::TransferringLeadership { epoch, .. } => {
                self.transferring_leadership.insert(epoch, at_ns);
            }
            Event::LeadershipTransferFailed { epoch, .. } => self.keeps_leadership(epoch),
            Event::Serving { epoch, .. } => {
                self.serving.entry(epoch).or_insert(at_ns);
            }
            _ => {}
        }
    }

    /// Records that the leadership transfer of `epoch` has failed.
    pub(super) fn keeps_leadership(&mut self, epoch: Epoch) {
        self.transferring_leadership.remove(&epoch);
    }

    /// Records that the aggregator of `epoch` starts a leadership transfer, because it is slow or was asked to leave.
    pub(super) fn transfers_leadership(&mut self, at_ns: u64, epoch: Epoch) {
        self.transferring_leadership.insert(epoch, at_ns);
    }

    /// Records that the aggregator of `epoch` was killed.
    pub(super) fn crashed(&mut self, at_ns: u64, epoch: Epoch) {
        self.transferring_leadership.remove(&epoch);
        self.crashed.insert(epoch, at_ns);
        self.ordered.insert(epoch.node, epoch);
    }

    /// Records that the kill of `node` really took effect at `at_ns`, as reported by its remote host. Does
    /// nothing unless the node was the aggregator.
    pub(super) fn reached(&mut self, at_ns: u64, node: NodeId) {
        let epoch = self.ordered.remove(&node);
        if let Some(from_ns) = epoch.and_then(|epoch| self.crashed.get_mut(&epoch)) {
            *from_ns = at_ns;
        }
    }

    /// Returns the duration of each completed leadership transfer, in epoch order.
    #[must_use]
    pub(crate) fn leadership_transfers_ns(&self) -> Vec<u64> {
        self.ended(&self.transferring_leadership)
    }

    /// Returns the duration of each completed failover, in epoch order.
    #[must_use]
    pub(crate) fn crash_failovers_ns(&self) -> Vec<u64> {
        self.ended(&self.crashed)
    }

    fn ended(&self, begun: &BTreeMap<Epoch, u64>) -> Vec<u64> {
        let length = |(epoch, from_ns): (&Epoch, &u64)| {
            let (_, to_ns) = self.serving.range(*epoch..).find(|(serving, _)| *serving > epoch)?;
            Some(to_ns.saturating_sub(*from_ns))
        };
        begun.iter().filter_map(length).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(counter: u64) -> Epoch {
        Epoch { counter, node: NodeId(counter % 3) }
    }

    fn serving(counter: u64) -> Event {
        Event::Serving { epoch: epoch(counter), worker: NodeId(9) }
    }

    #[test]
    fn a_span_lasts_until_a_later_epoch_serves() {
        let mut leaderless = LeaderlessSpans::default();
        leaderless.observe(5, &serving(1));
        // The successor's event may arrive first.
        leaderless.observe(130, &serving(4));
        leaderless.observe(100, &Event::TransferringLeadership { epoch: epoch(1), to: NodeId(2) });
        leaderless.crashed(200, epoch(4));
        assert_eq!(
            (leaderless.leadership_transfers_ns(), leaderless.crash_failovers_ns()),
            (vec![30], vec![])
        );
        leaderless.reached(190, NodeId(7));
        leaderless.reached(201, NodeId(1));
        // This later kill is ignored, because node 1 is no longer the aggregator.
        leaderless.reached(5000, NodeId(1));
        leaderless.observe(1201, &serving(7));
        leaderless.observe(1300, &serving(7));
        assert_eq!(leaderless.crash_failovers_ns(), [1000]);
    }

    #[test]
    fn a_leadership_transfer_that_fails_or_crashes_is_not_counted() {
        let mut leaderless = LeaderlessSpans::default();
        let transferring_leadership = Event::TransferringLeadership { epoch: epoch(1), to: NodeId(2) };
        leaderless.observe(100, &transferring_leadership);
        let failed =
            Event::LeadershipTransferFailed { epoch: epoch(1), to: NodeId(2), reason: "it is away".into() };
        leaderless.observe(110, &failed);
        leaderless.observe(500, &serving(2));
        assert!(leaderless.leadership_transfers_ns().is_empty());
        leaderless.observe(600, &Event::TransferringLeadership { epoch: epoch(2), to: NodeId(3) });
        leaderless.crashed(610, epoch(2));
        leaderless.observe(900, &serving(3));
        assert_eq!(
            (leaderless.leadership_transfers_ns(), leaderless.crash_failovers_ns()),
            (vec![], vec![290])
        );
    }
}
