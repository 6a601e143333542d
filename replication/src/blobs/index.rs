//! The in-memory index of a chunk store. It lists the blobs and chunks, and counts the references to each.
//! The index does no I/O itself: it queues the database rows to write and the ranges of the chunk file to
//! free.
//!
//! A blob is kept while a checkpoint refers to it or while it is pinned. Three things pin a blob: an open
//! handle, a write in progress (the blob is then "staged"), and being a slot's "fallback". A fallback is an
//! older blob that is kept until the slot's newest blob has arrived, so that its chunks can be reused. A
//! chunk is kept while a blob or an upload refers to it.

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::space::{Space, extent};
use crate::checkpoint::{CheckpointId, Chunk, Digest, Manifest, Slot};
use crate::storage::{Batch, Storage};

/// Name of the table that holds small blobs, which fit into one chunk and have no manifest. The key is the
/// digest.
pub(super) const PLAIN: &str = "blobs";
/// Name of the table that holds the manifests of completely received blobs. The key is the digest.
pub(super) const MANIFESTS: &str = "manifests";
/// Name of the table that lists the durable chunks. The key is a chunk's offset in the chunk file (8 bytes,
/// big-endian); the value is its digest and size.
pub(super) const CHUNKS: &str = "chunks";

/// How long a blob that no checkpoint refers to is kept after its last use, in case a write or a resumed
/// transfer still needs it.
pub(crate) const GRACE: Duration = Duration::from_secs(600);

/// Limit on the total size of staged blobs, which are kept for writes that are not acknowledged yet. Above
/// the limit the oldest are dropped, but never the blob of the newest write to a slot.
const MAX_STAGED_BYTES: u64 = 64 * 1024 * 1024;

#[derive(Debug)]
pub(super) enum Content {
    /// The whole blob is in memory.
    Bytes(Bytes),
    /// The blob is being received into memory, because the store has no disk.
    Assembling { buffer: BytesMut, missing: BTreeSet<u32> },
    /// The blob's bytes are in the chunk file. Its first `present` chunks are known to be stored, so the next
    /// check for completeness can skip them.
    Chunks { present: usize },
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) manifest: Option<Arc<Manifest>>,
    pub(super) content: Content,
    pins: u32,
    /// Whether the blob has a row in the database. A blob in the chunk file gets its row once all its chunks
    /// are durable.
    saved: bool,
}

impl Entry {
    /// Returns whether this node has received all bytes. Some may have been damaged since.
    fn is_complete(&self) -> bool {
        self.saved || matches!(self.content, Content::Bytes(_))
    }

    pub(super) fn size(&self) -> u64 {
        match (&self.manifest, &self.content) {
            (None, Content::Bytes(bytes)) => bytes.len() as u64,
            (manifest, _) => manifest.as_ref().map_or(0, |manifest| manifest.size()),
        }
    }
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

/// The reason for keeping (staging) a blob that no checkpoint refers to yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// The blob belongs to this write, which has been neither acknowledged nor superseded yet.
    Write(CheckpointId),
    /// The application supplied the blob in advance, and expects a write that refers to it.
    Provided,
    /// The blob was found on disk at start-up. It is kept because, before the restart, this node may have
    /// told a leader that it stores the blob.
    Recovered,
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
    blobs: BTreeMap<Digest, Entry>,
    chunks: BTreeMap<Digest, StoredChunk>,
    /// The digests that retained checkpoints refer to, each with the id of the last such checkpoint. Includes
    /// blobs that are not stored on this node.
    referred: BTreeMap<Digest, CheckpointId>,
    /// The newest checkpoint of each slot.
    newest: BTreeMap<Slot, (CheckpointId, Digest)>,
    /// The blobs that are kept for writes that are not acknowledged yet, oldest first.
    staged: VecDeque<Staged>,
    /// For each slot whose newest blob has not arrived yet, the last blob that this node has completely. That
    /// blob is kept because the newest one probably reuses most of its chunks.
    fallbacks: BTreeMap<Slot, Digest>,
    /// Chunks of the last abandoned transfer, and until when they are kept for reuse.
    leftovers: Option<(Vec<Chunk>, Instant)>,
    /// The number of calls of [`due_for_check`](Self::due_for_check). It serves as a logical clock that tells
    /// which chunks have gone unverified the longest.
    checks: u64,
    pub(super) space: Space,
    /// Database changes that have not been passed to the storage yet, in order.
    pub(super) rows: Batch,
    /// Chunks that were written since the last sync, with their offsets.
    pub(super) unsynced: Vec<(Chunk, u64)>,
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
        blobs: Vec<(Digest, Option<Arc<Manifest>>, Content)>,
        now: Instant,
    ) -> Self {
        let mut index = Self { on_disk: true, space: Space::taken(length), ..Self::default() };
        let (mut end, mut found) = (0, Vec::new());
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
        for (digest, manifest, content) in blobs {
            index.add(digest, manifest, content).saved = true;
            index.stage(digest, Purpose::Recovered, now);
            index.unpin(digest, now);
        }
        let (unused, used): (Vec<Chunk>, Vec<Chunk>) =
            found.into_iter().partition(|chunk| index.chunks[&chunk.digest].references == 1);
        index.release_chunks(&used);
        index.leftovers = Some((unused, now + GRACE));
        index
    }

    /// Pins the blob `digest`, and adds it with `content` if it is new. If the blob is still being received
    /// into memory and `content` holds all its bytes, `content` replaces the partial data.
    pub(super) fn add(
        &mut self,
        digest: Digest,
        manifest: Option<Arc<Manifest>>,
        content: Content,
    ) -> &mut Entry {
        if let (Some(manifest), Content::Chunks { .. }, false) =
            (&manifest, &content, self.blobs.contains_key(&digest))
        {
            self.retain_chunks(manifest.chunks());
        }
        let entry = match self.blobs.entry(digest) {
            MapEntry::Vacant(place) => place.insert(Entry { manifest, content, pins: 0, saved: false }),
            MapEntry::Occupied(known) => {
                let known = known.into_mut();
                if matches!((&known.content, &content), (Content::Assembling { .. }, Content::Bytes(_))) {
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

    /// Queues a small blob (one without a manifest) for writing to the database, unless it is already there.
    /// This happens only for blobs that a checkpoint or a write needs, so short-lived blobs never reach the
    /// disk.
    pub(super) fn save(&mut self, digest: Digest) {
        if let Some(Entry { content: Content::Bytes(bytes), saved: saved @ false, .. }) =
            self.blobs.get_mut(&digest).filter(|_| self.on_disk)
        {
            self.rows.put(PLAIN, Storage::encode(&digest), bytes.clone());
            *saved = true;
        }
    }

    /// Marks a blob as complete. All its chunks must already be on this node, and durable if the store has a
    /// disk.
    pub(super) fn seal(&mut self, digest: Digest, now: Instant) {
        let Some(entry) = self.blobs.get_mut(&digest) else { return };
        match (&mut entry.content, &entry.manifest) {
            (Content::Assembling { buffer, .. }, _) => {
                entry.content = Content::Bytes(std::mem::take(buffer).freeze())
            }
            (Content::Chunks { .. }, Some(manifest)) if !entry.saved => {
                self.rows.put(MANIFESTS, Storage::encode(&digest), manifest.encoded().clone());
                entry.saved = true;
            }
            _ => {}
        }
        self.completed(digest, now);
    }

    /// Called when all bytes of the blob `digest` have arrived. If a checkpoint refers to the blob, saves it
    /// and releases the slot's previous blob, which was kept only so that its chunks could be reused.
    pub(super) fn completed(&mut self, digest: Digest, now: Instant) {
        let Some(id) = self.referred.get(&digest).copied() else { return };
        self.save(digest);
        if let Some(fallback) = self.fallbacks.remove(&id.slot) {
            self.unpin(fallback, now);
        }
    }

    /// Keeps a blob until a checkpoint refers to it, its write is superseded, or it was unused for [`GRACE`].
    pub(super) fn stage(&mut self, digest: Digest, purpose: Purpose, now: Instant) {
        let is_settled = match purpose {
            Purpose::Write(id) => self.is_decided(id),
            Purpose::Provided | Purpose::Recovered => self.referred.contains_key(&digest),
        };
        if is_settled {
            return;
        }
        self.touch(digest, now);
        if !self.staged.iter().any(|staged| (staged.digest, staged.purpose) == (digest, purpose)) {
            let Some(bytes) = self.pin(digest).map(Entry::size) else { return };
            self.staged.push_back(Staged { digest, purpose, bytes, until: now + GRACE });
            self.save(digest);
            self.evict(now);
        }
    }

    /// Marks a staged blob as used now, so that it is kept for another [`GRACE`].
    pub(super) fn touch(&mut self, digest: Digest, now: Instant) {
        self.staged
            .iter_mut()
            .filter(|staged| staged.digest == digest)
            .for_each(|staged| staged.until = now + GRACE);
    }

    pub(super) fn unstage(&mut self, digest: Digest, now: Instant) {
        self.unstage_where(now, |staged| staged.digest == digest);
    }

    fn unstage_where(&mut self, now: Instant, ends: impl Fn(&Staged) -> bool) {
        while let Some(ended) = self.staged.iter().position(&ends).and_then(|at| self.staged.remove(at)) {
            self.unpin(ended.digest, now);
        }
    }

    /// Drops expired entries, and staged blobs in excess of [`MAX_STAGED_BYTES`].
    pub(super) fn evict(&mut self, now: Instant) {
        self.unstage_where(now, |staged| staged.until <= now);
        if let Some((chunks, _)) = self.leftovers.take_if(|(_, until)| *until <= now) {
            self.release_chunks(&chunks);
        }
        while self.staged.iter().map(|staged| staged.bytes).sum::<u64>() > MAX_STAGED_BYTES {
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
            let Some(oldest) =
                (0..self.staged.len()).find(has_successor).and_then(|at| self.staged.remove(at))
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
        undecided.chain(self.newest.get(&slot).copied()).max_by_key(|(id, _)| *id).map(|(_, digest)| digest)
    }

    fn is_decided(&self, write: CheckpointId) -> bool {
        self.newest.get(&write.slot).is_some_and(|(newest, _)| write <= *newest)
    }

    /// Returns whether the blob `digest` is no longer needed for `write`: the slot has an acknowledged
    /// checkpoint that is at least as new as `write`, and no retained checkpoint refers to the blob.
    pub(super) fn is_obsolete(&self, write: CheckpointId, digest: Digest) -> bool {
        self.is_decided(write) && !self.referred.contains_key(&digest)
    }

    pub(super) fn refer(&mut self, id: CheckpointId, digest: Digest, now: Instant) {
        self.referred.insert(digest, id);
        if !self.is_decided(id) {
            self.newest.insert(id.slot, (id, digest));
        }
        if self.holds(digest) {
            self.completed(digest, now);
        }
        self.unstage_where(now, |staged| match staged.purpose {
            Purpose::Write(write) => write.slot == id.slot && write <= id,
            Purpose::Provided | Purpose::Recovered => staged.digest == digest,
        });
    }

    pub(super) fn release(&mut self, digest: Digest, now: Instant) {
        let Some(CheckpointId { slot, .. }) = self.referred.remove(&digest) else { return };
        let is_behind = self.newest.get(&slot).is_some_and(|(_, newest)| !self.holds(*newest));
        if self.on_disk && is_behind && self.is_chunked(digest) && self.base(slot, digest).is_none() {
            self.pin(digest);
            self.fallbacks.insert(slot, digest);
        }
        self.collect(digest, now);
    }

    fn is_chunked(&self, digest: Digest) -> bool {
        self.blobs.get(&digest).is_some_and(|entry| entry.is_complete() && entry.manifest.is_some())
    }

    /// Returns the newest complete blob of `slot` other than `digest`. To save traffic, the chunks of
    /// `digest` can be sent as differences from that blob.
    pub(super) fn base(&self, slot: Slot, digest: Digest) -> Option<Digest> {
        let others = self.referred.iter().filter(|(other, id)| id.slot == slot && **other != digest);
        let newest = others.filter(|(other, _)| self.is_chunked(**other)).max_by_key(|(_, id)| **id);
        newest.map(|(other, _)| *other).or_else(|| self.fallbacks.get(&slot).copied())
    }

    /// Removes the blob if it is neither pinned nor referred to.
    fn collect(&mut self, digest: Digest, now: Instant) {
        let MapEntry::Occupied(entry) = self.blobs.entry(digest) else { return };
        if entry.get().pins > 0 || self.referred.contains_key(&digest) {
            return;
        }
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
                    let (earlier, _) = self.leftovers.replace((received, now + GRACE)).unzip();
                    self.release_chunks(&earlier.unwrap_or_default());
                }
            }
            Entry { saved: true, .. } => self.rows.remove(PLAIN, Storage::encode(&digest)),
            _ => {}
        }
    }

    /// Returns the indices of the missing chunks of `digest`. On disk, a chunk that occurs several times is
    /// listed once.
    pub(super) fn missing(&self, digest: Digest) -> Vec<u32> {
        match self.blobs.get(&digest).map(|entry| (&entry.content, &entry.manifest)) {
            Some((Content::Assembling { missing, .. }, _)) => missing.iter().copied().collect(),
            Some((Content::Chunks { .. }, Some(manifest))) => {
                let mut listed = BTreeSet::new();
                let chunks = manifest.chunks().iter().zip(0..);
                let missing = chunks
                    .filter(|(chunk, _)| self.offset_of(chunk).is_none() && listed.insert(chunk.digest));
                missing.map(|(_, index)| index).collect()
            }
            _ => Vec::new(),
        }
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
    /// first.
    pub(super) fn due_for_check(&mut self, manifest: &Manifest, mut bytes: u64) -> Vec<Chunk> {
        let mut due: Vec<Chunk> =
            manifest.chunks().iter().filter(|chunk| self.offset_of(chunk).is_some()).copied().collect();
        due.sort_by_cached_key(|chunk| self.chunks[&chunk.digest].checked);
        self.checks += 1;
        due.retain(|chunk| {
            let stored = self.chunks.get_mut(&chunk.digest).filter(|stored| stored.checked < self.checks);
            let Some((stored, left)) = stored.zip(bytes.checked_sub(chunk.bytes.into())) else {
                return false;
            };
            (stored.checked, bytes) = (self.checks, left);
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
            if stored.get().references == 0
                && let StoredChunk { offset: Some(offset), bytes, .. } = stored.remove()
            {
                self.discard(offset, bytes);
            }
        }
    }

    /// Records that `chunk` was written at `offset`. If a concurrent write stored it first, the space is
    /// freed again.
    pub(super) fn written(&mut self, chunk: Chunk, offset: u64) {
        match self.chunks.get_mut(&chunk.digest) {
            Some(stored) if stored.offset.is_none() => {
                (stored.offset, stored.bytes) = (Some(offset), chunk.bytes);
                stored.checked = self.checks;
                self.unsynced.push((chunk, offset));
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

    /// Discards the damaged copy of `chunk` at `offset`. Returns false if it was already discarded.
    pub(super) fn damaged(&mut self, chunk: &Chunk, offset: u64) -> bool {
        let stored = self.chunks.get_mut(&chunk.digest);
        let is_news = stored.and_then(|stored| stored.offset.take_if(|known| *known == offset)).is_some();
        if is_news {
            self.discard(offset, chunk.bytes);
        }
        is_news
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
        let (mut index, now) = (Index::default(), Instant::now());
        let staged = [(1, id("a", 2)), (2, id("b", 1)), (3, id("a", 1))];
        let digests = staged.map(|(seed, write)| stage(&mut index, seed, write, now));
        assert_eq!(digests.map(|digest| index.holds(digest)), [true, true, false]);
        index.evict(now + GRACE);
        assert_eq!(index.complete().count(), 0);
    }

    #[test]
    fn bytes_that_arrive_after_their_write_was_decided_are_kept_only_if_it_is_retained() {
        let (mut index, now) = (Index::default(), Instant::now());
        let retained = stage(&mut index, 1, id("a", 2), now);
        index.refer(id("a", 2), retained, now);
        let late = stage(&mut index, 2, id("a", 1), now);
        stage(&mut index, 1, id("a", 2), now);
        assert!(index.holds(retained) && !index.holds(late));
        index.release(retained, now);
        assert!(!index.holds(retained));
    }

    #[test]
    fn a_write_keeps_bytes_that_an_older_checkpoint_releases() {
        let (mut index, now) = (Index::default(), Instant::now());
        let digest = stage(&mut index, 1, id("a", 1), now);
        index.refer(id("a", 1), digest, now);
        stage(&mut index, 1, id("b", 1), now);
        index.release(digest, now);
        assert!(index.holds(digest));
    }
}
