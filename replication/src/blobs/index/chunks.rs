//! The chunks in the chunk file: their places, references and damage.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry as MapEntry;

use bytes::Bytes;
use storage::Storage;

use super::{CHUNKS, Content, Damage, Index, StoredChunk, chunk_key};
use crate::blobs::space::extent;
use crate::checkpoint::{Chunk, Digest, Manifest};

impl Index {
    /// Has the next flush write `chunk`, so that a leader can send a blob while its own disk works.
    pub(super) fn queue_chunk(&mut self, chunk: Chunk, bytes: Bytes) {
        let offset = self.space.allocate(chunk.bytes.into());
        self.rows.set_chunk(offset, Some(bytes));
        self.rows.put(CHUNKS, chunk_key(offset), Storage::encode(&(chunk.digest, chunk.bytes)));
        self.queued.insert(chunk.digest, offset);
    }

    /// Returns the indices of the missing chunks of `digest`. On disk, a chunk that occurs several times is
    /// listed once.
    pub(in crate::blobs) fn missing(&self, digest: Digest) -> Vec<u32> {
        match self.blobs.get(&digest).map(|entry| (&entry.content, entry.chunks())) {
            Some((Content::Assembling { missing, .. }, _)) => missing.iter().copied().collect(),
            Some((Content::Chunks { .. }, chunks)) => {
                let mut listed = BTreeSet::new();
                let chunks = chunks.iter().zip(0..);
                let missing = chunks
                    .filter(|(chunk, _)| self.offset_of(chunk).is_none() && listed.insert(chunk.digest));
                missing.map(|(_, index)| index).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns whether chunk `index` of the blob `digest` has yet to arrive.
    pub(in crate::blobs) fn awaits_chunk(&self, digest: Digest, index: u32) -> bool {
        let Some(entry) = self.blobs.get(&digest).filter(|entry| !entry.is_complete()) else { return false };
        if let Content::Assembling { missing, .. } = &entry.content {
            return missing.contains(&index);
        }
        let chunk = entry.manifest.as_ref().and_then(|manifest| manifest.chunks().get(index as usize));
        chunk.is_some_and(|chunk| self.offset_of(chunk).is_none())
    }

    /// Returns whether no chunk of `digest` is missing. Unlike [`missing`](Self::missing), it is cheap enough
    /// to call each time that chunks arrive.
    pub(in crate::blobs) fn has_all_chunks(&mut self, digest: Digest) -> bool {
        let Some(entry) = self.blobs.get_mut(&digest) else { return false };
        match (&mut entry.content, &entry.manifest) {
            (Content::Assembling { missing, .. }, _) => missing.is_empty(),
            (Content::Chunks { present }, Some(manifest)) => {
                let is_here = |chunk: &&Chunk| {
                    self.chunks
                        .get(&chunk.digest)
                        .is_some_and(|stored| stored.offset.is_some() && stored.bytes == chunk.bytes)
                };
                let chunks = manifest.chunks();
                *present += chunks[*present..].iter().take_while(is_here).count();
                *present == chunks.len() && chunks.iter().all(|chunk| is_here(&chunk))
            }
            _ => true,
        }
    }

    pub(in crate::blobs) fn offset_of(&self, chunk: &Chunk) -> Option<u64> {
        self.chunks.get(&chunk.digest).filter(|stored| stored.bytes == chunk.bytes)?.offset
    }

    /// Selects up to `bytes` of the stored chunks of `manifest` for verification, least recently checked
    /// first. Leaves out the chunks that were just uploaded.
    pub(in crate::blobs) fn due_for_check(&mut self, manifest: &Manifest, mut bytes: u64) -> Vec<Chunk> {
        if self.uploaded.take_if(|uploaded| *uploaded == manifest.digest()).is_some() {
            return Vec::new();
        }
        let mut due: Vec<Chunk> =
            manifest.chunks().iter().filter(|chunk| self.offset_of(chunk).is_some()).copied().collect();
        due.sort_by_cached_key(|chunk| self.chunks[&chunk.digest].checked);
        self.checks += 1;
        due.retain(|chunk| {
            let stored = self.chunks.get_mut(&chunk.digest).filter(|stored| stored.checked < self.checks);
            let Some((stored, left)) = stored.zip(bytes.checked_sub(chunk.bytes.into())) else {
                return false;
            };
            stored.checked = self.checks;
            bytes = left;
            true
        });
        due
    }

    /// Returns the first stored chunk whose digest is greater than `after`. The periodic check for damage
    /// (the scrub) uses this to visit all chunks in turn.
    pub(in crate::blobs) fn chunk_after(&self, after: Option<Digest>) -> Option<Chunk> {
        let later = self.chunks.range(after.unwrap_or(Digest([0; 32]))..);
        let mut stored = later.filter(|(digest, stored)| Some(**digest) != after && stored.offset.is_some());
        stored.next().map(|(digest, stored)| Chunk { digest: *digest, bytes: stored.bytes, anchor: [0; 4] })
    }

    pub(in crate::blobs) fn retain_chunks(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            let new = StoredChunk { offset: None, bytes: chunk.bytes, references: 0, checked: 0 };
            self.chunks.entry(chunk.digest).or_insert(new).references += 1;
        }
    }

    pub(in crate::blobs) fn release_chunks(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            let MapEntry::Occupied(mut stored) = self.chunks.entry(chunk.digest) else { continue };
            stored.get_mut().references -= 1;
            if stored.get().references == 0 {
                match stored.remove() {
                    StoredChunk { offset: Some(offset), bytes, .. } => self.discard(offset, bytes),
                    _ => self.forget_damage(chunk.digest),
                }
            }
        }
    }

    /// Records that `chunk` was written at `offset`. If a concurrent write stored it first, the space is
    /// freed again.
    pub(in crate::blobs) fn written(&mut self, chunk: Chunk, offset: u64) {
        match self.chunks.get_mut(&chunk.digest) {
            Some(stored) if stored.offset.is_none() => {
                stored.offset = Some(offset);
                stored.bytes = chunk.bytes;
                stored.checked = self.checks;
                self.unsynced.push((chunk, offset));
                self.forget_damage(chunk.digest);
            }
            _ => self.garbage.push(extent(offset, chunk.bytes.into())),
        }
    }

    /// Queues the database rows of `chunks`, whose bytes have just been synced to disk.
    pub(in crate::blobs) fn synced(&mut self, chunks: Vec<(Chunk, u64)>) {
        for (chunk, offset) in chunks {
            if self.offset_of(&chunk) == Some(offset) {
                self.rows.put(CHUNKS, chunk_key(offset), Storage::encode(&(chunk.digest, chunk.bytes)));
            }
        }
    }

    /// Marks the copy of `chunk` at `offset` as missing. Returns false if that was already known.
    pub(in crate::blobs) fn damaged(&mut self, chunk: &Chunk, offset: u64, damage: &Damage) -> bool {
        let stored = self.chunks.get_mut(&chunk.digest);
        let is_news = stored.and_then(|stored| stored.offset.take_if(|known| *known == offset)).is_some();
        if is_news {
            self.damaged.insert(chunk.digest);
            match damage {
                Damage::Changed => self.discard(offset, chunk.bytes),
                Damage::Unreadable(_) => _ = self.unreadable.insert(chunk.digest, (*chunk, offset)),
            }
        }
        is_news
    }

    /// Returns the chunks that could not be read, with their offsets.
    pub(in crate::blobs) fn unreadable(&self) -> Vec<(Chunk, u64)> {
        self.unreadable.values().copied().collect()
    }

    /// Records that the unreadable copy of `chunk` at `offset` has been read and is intact.
    pub(in crate::blobs) fn readable(&mut self, chunk: Chunk, offset: u64) {
        if self.unreadable.get(&chunk.digest) == Some(&(chunk, offset)) {
            self.unreadable.remove(&chunk.digest);
            // This also writes its row again, which is missing if the read failed before the first sync.
            self.written(chunk, offset);
        }
    }

    /// Called when a damaged chunk has been replaced or is no longer needed.
    pub(super) fn forget_damage(&mut self, digest: Digest) {
        self.damaged.remove(&digest);
        if let Some((chunk, offset)) = self.unreadable.remove(&digest) {
            self.discard(offset, chunk.bytes);
        }
    }

    pub(super) fn discard(&mut self, offset: u64, bytes: u32) {
        self.rows.remove(CHUNKS, chunk_key(offset));
        self.garbage.push(extent(offset, bytes.into()));
    }
}
