//! Counts the acknowledged checkpoints that a job has lost.

use replication::{CheckpointId, Epoch, Phase};

fn position(id: CheckpointId) -> (u64, Phase) {
    (id.round, id.phase)
}

/// The global checkpoints that a job's aggregators wrote and resumed from.
#[derive(Debug, Default)]
pub(super) struct History {
    puts: Vec<CheckpointId>,
    /// Each aggregator, and the checkpoint that it resumed from.
    restores: Vec<(Epoch, Option<CheckpointId>)>,
    /// Number of checkpoints that were acknowledged before an aggregator last started from scratch. Epochs
    /// cannot reveal that these came first, because their counters start again after all stores are lost.
    before_restart: usize,
    /// The checkpoint that was last written or resumed from.
    head: Option<CheckpointId>,
}

impl History {
    pub(super) fn put(&mut self, id: CheckpointId) {
        self.puts.push(id);
        self.head = Some(id);
    }

    pub(super) fn restored(&mut self, epoch: Epoch, from: Option<CheckpointId>) {
        if from.is_none() {
            self.before_restart = self.puts.len();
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
            let at = position(**id);
            let skips = |(epoch, from): &(Epoch, Option<CheckpointId>)| {
                *epoch > id.epoch && from.map(position) < Some(at)
            };
            let is_before_restart = *index < self.before_restart;
            let replaces = |(other_index, other): (usize, &CheckpointId)| {
                let is_later =
                    other.epoch > id.epoch || (is_before_restart && other_index >= self.before_restart);
                is_later && position(*other) == at
            };
            (is_before_restart || self.restores.iter().any(skips))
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
