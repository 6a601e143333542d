//! The announcements by which nodes tell each other which checkpoints they hold. An announcement has the id,
//! digest and size of a checkpoint, but not its bytes.

use replication::checkpoint::MAX_CHECKPOINT_BYTES;
use replication::net::wire;
use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId, Phase, Record, Slot};
use serde::{Deserialize, Serialize};

/// Largest epoch counter accepted from a peer, so that incrementing a counter cannot overflow.
pub(super) const MAX_COUNTER: u64 = u64::MAX / 2;

/// A short hash of an [`Announcement`].
pub(super) type Key = [u8; 8];

/// Sort key of the checkpoints in a slot: epoch, round, phase. A later epoch supersedes earlier ones.
pub(super) type Order = (Epoch, u64, Phase);

/// Identifies a checkpoint, without its bytes and metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) id: CheckpointId,
    /// Digest of the checkpoint's bytes.
    pub(super) digest: Digest,
    /// Size of the checkpoint in bytes.
    pub(super) bytes: u64,
    /// Digest of its encoded metadata.
    pub(super) metadata: Digest,
}

pub(super) fn metadata_digest(metadata: &Metadata) -> Digest {
    Digest::of(&wire::encode(metadata))
}

impl From<&Record> for Announcement {
    fn from(record: &Record) -> Self {
        let metadata = metadata_digest(&record.metadata);
        Self { id: record.id, digest: record.digest, bytes: record.bytes, metadata }
    }
}

impl Announcement {
    pub(super) fn order(&self) -> Order {
        order(self.id)
    }

    /// Returns the node that wrote the checkpoint: the owner of a worker's slot, otherwise the aggregator of
    /// the checkpoint's epoch.
    pub(super) fn writer(&self) -> NodeId {
        match self.id.slot {
            Slot::Worker { node, .. } => node,
            Slot::Global | Slot::Part(_) | Slot::Named(_) => self.id.epoch.node,
        }
    }

    /// Returns whether the announced size and epoch counter are within their limits. Does not check that the
    /// writer is still a member.
    pub(super) fn plausible(&self) -> bool {
        self.bytes <= MAX_CHECKPOINT_BYTES && self.id.epoch.counter <= MAX_COUNTER
    }

    /// Returns the short hash by which a node lists this checkpoint in a summary.
    pub(super) fn key(&self) -> Key {
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(&wire::encode(self)).as_bytes();
        [a, b, c, d, e, f, g, h]
    }
}

/// The order of a checkpoint in its slot.
pub(super) fn order(id: CheckpointId) -> Order {
    (id.epoch, id.round, id.phase)
}
