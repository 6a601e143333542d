//! The content-addressed chunk store of one node, used by all backends.
//!
//! ```text
//!   Blobs    holds blobs by digest; backends mark those that their checkpoints refer to
//!   pinned   reads a blob and keeps it from being collected
//!   upload   imports a file or a folder as a stream
//!   index    blobs, chunks and their references (no I/O)
//!   promises blobs that a leader relies on (no I/O)
//!   holds    blobs that this node keeps as one of a few holders
//!   tags     blobs that the application keeps under a name
//!   intake   lets the orders for one blob take turns
//!   capacity refuses blobs that would fill the disk
//!   outbound which blobs this node is sending to whom (no I/O)
//!   space    free ranges of the chunk file (no I/O)
//!   chunker  chunk boundaries (no I/O)
//!   layout   positions of tensors in a file (no I/O)
//!   upkeep   garbage collection and scrubbing
//!   threads  the pool for slow work
//!   transfer moves blobs between nodes
//! ```
//!
//! A blob is stored as chunks in the chunk file, with a manifest in the database that lists them. A *small* blob fits
//! into one chunk and needs no manifest. It waits in memory until a flush has written it. A blob of up to one page is
//! a database row instead. On a node without a disk, every blob is one buffer in memory.
//!
//! Three ordering rules make this safe against power loss:
//! 1. A chunk is synced before its row is written.
//! 2. A manifest's row follows the rows of its chunks, and precedes any row of a backend that relies on it.
//! 3. A range of the chunk file is reused only after the removal of its row is durable.

mod capacity;
mod chunker;
mod holds;
mod index;
mod intake;
mod layout;
mod outbound;
mod pinned;
mod promises;
mod space;
mod tags;
mod threads;
pub(crate) mod transfer;
mod upkeep;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::index::{
    CHUNKS, Content, Damage, HOLDS, Index, MANIFESTS, PLAIN, PROMISES, SINGLE_CHUNKS, Saved, TAGS,
};
pub(crate) use self::index::{FALLBACKS, Hold};
use self::intake::Intakes;
pub(crate) use self::intake::{Intake, Ordered};
#[cfg(feature = "fuzz")]
pub use self::layout::fuzz_layout;
use storage::{Storage, StorageError};
use support::changes::Changes;
use support::limit::Limit;
use support::pool::Assembly;
use support::{Epoch, NodeId};

use self::outbound::Outbound;
pub(crate) use self::outbound::Sender;
pub(crate) use self::pinned::Incoming;
pub use self::pinned::{Attempt, PinnedBlob};
pub(crate) use self::promises::Promise;
pub use self::promises::Renewal;
pub use self::tags::Tagged;
use self::transfer::Links;
pub use self::transfer::{
    Announcement, BlobRef, Courier, Transfer, Transfers, frame_timeout, processing_time, provision_timeout,
    stall_timeout,
};
pub(crate) use self::upkeep::Repairs;
pub use self::upload::{Upload, UploadError};
use crate::checkpoint::{
    Blob, CheckpointId, Chunk, Digest, MAX_CHUNK_BYTES, Manifest, Record, Slot, max_parameter_bytes,
};
use crate::error::StoreError;

/// Number of unsynced chunks that triggers a background sync. It bounds how much a peer must resend after
/// this node restarts.
const SYNC_AFTER_CHUNKS: Limit<usize> = Limit::new("chunks per sync", 64, 1);

/// Number of small blobs in memory that triggers a background flush, after which they are read from the disk.
const UNLOAD_AFTER_BLOBS: Limit<usize> = Limit::new("blobs per unloading", 16, 1);

/// Number of unsynced chunks at which a writer stops to sync them. This keeps the final sync of a transfer
/// short.
const MAX_UNSYNCED_CHUNKS: Limit<usize> = Limit::new("unsynced chunks", 256, 1);

/// Limit on the stored bytes that a replica re-reads to check for damage when a new checkpoint reuses its
/// chunks. A slow SD card reads this much in three seconds. The chunks that have gone unchecked the longest
/// are read first, so successive checkpoints cover all chunks.
const MAX_RECHECKED_BYTES: Limit<u64> = Limit::new("rechecked bytes", 64 * 1024 * 1024, 1024);

/// The data that a blob's digest is computed from: the bytes of a small blob, or the manifest of a large one.
#[derive(Debug, Clone)]
pub(crate) enum Root {
    /// A file that fits into one chunk.
    Plain(Blob),
    Manifest(Arc<Manifest>),
}

impl Root {
    /// Parses `bytes` as either a small blob or a manifest. Returns `None` if the result does not match
    /// `digest`.
    pub(crate) fn verified(digest: Digest, bytes: Bytes) -> Option<Self> {
        let plain = (bytes.len() <= MAX_CHUNK_BYTES).then(|| Blob::verified(digest, bytes.clone())).flatten();
        plain.map(Self::Plain).or_else(|| Some(Self::Manifest(Arc::new(Manifest::verified(digest, bytes)?))))
    }
}

/// The chunk store of one node, which holds the bytes of its checkpoints. Clones refer to the same store.
/// `Blobs::default()` creates a store that keeps everything in memory.
#[derive(Clone, Default)]
pub struct Blobs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    index: Mutex<Index>,
    storage: Option<Storage>,
    is_simulated: AtomicBool,
    /// Held during a sync of the chunk file, until the rows of the synced chunks are queued.
    syncing: Mutex<()>,
    /// Notified when chunks arrive, and when a blob is complete or released.
    changes: Changes,
    /// Wakes the task that syncs and collects garbage.
    upkeep: Notify,
    repairs: watch::Sender<Repairs>,
    outbound: Mutex<Outbound>,
    intakes: Mutex<Intakes>,
    links: Mutex<Links>,
}

/// The exclusive right to send one blob to one node, until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    blobs: Blobs,
    transfer: (Digest, NodeId),
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.blobs.outbound().sending.remove(&self.transfer);
        self.blobs.0.changes.notify();
    }
}

impl fmt::Debug for Blobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blobs").field("storage", &self.0.storage).finish_non_exhaustive()
    }
}

impl Blobs {
    /// Opens the chunk store in `storage`. Loads only the index, without reading the chunk file. Blobs that
    /// no checkpoint refers to are deleted later.
    pub fn open(storage: Storage) -> Result<Self, StorageError> {
        let mut blobs = Vec::new();
        for table in [PLAIN, SINGLE_CHUNKS, MANIFESTS] {
            for (key, bytes) in storage.load(table)? {
                let digest: Digest = storage.decode(&key)?;
                let blob = match table {
                    PLAIN => (Digest::of(&bytes) == digest).then_some(Saved::Row(bytes)),
                    SINGLE_CHUNKS => Some(Saved::SingleChunk(Chunk {
                        digest,
                        bytes: storage.decode(&bytes)?,
                        anchor: [0; 4],
                    })),
                    _ => Manifest::verified(digest, bytes).map(Saved::Manifest),
                };
                let blob =
                    blob.ok_or_else(|| storage.damaged(format!("bytes do not match digest {digest}")))?;
                blobs.push((digest, blob));
            }
        }

        let mut chunks = Vec::new();
        for (key, row) in storage.load(CHUNKS)? {
            let (digest, bytes) = storage.decode(&row)?;
            let offset = key[..].try_into().map_err(|_| storage.damaged("a chunk has no offset".into()))?;
            chunks.push((Chunk { digest, bytes, anchor: [0; 4] }, u64::from_be_bytes(offset)));
        }

        let mut index = Index::recovered(storage.chunks().length_bytes(), chunks, blobs, Instant::now());
        let promises = storage.load(PROMISES)?.into_iter().map(|(key, _)| storage.decode(&key));
        let fallbacks = storage.load(FALLBACKS)?.into_iter().map(|(_, record)| storage.decode(&record));
        index.restore(promises.collect::<Result<_, _>>()?, fallbacks.collect::<Result<_, _>>()?);
        for (_, hold) in storage.load(HOLDS)? {
            index.restore_hold(storage.decode(&hold)?);
        }
        for (name, tag) in storage.load(TAGS)? {
            index.restore_tag(storage.decode(&name)?, storage.decode(&tag)?);
        }

        let is_simulated = storage.is_simulated().into();
        let index = Mutex::new(index);
        Ok(Self(Arc::new(Shared { index, storage: Some(storage), is_simulated, ..Shared::default() })))
    }

    /// Makes this store do all work on the calling thread, as virtual time requires. A store on a simulated disk or
    /// network does so by itself.
    pub fn simulate(&self) {
        self.0.is_simulated.store(true, Ordering::Relaxed);
    }

    /// Runs `work` on another thread if it `blocks`, except in a simulation.
    async fn offload<T: Send + 'static>(&self, blocks: bool, work: impl FnOnce() -> T + Send + 'static) -> T {
        if blocks && !self.0.is_simulated.load(Ordering::Relaxed) { threads::run(work).await } else { work() }
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.0.index.lock()
    }

    pub(crate) fn outbound(&self) -> MutexGuard<'_, Outbound> {
        self.0.outbound.lock()
    }

    /// Returns the table of links, which a store and its couriers share.
    pub(crate) fn links(&self) -> MutexGuard<'_, Links> {
        self.0.links.lock()
    }

    /// Claims the transfer of `digest` to `node`, unless one is running.
    pub(crate) fn try_claim(&self, digest: Digest, node: NodeId, sender: Sender) -> Option<Claim> {
        let transfer = (digest, node);
        let mut outbound = self.outbound();
        if outbound.sending.contains_key(&transfer) {
            return None;
        }
        outbound.sending.insert(transfer, sender);
        Some(Claim { blobs: self.clone(), transfer })
    }

    /// Claims the transfer of `digest` to `node`, once no other one is running.
    pub(crate) async fn claim(&self, digest: Digest, node: NodeId, sender: Sender) -> Claim {
        self.until(|| self.try_claim(digest, node, sender)).await
    }

    /// Applies `change` to the index and queues the resulting database writes. Both happen under one lock, so
    /// that the database sees the changes in the same order as the index.
    fn update<T>(&self, change: impl FnOnce(&mut Index, Instant) -> T) -> T {
        let mut index = self.index();
        let output = change(&mut index, Instant::now());
        if let Some(storage) = &self.0.storage {
            if !index.rows.is_empty() {
                storage.write(std::mem::take(&mut index.rows));
            }
            if !index.garbage.is_empty()
                || index.unsynced.len() >= SYNC_AFTER_CHUNKS.get()
                || index.queued.len() >= UNLOAD_AFTER_BLOBS.get()
            {
                self.0.upkeep.notify_one();
            }
        }
        output
    }

    /// Like [`offload`], for `work` that changes the chunk file. Stays pending while a simulated disk hangs.
    async fn offload_write<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        if let Some(storage) = &self.0.storage {
            storage.chunks().pass_gate().await;
        }
        self.offload(self.is_on_disk(), work).await
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        self.0.storage.is_some()
    }

    /// Returns whether this node has all bytes of `digest`.
    #[must_use]
    pub fn holds(&self, digest: Digest) -> bool {
        self.index().holds(digest)
    }

    /// Like [`holds`](Self::holds), but false while a part of the blob is known to be damaged. Damage becomes
    /// known when a read or the daily scrub finds it.
    #[must_use]
    pub fn is_intact(&self, digest: Digest) -> bool {
        self.index().is_intact(digest)
    }

    /// Returns whether this node has yet to fetch the retained blob `digest`. That is not so if it
    /// [holds](Self::holds) the blob, or if the blob is *lost*: at the last attempt, all reachable replicas lacked
    /// it, and they were a majority.
    #[must_use]
    pub fn must_fetch(&self, digest: Digest) -> bool {
        self.index().must_fetch(digest)
    }

    /// Records whether the retained blob `digest` is [lost](Self::must_fetch).
    pub(crate) fn set_lost(&self, digest: Digest, is_lost: bool) {
        self.index().set_lost(digest, is_lost);
    }

    /// Returns a handle that protects the blob `digest` from deletion, or `None` if this node does not have
    /// all its bytes.
    #[must_use]
    pub fn get(&self, digest: Digest) -> Option<PinnedBlob> {
        let mut index = self.index();
        index.holds(digest).then(|| index.pin(digest).map(|entry| PinnedBlob::new(self, digest, entry)))?
    }

    /// Returns the size of all blobs in bytes. On disk, a shared chunk counts once.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.index().total_bytes()
    }

    /// Returns the size in bytes of those of the blobs `digests` that this node has. A shared chunk counts once.
    #[must_use]
    pub fn distinct_bytes(&self, digests: &[Digest]) -> u64 {
        let mut sizes = std::collections::BTreeMap::new();
        for blob in digests.iter().filter_map(|digest| self.get(*digest)) {
            match blob.manifest() {
                Some(manifest) => {
                    sizes
                        .extend(manifest.chunks().iter().map(|chunk| (chunk.digest, u64::from(chunk.bytes))));
                }
                None => drop(sizes.insert(blob.digest(), blob.size())),
            }
        }
        sizes.into_values().sum()
    }

    /// Starts a streaming upload of a file.
    #[must_use]
    pub fn upload_file(&self) -> Upload {
        Upload::new(self.clone(), false)
    }

    /// Starts a streaming upload of a folder; see [`Upload::next_file`].
    #[must_use]
    pub fn upload_folder(&self) -> Upload {
        Upload::new(self.clone(), true)
    }

    /// Adds an in-memory blob to the chunk store. The blob is kept while the returned handle exists or a
    /// checkpoint refers to it.
    ///
    /// # Errors
    /// [`StoreError::DiskFull`], or [`StoreError::Closed`] if the disk has failed.
    pub async fn import(&self, blob: &Blob) -> Result<PinnedBlob, StoreError> {
        self.recheck(blob.digest()).await;
        if let Some(pinned) = self.insert(blob) {
            return Ok(pinned);
        }
        let blobs = self.clone();
        let blob = blob.clone();
        Ok(self.offload_write(move || blobs.write_blob(&blob)).await?)
    }

    /// Like [`import`](Self::import), but never blocks: returns `None` if chunks would have to be written to
    /// disk.
    pub fn insert(&self, blob: &Blob) -> Option<PinnedBlob> {
        let digest = blob.digest();
        if blob.manifest().is_some() && self.is_on_disk() {
            return self.get(digest);
        }
        let pinned = self.update(|index, now| {
            let entry = index.add(digest, blob.manifest().cloned(), Content::Bytes(blob.bytes().clone()));
            let pinned = PinnedBlob::new(self, digest, entry);
            index.completed(digest, now);
            pinned
        });
        self.0.changes.notify();
        Some(pinned)
    }

    /// Returns the chunk of the small blob `digest`, if it has one.
    fn single_chunk(&self, digest: Digest) -> Option<Chunk> {
        self.index().entry(digest)?.single_chunk
    }

    /// Reads the stored copy of a small blob that arrives again, so that a new checkpoint does not inherit damage.
    async fn recheck(&self, digest: Digest) {
        if let Some(chunk) = self.single_chunk(digest) {
            let blobs = self.clone();
            self.offload(true, move || drop(blobs.read_chunk(&chunk))).await;
        }
    }

    fn write_blob(&self, blob: &Blob) -> Result<PinnedBlob, StorageError> {
        let Some(manifest) = blob.manifest() else { unreachable!("plain blobs are inserted") };
        let incoming = self.begin(manifest.clone());
        let write =
            |(chunk, index): (&Chunk, u32)| self.write_chunk(*chunk, &blob.bytes()[manifest.slice(index)]);

        // Without references of its own, this write could lose its chunks when a transfer is refused.
        self.index().retain_chunks(manifest.chunks());
        let written =
            manifest.chunks().iter().zip(0..).try_for_each(write).and_then(|()| incoming.clone().finish());
        self.update(|index, _| index.release_chunks(manifest.chunks()));
        written
    }

    /// Starts or resumes receiving the blob that `root` describes. Chunks that this node already has in other
    /// blobs are reused. Returns `None` if the node has no disk and the blob is too large to keep in memory.
    pub(crate) async fn receive(&self, root: Root) -> Option<Incoming> {
        match root {
            Root::Plain(blob) => {
                self.recheck(blob.digest()).await;
                self.insert(&blob).map(Incoming)
            }
            Root::Manifest(manifest) if !self.is_on_disk() && manifest.size() > max_parameter_bytes() => None,
            Root::Manifest(manifest) => {
                let blobs = self.clone();
                let begin = move || {
                    let incoming = blobs.begin(manifest.clone());
                    let due =
                        blobs.update(|index, _| index.due_for_check(&manifest, MAX_RECHECKED_BYTES.get()));
                    due.iter().for_each(|chunk| drop(blobs.read_chunk(chunk)));
                    incoming
                };
                let incoming = self.offload(true, begin).await;
                self.0.changes.notify();
                Some(incoming)
            }
        }
    }

    /// Pins the blob `digest` even if some of its chunks are missing. Returns `None` if this node has neither
    /// the blob nor its manifest.
    pub(crate) fn incoming(&self, digest: Digest) -> Option<Incoming> {
        self.index().pin(digest).map(|entry| Incoming(PinnedBlob::new(self, digest, entry)))
    }

    /// Returns the digest and the size in bytes of the newest write to `slot`, acknowledged or not, if some of
    /// its chunks are still missing.
    pub(crate) fn arriving(&self, slot: Slot) -> Option<(Digest, u64)> {
        let indexed = || {
            let digest = self.index().newest_write(slot)?;
            Some((digest, self.incoming(digest)?.manifest()?.size()))
        };
        // A relayed order has no manifest, so the index learns of its blob only a round trip later.
        self.last_ordered(slot).or_else(indexed).filter(|(digest, _)| !self.holds(*digest))
    }

    fn begin(&self, manifest: Arc<Manifest>) -> Incoming {
        let digest = manifest.digest();
        self.incoming(digest).unwrap_or_else(|| {
            let content =
                if self.is_on_disk() { Content::Chunks { present: 0 } } else { self.assembly(&manifest) };
            Incoming(
                self.update(|index, _| {
                    PinnedBlob::new(self, digest, index.add(digest, Some(manifest), content))
                }),
            )
        })
    }

    /// Creates a buffer for `manifest`, prefilled with the chunks that other blobs in memory contain.
    fn assembly(&self, manifest: &Manifest) -> Content {
        let mut known = BTreeMap::new();
        for (_, entry) in self.index().complete() {
            if let Some(other) = &entry.manifest
                && let Content::Bytes(bytes) = &entry.content
            {
                let chunks = other.chunks().iter().zip(0..);
                known.extend(
                    chunks.map(|(chunk, at)| ((chunk.digest, chunk.bytes), bytes.slice(other.slice(at)))),
                );
            }
        }
        let mut buffer = Assembly::new(manifest.size() as usize);
        let mut missing = BTreeSet::new();
        for (chunk, index) in manifest.chunks().iter().zip(0..) {
            match known.get(&(chunk.digest, chunk.bytes)) {
                Some(bytes) => buffer.write(manifest.slice(index).start, bytes),
                None => missing.extend([index]),
            }
        }
        Content::Assembling { buffer, missing }
    }

    /// Writes a verified chunk to the chunk file, unless the file already has an intact copy. The caller must
    /// hold a reference to the chunk in the index. Blocks on disk I/O.
    fn write_chunk(&self, chunk: Chunk, bytes: &[u8]) -> Result<(), StorageError> {
        let Some(storage) = &self.0.storage else { return Ok(()) };
        if self.read_chunk_if(&chunk, |stored| stored == bytes).is_some() {
            return Ok(());
        }
        let allocate = |index: &mut Index, _| {
            index.offset_of(&chunk).is_none().then(|| index.space.allocate(bytes.len() as u64))
        };
        let Some(offset) = self.update(allocate) else { return Ok(()) };
        let written = storage.chunks().write(offset, bytes);
        let unsynced = self.update(|index, _| {
            match written {
                Ok(()) => index.written(chunk, offset),
                Err(_) => index.garbage.push(space::extent(offset, bytes.len() as u64)),
            }
            index.unsynced.len()
        });
        if written.is_err() {
            self.0.changes.notify();
        }
        written.and_then(|()| if unsynced >= MAX_UNSYNCED_CHUNKS.get() { self.sync() } else { Ok(()) })
    }

    /// Reads a chunk from the chunk file and verifies it. Returns `None` if it is missing or damaged. Blocks
    /// on disk I/O.
    fn read_chunk(&self, chunk: &Chunk) -> Option<Bytes> {
        self.read_chunk_if(chunk, |stored| chunk.matches(stored))
    }

    fn read_chunk_if(&self, chunk: &Chunk, is_intact: impl Fn(&[u8]) -> bool) -> Option<Bytes> {
        let file = self.0.storage.as_ref()?.chunks();
        let offset = self.index().offset_of(chunk)?;
        let problem = match file.read(offset, chunk.bytes as usize) {
            Ok(bytes) if is_intact(&bytes) => return Some(bytes.into()),
            Ok(_) => Damage::Changed,
            Err(error) => Damage::Unreadable(error),
        };
        if self.update(|index, _| index.damaged(chunk, offset, &problem)) {
            tracing::warn!(
                file = file.name(),
                offset,
                "a chunk is damaged ({problem}); fetching it from a peer"
            );
            self.request_repair();
        }
        None
    }

    /// Tries again to read the chunks whose reads have failed. Blocks on disk I/O.
    fn reread_chunks(&self) {
        let Some(storage) = &self.0.storage else { return };
        let unreadable = self.index().unreadable();
        for (chunk, offset) in unreadable {
            if storage.chunks().read(offset, chunk.bytes as usize).is_ok_and(|bytes| chunk.matches(&bytes)) {
                self.update(|index, _| index.readable(chunk, offset));
                self.0.changes.notify();
            }
        }
    }

    /// Syncs the chunk file, and then queues the database rows of the chunks that have become durable. Blocks
    /// on disk I/O.
    fn sync(&self) -> Result<(), StorageError> {
        let Some(storage) = &self.0.storage else { return Ok(()) };
        let _syncing = self.0.syncing.lock();
        let chunks = std::mem::take(&mut self.index().unsynced);
        if !chunks.is_empty() {
            storage.sync_chunks()?;
            self.update(|index, _| index.synced(chunks));
        }
        Ok(())
    }

    /// Keeps the blob `digest` for the checkpoint `id`, until it is [released](Self::release_from_checkpoints).
    /// For backends that accept a record only together with its bytes.
    ///
    /// Calls are not counted: one release ends the retention for all checkpoints with this digest.
    pub(crate) fn retain_for_checkpoint(&self, id: CheckpointId, digest: Digest) {
        self.update(|index, now| index.retain_for_checkpoint(id, digest, now));
    }

    /// Keeps the blob of `record`, for backends with a log, where a record can arrive before its
    /// bytes. The slot's newest complete checkpoint is kept until a newer one is complete, even if it is
    /// released.
    pub fn apply(&self, record: &Record) {
        self.update(|index, now| index.apply(record, now));
    }

    /// Returns the newest [applied](Self::apply) checkpoint of `slot` whose bytes are on this node.
    pub fn newest_complete(&self, slot: Slot) -> Option<Record> {
        self.index().newest_complete(slot).cloned()
    }

    /// Returns the checkpoints that are kept because the bytes of newer ones are missing. At start-up, these
    /// are the rows of the table `FALLBACKS`.
    pub fn fallbacks(&self) -> Vec<Record> {
        self.index().fallbacks().cloned().collect()
    }

    /// Ends the promises for the applied checkpoint `id`, and for earlier writes of its slot. The caller must
    /// first queue the database row that refers to the checkpoint.
    pub fn settle(&self, id: CheckpointId) {
        self.update(|index, now| index.end_promises(now, |promises| promises.end_up_to(id)));
        self.0.changes.notify();
    }

    /// Ends the promises of the epochs before the one with this `counter`. The caller must have applied an
    /// entry of that epoch, and must first queue the database rows of all applied checkpoints.
    pub fn settle_epochs_before(&self, counter: u64) {
        self.update(|index, now| index.end_promises(now, |promises| promises.end_epochs_before(counter)));
    }

    /// Ends a promise whose write the leader has abandoned, unless the promise was renewed after `renewal`.
    pub(crate) fn withdraw(&self, renewal: Renewal) {
        self.update(|index, now| index.end_promises(now, |promises| promises.withdraw(renewal)));
        self.0.changes.notify();
    }

    /// Returns this node's promises to the leader of `epoch`, oldest first.
    pub(crate) fn promises(&self, epoch: Epoch) -> Vec<(Promise, Renewal)> {
        self.index().promises.of(epoch).collect()
    }

    /// Returns the newest epoch to whose leader this node has promised a blob.
    pub(crate) fn newest_promised_epoch(&self) -> Option<Epoch> {
        self.index().promises.all().map(|promise| promise.write.epoch).max()
    }

    /// Drops the chunks that are kept only so that an interrupted transfer can resume.
    pub(crate) fn drop_partial(&self) {
        self.update(Index::drop_partial);
    }

    /// Reads every stored chunk, so that all damage becomes known. Blocks on disk I/O.
    pub(crate) fn verify(&self) {
        let mut after = None;
        while let Some(chunk) = self.update(|index, _| index.chunk_after(after)) {
            self.read_chunk(&chunk);
            after = Some(chunk.digest);
        }
    }

    /// Returns whether the disk is full, or `promise` for a blob of size `bytes` would exceed the limit on
    /// promised bytes.
    pub(crate) fn is_under_pressure(&self, promise: Promise, bytes: u64) -> bool {
        self.is_full() || self.index().promises.exceeds_limit(promise, bytes)
    }

    /// Returns whether this node may accept the blob of `promise`, which has the size `bytes`.
    pub(crate) fn may_promise(&self, promise: Promise, bytes: u64) -> bool {
        self.index().promises.has_room(promise, bytes)
    }

    /// Returns whether the write of `promise` was given up before it was proposed. Only the process that
    /// leads the write's epoch knows the answer.
    pub(crate) fn has_abandoned(&self, promise: Promise) -> bool {
        self.index().has_abandoned(promise)
    }

    /// Records that no retained checkpoint refers to the blob `digest` any more, so that it can be deleted.
    /// The caller must first queue the removal of all database rows that refer to the blob.
    pub fn release_from_checkpoints(&self, digest: Digest) {
        self.update(|index, now| index.release_from_checkpoints(digest, now));
        self.0.changes.notify();
    }

    /// Returns the newest blob of `slot` other than `digest`. To save traffic, the chunks of `digest` can be
    /// sent as differences from that blob.
    pub(crate) fn base(&self, slot: Slot, digest: Digest) -> Option<PinnedBlob> {
        let base = self.index().base(slot, digest)?;
        self.get(base)
    }

    /// Returns whether this node has accepted `write`, or a later write of its slot.
    pub(crate) fn is_decided(&self, write: CheckpointId) -> bool {
        self.index().is_decided(write)
    }

    /// Returns whether `digest` is retained for a checkpoint other than `write`.
    pub(crate) fn is_retained_for_other(&self, write: CheckpointId, digest: Digest) -> bool {
        self.index().retained_for(digest).is_some_and(|id| id != write)
    }

    /// Returns whether later checkpoints have replaced `write`, so that its bytes are no longer needed.
    pub(crate) fn is_obsolete(&self, write: CheckpointId, digest: Digest) -> bool {
        self.index().is_obsolete(write, digest)
    }

    /// Waits until `check` returns a value. Checks now, and whenever chunks arrive or a blob is released.
    pub(crate) async fn until<T>(&self, check: impl FnMut() -> Option<T>) -> T {
        self.0.changes.until(check).await
    }

    /// Waits until all bytes of `digest` have arrived, from any source.
    pub async fn arrival(&self, digest: Digest) -> PinnedBlob {
        self.until(|| self.get(digest)).await
    }

    /// Waits until the blobs of all checkpoints and of all writes in progress are durable. The flush starts
    /// when this function is called, not when the future is first polled.
    pub fn flush(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        let flushed = self.0.storage.as_ref().map(Storage::flush);
        async move {
            match flushed {
                Some(flushed) => flushed.await,
                None => Ok(()),
            }
        }
    }

    /// Starts a flush in the background, for changes that no caller waits for.
    pub fn flush_soon(&self) {
        self.0.upkeep.notify_one();
    }

    /// Backpressure: waits while too many rows are queued for the disk.
    pub async fn room(&self) {
        if let Some(storage) = &self.0.storage {
            storage.room().await;
        }
    }

    /// Fails if the disk has no space for a small blob of size `bytes`. The check is needed because a small
    /// blob is written with the next commit. One that does not fit would block all later database writes,
    /// including the deletions that free space.
    pub(crate) fn require_space(&self, bytes: u64) -> Result<(), StorageError> {
        let storage = self.0.storage.as_ref().filter(|_| (1..=MAX_CHUNK_BYTES as u64).contains(&bytes));
        storage.map_or(Ok(()), |storage| storage.chunks().require_space())
    }

    /// Returns whether writes are waiting for space on a full disk.
    pub(crate) fn is_full(&self) -> bool {
        self.0.storage.as_ref().is_some_and(Storage::is_full)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn only_a_simulation_blocks_the_thread_of_its_runtime() {
        let blobs = Blobs::default();
        let worker = || blobs.offload(true, || thread::current().id());
        assert_ne!(worker().await, thread::current().id());

        blobs.simulate();
        assert_eq!(worker().await, thread::current().id());
    }
}
