//! Tracks the workers registered with this aggregator, and the previous aggregators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::{Epoch, NodeId};
use tokio::time::Instant;

/// How long a replaced aggregator is suspected of having crashed. During this time its connection may still
/// look open even if it has crashed.
const SUSPECTED_FOR: Duration = Duration::from_secs(10);

/// Workers registered with this node in one epoch.
#[derive(Debug, Clone, Default)]
pub(crate) struct Registrations {
    pub(crate) epoch: Option<Epoch>,
    pub(crate) joined: BTreeSet<NodeId>,
}

impl Registrations {
    /// Starts accepting registrations for `epoch`, which this node leads. Forgets the workers of earlier
    /// epochs.
    pub(crate) fn open(&mut self, epoch: Epoch) {
        *self = Self { epoch: Some(epoch), joined: BTreeSet::new() };
    }

    /// Registers a worker; returns whether it is new.
    pub(crate) fn accept(&mut self, epoch: Epoch, worker: NodeId) -> bool {
        self.epoch == Some(epoch) && self.joined.insert(worker)
    }

    pub(crate) fn has(&self, epoch: Epoch, worker: NodeId) -> bool {
        self.epoch == Some(epoch) && self.joined.contains(&worker)
    }
}

/// Former aggregators. An aggregator that was replaced without a leadership transfer may have crashed.
#[derive(Debug, Default)]
pub(crate) struct Predecessors {
    replaced: BTreeMap<NodeId, Instant>,
    transferred: BTreeSet<NodeId>,
    /// The newest round that a former aggregator reported as finished when it announced a leadership
    /// transfer.
    finished_round: u64,
}

/// Information about previous aggregators, passed to a new one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Failover {
    /// Previous aggregators that may have crashed. The new aggregator's first round does not wait for them.
    pub(crate) suspected: BTreeSet<NodeId>,
    /// All rounds up to this one are finished, evaluation included.
    pub(crate) finished_round: u64,
}

impl Predecessors {
    /// Records that `node` is no longer the aggregator.
    pub(crate) fn replaced(&mut self, node: NodeId, now: Instant) {
        self.replaced.insert(node, now);
    }

    /// Records that `node` is transferring its leadership after `finished_round` and stays on as a worker.
    pub(crate) fn announce_transfer(&mut self, node: NodeId, finished_round: u64) {
        // Only the successor hears of a transfer, so the earlier aggregators may have left by one too. If they
        // stayed suspected, the next round would start without them.
        self.replaced.clear();
        self.transferred.insert(node);
        self.finished_round = self.finished_round.max(finished_round);
    }

    /// Called when this node becomes the aggregator. Returns the recent aggregators that may have crashed,
    /// and the last round known to be finished. An aggregator that announced a leadership transfer is not
    /// suspected.
    pub(crate) fn fail_over(&mut self, now: Instant) -> Failover {
        for node in std::mem::take(&mut self.transferred) {
            self.replaced.remove(&node);
        }
        self.replaced.retain(|_, lost| now < *lost + SUSPECTED_FOR);
        let suspected = self.replaced.keys().copied().collect();
        Failover { suspected, finished_round: self.finished_round }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aggregators_since_the_last_transfer_are_suspected() {
        let now = Instant::now();
        let mut predecessors = Predecessors::default();
        predecessors.replaced(NodeId(1), now);
        predecessors.announce_transfer(NodeId(2), 4);
        predecessors.replaced(NodeId(2), now);
        predecessors.replaced(NodeId(3), now);

        assert_eq!(predecessors.fail_over(now).suspected, [NodeId(3)].into());
    }
}
