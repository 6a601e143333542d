//! Encodes batches and snapshots as checkpoints, assigns their IDs and slots, and decides when a snapshot is
//! due.

use bytes::Bytes;
use replication::checkpoint::{DEFAULT_RETAINED, EPOCH_BOUND_KEY};
use replication::{Checkpoint, CheckpointId, Epoch, Guarantee, Guarantees, Metadata, Phase, Slot};
use serde::{Deserialize, Serialize};
use transport::{Refusal, head};

use super::machine::Machine;
use super::message::Command;

/// Number of store slots that hold batches. Batch n is written to slot n mod `SLOTS`.
pub const SLOTS: u64 = 64;
/// Total number of batches that a store retains across all slots, with the default retention.
const RETAINED_BATCHES: u64 = SLOTS * DEFAULT_RETAINED as u64;
/// With gossip, a snapshot is required at least once in this many batches. Gossip announces only the newest
/// checkpoints, so a node may never learn of a batch that is further back.
const ANNOUNCED_BATCHES: u64 = 48;

/// A batch of key-value commands, which the leader writes to the store as one checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The preceding batch, or `None` for the first.
    pub previous: Option<CheckpointId>,
    /// The commands, in the order in which they are applied.
    pub commands: Vec<Command>,
}

/// A snapshot of the state machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last batch that was applied to this snapshot's state.
    pub last: Option<CheckpointId>,
    pub machine: Machine,
}

/// Returns the slot of batch `number`.
#[must_use]
pub fn slot_of(number: u64) -> Slot {
    Slot::Part((number % SLOTS) as u16)
}

/// Returns the number of a batch (counted from 1), or 0 for `None`.
#[must_use]
pub fn number_of(batch: Option<CheckpointId>) -> u64 {
    batch.map_or(0, |id| id.round)
}

fn id(epoch: Epoch, number: u64, slot: Slot) -> CheckpointId {
    CheckpointId { epoch, round: number, phase: Phase::AggregateFit, slot }
}

impl Batch {
    /// Encodes the batch as a checkpoint with the sequence number `number`. Batch numbers normally increase
    /// by one, but skip the numbers of batches that a new leader discarded.
    #[must_use]
    pub fn to_checkpoint(&self, epoch: Epoch, number: u64) -> Checkpoint {
        Checkpoint::new(id(epoch, number, slot_of(number)), head::encode(self), Metadata::new())
    }

    /// Decodes the batch of a checkpoint.
    ///
    /// # Errors
    /// The checkpoint is not a batch.
    pub fn of(checkpoint: &Checkpoint) -> Result<Self, Refusal> {
        head::decode(checkpoint.parameters())
    }
}

impl Snapshot {
    /// Encodes the snapshot as a checkpoint with the number of its last batch.
    #[must_use]
    pub fn to_checkpoint(&self, epoch: Epoch) -> Checkpoint {
        let bytes: Bytes = head::encode(self);
        // The batches in the other slots continue this snapshot, and no other leader's.
        let metadata = Metadata::from([(EPOCH_BOUND_KEY.into(), String::new())]);
        Checkpoint::new(id(epoch, number_of(self.last), Slot::Global), bytes, metadata)
    }

    /// Decodes the snapshot of a checkpoint.
    ///
    /// # Errors
    /// The checkpoint is not a snapshot, or its counters do not match its entries.
    pub fn of(checkpoint: &Checkpoint) -> Result<Self, Refusal> {
        let snapshot: Self = head::decode(checkpoint.parameters())?;
        if snapshot.machine.adds_up() {
            Ok(snapshot)
        } else {
            Err(Refusal("the counters of the snapshot do not match its entries".into()))
        }
    }
}

/// Decides when the leader writes a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// A new snapshot starts after this many batches, regardless of their size.
    pub due: u64,
    /// The leader blocks writes once this many batches have been written since the last acknowledged
    /// snapshot.
    pub limit: u64,
}

/// A snapshot is triggered by size only if the batches since the last snapshot total at least this many
/// bytes.
const MIN_BYTES: u64 = 1024 * 1024;

impl SnapshotPolicy {
    /// Returns the policy for a store with these guarantees. Snapshots are frequent enough that the store
    /// still has every batch after the newest snapshot, so the state can always be rebuilt.
    #[must_use]
    pub fn of(guarantees: Guarantees) -> Self {
        let limit = match guarantees.acknowledged {
            Guarantee::Replicas { .. } => ANNOUNCED_BATCHES,
            _ => RETAINED_BATCHES - SLOTS,
        };
        Self { due: limit / 2, limit }
    }

    /// Returns whether a snapshot is due. `batches` and `bytes` are the number and total size of the batches
    /// since the last snapshot, and `state_bytes` is the size of the state.
    #[must_use]
    pub fn is_due(self, batches: u64, bytes: u64, state_bytes: u64) -> bool {
        batches >= self.due || bytes >= MIN_BYTES.max(4 * state_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::message::Change;
    use super::*;

    const EPOCH: Epoch = Epoch { counter: 2, node: replication::NodeId(1) };

    fn commands() -> impl Strategy<Value = Vec<Command>> {
        let change = prop_oneof![
            (".{0,4}", any::<Vec<u8>>()).prop_map(|(key, value)| Change::Set { key, value: value.into() }),
            ".{0,4}".prop_map(|key| Change::Delete { key }),
            (".{0,4}", any::<i64>()).prop_map(|(key, by)| Change::Add { key, by }),
        ];
        let command = change.prop_map(|change| Command::Change { origin: None, change });
        prop::collection::vec(prop_oneof![1 => Just(Command::OpenSession), 9 => command], 0..12)
    }

    proptest! {
        #[test]
        fn batches_and_snapshots_are_read_back_as_written(commands in commands()) {
            let mut machine = Machine::default();
            for command in &commands {
                machine.apply(command);
            }
            let batch = Batch { previous: None, commands };
            let written = batch.to_checkpoint(EPOCH, 1);
            prop_assert_eq!(Batch::of(&written).unwrap(), batch);
            let snapshot = Snapshot { last: Some(written.id()), machine };
            prop_assert_eq!(Snapshot::of(&snapshot.to_checkpoint(EPOCH)).unwrap(), snapshot);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
            let checkpoint = Checkpoint::new(id(EPOCH, 1, Slot::Global), bytes.into(), Metadata::new());
            let _ = Batch::of(&checkpoint);
            let _ = Snapshot::of(&checkpoint);
        }
    }

    #[test]
    fn a_snapshot_with_wrong_counters_is_refused() {
        let mut machine = Machine::default();
        machine.apply(&Command::Change {
            origin: None,
            change: Change::Set { key: "k".into(), value: "v".into() },
        });
        let bytes = head::encode(&Snapshot { last: None, machine });
        // Locate the state machine's byte counter in the encoded snapshot, in order to corrupt it. Before it
        // come `None` for the last batch, the entry count, and the length and bytes of the key and the value.
        let at = [0, 1, 1, b'k', 1, b'v'].len();
        assert_eq!(bytes[..=at], [0, 1, 1, b'k', 1, b'v', 2]);
        for invalid in [0, 3] {
            let mut bytes = bytes.to_vec();
            bytes[at] = invalid;
            let checkpoint = Checkpoint::new(id(EPOCH, 1, Slot::Global), bytes.into(), Metadata::new());
            assert!(Snapshot::of(&checkpoint).unwrap_err().0.contains("counters"));
        }
    }
}
