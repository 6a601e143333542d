//! Tells a job's progress from its retries and failures. If those counted, a stalled run would never time out.

use std::collections::BTreeMap;

use node::control::NodeEvent;
use replication::{CheckpointId, Slot};
use workloads::federated::Event;

#[derive(Debug, Default)]
pub(super) struct Steps {
    last_puts: BTreeMap<Slot, CheckpointId>,
}

impl Steps {
    /// Records `event`, and returns whether it shows progress.
    pub(super) fn is_progress(&mut self, event: &NodeEvent) -> bool {
        let NodeEvent::Federated(event) = event else { return false };
        match event {
            // Each attempt to write a checkpoint puts its parts again, which succeeds even without a quorum.
            Event::CheckpointPut { id, .. } => self.last_puts.insert(id.slot, *id) != Some(*id),
            Event::Ready { .. }
            | Event::Serving { .. }
            | Event::FitFinished { .. }
            | Event::RoundFinished { .. }
            | Event::Completed { .. } => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use replication::{Digest, Epoch, Guarantee, NodeId};

    use super::*;

    fn put(round: u64, part: u16) -> NodeEvent {
        let id = CheckpointId::of_round(round, Epoch { counter: 1, node: NodeId(1) });
        NodeEvent::Federated(Event::CheckpointPut {
            id: CheckpointId { slot: Slot::Part(part), ..id },
            digest: Digest::of(b"part"),
            bytes: 4,
            put_ns: 1,
            guarantee: Guarantee::LocalMemory,
            replicas: vec![NodeId(1)],
        })
    }

    #[test]
    fn parts_that_are_put_again_are_no_progress() {
        let mut steps = Steps::default();
        let mut attempt = |round| [0, 1].map(|part| steps.is_progress(&put(round, part)));
        assert_eq!(attempt(1), [true, true]);
        assert_eq!(attempt(1), [false, false]);
        assert_eq!(attempt(2), [true, true]);
    }
}
