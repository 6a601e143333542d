//! Keeps the blobs that peers send from filling the disk.
//!
//! A node takes a blob only if all its missing chunks fit. If the space runs out during the transfer, the node
//! frees what it has received. So a checkpoint that is too large for a node costs it only that one copy.

use std::collections::BTreeSet;

use storage::StorageError;

use super::Blobs;
use super::index::Fit;
use crate::checkpoint::{Digest, Slot};

/// Free space that received chunks leave beyond the database's reserve, so that the disk does not count as full
/// after the last of them.
const MARGIN_BYTES: u64 = 1024 * 1024;

impl Blobs {
    /// Makes the blobs that peers send leave room for the next two checkpoints of `slots`, which are written from
    /// this node. A blob never has to leave more room than it takes. Replaces the slots of an earlier call.
    pub fn reserve_for(&self, slots: BTreeSet<Slot>) {
        self.index().reserved_slots = slots;
    }

    /// Returns whether the last transfer of the blob `digest` was refused, because it did not fit on the disk.
    #[must_use]
    pub fn is_too_large(&self, digest: Digest) -> bool {
        self.index().fit(digest) == Some(Fit::TooLarge)
    }

    /// Returns whether the disk has room for `bytes` more. A store without a disk always has.
    #[must_use]
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.require_room(bytes).is_ok()
    }

    /// Decides whether this node takes the missing chunks of `digest`. Call it before they are sent.
    pub(crate) fn admit(&self, digest: Digest) -> Result<(), StorageError> {
        if self.index().fit(digest).is_none() {
            return Ok(());
        }

        let missing_bytes = self.index().missing_bytes(digest);
        let spare_bytes = self.index().reserved_bytes(None).min(missing_bytes);
        self.require_room(missing_bytes + spare_bytes).inspect_err(|_| self.refuse(digest))?;

        self.index().set_fit(digest, Fit::Leaves { spare_bytes });
        Ok(())
    }

    /// Checks that `bytes` more of the blob `digest` fit. Other writes may have taken the space since it was
    /// [admitted](Self::admit).
    pub(super) fn admit_piece(&self, digest: Digest, bytes: u64) -> Result<(), StorageError> {
        let fit = self.index().fit(digest);
        match fit.zip(self.0.storage.as_ref()) {
            Some((Fit::Leaves { spare_bytes }, _)) => self.require_room(bytes + spare_bytes),
            Some((Fit::TooLarge, storage)) => {
                Err(StorageError::Full { file: storage.chunks().name().into() })
            }
            None => Ok(()),
        }
    }

    /// Gives up the transfer of the blob `digest`, and frees the chunks that it has brought.
    pub(super) fn refuse(&self, digest: Digest) {
        self.update(|index, _| index.refuse(digest));
        self.0.changes.notify();
    }

    /// Fails unless `bytes` of new chunks fit on the disk, or its free space is unknown.
    pub(super) fn require_room(&self, bytes: u64) -> Result<(), StorageError> {
        let Some(storage) = self.0.storage.as_ref().filter(|_| bytes > 0) else { return Ok(()) };
        storage.chunks().require_room(bytes + MARGIN_BYTES, || self.index().used_bytes())
    }
}
