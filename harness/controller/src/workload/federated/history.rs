//! Counts the acknowledged checkpoints that a job has lost.

use std::collections::BTreeSet;

use replication::{CheckpointId, Epoch, Phase, Slot};

fn position(id: CheckpointId) -> (u64, Phase) {
    (id.round, id.phase)
}

/// An aggregator started from scratch, or from an outdated checkpoint with a used epoch counter. Epochs cannot reveal
/// which puts came before that, because the store may have lost its counter too.
#[derive(Debug)]
struct Rollback {
    /// Number of checkpoints that had been acknowledged.
    earlier_puts: usize,
    to: Option<CheckpointId>,
}

/// The global checkpoints that a job's aggregators wrote and resumed from.
#[derive(Debug, Default)]
pub(super) struct History {
    puts: Vec<CheckpointId>,
    /// Each aggregator, and the checkpoint that it resumed from.
    restores: Vec<(Epoch, Option<CheckpointId>)>,
    rollbacks: Vec<Rollback>,
    /// The checkpoints that the store itself has reported as lost.
    reported: BTreeSet<CheckpointId>,
    /// The checkpoint that was last written or resumed from.
    head: Option<CheckpointId>,
}

impl History {
    pub(super) fn put(&mut self, id: CheckpointId) {
        self.puts.push(id);
        self.head = Some(id);
    }

    /// Records a put that was acknowledged after its aggregator had stopped, so that the job did not go on from it.
    pub(super) fn late_put(&mut self, id: CheckpointId) {
        self.puts.push(id);
    }

    /// Records that the bytes of `id` are gone. The loss of a part is the loss of its model.
    pub(super) fn report_loss(&mut self, id: CheckpointId) {
        let slot = if let Slot::Part(_) = id.slot { Slot::Global } else { id.slot };
        self.reported.insert(CheckpointId { slot, ..id });
    }

    /// Returns the number of acknowledged checkpoints that the store has reported as lost.
    pub(super) fn reported_losses(&self) -> u64 {
        self.puts.iter().filter(|id| self.reported.contains(id)).count() as u64
    }

    pub(super) fn restored(&mut self, epoch: Epoch, from: Option<CheckpointId>) {
        let is_forgotten =
            |id: &CheckpointId| id.epoch.counter >= epoch.counter && Some(position(*id)) > from.map(position);
        if from.is_none() || self.puts.iter().any(is_forgotten) {
            self.rollbacks.push(Rollback { earlier_puts: self.puts.len(), to: from });
        }
        self.restores.push((epoch, from));
        self.head = from;
    }

    /// Returns the number of lost checkpoints. `last` is the final checkpoint, if the job has completed.
    ///
    /// It is not enough that a later aggregator resumed from an older state: if that happened in a partition,
    /// it may have taken over the newer checkpoint afterwards. The checkpoint is lost if its round was then
    /// written again, or if the job ended before that round. If both sides of a partition wrote a round, one
    /// of the two checkpoints counts, whichever side prevailed.
    pub(super) fn lost(&self, last: Option<CheckpointId>) -> u64 {
        let end = last.or(self.head).map(position);
        let is_lost = |(index, id): &(usize, &CheckpointId)| {
            if self.reported.contains(id) {
                return true;
            }
            let at = position(**id);
            let skips = |(epoch, from): &(Epoch, Option<CheckpointId>)| {
                *epoch > id.epoch && from.map(position) < Some(at)
            };
            let undoes =
                |rollback: &&Rollback| *index < rollback.earlier_puts && rollback.to.map(position) < Some(at);
            let rollback = self.rollbacks.iter().find(undoes);
            let replaces = |(other_index, other): (usize, &CheckpointId)| {
                let is_later =
                    other.epoch > id.epoch || rollback.is_some_and(|it| other_index >= it.earlier_puts);
                is_later && position(*other) == at
            };
            (rollback.is_some() || self.restores.iter().any(skips))
                && (Some(at) > end || self.puts.iter().enumerate().any(replaces))
        };
        self.puts.iter().enumerate().filter(is_lost).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use replication::NodeId;

    use super::*;

    fn epoch(counter: u64) -> Epoch {
        Epoch { counter, node: NodeId(counter) }
    }

    fn id(counter: u64, round: u64) -> CheckpointId {
        CheckpointId::of_round(round, epoch(counter))
    }

    /// Returns a history in which epoch 1 wrote rounds 1 to 4, and epoch 2 resumed from round 1.
    fn forked() -> History {
        let mut history = History::default();
        history.restored(epoch(1), None);
        (1..=4).for_each(|round| history.put(id(1, round)));
        history.restored(epoch(2), Some(id(1, 1)));
        history
    }

    #[test]
    fn a_late_acknowledgement_is_a_loss_unless_the_successor_resumed_from_it() {
        for (resumed_round, lost) in [(1, 1), (2, 0)] {
            let mut history = History::default();
            history.put(id(1, 1));
            history.restored(epoch(2), Some(id(1, resumed_round)));
            (resumed_round + 1..=3).for_each(|round| history.put(id(2, round)));
            history.late_put(id(1, 2));
            assert_eq!(history.lost(None), lost);
        }
    }

    #[test]
    fn a_store_that_forgets_its_epoch_with_its_last_puts_loses_them() {
        let mut history = History::default();
        history.put(id(1, 1));
        for last_round in [3, 4] {
            history.restored(epoch(2), Some(id(1, 1)));
            (2..=last_round).for_each(|round| history.put(id(2, round)));
        }
        assert_eq!(history.lost(Some(id(2, 4))), 2);
    }

    #[test]
    fn the_rounds_after_an_older_checkpoint_are_lost() {
        let mut history = forked();
        assert_eq!(history.lost(None), 3);
        (2..=5).for_each(|round| history.put(id(2, round)));
        assert_eq!(history.lost(Some(id(2, 5))), 3);
    }

    #[test]
    fn only_the_rounds_of_the_slower_side_are_lost_if_the_faster_side_prevails() {
        let mut history = forked();
        assert_eq!(history.lost(Some(id(1, 4))), 0);
        history.put(id(2, 2));
        history.restored(epoch(2), Some(id(2, 4)));
        history.put(id(2, 5));
        assert_eq!(history.lost(Some(id(2, 5))), 1);
    }

    #[test]
    fn a_restart_from_scratch_loses_everything_even_if_epochs_start_again() {
        let mut history = forked();
        history.restored(epoch(1), None);
        (1..=5).for_each(|round| history.put(id(1, round)));
        assert_eq!(history.lost(Some(id(1, 5))), 4);
    }
}
