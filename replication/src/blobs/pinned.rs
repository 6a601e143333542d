//! Handles that protect blobs from garbage collection: [`PinnedBlob`] for reading a complete blob, and
//! [`Incoming`] for storing the chunks of an incomplete one.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use storage::StorageError;
use support::pool;

use super::index::{Content, Entry, Purpose};
use super::{Blobs, Promise, Renewal};
use crate::checkpoint::{
    Blob, Checkpoint, CheckpointId, Chunk, Digest, FileEntry, FileKind, Manifest, Metadata, Record,
    max_parameter_bytes,
};
use crate::error::StoreError;

/// Number of chunks that a stream reads per batch.
const READ_AHEAD_CHUNKS: u32 = 8;

/// A handle to a file or folder in a node's chunk store. The data is not garbage-collected while this handle
/// or a clone of it exists.
#[derive(Clone)]
pub struct PinnedBlob(Arc<Pin>);

struct Pin {
    blobs: Blobs,
    digest: Digest,
    size: u64,
    manifest: Option<Arc<Manifest>>,
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.blobs.update(|index, now| index.unpin(self.digest, now));
    }
}

impl fmt::Debug for PinnedBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PinnedBlob({}, {} bytes)", self.digest(), self.size())
    }
}

impl PartialEq for PinnedBlob {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl Eq for PinnedBlob {}

impl PinnedBlob {
    /// Creates a handle for a blob that the caller has already pinned in the index. Dropping the handle
    /// removes that pin.
    pub(super) fn new(blobs: &Blobs, digest: Digest, entry: &Entry) -> Self {
        Self(Arc::new(Pin {
            blobs: blobs.clone(),
            digest,
            size: entry.size(),
            manifest: entry.manifest.clone(),
        }))
    }

    #[must_use]
    pub fn digest(&self) -> Digest {
        self.0.digest
    }

    /// Returns the size in bytes; for a folder, the total of all its files.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.0.size
    }

    /// Returns the entries of a folder, in the order in which they are stored. `None` for a single file.
    #[must_use]
    pub fn files(&self) -> Option<&[FileEntry]> {
        self.manifest()?.files()
    }

    /// Returns the byte range of the file `path` within this folder. Follows a hard link, but no symbolic one.
    #[must_use]
    pub fn range_of(&self, path: &str) -> Option<Range<u64>> {
        let files = self.files()?;
        let at = files.iter().position(|file| file.path == path)?;
        match &files[at].kind {
            FileKind::HardLink(target) => return self.range_of(target),
            kind if !kind.has_content() => return None,
            _ => {}
        }
        let start = files[..at].iter().map(|file| file.bytes).sum();
        Some(start..start + files[at].bytes)
    }

    /// Streams the bytes in `range`, clamped to the size of the blob. Holds at most 2 MiB in memory.
    ///
    /// Every chunk is verified. A damaged one is fetched from a peer; if no peer has it, the stream fails
    /// with [`StoreError::Missing`].
    pub fn read(&self, range: Range<u64>) -> impl Stream<Item = Result<Bytes, StoreError>> + Send + use<> {
        let rest = range.start..range.end.min(self.size());
        let batches = stream::try_unfold((self.clone(), rest), async |(blob, rest)| {
            if rest.is_empty() {
                return Ok(None);
            }
            let batch = blob.read_some(rest.clone()).await?;
            let start = rest.start + batch.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
            Ok::<_, StoreError>(Some((stream::iter(batch).map(Ok), (blob, start..rest.end))))
        });
        batches.try_flatten()
    }

    /// Reads the next batch of a stream: as much of `range` as the first [`READ_AHEAD_CHUNKS`] chunks cover,
    /// or all of it if the blob is in memory.
    async fn read_some(&self, range: Range<u64>) -> Result<Vec<Bytes>, StoreError> {
        let is_in_memory = self.bytes_in_memory().is_some();
        let Some(manifest) = self.manifest().filter(|_| !is_in_memory) else {
            let bytes = match self.bytes_in_memory() {
                Some(bytes) => bytes,
                None => self.chunks(vec![0]).await?.remove(0),
            };
            return Ok(vec![bytes.slice(range.start as usize..range.end as usize)]);
        };
        let first = manifest.index_at(range.start);
        let indices = first..(manifest.index_at(range.end - 1) + 1).min(first + READ_AHEAD_CHUNKS);
        let chunks = self.chunks(indices.clone().collect()).await?;
        let trim = |(chunk, index): (Bytes, u32)| {
            let Range { start, end } = manifest.range(index);
            chunk.slice((range.start.max(start) - start) as usize..(range.end.min(end) - start) as usize)
        };
        Ok(chunks.into_iter().zip(indices).map(trim).collect())
    }

    /// Reads all bytes into memory.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if a chunk is damaged and no peer has a copy.
    pub async fn load(&self) -> Result<Blob, StoreError> {
        if let Some(blob) = self.in_memory() {
            return Ok(blob);
        }
        let append = async |mut all: BytesMut, chunk: Bytes| {
            all.extend_from_slice(&chunk);
            Ok(all)
        };
        let bytes =
            self.read(0..u64::MAX).try_fold(BytesMut::with_capacity(self.size() as usize), append).await?;
        let bytes = pool::window(&bytes).unwrap_or_else(|| bytes.freeze());
        Ok(Blob::already_verified(self.digest(), self.0.manifest.clone(), bytes))
    }

    /// Returns the blob if it is in memory.
    pub fn in_memory(&self) -> Option<Blob> {
        Some(Blob::already_verified(self.digest(), self.0.manifest.clone(), self.bytes_in_memory()?))
    }

    fn bytes_in_memory(&self) -> Option<Bytes> {
        match &self.0.blobs.index().entry(self.digest())?.content {
            Content::Bytes(bytes) => Some(bytes.clone()),
            _ => None,
        }
    }

    pub(crate) fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.0.manifest.as_ref()
    }

    /// Returns the data that the blob's digest is computed from: the encoded manifest, or the blob's own
    /// bytes if it has no manifest. A transfer sends this first, and the peer parses it into a
    /// [`Root`](super::Root). Returns `None` if these bytes are damaged, without waiting for their repair.
    pub(crate) async fn root(&self) -> Option<Bytes> {
        let manifest = self.manifest().map(|manifest| manifest.encoded().clone());
        if let Some(root) = manifest.or_else(|| self.bytes_in_memory()) {
            return Some(root);
        }
        let blob = self.clone();
        self.0.blobs.offload(true, move || blob.chunk(0)).await
    }

    fn chunk_at(&self, index: u32) -> Option<Chunk> {
        self.0.blobs.index().entry(self.digest())?.chunks().get(index as usize).copied()
    }

    /// Reads and verifies chunk `index`. Returns `None` if it does not exist or is damaged. Blocks on disk
    /// I/O.
    pub(crate) fn chunk(&self, index: u32) -> Option<Bytes> {
        let Some(manifest) = self.manifest() else {
            let chunk = self.chunk_at(index)?;
            return self.bytes_in_memory().or_else(|| self.0.blobs.read_chunk(&chunk));
        };
        let chunk = manifest.chunks().get(index as usize)?;
        let in_memory = match &self.0.blobs.index().entry(self.digest())?.content {
            Content::Bytes(bytes) => Some(bytes.slice(manifest.slice(index))),
            Content::Assembling { buffer, missing } if !missing.contains(&index) => {
                buffer.part(manifest.slice(index))
            }
            _ => None,
        };
        in_memory.or_else(|| self.0.blobs.read_chunk(chunk))
    }

    /// Reads the chunks `indices`, and waits for the repair of damaged ones.
    pub(crate) async fn chunks(&self, indices: Vec<u32>) -> Result<Vec<Bytes>, StoreError> {
        let blobs = &self.0.blobs;
        loop {
            let blob = self.clone();
            let indices = indices.clone();
            let read = move || indices.into_iter().map(|index| blob.chunk(index).ok_or(index)).collect();
            let damaged: u32 = match blobs.offload(blobs.is_on_disk(), read).await {
                Ok(chunks) => return Ok(chunks),
                Err(damaged) => damaged,
            };
            match self.chunk_at(damaged) {
                Some(chunk) if blobs.repaired(self.digest(), &chunk).await => {}
                _ => return Err(StoreError::Missing { digest: self.digest() }),
            }
        }
    }

    /// Waits until the chunks that are known to be damaged have been fetched from peers.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no reachable peer has an intact copy.
    pub async fn repair(&self) -> Result<(), StoreError> {
        while !self.0.blobs.is_intact(self.digest()) {
            let damaged = self.0.blobs.index().missing(self.digest());
            self.chunks(damaged.into_iter().take(1).collect()).await?;
        }
        Ok(())
    }

    /// Keeps the blob until `write` is applied or can no longer commit. Call this before telling a leader
    /// that this node stores the blob. The promise and the blob are durable after the next flush.
    pub fn promise(&self, write: CheckpointId) -> Option<Renewal> {
        self.0.blobs.update(|index, _| index.promise(Promise { write, digest: self.digest() }))
    }

    /// Makes the leader's own [promise](Self::promise) for one attempt to commit `write`.
    pub fn attempt(&self, write: CheckpointId) -> Attempt {
        Attempt { blobs: self.0.blobs.clone(), promise: self.promise(write), is_proposed: false }
    }

    /// Keeps the blob for a while after this handle is dropped, because the unacknowledged `write` may need
    /// it. Pass `None` if a write is expected but its id is not known yet.
    pub(crate) fn stage(&self, write: Option<CheckpointId>) {
        let purpose = write.map_or(Purpose::Provided, Purpose::Write);
        self.0.blobs.update(|index, now| index.stage(self.digest(), purpose, now));
    }

    /// Keeps the blob after this handle is dropped, until a checkpoint refers to it or its grace period ends.
    /// Blobs that are found on disk at start-up are kept in the same way.
    pub(crate) fn stage_as_recovered(&self) {
        self.0.blobs.update(|index, now| index.stage(self.digest(), Purpose::Recovered, now));
    }

    /// Stops keeping the blob for writes in progress, and so undoes all calls of `stage`.
    pub fn unstage(&self) {
        self.0.blobs.update(|index, now| index.unstage(self.digest(), now));
    }

    /// Queues the blob for writing, so that it is durable after the next flush. Unlike `stage`, this does not
    /// keep the blob after its last handle is dropped.
    pub fn save(&self) {
        self.0.blobs.update(|index, _| index.save(self.digest()));
    }
}

/// The leader's attempt to commit a write. Dropping it abandons the write unless it is proposed, so that no
/// node needs to keep its bytes.
#[derive(Debug)]
pub struct Attempt {
    blobs: Blobs,
    /// The promise that this attempt has made. `None` if an earlier attempt made it, which may have been
    /// proposed.
    promise: Option<Renewal>,
    /// Whether the write may be in the log. It can then commit even if its caller stops waiting.
    pub is_proposed: bool,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(renewal) = self.promise.filter(|_| !self.is_proposed) {
            self.blobs.withdraw(renewal);
        }
    }
}

/// A handle to a blob that may lack chunks, because it is still being received or because some chunks were
/// damaged.
#[derive(Debug, Clone)]
pub(crate) struct Incoming(pub(super) PinnedBlob);

impl Incoming {
    fn blobs(&self) -> &Blobs {
        &self.0.0.blobs
    }

    pub(crate) fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.0.manifest()
    }

    pub(crate) fn digest(&self) -> Digest {
        self.0.digest()
    }

    /// Returns a handle from which only the root and the chunks that have arrived may be read.
    pub(crate) fn partial(&self) -> &PinnedBlob {
        &self.0
    }

    /// Returns false for a small blob that is damaged. Its transfer must start again with its [root](PinnedBlob::root).
    pub(crate) fn has_root(&self) -> bool {
        self.manifest().is_some() || self.missing().is_empty()
    }

    /// Keeps the incomplete blob for `write`, as [`PinnedBlob::stage`] does, so that a retry of the transfer
    /// can reuse the chunks received so far.
    pub(crate) fn stage(&self, write: Option<CheckpointId>) {
        self.0.stage(write);
    }

    /// Keeps the blob for `write`, as [`PinnedBlob::promise`] does.
    pub(crate) fn promise(&self, write: CheckpointId) {
        self.0.promise(write);
    }

    /// Returns the indices of the missing chunks, in ascending order.
    pub(crate) fn missing(&self) -> Vec<u32> {
        self.blobs().index().missing(self.0.digest())
    }

    /// Waits until the chunks `indices` have arrived. Returns a handle from which only those may be read.
    pub(crate) async fn with_chunks(self, indices: &[u32]) -> PinnedBlob {
        let awaits = |index: &u32| self.blobs().index().awaits_chunk(self.0.digest(), *index);
        self.blobs().until(|| (!indices.iter().any(awaits)).then_some(())).await;
        self.0
    }

    /// Reads every stored chunk, so that damaged ones are marked as missing.
    pub(crate) async fn verify(&self) {
        let blob = self.0.clone();
        let count = self.manifest().map_or(1, |manifest| manifest.chunks().len());
        self.0
            .0
            .blobs
            .offload(true, move || (0..count as u32).for_each(|index| drop(blob.chunk(index))))
            .await;
    }

    /// Stores verified `chunks`, each with its index. If they do not fit, also frees those received earlier.
    pub(crate) async fn store(&self, chunks: Vec<(u32, Bytes)>) -> Result<(), StorageError> {
        let blobs = self.blobs().clone();
        let digest = self.0.digest();
        let Some(manifest) = self.manifest().cloned() else { return Ok(()) };
        let write = move || {
            if !chunks.is_empty() {
                blobs.set_lost(digest, false);
            }
            blobs.admit_piece(digest, chunks.iter().map(|(_, bytes)| bytes.len() as u64).sum())?;

            for (at, bytes) in chunks {
                blobs.write_chunk(manifest.chunks()[at as usize], &bytes)?;
                if let Some(Entry { content: Content::Assembling { buffer, missing }, .. }) =
                    blobs.index().entry(digest)
                    && missing.remove(&at)
                {
                    buffer.write(manifest.slice(at).start, &bytes);
                }
            }
            blobs.update(|index, now| index.touch(digest, now));
            blobs.0.changes.notify();
            Ok(())
        };

        let stored = self.blobs().offload_write(write).await;
        if matches!(stored, Err(StorageError::Full { .. })) {
            self.blobs().refuse(digest);
        }
        stored
    }

    /// Marks the blob as complete and returns it, or returns `None` if a chunk is still missing. A complete
    /// blob is durable after the next flush.
    pub(crate) async fn complete(&self) -> Result<Option<PinnedBlob>, StorageError> {
        if self.manifest().is_none() {
            return Ok(self.has_root().then(|| self.0.clone()));
        }
        if !self.blobs().index().has_all_chunks(self.0.digest()) {
            return Ok(None);
        }
        let incoming = self.clone();
        self.blobs().offload_write(move || incoming.finish()).await.map(Some)
    }

    /// Syncs the blob's chunks and marks the blob as complete. All chunks must have been written. Blocks on
    /// disk I/O.
    pub(super) fn finish(self) -> Result<PinnedBlob, StorageError> {
        self.blobs().sync()?;
        self.blobs().update(|index, now| index.seal(self.0.digest(), now));
        self.blobs().0.changes.notify();
        Ok(self.0)
    }
}

impl Checkpoint<PinnedBlob> {
    /// Creates a checkpoint from a pinned blob. The checkpoint must be committed to the store that holds this
    /// blob.
    #[must_use]
    pub fn pinned(id: CheckpointId, blob: PinnedBlob, metadata: Metadata) -> Self {
        Self::with_body(Record { id, digest: blob.digest(), bytes: blob.size(), metadata }, blob)
    }

    /// Joins a record with its bytes.
    pub fn of_record(record: Record, blob: PinnedBlob) -> Self {
        Self::pinned(record.id, blob, record.metadata)
    }

    /// Reads the whole checkpoint into memory.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] if the checkpoint exceeds [`MAX_PARAMETER_BYTES`](crate::checkpoint::MAX_PARAMETER_BYTES), or
    /// [`StoreError::Missing`] if it is damaged beyond repair.
    pub async fn load(self) -> Result<Checkpoint, StoreError> {
        let (Record { id, bytes, metadata, .. }, blob) = self.into_parts();
        let limit = max_parameter_bytes();
        if bytes > limit {
            return Err(StoreError::TooLarge { id, bytes, limit });
        }
        Ok(Checkpoint::of_blob(id, blob.load().await?, metadata))
    }
}
