//! Holds: the blobs that this node keeps as one of a checkpoint's few holders, also across restarts.
//!
//! A holder need not know the checkpoint's record, so a hold lasts until it is released.

use std::ops::Bound;

use super::index::Hold;
use super::{Blobs, PinnedBlob};
use crate::checkpoint::{CheckpointId, Digest, Slot};

impl Blobs {
    /// Keeps `blob` for `write`. The hold is durable after the next [`flush`](Self::flush).
    pub(crate) fn hold(&self, write: CheckpointId, blob: &PinnedBlob) {
        let hold = Hold { write, digest: blob.digest(), bytes: blob.size() };
        self.update(|index, now| index.hold(hold, now));
        self.0.changes.notify();
    }

    /// Ends `hold`, unless a later write has renewed it.
    pub(crate) fn release(&self, hold: Hold) {
        self.update(|index, now| index.release(hold, now));
    }

    pub(crate) fn is_held(&self, slot: Slot, digest: Digest) -> bool {
        self.index().holds.contains_key(&(slot, digest))
    }

    /// Returns the holds of `slot`, or of all slots, that follow `after` in the order of their keys.
    pub(crate) fn list_holds(&self, slot: Option<Slot>, after: Option<(Slot, Digest)>) -> Vec<Hold> {
        let index = self.index();
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let holds = index.holds.range((start, Bound::Unbounded)).map(|(_, hold)| *hold);
        holds.filter(|hold| slot.is_none_or(|slot| hold.write.slot == slot)).collect()
    }

    /// Drops what was promised or staged for the writes of a slot up to `id`. This is for a node that gets bytes but
    /// no records, and so does not learn that a write is decided.
    pub(crate) fn forget_writes_up_to(&self, id: CheckpointId) {
        self.update(|index, now| index.unstage_up_to(id, now));
        self.settle(id);
    }

    /// Reads all held blobs, so that the damaged ones do not count as copies.
    pub(crate) async fn verify_holds(&self) {
        for hold in self.list_holds(None, None) {
            if let Some(blob) = self.incoming(hold.digest) {
                blob.verify().await;
            }
        }
    }
}
