//! The history of a run: all operations and their results, with their times. The checks see nothing else.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::testkit::conformance::parameters;
use crate::{Blob, Checkpoint, CheckpointId, Digest, Epoch, NodeId, StoreError};

/// Size of every checkpoint in the simulation, in bytes.
pub(crate) const CHECKPOINT_BYTES: usize = 5000;

/// Returns the checkpoint bytes that the aggregator of `epoch` writes in `round`. They are deterministic, so
/// any read can be verified.
pub(crate) fn content(epoch: Epoch, round: u64) -> Bytes {
    // Most are tiny, to keep the schedules fast. The others go to a quorum first, or travel in chunks.
    let bytes = match round % 32 {
        7 => 300_000,
        3 | 11 | 19 | 27 => 33_000,
        _ => CHECKPOINT_BYTES,
    };
    parameters((round << 32) | (epoch.counter << 8) | epoch.node.0, bytes)
}

/// One incarnation of a node, from its start until it crashes or stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Life {
    pub(crate) node: NodeId,
    /// How many times the node had been restarted when this incarnation began.
    pub(crate) number: u32,
}

/// The outcome of a write, as its caller saw it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Ended {
    Acknowledged,
    /// The write failed. The error indicates whether the write may still have taken effect.
    Failed(StoreError),
}

/// One call of `put`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Write {
    pub(crate) by: Life,
    pub(crate) id: CheckpointId,
    pub(crate) digest: Digest,
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    pub(crate) ended: Ended,
}

/// A checkpoint that a read returned.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Sighting {
    pub(crate) id: CheckpointId,
    pub(crate) digest: Digest,
    /// Whether the checkpoint's bytes equal those that were written under its ID.
    pub(crate) intact: bool,
}

impl From<&Checkpoint> for Sighting {
    fn from(checkpoint: &Checkpoint) -> Self {
        let id = checkpoint.id();
        let intact = *checkpoint.parameters() == content(id.epoch, id.round);
        let digest =
            if intact { checkpoint.digest() } else { Blob::new(checkpoint.parameters().clone()).digest() };
        Self { id, digest, intact }
    }
}

/// One read: a call of `get` if a checkpoint ID is given, otherwise a call of `latest`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Read {
    pub(crate) by: Life,
    pub(crate) named: Option<CheckpointId>,
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    pub(crate) found: Result<Option<Sighting>, StoreError>,
}

/// A node observed a change of the aggregator.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Learned {
    pub(crate) by: Life,
    pub(crate) at: Duration,
    pub(crate) epoch: Option<Epoch>,
}

/// Everything recorded in one run. Each list is in order of completion.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct History {
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
    /// How often a node lost its vote.
    pub(crate) votes_lost: usize,
    /// How often a leader reported slow links.
    pub(crate) rankings: usize,
    /// How often a leader with a slow link started a leadership transfer.
    pub(crate) transfers: usize,
    pub(crate) learned: Vec<Learned>,
    /// The incarnations that crashed or left, and when.
    pub(crate) deaths: Vec<(Life, Duration)>,
    /// The reads on all remaining nodes after the end of all faults.
    pub(crate) last: Vec<Read>,
}

impl History {
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(|write| write.ended == Ended::Acknowledged)
    }

    /// Returns the distinct IDs of the acknowledged checkpoints.
    pub(crate) fn names(&self) -> BTreeSet<CheckpointId> {
        self.acknowledged().map(|write| write.id).collect()
    }
}

/// Records a history. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    begun: Instant,
    history: Arc<Mutex<History>>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self { begun: Instant::now(), history: Arc::default() }
    }

    /// Returns the current life of `node`, or its next one if it is down.
    pub(crate) fn life(&self, node: NodeId) -> Life {
        let deaths = self.history().deaths.iter().filter(|(dead, _)| dead.node == node).count();
        Life { node, number: deaths as u32 }
    }

    pub(crate) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}
