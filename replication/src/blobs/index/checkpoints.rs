//! The blobs that checkpoints refer to, and each slot's fallback.

use std::collections::btree_map::Entry as MapEntry;

use storage::Storage;
use tokio::time::Instant;

use super::{Complete, FALLBACKS, Index, Purpose};
use crate::checkpoint::{CheckpointId, Digest, Record, Slot};

impl Index {
    /// Like [`Self::retain_for_checkpoint`], but the bytes may not have arrived yet. Until they have,
    /// the slot's newest complete checkpoint is kept.
    pub(in crate::blobs) fn apply(&mut self, record: &Record, now: Instant) {
        let slot = record.id.slot;
        let earlier = self.retained.get(&record.digest).copied().filter(|earlier| earlier.slot == slot);
        self.retain_for_checkpoint(record.id, record.digest, now);
        if self.holds(record.digest) {
            self.replace_complete(record.clone(), now);
        } else {
            // Returning to the bytes of an earlier checkpoint is a rollback. A recovery must not bring back
            // what came after them.
            earlier.into_iter().for_each(|earlier| self.forget_after(earlier, now));
            self.awaited.entry(record.digest).or_default().push(record.clone());
            self.save_fallback(slot, false);
        }
    }

    /// Keeps no checkpoint that is later than `id` as the fallback of its slot.
    fn forget_after(&mut self, id: CheckpointId, now: Instant) {
        let is_later = |record: &Record| record.id.slot == id.slot && record.id > id;
        self.awaited.values_mut().for_each(|records| records.retain(|record| !is_later(record)));
        if let MapEntry::Occupied(complete) = self.complete.entry(id.slot)
            && is_later(&complete.get().record)
        {
            let Complete { record, is_saved } = complete.remove();
            if is_saved {
                self.rows.remove(FALLBACKS, Storage::encode(&id.slot));
            }
            self.unpin(record.digest, now);
        }
    }

    /// Makes `record` the newest complete checkpoint of its slot, unless a newer one is complete.
    pub(super) fn replace_complete(&mut self, record: Record, now: Instant) {
        let slot = record.id.slot;
        if self.newest_complete(slot).is_some_and(|known| known.id > record.id) {
            return;
        }
        self.pin(record.digest);
        let replaced = self.complete.insert(slot, Complete { record, is_saved: false });
        self.save_fallback(slot, replaced.as_ref().is_some_and(|replaced| replaced.is_saved));
        replaced.into_iter().for_each(|replaced| self.unpin(replaced.record.digest, now));
    }

    /// Brings the row of `slot` in the table [`FALLBACKS`] up to date. `has_old_row` says whether the table
    /// holds a checkpoint that has just been replaced.
    fn save_fallback(&mut self, slot: Slot, has_old_row: bool) {
        let Some(complete) = self.complete.get_mut(&slot).filter(|_| self.on_disk) else { return };
        let is_behind = self.newest.get(&slot).is_some_and(|(newest, _)| *newest > complete.record.id);
        if is_behind && !complete.is_saved {
            self.rows.put(FALLBACKS, Storage::encode(&slot), Storage::encode(&complete.record));
            complete.is_saved = true;
        } else if has_old_row {
            self.rows.remove(FALLBACKS, Storage::encode(&slot));
        }
    }

    pub(in crate::blobs) fn newest_complete(&self, slot: Slot) -> Option<&Record> {
        self.complete.get(&slot).map(|complete| &complete.record)
    }

    pub(in crate::blobs) fn fallbacks(&self) -> impl Iterator<Item = &Record> {
        self.complete.values().filter(|complete| complete.is_saved).map(|complete| &complete.record)
    }

    /// Returns the blob of the newest write to `slot` that this node knows of.
    pub(in crate::blobs) fn newest_write(&self, slot: Slot) -> Option<Digest> {
        let undecided = self.staged.iter().filter_map(|staged| match staged.purpose {
            Purpose::Write(id) if id.slot == slot => Some((id, staged.digest)),
            _ => None,
        });
        let promised = self.promises.all().filter(|promise| promise.write.slot == slot);
        let writes = undecided.chain(promised.map(|promise| (promise.write, promise.digest)));
        writes.chain(self.newest.get(&slot).copied()).max_by_key(|(id, _)| *id).map(|(_, digest)| digest)
    }

    /// Returns the last retained checkpoint that refers to `digest`.
    pub(in crate::blobs) fn retained_for(&self, digest: Digest) -> Option<CheckpointId> {
        self.retained.get(&digest).copied()
    }

    pub(in crate::blobs) fn is_decided(&self, write: CheckpointId) -> bool {
        self.newest.get(&write.slot).is_some_and(|(newest, _)| write <= *newest)
    }

    /// Returns whether the blob `digest` is no longer needed for `write`: the slot has an acknowledged
    /// checkpoint that is at least as new as `write`, and no retained checkpoint refers to the blob.
    pub(in crate::blobs) fn is_obsolete(&self, write: CheckpointId, digest: Digest) -> bool {
        self.is_decided(write) && !self.retained.contains_key(&digest)
    }

    /// Keeps the blob `digest`, which need not have arrived yet, because the checkpoint `id` refers to it.
    ///
    /// Invariant: a blob in `retained` is never collected. That is a set and not a count, so one call of
    /// [`release_from_checkpoints`](Self::release_from_checkpoints) undoes all calls for a digest.
    pub(in crate::blobs) fn retain_for_checkpoint(&mut self, id: CheckpointId, digest: Digest, now: Instant) {
        self.retained.insert(digest, id);
        self.uploaded.take_if(|uploaded| *uploaded == digest);
        if !self.is_decided(id) {
            self.newest.insert(id.slot, (id, digest));
        }
        self.save(digest);

        // This must come last: unstaging may drop the last pin, which collects a blob that is not retained.
        self.unstage_where(now, |staged| match staged.purpose {
            Purpose::Write(write) => write.slot == id.slot && write <= id,
            Purpose::Provided | Purpose::Recovered => staged.digest == digest,
        });
    }

    /// Ends the retention of the blob `digest`, and collects it unless it is pinned.
    ///
    /// Checkpoints with the same bytes share a blob, so the caller must have dropped all of them, in every slot.
    pub(in crate::blobs) fn release_from_checkpoints(&mut self, digest: Digest, now: Instant) {
        self.retained.remove(&digest);
        self.lost.remove(&digest);
        // A blob that is still arriving stays awaited. On a slow link, retention may drop every checkpoint
        // before its transfer ends.
        if !self.blobs.contains_key(&digest) {
            self.awaited.remove(&digest);
        }
        self.collect(digest, now);
    }

    fn is_chunked(&self, digest: Digest) -> bool {
        self.blobs.get(&digest).is_some_and(|entry| entry.is_complete() && entry.manifest.is_some())
    }

    /// Returns the newest complete blob of `slot` other than `digest`. To save traffic, the chunks of
    /// `digest` can be sent as differences from that blob.
    pub(in crate::blobs) fn base(&self, slot: Slot, digest: Digest) -> Option<Digest> {
        let held = self.holds_of(slot).map(|hold| (&hold.digest, &hold.write));
        let others =
            self.retained.iter().chain(held).filter(|(other, id)| id.slot == slot && **other != digest);
        let newest = others.filter(|(other, _)| self.is_chunked(**other)).max_by_key(|(_, id)| **id);
        let fallback = self.newest_complete(slot).map(|record| record.digest);
        newest
            .map(|(other, _)| *other)
            .or(fallback.filter(|other| *other != digest && self.is_chunked(*other)))
    }
}
