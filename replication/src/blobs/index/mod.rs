//! The in-memory index of a chunk store. It lists the blobs and chunks, and counts the references to each.
//! The index does no I/O itself: it queues the database rows to write and the ranges of the chunk file to
//! free.
//!
//! A blob is kept while a checkpoint refers to it or while it is pinned. These pin a blob:
//!
//! | pin | ends |
//! |---|---|
//! | an open handle | when the handle is dropped |
//! | a [promise](crate::blobs::promises) to a leader | when its write is applied or can no longer commit |
//! | a [`Hold`] | when it is released |
//! | the newest complete checkpoint of a slot | when a newer one is complete |
//! | staging, which only saves traffic | also after [`GRACE`], or under memory pressure |
//!
//! A chunk is kept while a blob or an upload refers to it.

mod checkpoints;
mod chunks;
mod pins;
mod restore;
mod room;
mod staging;

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::{Batch, Storage};
use support::limit::Limit;
use support::pool::Assembly;
use tokio::time::Instant;

use crate::blobs::promises::Promises;
use crate::blobs::space::Space;
use crate::checkpoint::{CheckpointId, Chunk, Digest, Manifest, Record, Slot};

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

/// Whether a blob that is being received [fits](crate::blobs::capacity) on the disk.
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
    /// The retained blobs that are [lost](crate::blobs::Blobs::must_fetch).
    lost: BTreeSet<Digest>,
    /// See [`Blobs::reserve_for`](crate::blobs::Blobs::reserve_for).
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
}

#[cfg(test)]
mod tests {
    use support::Epoch;

    use super::*;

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
