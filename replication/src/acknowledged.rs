//! Tracks which checkpoints a store has acknowledged, and enforces the ordering rules of the
//! `CheckpointStore` contract.
//!
//! The data structure holds only ids, digests and sizes, and does no I/O, so all backends and the reference
//! implementation can share it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};

use crate::checkpoint::{CheckpointId, Digest, Record, Slot, retained_digests};
use crate::error::StoreError;

/// The result of checking a record against the ordering rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The record is newer than every acknowledged checkpoint of its slot.
    New,
    /// The record is already acknowledged, with the same digest.
    Repeat,
    /// The record is not newer than this acknowledged checkpoint of its slot.
    Superseded(CheckpointId),
}

impl Admission {
    /// Converts this result into the return value of a write of checkpoint `id`. A repeated write succeeds.
    ///
    /// # Errors
    /// [`StoreError::Superseded`].
    pub fn into_result(self, id: CheckpointId) -> Result<(), StoreError> {
        match self {
            Self::New | Self::Repeat => Ok(()),
            Self::Superseded(latest) => Err(StoreError::Superseded { id, latest }),
        }
    }
}

/// Checks that node `from` may write checkpoint `id` through this node, `local`. This node must be the
/// aggregator of the `current` epoch, and `id` must belong to that epoch. The aggregator may write any slot;
/// other nodes may write only their own worker slots.
///
/// # Errors
/// [`StoreError::Fenced`] or [`StoreError::NotAggregator`].
pub fn may_write(
    id: CheckpointId,
    from: NodeId,
    local: NodeId,
    current: Option<Epoch>,
) -> Result<(), StoreError> {
    if current != Some(id.epoch) {
        return Err(match current {
            Some(_) => StoreError::Fenced { epoch: id.epoch, current },
            None => StoreError::NotAggregator { current },
        });
    }
    let own_slot = matches!(id.slot, Slot::Worker { node, .. } if node == from);
    if id.epoch.node == local && (from == local || own_slot) {
        Ok(())
    } else {
        Err(StoreError::NotAggregator { current })
    }
}

/// Selects a checkpoint to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The newest acknowledged checkpoint of a slot.
    Newest(Slot),
    /// The checkpoint with this id.
    Named(CheckpointId),
}

/// Applies retention to one slot: discards the older records that are no longer needed once `records[at]` is
/// acknowledged, and returns their digests. `records` is sorted oldest first.
///
/// If the metadata of `records[at]` has a [`RETAIN_KEY`](crate::checkpoint::RETAIN_KEY), only the earlier records listed
/// there are kept. Otherwise `retained` records are kept, counting `records[at]` itself:
/// [abandoned](is_abandoned) ones go first, and then the oldest. Later records are always kept.
pub(crate) fn discard_before(records: &mut VecDeque<Record>, at: usize, retained: usize) -> Vec<Digest> {
    let Some(mut listed) = records.get(at).and_then(|record| retained_digests(&record.metadata)) else {
        let surplus = (at + 1).saturating_sub(retained.max(1));
        let discard_one = |discarded| {
            let abandoned = (0..at - discarded).find(|index| is_abandoned(records, *index));
            records.remove(abandoned.unwrap_or(0))
        };
        return (0..surplus).filter_map(discard_one).map(|record| record.digest).collect();
    };
    let unlisted: Vec<usize> =
        (0..at).rev().filter(|index| !listed.remove(&records[*index].content_digest())).collect();
    unlisted.into_iter().filter_map(|index| records.remove(index)).map(|record| record.digest).collect()
}

/// Returns whether the next record, of a later epoch, has written the round of `records[index]` again with other bytes.
/// A gossip replica keeps a write before it is acknowledged, so it may have one that its successor never saw.
fn is_abandoned(records: &VecDeque<Record>, index: usize) -> bool {
    let (Some(record), Some(next)) = (records.get(index), records.get(index + 1)) else { return false };
    let is_written_again = (next.id.round, next.id.phase) <= (record.id.round, record.id.phase);
    record.id.slot.is_state() && is_written_again && next.content_digest() != record.content_digest()
}

/// The newest acknowledged checkpoints of every slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledged {
    retained: usize,
    /// The retained checkpoints of each slot, oldest first.
    slots: BTreeMap<Slot, VecDeque<Record>>,
}

impl Acknowledged {
    /// Creates an empty set that keeps the newest `retained` checkpoints of each slot.
    pub fn new(retained: usize) -> Self {
        Self { retained: retained.max(1), slots: BTreeMap::new() }
    }

    /// Restores the set from the saved checkpoints of each slot (see [`row`](Self::row)).
    pub fn of_rows(retained: usize, rows: impl IntoIterator<Item = (Slot, VecDeque<Record>)>) -> Self {
        Self { slots: rows.into_iter().collect(), ..Self::new(retained) }
    }

    /// Returns the retained checkpoints of a slot, oldest first.
    pub fn row(&self, slot: Slot) -> Option<&VecDeque<Record>> {
        self.slots.get(&slot)
    }

    /// Returns the slots that have checkpoints, in order.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.slots.keys().copied()
    }

    /// Checks `record` against the ordering rules without changing anything.
    pub fn admit(&self, record: &Record) -> Admission {
        let Some(slot) = self.slots.get(&record.id.slot) else { return Admission::New };
        if slot.iter().any(|known| known.id == record.id && known.digest == record.digest) {
            return Admission::Repeat;
        }
        match slot.back() {
            Some(newest)
                if record.id.repeats(newest.id) && record.content_digest() == newest.content_digest() =>
            {
                Admission::New
            }
            Some(newest) if !Self::follows(record.id, newest.id) => Admission::Superseded(newest.id),
            _ => Admission::New,
        }
    }

    /// Returns whether checkpoint `id` may be written after `newest`, the newest checkpoint of its slot. The
    /// epoch must not decrease, and the round and phase must advance. As an exception, in part and worker
    /// slots a later epoch may repeat the newest phase, because the previous epoch may have left that phase
    /// unfinished.
    fn follows(id: CheckpointId, newest: CheckpointId) -> bool {
        let now = (id.round, id.phase);
        let before = (newest.round, newest.phase);
        id.epoch >= newest.epoch
            && (now > before || (now == before && !id.slot.is_state() && id.epoch > newest.epoch))
    }

    pub fn newest_first(&self, slot: Slot) -> impl Iterator<Item = &Record> {
        self.slots.get(&slot).into_iter().flatten().rev()
    }

    pub fn newest(&self, slot: Slot) -> Option<&Record> {
        self.slots.get(&slot)?.back()
    }

    /// Acknowledges `record` if the ordering rules allow it. Returns the result of that check, and the
    /// digests that no retained checkpoint refers to any more, so that the caller can free their bytes.
    pub fn insert(&mut self, record: Record) -> (Admission, Vec<Digest>) {
        let admission = self.admit(&record);
        if admission != Admission::New {
            return (admission, Vec::new());
        }
        let slot = self.slots.entry(record.id.slot).or_default();
        slot.push_back(record);
        let discarded = discard_before(slot, slot.len() - 1, self.retained);
        (Admission::New, self.unreferenced(discarded))
    }

    /// Adds `record` at its place in its slot, without the ordering rules and without retention.
    pub(crate) fn merge(&mut self, record: Record) {
        let slot = self.slots.entry(record.id.slot).or_default();
        if let Err(at) = slot.binary_search_by_key(&record.id, |known| known.id) {
            slot.insert(at, record);
        }
    }

    fn unreferenced(&self, mut digests: Vec<Digest>) -> Vec<Digest> {
        digests.retain(|digest| !self.refers_to(*digest));
        digests
    }

    /// Discards checkpoints older than `id`, keeping `retained` (counting `id`) plus all newer ones. Returns
    /// the digests that no retained checkpoint refers to any more.
    pub fn replace_older(&mut self, id: CheckpointId, retained: usize) -> Vec<Digest> {
        let Some(slot) = self.slots.get_mut(&id.slot) else { return Vec::new() };
        let older = slot.partition_point(|known| known.id < id);
        let discarded = discard_before(slot, older, retained);
        self.unreferenced(discarded)
    }

    /// Returns whether any retained checkpoint has this digest.
    pub fn refers_to(&self, digest: Digest) -> bool {
        self.records().any(|record| record.digest == digest)
    }

    /// Returns the newest checkpoint of [`Slot::Global`].
    pub fn latest(&self) -> Option<&Record> {
        self.newest(Slot::Global)
    }

    pub fn select(&self, query: Query) -> Option<&Record> {
        match query {
            Query::Newest(slot) => self.newest(slot),
            Query::Named(id) => self.find(id),
        }
    }

    /// Looks up a retained checkpoint by id.
    pub fn find(&self, id: CheckpointId) -> Option<&Record> {
        self.slots.get(&id.slot)?.iter().find(|record| record.id == id)
    }

    /// Returns all retained checkpoints, grouped by slot, oldest first.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.slots.values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::{Checkpoint, Metadata, Phase};

    fn record(counter: u64, round: u64, phase: Phase, content: u8) -> Record {
        let id = CheckpointId { epoch: Epoch { counter, node: NodeId(1) }, round, phase, slot: Slot::Global };
        Checkpoint::new(id, vec![content].into(), Metadata::new()).record().clone()
    }

    #[test]
    fn a_checkpoint_can_list_the_earlier_ones_to_retain() {
        let mut acknowledged = Acknowledged::new(2);
        let mut insert = |round, content, retain: &[u8]| {
            let mut record = record(1, round, Phase::AggregateFit, content);
            let digests: Vec<String> =
                retain.iter().map(|content| Digest::of(&[*content]).to_hex()).collect();
            record.metadata.insert(crate::checkpoint::RETAIN_KEY.into(), digests.join(","));
            let released = acknowledged.insert(record).1;
            (acknowledged.records().map(|record| record.id.round).collect::<Vec<_>>(), released)
        };
        insert(1, 1, &[]);
        insert(2, 2, &[1]);
        assert_eq!(insert(3, 3, &[1, 2]), (vec![1, 2, 3], vec![]));
        assert_eq!(insert(4, 3, &[1]), (vec![1, 4], vec![Digest::of(&[2])]));
        assert_eq!(insert(5, 5, &[]), (vec![5], vec![Digest::of(&[3]), Digest::of(&[1])]));
    }

    #[test]
    fn rounds_and_phases_only_grow() {
        let mut acknowledged = Acknowledged::new(4);
        let first = record(1, 1, Phase::AggregateFit, 1);
        assert_eq!(acknowledged.insert(first.clone()).0, Admission::New);
        assert_eq!(acknowledged.insert(first.clone()).0, Admission::Repeat);
        for stale in [
            record(1, 1, Phase::AggregateFit, 2),
            record(1, 1, Phase::ConfigureFit, 1),
            record(2, 1, Phase::AggregateFit, 2),
            record(0, 2, Phase::AggregateFit, 1),
        ] {
            assert_eq!(acknowledged.insert(stale).0, Admission::Superseded(first.id));
        }
        let inherited = record(2, 1, Phase::AggregateFit, 1);
        assert_eq!(acknowledged.insert(inherited).0, Admission::New, "the same bytes in a later epoch");
        assert_eq!(acknowledged.insert(record(2, 1, Phase::ConfigureEvaluate, 1)).0, Admission::New);
        assert_eq!(acknowledged.insert(record(2, 2, Phase::ConfigureFit, 1)).0, Admission::New);
        assert_eq!(acknowledged.latest().map(|record| record.id.round), Some(2));
    }

    #[test]
    fn a_later_epoch_repeats_the_parts_of_an_unfinished_phase() {
        let part = |counter| {
            let mut record = record(counter, 3, Phase::AggregateFit, counter as u8);
            record.id.slot = Slot::Part(0);
            record
        };
        let mut acknowledged = Acknowledged::new(4);
        assert_eq!(acknowledged.insert(part(1)).0, Admission::New);
        assert_eq!(acknowledged.insert(part(2)).0, Admission::New);
        assert_eq!(acknowledged.insert(part(1)).0, Admission::Repeat);
    }

    #[test]
    fn a_checkpoint_replaces_only_older_ones() {
        let mut acknowledged = Acknowledged::new(3);
        let at = |round| record(1, round, Phase::AggregateFit, round as u8);
        for round in 1..=3 {
            acknowledged.insert(at(round));
        }
        assert_eq!(acknowledged.replace_older(at(2).id, 2), vec![]);
        assert_eq!(acknowledged.replace_older(at(2).id, 1), vec![at(1).digest]);
        let left: Vec<Record> = acknowledged.records().cloned().collect();
        assert_eq!(left, [at(2), at(3)], "newer ones may not be on enough nodes yet");
    }

    #[test]
    fn a_write_that_was_never_acknowledged_displaces_no_acknowledged_one() {
        let mut acknowledged = Acknowledged::new(3);
        let [first, abandoned, second, third] = [(1, 1, 1), (1, 2, 2), (2, 2, 3), (2, 3, 4)]
            .map(|(counter, round, content)| record(counter, round, Phase::AggregateFit, content));
        for record in [&first, &abandoned, &second, &third] {
            acknowledged.merge(record.clone());
        }

        assert_eq!(acknowledged.replace_older(third.id, 3), [abandoned.digest]);
        assert!(acknowledged.records().eq([&first, &second, &third]));
    }

    #[test]
    fn bytes_are_released_once_no_retained_checkpoint_refers_to_them() {
        let mut acknowledged = Acknowledged::new(2);
        acknowledged.insert(record(1, 1, Phase::AggregateFit, 7));
        acknowledged.insert(record(1, 2, Phase::AggregateFit, 7));
        let shared = record(1, 3, Phase::AggregateFit, 9);
        assert_eq!(acknowledged.insert(shared.clone()).1, vec![], "round 2 still has the bytes of round 1");
        let released = acknowledged.insert(record(1, 4, Phase::AggregateFit, 9)).1;
        assert_eq!(released, vec![Digest::of(&[7])]);
        assert!(acknowledged.find(shared.id).is_some() && acknowledged.records().count() == 2);
    }
}
