//! The in-memory index of a chunk store. It lists the blobs and chunks, and counts the references to each.
//! The index does no I/O itself: it queues the database rows to write and the ranges of the chunk file to
//! free.
//!
//! A blob is kept while a checkpoint refers to it or while it is pinned. These pin a blob:
//!
//! | pin | ends |
//! |---|---|
//! | an open handle | when the handle is dropped |
//! | a [promise](super::promises) to a leader | when its write is applied or can no longer commit |
//! | a [`Hold`] | when it is released |
//! | the newest complete checkpoint of a slot | when a newer one is complete |
//! | staging, which only saves traffic | also after [`GRACE`], or under memory pressure |
//!
//! A chunk is kept while a blob or an upload refers to it.

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::promises::{Promise, Promises};
use super::space::{Space, extent};
use crate::blobs::storage::{Batch, Storage};
use crate::checkpoint::pool::Assembly;
use crate::checkpoint::{CheckpointId, Chunk, Digest, Manifest, Record, Slot};
use crate::support::limit::Limit;

/// Name of the table that holds the blobs of up to [`MAX_ROW_BYTES`]. The key is the digest.
pub(super) const PLAIN: &str = "blobs";
/// Name of the table that lists the other blobs without a manifest. Each is a single chunk with the blob's digest,
/// which is the key. The value is its size.
pub(super) const SINGLE_CHUNKS: &str = "blob_single_chunks";
/// Name of the table that holds the manifests of completely received blobs. The key is the digest.
pub(super) const MANIFESTS: &str = "manifests";
/// Name of the table that lists the durable chunks. The key is a chunk's offset in the chunk file (8 bytes,
/// big-endian); the value is its digest and size.
pub(super) const CHUNKS: &str = "chunks";

/// Name of the table that lists this node's promises. The key is the [`Promise`], and the value is empty.
pub(super) const PROMISES: &str = "blob_promises";
/// Name of the table that holds a slot's *fallback*: the record of its newest complete checkpoint, for as
/// long as this node knows a newer checkpoint whose bytes it lacks. The key is the slot.
pub(crate) const FALLBACKS: &str = "blob_fallbacks";
/// Name of the table that holds each [`Tag`]. The key is its name.
pub(super) const TAGS: &str = "blob_tags";
/// Name of the table that lists each [`Hold`] under its key.
pub(super) const HOLDS: &str = "blob_holds";

/// Size limit of a blob that is a database row, and stays in memory. As a chunk, it would take a whole page and a
/// second sync.
const MAX_ROW_BYTES: Limit<usize> = Limit::new("row bytes", 4096, 16);

/// How long a staged blob is kept after its last use, in case a write or a resumed transfer still needs it.
const GRACE: Limit<Duration> = Limit::new("staging grace", 600_000, 2000);

/// Limit on the total size of staged blobs. Above the limit the oldest are dropped, but never the blob of the
/// newest write to a slot.
const MAX_STAGED_BYTES: Limit<u64> = Limit::new("staged bytes", 64 * 1024 * 1024, 1);

#[derive(Debug)]
pub(super) enum Content {
    /// The whole blob is in memory.
    Bytes(Bytes),
    /// The blob is being received into memory, because the store has no disk.
    Assembling { buffer: Assembly, missing: BTreeSet<u32> },
    /// The blob's bytes are in the chunk file. Its first `present` chunks are known to be stored, so the next
    /// check for completeness can skip them.
    Chunks { present: usize },
}

/// For how many further checkpoints of a [reserved](super::Blobs::reserve_for) slot a node keeps room. After its
/// first checkpoint, a slot needs room for a second one, and for a third before the first is dropped.
const RESERVED_CHECKPOINTS: u64 = 2;

/// Whether a blob that is being received [fits](super::capacity) on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// Its chunks are stored as long as they leave this much space.
    Leaves {
        spare_bytes: u64,
    },
    TooLarge,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) manifest: Option<Arc<Manifest>>,
    pub(super) content: Content,
    /// The chunk of a saved blob that has no manifest, and is no row. The blob holds a reference to it.
    pub(super) single_chunk: Option<Chunk>,
    pins: u32,
    /// Whether the blob has a row in the database. A blob in the chunk file gets its row once all its chunks
    /// are durable.
    saved: bool,
    fit: Fit,
}

impl Entry {
    /// Returns whether this node has received all bytes. Some may have been damaged since.
    fn is_complete(&self) -> bool {
        self.saved || matches!(self.content, Content::Bytes(_))
    }

    pub(super) fn size(&self) -> u64 {
        match (&self.manifest, &self.content) {
            (None, Content::Bytes(bytes)) => bytes.len() as u64,
            (None, _) => self.single_chunk.map_or(0, |chunk| chunk.bytes.into()),
            (Some(manifest), _) => manifest.size(),
        }
    }

    pub(super) fn chunks(&self) -> &[Chunk] {
        self.manifest.as_ref().map_or(self.single_chunk.as_slice(), |manifest| manifest.chunks())
    }
}

/// A blob as the database has it.
#[derive(Debug)]
pub(super) enum Saved {
    Row(Bytes),
    SingleChunk(Chunk),
    Manifest(Manifest),
}

#[derive(Debug)]
struct StoredChunk {
    /// Position of the chunk in the chunk file. `None` until the chunk is written, and after it was found
    /// damaged.
    offset: Option<u64>,
    bytes: u32,
    references: u32,
    /// The value of `Index::checks` when this chunk was last written or selected for verification. Chunks
    /// with the lowest value are verified first.
    checked: u64,
}

/// The reason for keeping (staging) a blob that no checkpoint refers to yet. No other node relies on a staged
/// blob: dropping it only costs another transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// The blob belongs to this write, which has been neither acknowledged nor superseded yet.
    Write(CheckpointId),
    /// The application supplied the blob in advance, and expects a write that refers to it.
    Provided,
    /// The blob was found on disk at start-up. It does not expire before the backend has loaded its records,
    /// which may refer to it. A node can wait for days before that, for example for a recovery.
    Recovered,
}

/// Why a stored chunk cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Damage {
    #[error("it does not match its digest")]
    Changed,
    #[error(transparent)]
    Unreadable(std::io::Error),
}

/// The newest checkpoint of a slot whose bytes are all on this node.
#[derive(Debug)]
struct Complete {
    record: Record,
    /// Whether the record is in the table [`FALLBACKS`].
    is_saved: bool,
}

/// Pins a blob for the application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tag {
    pub(super) digest: Digest,
    pub(super) metadata: String,
}

/// Pins a blob on one of its holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hold {
    /// The newest write of the blob in its slot.
    pub(crate) write: CheckpointId,
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
}

impl Hold {
    pub(crate) fn of(record: &Record) -> Self {
        Self { write: record.id, digest: record.digest, bytes: record.bytes }
    }

    pub(crate) fn key(self) -> (Slot, Digest) {
        (self.write.slot, self.digest)
    }
}

#[derive(Debug)]
struct Staged {
    digest: Digest,
    purpose: Purpose,
    bytes: u64,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    on_disk: bool,
    /// Whether the backend has retained the blobs of all its stored records.
    is_loaded: bool,
    blobs: BTreeMap<Digest, Entry>,
    chunks: BTreeMap<Digest, StoredChunk>,
    /// The digests that retained checkpoints refer to, each with the id of the last such checkpoint. Includes
    /// blobs that are not stored on this node.
    retained: BTreeMap<Digest, CheckpointId>,
    /// The newest checkpoint of each slot.
    newest: BTreeMap<Slot, (CheckpointId, Digest)>,
    /// The staged blobs, oldest first.
    staged: VecDeque<Staged>,
    pub(super) promises: Promises,
    pub(super) tags: BTreeMap<String, Tag>,
    pub(super) holds: BTreeMap<(Slot, Digest), Hold>,
    /// For each slot of a backend with a log, the newest complete checkpoint. It stays even if retention has
    /// dropped it, so that a node that lags behind can still be used for a disaster recovery.
    complete: BTreeMap<Slot, Complete>,
    /// The applied checkpoints whose bytes have not arrived yet, by digest.
    awaited: BTreeMap<Digest, Vec<Record>>,
    /// The retained blobs that are [lost](super::Blobs::must_fetch).
    lost: BTreeSet<Digest>,
    /// See [`Blobs::reserve_for`](super::Blobs::reserve_for).
    pub(super) reserved_slots: BTreeSet<Slot>,
    /// The chunks of complete blobs that were found damaged, and are not repaired yet.
    damaged: BTreeSet<Digest>,
    /// The damaged chunks that could not be read, with their offsets. The error may pass, so such a chunk
    /// keeps its place in the file until a copy has replaced it.
    unreadable: BTreeMap<Digest, (Chunk, u64)>,
    /// Chunks of the last abandoned transfer, and until when they are kept for reuse.
    leftovers: Option<(Vec<Chunk>, Instant)>,
    /// The last blob that was uploaded to this node, until its write has been offered or applied. Its
    /// upload has just verified all its chunks.
    pub(super) uploaded: Option<Digest>,
    /// The number of calls of [`due_for_check`](Self::due_for_check). It serves as a logical clock that tells
    /// which chunks have gone unverified the longest.
    checks: u64,
    pub(super) space: Space,
    /// Database changes that have not been passed to the storage yet, in order.
    pub(super) rows: Batch,
    /// Chunks that were written since the last sync, with their offsets.
    pub(super) unsynced: Vec<(Chunk, u64)>,
    /// The offsets of the single chunks that are queued in the storage, by digest. Their blobs stay in memory until
    /// they are [unloaded](Self::unload).
    pub(super) queued: BTreeMap<Digest, u64>,
    /// Ranges of the chunk file that are no longer in use. They may be reused once the changes in `rows` are
    /// durable.
    pub(super) garbage: Vec<Range<u64>>,
}

fn chunk_key(offset: u64) -> Vec<u8> {
    offset.to_be_bytes().to_vec()
}

impl Index {
    /// Rebuilds the index at start-up from the `chunks` and `blobs` in the database. `length` is the size of
    /// the chunk file in bytes. `chunks` must be ordered by offset.
    pub(super) fn recovered(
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
    pub(super) fn restore(&mut self, promises: Vec<Promise>, fallbacks: Vec<Record>) {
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
    pub(super) fn restore_tag(&mut self, name: String, tag: Tag) {
        match self.pin(tag.digest) {
            Some(_) => _ = self.tags.insert(name, tag),
            None => self.rows.remove(TAGS, Storage::encode(&name)),
        }
    }

    /// Restores a row of the table [`HOLDS`] at start-up.
    pub(super) fn restore_hold(&mut self, hold: Hold) {
        match self.pin(hold.digest) {
            Some(_) => _ = self.holds.insert(hold.key(), hold),
            None => self.rows.remove(HOLDS, Storage::encode(&hold.key())),
        }
    }

    /// Adds or renews `hold`, whose blob must be complete.
    pub(super) fn hold(&mut self, hold: Hold, now: Instant) {
        let Hold { write, digest, .. } = hold;
        if self.holds.get(&hold.key()).is_none_or(|known| known.write < write) {
            if self.holds.insert(hold.key(), hold).is_none() {
                self.pin(digest);
                self.save(digest);
            }
            if self.on_disk {
                self.rows.put(HOLDS, Storage::encode(&hold.key()), Storage::encode(&hold));
            }
        }

        // The hold takes the place of whatever has kept the blob during its transfer.
        self.uploaded.take_if(|uploaded| *uploaded == digest);
        self.end_promises(now, |promises| promises.end_one(Promise { write, digest }));
        self.unstage_where(now, |staged| staged.digest == digest && staged.purpose == Purpose::Write(write));
    }

    /// Ends `hold`, unless a later write has renewed it.
    pub(super) fn release(&mut self, hold: Hold, now: Instant) {
        if self.holds.get(&hold.key()) != Some(&hold) {
            return;
        }
        self.holds.remove(&hold.key());
        if self.on_disk {
            self.rows.remove(HOLDS, Storage::encode(&hold.key()));
        }
        self.unstage_where(now, |staged| {
            staged.digest == hold.digest && staged.purpose == Purpose::Recovered
        });
        self.unpin(hold.digest, now);
    }

    fn holds_of(&self, slot: Slot) -> impl Iterator<Item = &Hold> {
        self.holds.range((slot, Digest([0; 32]))..=(slot, Digest([u8::MAX; 32]))).map(|(_, hold)| hold)
    }

    /// Sets or removes the tag `name`. The blob of a new tag must be complete.
    pub(super) fn set_tag(&mut self, name: &str, tag: Option<Tag>, now: Instant) {
        if self.tags.get(name) == tag.as_ref() {
            return;
        }

        let replaced = self.tags.remove(name);
        if let Some(tag) = tag {
            self.pin(tag.digest);
            self.save(tag.digest);
            if self.on_disk {
                self.rows.put(TAGS, Storage::encode(&name), Storage::encode(&tag));
            }
            self.tags.insert(name.to_owned(), tag);
        } else if self.on_disk {
            self.rows.remove(TAGS, Storage::encode(&name));
        }

        // This comes last, so that the row on disk never refers to a removed blob.
        if let Some(replaced) = replaced {
            self.unpin(replaced.digest, now);
        }
    }

    /// Pins the blob `digest`, and adds it with `content` if it is new. If the blob is still being received
    /// into memory and `content` holds all its bytes, `content` replaces the partial data. It also replaces a
    /// damaged single chunk.
    pub(super) fn add(
        &mut self,
        digest: Digest,
        manifest: Option<Arc<Manifest>>,
        content: Content,
    ) -> &mut Entry {
        if let Some(manifest) = &manifest
            && matches!(content, Content::Chunks { .. })
            && !self.blobs.contains_key(&digest)
        {
            self.retain_chunks(manifest.chunks());
        }
        let damaged =
            self.blobs.get(&digest).and_then(|entry| entry.single_chunk).filter(|_| !self.is_intact(digest));
        if let (Some(chunk), Content::Bytes(bytes)) = (damaged, &content) {
            self.queue_chunk(chunk, bytes.clone());
        }

        let entry = match self.blobs.entry(digest) {
            MapEntry::Vacant(place) => place.insert(Entry {
                manifest,
                content,
                single_chunk: None,
                pins: 0,
                saved: false,
                fit: Fit::Leaves { spare_bytes: 0 },
            }),
            MapEntry::Occupied(known) => {
                let known = known.into_mut();
                let lacks_bytes = damaged.is_some() || matches!(known.content, Content::Assembling { .. });
                if lacks_bytes && matches!(content, Content::Bytes(_)) {
                    known.content = content;
                }
                known
            }
        };
        entry.pins += 1;
        entry
    }

    pub(super) fn entry(&mut self, digest: Digest) -> Option<&mut Entry> {
        self.blobs.get_mut(&digest)
    }

    pub(super) fn holds(&self, digest: Digest) -> bool {
        self.blobs.get(&digest).is_some_and(Entry::is_complete)
    }

    /// Like [`holds`](Self::holds), but false while one of the blob's chunks is known to be damaged.
    pub(super) fn is_intact(&self, digest: Digest) -> bool {
        self.holds(digest) && (self.damaged.is_empty() || self.missing(digest).is_empty())
    }

    pub(super) fn must_fetch(&self, digest: Digest) -> bool {
        !self.holds(digest) && !self.lost.contains(&digest)
    }

    pub(super) fn set_lost(&mut self, digest: Digest, is_lost: bool) {
        if is_lost && self.retained.contains_key(&digest) {
            self.lost.insert(digest);
        } else {
            self.lost.remove(&digest);
        }
    }

    /// The complete blobs.
    pub(super) fn complete(&self) -> impl Iterator<Item = (Digest, &Entry)> {
        self.blobs.iter().filter(|(_, entry)| entry.is_complete()).map(|(digest, entry)| (*digest, entry))
    }

    pub(super) fn pin(&mut self, digest: Digest) -> Option<&Entry> {
        let entry = self.blobs.get_mut(&digest)?;
        entry.pins += 1;
        Some(entry)
    }

    pub(super) fn unpin(&mut self, digest: Digest, now: Instant) {
        if let Some(entry) = self.blobs.get_mut(&digest) {
            entry.pins -= 1;
            self.collect(digest, now);
        }
    }

    /// Queues a small blob (one without a manifest) for writing, unless it is already saved.
    /// This happens only for blobs that a checkpoint or a write needs, so short-lived blobs never reach the
    /// disk.
    pub(super) fn save(&mut self, digest: Digest) {
        let Some(entry) = self.blobs.get_mut(&digest).filter(|entry| self.on_disk && !entry.saved) else {
            return;
        };
        let Content::Bytes(bytes) = &entry.content else { return };
        let bytes = bytes.clone();
        entry.saved = true;
        if bytes.len() <= MAX_ROW_BYTES.get() {
            return self.rows.put(PLAIN, Storage::encode(&digest), bytes);
        }

        let chunk = Chunk { digest, bytes: bytes.len() as u32, anchor: [0; 4] };
        entry.single_chunk = Some(chunk);
        self.retain_chunks(&[chunk]);
        self.queue_chunk(chunk, bytes);
        self.rows.put(SINGLE_CHUNKS, Storage::encode(&digest), Storage::encode(&chunk.bytes));
    }

    /// Has the next flush write `chunk`, so that a leader can send a blob while its own disk works.
    fn queue_chunk(&mut self, chunk: Chunk, bytes: Bytes) {
        let offset = self.space.allocate(chunk.bytes.into());
        self.rows.set_chunk(offset, Some(bytes));
        self.rows.put(CHUNKS, chunk_key(offset), Storage::encode(&(chunk.digest, chunk.bytes)));
        self.queued.insert(chunk.digest, offset);
    }

    /// Drops a blob from memory, because the chunk that was queued for `offset` has been flushed.
    pub(super) fn unload(&mut self, digest: Digest, offset: u64) {
        if self.queued.get(&digest) != Some(&offset) {
            return;
        }
        self.queued.remove(&digest);
        let Some((entry, stored)) = self.blobs.get_mut(&digest).zip(self.chunks.get_mut(&digest)) else {
            return;
        };
        let earlier_bytes = std::mem::replace(&mut stored.bytes, entry.size() as u32);
        entry.content = Content::Chunks { present: 0 };

        // A larger blob may contain the same chunk.
        if let Some(earlier) = stored.offset.replace(offset) {
            self.discard(earlier, earlier_bytes);
        }
        self.forget_damage(digest);
    }

    /// Marks a blob as complete. All its chunks must already be on this node, and durable if the store has a
    /// disk.
    pub(super) fn seal(&mut self, digest: Digest, now: Instant) {
        let Some(entry) = self.blobs.get_mut(&digest) else { return };
        match (&mut entry.content, &entry.manifest) {
            (Content::Assembling { buffer, .. }, _) => {
                entry.content = Content::Bytes(std::mem::take(buffer).finish())
            }
            (Content::Chunks { .. }, Some(manifest)) if !entry.saved => {
                self.rows.put(MANIFESTS, Storage::encode(&digest), manifest.encoded().clone());
                entry.saved = true;
            }
            _ => {}
        }
        self.completed(digest, now);
    }

    /// Called when all bytes of the blob `digest` have arrived.
    pub(super) fn completed(&mut self, digest: Digest, now: Instant) {
        let awaited = self.awaited.remove(&digest).unwrap_or_default();
        if !awaited.is_empty() || self.retained.contains_key(&digest) {
            self.save(digest);
        }
        awaited.into_iter().for_each(|record| self.replace_complete(record, now));
    }

    /// Like [`Self::retain_for_checkpoint`], but the bytes may not have arrived yet. Until they have,
    /// the slot's newest complete checkpoint is kept.
    pub(super) fn apply(&mut self, record: &Record, now: Instant) {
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
    fn replace_complete(&mut self, record: Record, now: Instant) {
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

    pub(super) fn newest_complete(&self, slot: Slot) -> Option<&Record> {
        self.complete.get(&slot).map(|complete| &complete.record)
    }

    pub(super) fn fallbacks(&self) -> impl Iterator<Item = &Record> {
        self.complete.values().filter(|complete| complete.is_saved).map(|complete| &complete.record)
    }

    /// Keeps a blob until its write is decided, also across restarts. Returns the promise's renewal if the
    /// promise is new.
    pub(super) fn promise(&mut self, promise: Promise) -> Option<super::Renewal> {
        let Promise { write, digest } = promise;
        if self.is_decided(write) || self.promises.has_ended(write.epoch) {
            return None;
        }
        let renewal = self.promises.insert(promise, self.blobs.get(&digest)?.size())?;
        self.pin(digest);
        self.save(digest);
        if self.on_disk {
            self.rows.put(PROMISES, Storage::encode(&promise), Bytes::new());
        }
        Some(renewal)
    }

    /// Releases the blobs of the promises that `end` removes.
    pub(super) fn end_promises(&mut self, now: Instant, end: impl FnOnce(&mut Promises) -> Vec<Promise>) {
        for promise in end(&mut self.promises) {
            if self.on_disk {
                self.rows.remove(PROMISES, Storage::encode(&promise));
            }
            self.unpin(promise.digest, now);
        }
    }

    /// Returns whether this node, as the leader, has given up a write without proposing it.
    pub(super) fn has_abandoned(&self, promise: Promise) -> bool {
        let Promise { write, .. } = promise;
        !self.promises.contains(promise) && !self.is_decided(write) && !self.promises.has_ended(write.epoch)
    }

    /// Keeps a blob until a checkpoint refers to it, its write is superseded, or it was unused for [`GRACE`].
    pub(super) fn stage(&mut self, digest: Digest, purpose: Purpose, now: Instant) {
        let is_settled = match purpose {
            Purpose::Write(id) => self.is_decided(id),
            Purpose::Provided | Purpose::Recovered => self.retained.contains_key(&digest),
        };
        if is_settled {
            return;
        }
        self.touch(digest, now);
        if !self.staged.iter().any(|staged| (staged.digest, staged.purpose) == (digest, purpose)) {
            let Some(bytes) = self.pin(digest).map(Entry::size) else { return };
            self.staged.push_back(Staged { digest, purpose, bytes, until: now + GRACE.get() });
            self.save(digest);
            self.evict(now);
        }
    }

    /// Marks a staged blob as used now, so that it is kept for another [`GRACE`].
    pub(super) fn touch(&mut self, digest: Digest, now: Instant) {
        self.staged
            .iter_mut()
            .filter(|staged| staged.digest == digest)
            .for_each(|staged| staged.until = now + GRACE.get());
    }

    pub(super) fn unstage(&mut self, digest: Digest, now: Instant) {
        self.unstage_where(now, |staged| staged.digest == digest);
    }

    /// Drops the blobs that are staged for the writes of a slot up to `id`.
    pub(super) fn unstage_up_to(&mut self, id: CheckpointId, now: Instant) {
        self.unstage_where(
            now,
            |staged| matches!(staged.purpose, Purpose::Write(write) if write.slot == id.slot && write <= id),
        );
    }

    fn unstage_where(&mut self, now: Instant, ends: impl Fn(&Staged) -> bool) {
        while let Some(ended) = self.staged.iter().position(&ends).and_then(|at| self.staged.remove(at)) {
            self.unpin(ended.digest, now);
        }
    }

    /// Drops the incomplete blobs that are only staged, and the chunks of abandoned transfers.
    pub(super) fn drop_partial(&mut self, now: Instant) {
        let partial: Vec<Digest> =
            self.staged.iter().map(|staged| staged.digest).filter(|digest| !self.holds(*digest)).collect();
        self.unstage_where(now, |staged| partial.contains(&staged.digest));
        let (chunks, _) = self.leftovers.take().unzip();
        self.release_chunks(&chunks.unwrap_or_default());
    }

    /// Returns `None` unless the blob `digest` is being received onto the disk.
    pub(super) fn fit(&self, digest: Digest) -> Option<Fit> {
        self.blobs.get(&digest).filter(|entry| self.on_disk && !entry.is_complete()).map(|entry| entry.fit)
    }

    pub(super) fn set_fit(&mut self, digest: Digest, fit: Fit) {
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
    pub(super) fn refuse(&mut self, digest: Digest) {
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
    pub(super) fn missing_bytes(&self, digest: Digest) -> u64 {
        let Some(manifest) = self.blobs.get(&digest).and_then(|entry| entry.manifest.as_ref()) else {
            return 0;
        };
        let chunks = self.missing(digest).into_iter().map(|index| manifest.chunks()[index as usize]);
        chunks.map(|chunk| extent(0, chunk.bytes.into()).end).sum()
    }

    /// Returns the disk space that the next checkpoints of the reserved slots, `except` one, are expected to take.
    pub(super) fn reserved_bytes(&self, except: Option<Slot>) -> u64 {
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
    pub(super) fn used_bytes(&self) -> u64 {
        let garbage_bytes = self.garbage.iter().map(|range| range.end - range.start).sum();
        self.space.taken_bytes().saturating_sub(garbage_bytes)
    }

    /// Records that the backend has loaded its records, so that the other blobs on disk may expire.
    pub(super) fn loaded(&mut self) {
        self.is_loaded = true;
    }

    /// Drops expired entries, and staged blobs in excess of [`MAX_STAGED_BYTES`].
    pub(super) fn evict(&mut self, now: Instant) {
        let is_loaded = self.is_loaded;
        self.unstage_where(now, |staged| {
            staged.until <= now && (is_loaded || staged.purpose != Purpose::Recovered)
        });

        if let Some((chunks, _)) = self.leftovers.take_if(|(_, until)| *until <= now) {
            self.release_chunks(&chunks);
        }

        while self.staged.iter().map(|staged| staged.bytes).sum::<u64>() > MAX_STAGED_BYTES.get() {
            let has_successor = |at: &usize| {
                self.staged.iter().enumerate().any(|(later, other)| {
                    match (self.staged[*at].purpose, other.purpose) {
                        (Purpose::Write(id), Purpose::Write(other)) => {
                            id.slot == other.slot && (id, *at) < (other, later)
                        }
                        (Purpose::Provided, Purpose::Provided) => *at < later,
                        _ => false,
                    }
                })
            };

            let may_go = |at: &usize| self.staged[*at].purpose != Purpose::Recovered;
            let Some(oldest) = (0..self.staged.len())
                .filter(may_go)
                .find(has_successor)
                .and_then(|at| self.staged.remove(at))
            else {
                return;
            };
            self.unpin(oldest.digest, now);
        }
    }

    /// Returns the blob of the newest write to `slot` that this node knows of.
    pub(super) fn newest_write(&self, slot: Slot) -> Option<Digest> {
        let undecided = self.staged.iter().filter_map(|staged| match staged.purpose {
            Purpose::Write(id) if id.slot == slot => Some((id, staged.digest)),
            _ => None,
        });
        let promised = self.promises.all().filter(|promise| promise.write.slot == slot);
        let writes = undecided.chain(promised.map(|promise| (promise.write, promise.digest)));
        writes.chain(self.newest.get(&slot).copied()).max_by_key(|(id, _)| *id).map(|(_, digest)| digest)
    }

    /// Returns the last retained checkpoint that refers to `digest`.
    pub(super) fn retained_for(&self, digest: Digest) -> Option<CheckpointId> {
        self.retained.get(&digest).copied()
    }

    pub(super) fn is_decided(&self, write: CheckpointId) -> bool {
        self.newest.get(&write.slot).is_some_and(|(newest, _)| write <= *newest)
    }

    /// Returns whether the blob `digest` is no longer needed for `write`: the slot has an acknowledged
    /// checkpoint that is at least as new as `write`, and no retained checkpoint refers to the blob.
    pub(super) fn is_obsolete(&self, write: CheckpointId, digest: Digest) -> bool {
        self.is_decided(write) && !self.retained.contains_key(&digest)
    }

    /// Keeps the blob `digest`, which need not have arrived yet, because the checkpoint `id` refers to it.
    ///
    /// Invariant: a blob in `retained` is never collected. That is a set and not a count, so one call of
    /// [`release_from_checkpoints`](Self::release_from_checkpoints) undoes all calls for a digest.
    pub(super) fn retain_for_checkpoint(&mut self, id: CheckpointId, digest: Digest, now: Instant) {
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
    pub(super) fn release_from_checkpoints(&mut self, digest: Digest, now: Instant) {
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
    pub(super) fn base(&self, slot: Slot, digest: Digest) -> Option<Digest> {
        let held = self.holds_of(slot).map(|hold| (&hold.digest, &hold.write));
        let others =
            self.retained.iter().chain(held).filter(|(other, id)| id.slot == slot && **other != digest);
        let newest = others.filter(|(other, _)| self.is_chunked(**other)).max_by_key(|(_, id)| **id);
        let fallback = self.newest_complete(slot).map(|record| record.digest);
        newest
            .map(|(other, _)| *other)
            .or(fallback.filter(|other| *other != digest && self.is_chunked(*other)))
    }

    /// Removes the blob if it is neither pinned nor retained for a checkpoint.
    fn collect(&mut self, digest: Digest, now: Instant) {
        let MapEntry::Occupied(entry) = self.blobs.entry(digest) else { return };
        if entry.get().pins > 0 || self.retained.contains_key(&digest) {
            return;
        }

        self.awaited.remove(&digest);
        match entry.remove() {
            Entry { manifest: Some(manifest), content: Content::Chunks { .. }, saved: true, .. } => {
                self.rows.remove(MANIFESTS, Storage::encode(&digest));
                self.release_chunks(manifest.chunks());
            }
            Entry { manifest: Some(manifest), content: Content::Chunks { .. }, .. } => {
                let (mut received, missing): (Vec<Chunk>, Vec<Chunk>) =
                    manifest.chunks().iter().partition(|chunk| self.offset_of(chunk).is_some());
                self.release_chunks(&missing);
                // The blob was incomplete, so keep its received chunks for a later attempt. Do not keep
                // chunks that another blob or upload also refers to: they are stored anyway, and should be
                // freed when that other reference ends.
                let shared: Vec<Chunk> =
                    received.extract_if(.., |chunk| self.chunks[&chunk.digest].references > 1).collect();
                self.release_chunks(&shared);
                if !received.is_empty() {
                    let (earlier, _) = self.leftovers.replace((received, now + GRACE.get())).unzip();
                    self.release_chunks(&earlier.unwrap_or_default());
                }
            }
            Entry { single_chunk: Some(chunk), .. } => {
                self.rows.remove(SINGLE_CHUNKS, Storage::encode(&digest));
                if let Some(offset) = self.queued.remove(&digest) {
                    self.rows.set_chunk(offset, None);
                    self.discard(offset, chunk.bytes);
                }
                self.release_chunks(&[chunk]);
            }
            Entry { saved: true, .. } => self.rows.remove(PLAIN, Storage::encode(&digest)),
            _ => {}
        }
    }

    /// Returns the indices of the missing chunks of `digest`. On disk, a chunk that occurs several times is
    /// listed once.
    pub(super) fn missing(&self, digest: Digest) -> Vec<u32> {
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
    pub(super) fn awaits_chunk(&self, digest: Digest, index: u32) -> bool {
        let Some(entry) = self.blobs.get(&digest).filter(|entry| !entry.is_complete()) else { return false };
        if let Content::Assembling { missing, .. } = &entry.content {
            return missing.contains(&index);
        }
        let chunk = entry.manifest.as_ref().and_then(|manifest| manifest.chunks().get(index as usize));
        chunk.is_some_and(|chunk| self.offset_of(chunk).is_none())
    }

    /// Returns whether no chunk of `digest` is missing. Unlike [`missing`](Self::missing), it is cheap enough
    /// to call each time that chunks arrive.
    pub(super) fn has_all_chunks(&mut self, digest: Digest) -> bool {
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

    pub(super) fn offset_of(&self, chunk: &Chunk) -> Option<u64> {
        self.chunks.get(&chunk.digest).filter(|stored| stored.bytes == chunk.bytes)?.offset
    }

    /// Selects up to `bytes` of the stored chunks of `manifest` for verification, least recently checked
    /// first. Leaves out the chunks that were just uploaded.
    pub(super) fn due_for_check(&mut self, manifest: &Manifest, mut bytes: u64) -> Vec<Chunk> {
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
    pub(super) fn chunk_after(&self, after: Option<Digest>) -> Option<Chunk> {
        let later = self.chunks.range(after.unwrap_or(Digest([0; 32]))..);
        let mut stored = later.filter(|(digest, stored)| Some(**digest) != after && stored.offset.is_some());
        stored.next().map(|(digest, stored)| Chunk { digest: *digest, bytes: stored.bytes, anchor: [0; 4] })
    }

    pub(super) fn retain_chunks(&mut self, chunks: &[Chunk]) {
        for chunk in chunks {
            let new = StoredChunk { offset: None, bytes: chunk.bytes, references: 0, checked: 0 };
            self.chunks.entry(chunk.digest).or_insert(new).references += 1;
        }
    }

    pub(super) fn release_chunks(&mut self, chunks: &[Chunk]) {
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
    pub(super) fn written(&mut self, chunk: Chunk, offset: u64) {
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
    pub(super) fn synced(&mut self, chunks: Vec<(Chunk, u64)>) {
        for (chunk, offset) in chunks {
            if self.offset_of(&chunk) == Some(offset) {
                self.rows.put(CHUNKS, chunk_key(offset), Storage::encode(&(chunk.digest, chunk.bytes)));
            }
        }
    }

    /// Marks the copy of `chunk` at `offset` as missing. Returns false if that was already known.
    pub(super) fn damaged(&mut self, chunk: &Chunk, offset: u64, damage: &Damage) -> bool {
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
    pub(super) fn unreadable(&self) -> Vec<(Chunk, u64)> {
        self.unreadable.values().copied().collect()
    }

    /// Records that the unreadable copy of `chunk` at `offset` has been read and is intact.
    pub(super) fn readable(&mut self, chunk: Chunk, offset: u64) {
        if self.unreadable.get(&chunk.digest) == Some(&(chunk, offset)) {
            self.unreadable.remove(&chunk.digest);
            // This also writes its row again, which is missing if the read failed before the first sync.
            self.written(chunk, offset);
        }
    }

    /// Called when a damaged chunk has been replaced or is no longer needed.
    fn forget_damage(&mut self, digest: Digest) {
        self.damaged.remove(&digest);
        if let Some((chunk, offset)) = self.unreadable.remove(&digest) {
            self.discard(offset, chunk.bytes);
        }
    }

    fn discard(&mut self, offset: u64, bytes: u32) {
        self.rows.remove(CHUNKS, chunk_key(offset));
        self.garbage.push(extent(offset, bytes.into()));
    }

    /// Returns the size of all complete blobs in bytes. On disk, a shared chunk counts once.
    pub(super) fn total_bytes(&self) -> u64 {
        let in_memory = self.blobs.values().filter(|entry| matches!(entry.content, Content::Bytes(_)));
        let chunks = self.chunks.values().filter(|chunk| chunk.offset.is_some());
        in_memory.map(Entry::size).chain(chunks.map(|chunk| chunk.bytes.into())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::Epoch;

    /// Adds a blob whose manifest claims a size of 100 MiB, without allocating that much memory.
    fn add_large(index: &mut Index, seed: u8) -> Digest {
        let chunk = Chunk { bytes: 100 << 20, ..Chunk::of(&[seed], [0; 4]) };
        let manifest = Arc::new(Manifest::new(None, vec![chunk]));
        index.add(manifest.digest(), Some(manifest.clone()), Content::Bytes(Bytes::new()));
        manifest.digest()
    }

    fn stage(index: &mut Index, seed: u8, write: CheckpointId, now: Instant) -> Digest {
        let digest = add_large(index, seed);
        index.stage(digest, Purpose::Write(write), now);
        index.unpin(digest, now);
        digest
    }

    fn id(key: &str, round: u64) -> CheckpointId {
        CheckpointId { slot: Slot::named(key), ..CheckpointId::of_round(round, Epoch::default()) }
    }

    #[test]
    fn the_newest_write_of_every_slot_stays_staged_whatever_its_size() {
        let mut index = Index::default();
        let now = Instant::now();
        let staged = [(1, id("a", 2)), (2, id("b", 1)), (3, id("a", 1))];
        let digests = staged.map(|(seed, write)| stage(&mut index, seed, write, now));
        assert_eq!(digests.map(|digest| index.holds(digest)), [true, true, false]);
        index.evict(now + GRACE.get());
        assert_eq!(index.complete().count(), 0);
    }

    #[test]
    fn bytes_that_arrive_after_their_write_was_decided_are_kept_only_if_it_is_retained() {
        let mut index = Index::default();
        let now = Instant::now();
        let retained = stage(&mut index, 1, id("a", 2), now);
        index.retain_for_checkpoint(id("a", 2), retained, now);
        let late = stage(&mut index, 2, id("a", 1), now);
        stage(&mut index, 1, id("a", 2), now);
        assert!(index.holds(retained) && !index.holds(late));
        index.release_from_checkpoints(retained, now);
        assert!(!index.holds(retained));
    }

    #[test]
    fn a_write_keeps_bytes_that_an_older_checkpoint_releases() {
        let mut index = Index::default();
        let now = Instant::now();
        let digest = stage(&mut index, 1, id("a", 1), now);
        index.retain_for_checkpoint(id("a", 1), digest, now);
        stage(&mut index, 1, id("b", 1), now);
        index.release_from_checkpoints(digest, now);
        assert!(index.holds(digest));
    }
}
