//! Follows the aggregator's puts, for the triggers `put:N` and `ack:N`.

use replication::{CheckpointId, NodeId};
use schema::fault::When;
use workloads::federated::Event;

/// The put of a round's averaged model.
#[derive(Debug, Clone, Copy)]
struct Put {
    id: CheckpointId,
    /// When half of it is expected to be done.
    halfway_ns: u64,
    acknowledged_ns: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Puts {
    current: Option<Put>,
    /// How long the previous put took, or 0.
    previous_ns: u64,
}

impl Puts {
    /// Processes an event of a healthy node, received at `now_ns`.
    pub(super) fn observe(&mut self, now_ns: u64, event: &Event) {
        let is_of_round = |id: CheckpointId| id == CheckpointId::of_round(id.round, id.epoch);
        match *event {
            Event::CheckpointStarted { id } if is_of_round(id) => {
                self.current =
                    Some(Put { id, halfway_ns: now_ns + self.previous_ns / 2, acknowledged_ns: None });
            }
            Event::CheckpointPut { id, put_ns, .. } if is_of_round(id) => {
                self.current = Some(Put { id, halfway_ns: now_ns, acknowledged_ns: Some(now_ns) });
                self.previous_ns = put_ns;
            }
            Event::CheckpointFailed { id, .. } if is_of_round(id) => self.lost(id.epoch.node),
            Event::Deposed { epoch } => self.lost(epoch.node),
            _ => {}
        }
    }

    /// Returns when the current put fires the trigger `when`, if that is known.
    pub(super) fn due_ns(&self, when: When) -> Option<u64> {
        let put = self.current?;
        match when {
            When::Put(round) if put.id.round >= round => Some(put.halfway_ns),
            When::Ack(round) if put.id.round >= round => put.acknowledged_ns,
            _ => None,
        }
    }

    /// Ends the moment of an acknowledgement, so that a fault whose turn comes later waits for the next put.
    pub(super) fn forget_acknowledged(&mut self) {
        self.current.take_if(|put| put.acknowledged_ns.is_some());
    }

    /// Forgets the put of `node`, which will not finish it.
    pub(super) fn lost(&mut self, node: NodeId) {
        self.current.take_if(|put| put.id.epoch.node == node);
    }
}
