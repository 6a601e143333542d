//! Rebuilds the index from the database at start-up.

use std::sync::Arc;

use storage::Storage;
use tokio::time::Instant;

use super::{
    CHUNKS, Complete, Content, Entry, FALLBACKS, GRACE, HOLDS, Hold, Index, PROMISES, Purpose, Saved, Staged,
    StoredChunk, TAGS, Tag, chunk_key,
};
use crate::blobs::promises::Promise;
use crate::blobs::space::{Space, extent};
use crate::checkpoint::{Chunk, Digest, Record};

impl Index {
    /// Rebuilds the index at start-up from the `chunks` and `blobs` in the database. `length` is the size of
    /// the chunk file in bytes. `chunks` must be ordered by offset.
    pub(in crate::blobs) fn recovered(
        length: u64,
        chunks: Vec<(Chunk, u64)>,
        blobs: Vec<(Digest, Saved)>,
        now: Instant,
    ) -> Self {
        let mut index = Self { on_disk: true, space: Space::taken(length), ..Self::default() };
        let mut end = 0;
        let mut found = Vec::new();
        for (chunk, offset) in chunks {
            let fits =
                offset >= end && offset.checked_add(chunk.bytes.into()).is_some_and(|end| end <= length);
            if !fits || index.chunks.contains_key(&chunk.digest) {
                index.rows.remove(CHUNKS, chunk_key(offset));
                continue;
            }

            index.garbage.push(end..offset);
            end = extent(offset, chunk.bytes.into()).end;
            index.chunks.insert(
                chunk.digest,
                StoredChunk { offset: Some(offset), bytes: chunk.bytes, references: 1, checked: 0 },
            );
            found.push(chunk);
        }

        index.garbage.push(end..index.space.end());
        index.garbage.retain(|range| !range.is_empty());

        blobs.into_iter().for_each(|(digest, blob)| index.restore_blob(digest, blob, now));

        let (unused, used): (Vec<Chunk>, Vec<Chunk>) =
            found.into_iter().partition(|chunk| index.chunks[&chunk.digest].references == 1);
        index.release_chunks(&used);
        index.leftovers = Some((unused, now + GRACE.get()));
        index
    }

    fn restore_blob(&mut self, digest: Digest, blob: Saved, now: Instant) {
        let in_chunk_file = Content::Chunks { present: 0 };
        let entry = match blob {
            Saved::Row(bytes) => self.add(digest, None, Content::Bytes(bytes)),
            Saved::Manifest(manifest) => self.add(digest, Some(Arc::new(manifest)), in_chunk_file),
            Saved::SingleChunk(chunk) => {
                self.retain_chunks(&[chunk]);
                let entry = self.add(digest, None, in_chunk_file);
                entry.single_chunk = Some(chunk);
                entry
            }
        };
        entry.saved = true;

        // Staging takes over the pin that `add` has made.
        let bytes = entry.size();
        self.staged.push_back(Staged {
            digest,
            purpose: Purpose::Recovered,
            bytes,
            until: now + GRACE.get(),
        });

        let chunks = self.blobs[&digest].chunks().iter();
        let damaged: Vec<_> =
            chunks.filter(|chunk| self.offset_of(chunk).is_none()).map(|chunk| chunk.digest).collect();
        self.damaged.extend(damaged);
    }

    /// Restores the rows of the tables [`PROMISES`] and [`FALLBACKS`] at start-up.
    pub(in crate::blobs) fn restore(&mut self, promises: Vec<Promise>, fallbacks: Vec<Record>) {
        for promise in promises {
            match self.pin(promise.digest).map(Entry::size) {
                Some(bytes) => _ = self.promises.insert(promise, bytes),
                // The blob was still arriving, so this node never acknowledged it.
                None => self.rows.remove(PROMISES, Storage::encode(&promise)),
            }
        }
        for record in fallbacks {
            match self.pin(record.digest) {
                Some(_) => _ = self.complete.insert(record.id.slot, Complete { record, is_saved: true }),
                None => self.rows.remove(FALLBACKS, Storage::encode(&record.id.slot)),
            }
        }
    }

    /// Restores a row of the table [`TAGS`] at start-up.
    pub(in crate::blobs) fn restore_tag(&mut self, name: String, tag: Tag) {
        match self.pin(tag.digest) {
            Some(_) => _ = self.tags.insert(name, tag),
            None => self.rows.remove(TAGS, Storage::encode(&name)),
        }
    }

    /// Restores a row of the table [`HOLDS`] at start-up.
    pub(in crate::blobs) fn restore_hold(&mut self, hold: Hold) {
        match self.pin(hold.digest) {
            Some(_) => _ = self.holds.insert(hold.key(), hold),
            None => self.rows.remove(HOLDS, Storage::encode(&hold.key())),
        }
    }
}
