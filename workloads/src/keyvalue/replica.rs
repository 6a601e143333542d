//! A node's replica of the key-value state, loaded from the newest snapshot in its checkpoint store and the
//! batches after that snapshot.
//!
//! Some backends have no log and acknowledge a write once enough replicas have it. With these backends, the
//! histories of two leaders can diverge: some nodes have the old leader's last batches, which the new leader
//! may never have seen. Each new leader therefore starts its epoch by writing a snapshot. All nodes discard
//! the batches of earlier epochs that this snapshot does not include.

use std::collections::VecDeque;

use futures_util::future::join_all;
use replication::{Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt as _, Epoch, StoreError};

use super::journal::{Batch, SLOTS, Snapshot, number_of, slot_of};
use super::machine::Machine;
use super::message::{Command, Effect, LogLine, MAX_LOG_LINES};

/// An error while loading or updating a [`Replica`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReplicaError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("checkpoint {what} was not written by the key-value workload: {reason}")]
    Foreign { what: CheckpointId, reason: String },
    /// The store no longer retains a batch between the loaded snapshot and the newest batch, because the
    /// leader has moved on. The caller should retry the load.
    #[error("batch {number} is no longer retained")]
    Behind {
        /// The number of the missing batch.
        number: u64,
    },
}

/// A copy of the state machine, and its position in the sequence of batches.
#[derive(Debug, Clone, Default)]
pub struct Replica {
    machine: Machine,
    last: Option<CheckpointId>,
    /// The highest batch number that this replica has seen. It is higher than the number of `last` only if a
    /// batch was discarded after a change of leader.
    highest: u64,
    incomplete: bool,
    log: VecDeque<LogLine>,
    since_snapshot: SinceSnapshot,
}

/// The number and total size of the batches applied since a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SinceSnapshot {
    pub batches: u64,
    pub bytes: u64,
}

/// Returns whether the histories of two leaders can diverge on `store`.
pub(super) fn may_diverge(store: &dyn CheckpointStore) -> bool {
    store.guarantees().may_diverge()
}

impl Replica {
    #[must_use]
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns whether a batch after the snapshot could not be read from any node. This happens if its writer
    /// crashed before it was acknowledged, its replicas are temporarily unreachable, or more nodes failed
    /// than the store tolerates.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.incomplete
    }

    /// Returns the ID of the last applied batch.
    #[must_use]
    pub fn last(&self) -> Option<CheckpointId> {
        self.last
    }

    /// Returns up to `lines` of the most recently applied commands, oldest first.
    #[must_use]
    pub fn log(&self, lines: u32) -> Vec<LogLine> {
        let lines = lines.min(MAX_LOG_LINES) as usize;
        self.log.iter().skip(self.log.len().saturating_sub(lines)).cloned().collect()
    }

    /// Builds the next batch from `commands` and returns it with its number.
    #[must_use]
    pub fn next(&self, commands: Vec<Command>) -> (Batch, u64) {
        (Batch { previous: self.last, commands }, self.highest + 1)
    }

    #[must_use]
    pub fn since_snapshot(&self) -> SinceSnapshot {
        self.since_snapshot
    }

    /// Returns a snapshot of the current state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot { last: self.last, machine: self.machine.clone() }
    }

    /// Records that a snapshot was acknowledged. `since` counts the batches applied after it was taken.
    pub fn note_snapshot(&mut self, since: SinceSnapshot) {
        self.since_snapshot = since;
    }

    /// Applies the next batch; returns the result of each command.
    ///
    /// # Panics
    /// Panics if `batch` does not follow the last applied batch.
    pub fn apply(&mut self, id: CheckpointId, bytes: u64, batch: &Batch) -> Vec<Effect> {
        assert_eq!(batch.previous, self.last, "batches are applied in order");
        let effects = batch.commands.iter().map(|command| {
            let effect = self.machine.apply(command);
            let line =
                LogLine { index: self.machine.index(), term: id.epoch.counter, command: command.to_string() };
            if self.log.len() >= MAX_LOG_LINES as usize {
                self.log.pop_front();
            }
            self.log.push_back(line);
            effect
        });
        let effects = effects.collect();
        self.last = Some(id);
        self.highest = self.highest.max(id.round);
        self.since_snapshot.batches += 1;
        self.since_snapshot.bytes += bytes;
        effects
    }

    fn apply_checkpoint(&mut self, checkpoint: &Checkpoint) -> Result<(), ReplicaError> {
        let batch = batch_of(checkpoint)?;
        self.apply(checkpoint.id(), checkpoint.parameters().len() as u64, &batch);
        Ok(())
    }

    /// Loads the state from `store`. On the current aggregator, the result includes all acknowledged writes.
    ///
    /// # Errors
    /// Fails if the store cannot be read or holds invalid data. Retry unless the store is closed.
    pub async fn load(store: &dyn CheckpointStore) -> Result<Self, ReplicaError> {
        let mut incomplete = false;
        let mut heads = Vec::new();
        for newest in join_all((0..SLOTS).map(|slot| store.newest(slot_of(slot)))).await {
            heads.extend(served(store, newest, &mut incomplete)?);
        }

        let snapshot = store.latest().await?;
        let mut replica = Self::of_snapshot(snapshot.as_ref())?;
        replica.highest = heads.iter().map(|head| head.id().round).max().unwrap_or(0).max(replica.highest);
        if let Some(snapshot) = snapshot.filter(|_| may_diverge(store)) {
            heads.retain(|head| head.id().epoch >= snapshot.id().epoch);
        }

        if let Some(head) = heads.into_iter().max_by_key(Checkpoint::id)
            && Some(head.id()) > replica.last
        {
            match replica.batches_up_to(store, head, &mut incomplete).await {
                Ok(batches) => {
                    batches.iter().try_for_each(|checkpoint| replica.apply_checkpoint(checkpoint))?
                }
                // A batch after the snapshot is missing, because two aggregators wrote during a partition or
                // because all its replicas are gone. Continue from the snapshot alone.
                Err(ReplicaError::Behind { number }) if !store.guarantees().linear => {
                    tracing::warn!(
                        number,
                        "a batch after the snapshot is missing; continuing from the snapshot"
                    );
                }
                Err(error) => return Err(error),
            }
        }

        replica.incomplete = incomplete;
        Ok(replica)
    }

    /// Returns whether the leader of `epoch` has written the snapshot with which it starts its epoch. Only
    /// backends without a log need that snapshot, so this is always true for the others.
    ///
    /// # Errors
    /// Same as [`Replica::load`].
    pub async fn has_begun(store: &dyn CheckpointStore, epoch: Epoch) -> Result<bool, ReplicaError> {
        Ok(!may_diverge(store) || store.latest().await?.is_some_and(|latest| latest.id().epoch >= epoch))
    }

    fn of_snapshot(checkpoint: Option<&Checkpoint>) -> Result<Self, ReplicaError> {
        let Some(checkpoint) = checkpoint else { return Ok(Self::default()) };
        let Snapshot { last, machine } =
            Snapshot::of(checkpoint).map_err(|refusal| foreign(checkpoint, refusal.0))?;
        Ok(Self { machine, last, highest: number_of(last), ..Self::default() })
    }

    /// Returns the batches after the last applied one, up to `head`, in order.
    async fn batches_up_to(
        &self,
        store: &dyn CheckpointStore,
        head: Checkpoint,
        incomplete: &mut bool,
    ) -> Result<Vec<Checkpoint>, ReplicaError> {
        let mut batches = vec![head];
        loop {
            let previous = batch_of(&batches[batches.len() - 1])?.previous;
            if previous == self.last {
                batches.reverse();
                return Ok(batches);
            }
            let number = number_of(previous);
            let Some(id) = previous.filter(|_| number > number_of(self.last)) else {
                return Err(ReplicaError::Behind { number });
            };
            let batch = served(store, store.get(id).await, incomplete)?;
            batches.push(batch.ok_or(ReplicaError::Behind { number })?);
        }
    }

    /// Returns the position after the last applied batch.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { last: self.last }
    }

    /// Applies a step returned by [`Position::next_step`] for the current position.
    pub fn take(&mut self, step: Step) {
        match step {
            Step::Batch { id, bytes, batch } => drop(self.apply(id, bytes, &batch)),
            Step::Replace(replica) => *self = *replica,
        }
    }
}

/// The position of a replica in the sequence of batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    last: Option<CheckpointId>,
}

/// An update that a follower applies to catch up.
#[derive(Debug)]
pub enum Step {
    /// The next batch.
    Batch { id: CheckpointId, bytes: u64, batch: Batch },
    /// A freshly loaded replica that replaces the current one. This is needed if the follower is far behind,
    /// or if a later leader discarded the follower's last batch.
    Replace(Box<Replica>),
}

impl Position {
    /// Reads the next step from the store. Returns `None` if the replica is up to date.
    ///
    /// # Errors
    /// Same as [`Replica::load`].
    pub async fn next_step(self, store: &dyn CheckpointStore) -> Result<Option<Step>, ReplicaError> {
        let next = number_of(self.last) + 1;
        let newest = store.newest(slot_of(next)).await?;
        let Some(newest) = newest.filter(|newest| newest.id().round >= next) else { return Ok(None) };
        let batch = batch_of(&newest)?;
        if newest.id().round == next && batch.previous == self.last {
            return Ok(Some(Step::Batch { id: newest.id(), bytes: newest.parameters().len() as u64, batch }));
        }
        Ok(Some(Step::Replace(Box::new(Replica::load(store).await?))))
    }
}

/// Returns the store's `answer`, with one exception. On a backend without a log, if no node can serve the
/// checkpoint, returns `None` instead of the error and sets `incomplete`.
fn served(
    store: &dyn CheckpointStore,
    answer: Result<Option<Checkpoint>, StoreError>,
    incomplete: &mut bool,
) -> Result<Option<Checkpoint>, StoreError> {
    match answer {
        Err(StoreError::Missing { digest }) if may_diverge(store) => {
            tracing::info!(%digest, "a batch is not available on any node");
            *incomplete = true;
            Ok(None)
        }
        answer => answer,
    }
}

fn batch_of(checkpoint: &Checkpoint) -> Result<Batch, ReplicaError> {
    Batch::of(checkpoint).map_err(|refusal| foreign(checkpoint, refusal.0))
}

fn foreign(checkpoint: &Checkpoint, reason: String) -> ReplicaError {
    ReplicaError::Foreign { what: checkpoint.id(), reason }
}
