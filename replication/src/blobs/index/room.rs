//! How much room blobs take and need.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Content, Entry, Fit, Index};
use crate::blobs::space::extent;
use crate::checkpoint::{Digest, Manifest, Slot};

/// For how many further checkpoints of a [reserved](crate::blobs::Blobs::reserve_for) slot a node keeps room. After its
/// first checkpoint, a slot needs room for a second one, and for a third before the first is dropped.
const RESERVED_CHECKPOINTS: u64 = 2;

impl Index {
    /// Returns `None` unless the blob `digest` is being received onto the disk.
    pub(in crate::blobs) fn fit(&self, digest: Digest) -> Option<Fit> {
        self.blobs.get(&digest).filter(|entry| self.on_disk && !entry.is_complete()).map(|entry| entry.fit)
    }

    pub(in crate::blobs) fn set_fit(&mut self, digest: Digest, fit: Fit) {
        if let Some(entry) = self.blobs.get_mut(&digest) {
            entry.fit = fit;
        }
    }

    /// Returns the manifest of `entry` if some of its chunks have yet to arrive.
    fn partial<'a>(&self, entry: &'a Entry) -> Option<&'a Arc<Manifest>> {
        let manifest = entry.manifest.as_ref().filter(|_| !entry.is_complete())?;
        manifest.chunks().iter().any(|chunk| self.offset_of(chunk).is_none()).then_some(manifest)
    }

    /// Marks the partial blob `digest` as too large, and frees those of its chunks that only partial blobs refer to.
    pub(in crate::blobs) fn refuse(&mut self, digest: Digest) {
        let Some(manifest) = self.blobs.get(&digest).and_then(|entry| self.partial(entry)).cloned() else {
            return;
        };
        self.set_fit(digest, Fit::TooLarge);

        let stored = manifest.chunks().iter().filter(|chunk| self.offset_of(chunk).is_some());
        let mut partial_references: BTreeMap<Digest, u32> = stored.map(|chunk| (chunk.digest, 0)).collect();
        for chunk in
            self.blobs.values().filter_map(|entry| self.partial(entry)).flat_map(|other| other.chunks())
        {
            partial_references.entry(chunk.digest).and_modify(|count| *count += 1);
        }

        for (digest, count) in partial_references {
            let Some(stored) = self.chunks.get_mut(&digest).filter(|stored| stored.references == count)
            else {
                continue;
            };
            let bytes = stored.bytes;
            if let Some(offset) = stored.offset.take() {
                self.discard(offset, bytes);
            }
        }
    }

    /// Returns the disk space that the missing chunks of `digest` will take.
    pub(in crate::blobs) fn missing_bytes(&self, digest: Digest) -> u64 {
        let Some(manifest) = self.blobs.get(&digest).and_then(|entry| entry.manifest.as_ref()) else {
            return 0;
        };
        let chunks = self.missing(digest).into_iter().map(|index| manifest.chunks()[index as usize]);
        chunks.map(|chunk| extent(0, chunk.bytes.into()).end).sum()
    }

    /// Returns the disk space that the next checkpoints of the reserved slots, `except` one, are expected to take.
    pub(in crate::blobs) fn reserved_bytes(&self, except: Option<Slot>) -> u64 {
        let slots = self.reserved_slots.iter().filter(|slot| Some(**slot) != except);
        let newest = slots.filter_map(|slot| {
            let hold = self.holds_of(*slot).max_by_key(|hold| hold.write);
            hold.map(|hold| (hold.write, hold.digest)).or(self.newest.get(slot).copied())
        });
        let held =
            newest.filter_map(|(_, digest)| self.blobs.get(&digest)).filter(|entry| entry.is_complete());
        RESERVED_CHECKPOINTS * held.map(Entry::size).sum::<u64>()
    }

    /// Returns how much of the chunk file holds chunks.
    pub(in crate::blobs) fn used_bytes(&self) -> u64 {
        let garbage_bytes = self.garbage.iter().map(|range| range.end - range.start).sum();
        self.space.taken_bytes().saturating_sub(garbage_bytes)
    }

    /// Returns the size of all complete blobs in bytes. On disk, a shared chunk counts once.
    pub(in crate::blobs) fn total_bytes(&self) -> u64 {
        let in_memory = self.blobs.values().filter(|entry| matches!(entry.content, Content::Bytes(_)));
        let chunks = self.chunks.values().filter(|chunk| chunk.offset.is_some());
        in_memory.map(Entry::size).chain(chunks.map(|chunk| chunk.bytes.into())).sum()
    }
}
