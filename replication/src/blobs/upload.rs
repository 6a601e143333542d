//! Streams a file or a folder into a chunk store.

use std::fmt;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use storage::StorageError;

use super::chunker::Chunker;
use super::{Blobs, PinnedBlob};
use crate::checkpoint::{
    Anchor, Blob, Chunk, FileEntry, FileKind, InvalidPath, MAX_CHECKPOINT_BYTES, MAX_CHUNK_BYTES,
    MAX_MANIFEST_BYTES, Manifest, Paths, Slot, max_parameter_bytes,
};

/// Number of bytes that an upload buffers before it cuts them into chunks, hashes them and writes them.
const BATCH_BYTES: usize = 1024 * 1024;

/// Files of a folder that are smaller than this share chunks, because every chunk takes whole pages of the
/// disk.
const SMALL_FILE_BYTES: usize = 32 * 1024;

/// Upper bound on the size of a manifest entry for a chunk or a file, excluding the path, in bytes.
const ENTRY_BYTES: usize = 40;

/// Why an [`Upload`] failed. All its data is discarded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UploadError {
    /// The upload exceeds [`MAX_CHECKPOINT_BYTES`], or [`MAX_PARAMETER_BYTES`](crate::checkpoint::MAX_PARAMETER_BYTES) in a store without a disk.
    #[error("the checkpoint exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The upload's manifest (its list of files and chunks) would exceed 64 MiB. That takes several hundred
    /// thousand files.
    #[error("the checkpoint has too many files or tensors; pack them into fewer")]
    TooManyParts,
    /// A file of a folder has a path that is not allowed.
    #[error(transparent)]
    InvalidPath(#[from] InvalidPath),
    /// The source of [`Upload::copy_file`] is damaged, and no peer has an intact copy.
    #[error("a stored file is damaged, and no other node has it")]
    DamagedSource,
    /// The disk is full or has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A streaming upload of a file or folder into a chunk store. If the store has a disk, the upload buffers
/// only a few MiB in memory. Dropping the upload frees the data written so far.
///
/// If a call fails or is cancelled, the upload cannot continue and must be dropped.
pub struct Upload {
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upload").finish_non_exhaustive()
    }
}

struct State {
    blobs: Blobs,
    chunker: Chunker,
    /// The uploaded bytes. The bytes from offset `cut` on are not part of a chunk yet. The bytes before `cut`
    /// stay in the buffer only if the store has no disk.
    buffer: Vec<u8>,
    cut: usize,
    /// Total size of the complete small files that wait in `buffer`, from offset `cut` on, to be packed into
    /// one chunk.
    packed: usize,
    size: u64,
    /// The size of the chunks that the chunk store did not have before.
    new_bytes: u64,
    /// The disk space that other slots need.
    spare_bytes: u64,
    /// The chunks cut so far. If the store has a disk, the upload holds a reference to each, so that they are
    /// not garbage-collected.
    chunks: Vec<Chunk>,
    files: Option<Vec<FileEntry>>,
    paths: Paths,
    manifest_bytes: usize,
}

impl Drop for State {
    fn drop(&mut self) {
        self.blobs.update(|index, _| index.release_chunks(&self.chunks));
    }
}

impl Upload {
    pub(super) fn new(blobs: Blobs, is_folder: bool) -> Self {
        let state = State {
            blobs,
            chunker: Chunker::default(),
            buffer: Vec::new(),
            cut: 0,
            packed: 0,
            size: 0,
            new_bytes: 0,
            spare_bytes: 0,
            chunks: Vec::new(),
            files: is_folder.then(Vec::new),
            paths: Paths::default(),
            manifest_bytes: ENTRY_BYTES,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Declares this upload a checkpoint of `slot`. It then fails rather than take the space that is
    /// [reserved](Blobs::reserve_for) for other slots, if it is larger than that space.
    #[must_use]
    pub fn of_slot(self, slot: Slot) -> Self {
        let mut state = self.state.lock();
        let spare_bytes = state.blobs.index().reserved_bytes(Some(slot));
        state.spare_bytes = spare_bytes;
        drop(state);
        self
    }

    /// Ends the current file of a folder and starts the one at `path`, which is relative and uses `/`.
    ///
    /// # Errors
    /// See [`UploadError`].
    ///
    /// # Panics
    /// If this is the upload of a single file.
    pub async fn next_file(&mut self, path: &str) -> Result<(), UploadError> {
        self.next_entry(FileEntry { path: path.into(), ..FileEntry::default() }).await
    }

    /// Like [`next_file`](Self::next_file), for any kind of entry. The size of a file is that of the bytes
    /// that are then written, whatever `entry` says.
    ///
    /// # Errors
    /// See [`UploadError`].
    ///
    /// # Panics
    /// If this is the upload of a single file.
    pub async fn next_entry(&mut self, entry: FileEntry) -> Result<(), UploadError> {
        self.state.lock().paths.insert(&entry)?;
        let path = &entry.path.clone();
        let target_bytes = match &entry.kind {
            FileKind::Symlink(target) | FileKind::HardLink(target) => target.len(),
            _ => 0,
        };
        if !self.state.lock().pack_small_file() {
            self.end_chunk().await?;
        }
        let mut state = self.state.lock();
        let Some(files) = &mut state.files else { panic!("next_file requires a folder upload") };
        files.push(FileEntry { bytes: 0, ..entry });
        state.chunker = Chunker::default();
        state.count_in_manifest(path.len() + target_bytes)
    }

    /// Appends `bytes` to the current file.
    ///
    /// # Errors
    /// See [`UploadError`].
    ///
    /// # Panics
    /// If this is a folder and its current entry is not a regular file.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), UploadError> {
        for bytes in bytes.chunks(BATCH_BYTES) {
            if self.state.lock().append(bytes)? >= BATCH_BYTES {
                self.blocking(|state| state.cut(false)).await?;
            }
        }
        Ok(())
    }

    /// Adds the bytes `range` of `source` as the complete file `path`.
    ///
    /// If they are whole chunks on this store's disk, nothing is read or written. Otherwise they are copied into
    /// chunks that no other file shares, so that the next copy is free.
    ///
    /// # Errors
    /// See [`UploadError`].
    ///
    /// # Panics
    /// If this is the upload of a single file.
    pub async fn copy_file(
        &mut self,
        path: &str,
        source: &PinnedBlob,
        range: Range<u64>,
    ) -> Result<(), UploadError> {
        self.next_file(path).await?;
        self.end_chunk().await?;
        if !self.state.lock().reuse(source, &range)? {
            let mut parts = pin!(source.read(range));
            while let Some(bytes) = parts.try_next().await.map_err(|_| UploadError::DamagedSource)? {
                self.write(&bytes).await?;
            }
        }
        self.end_chunk().await
    }

    async fn end_chunk(&self) -> Result<(), UploadError> {
        let is_cut = |state: &State| state.buffer.len() == state.cut;
        if is_cut(&self.state.lock()) { Ok(()) } else { self.blocking(|state| state.cut(true)).await }
    }

    /// Completes the upload and returns its blob. The blob is kept while the returned handle exists or a
    /// checkpoint refers to it.
    ///
    /// # Errors
    /// See [`UploadError`].
    pub async fn finish(self) -> Result<PinnedBlob, UploadError> {
        let blob = self.blocking(State::finish).await?;
        self.state.lock().blobs.index().uploaded = Some(blob.digest());
        Ok(blob)
    }

    async fn blocking<T: Send + 'static>(&self, work: fn(&mut State) -> T) -> T {
        let state = self.state.clone();
        let (blobs, writes_chunks) = {
            let state = self.state.lock();
            (state.blobs.clone(), state.writes_chunks())
        };
        let work = move || work(&mut state.lock());
        if writes_chunks { blobs.offload_write(work).await } else { blobs.offload(true, work).await }
    }
}

impl State {
    /// Returns whether the upload so far is a file that fits into one chunk, and so needs no manifest.
    fn is_plain(&self) -> bool {
        self.files.is_none() && self.size <= MAX_CHUNK_BYTES as u64
    }

    /// Returns whether the bytes go to the chunk file.
    fn writes_chunks(&self) -> bool {
        self.blobs.is_on_disk() && !self.is_plain()
    }

    /// Adds `bytes` to the buffer. Returns how many buffered bytes are not part of a chunk yet.
    fn append(&mut self, bytes: &[u8]) -> Result<usize, UploadError> {
        self.grow(bytes.len() as u64)?;
        self.buffer.extend_from_slice(bytes);
        Ok(self.buffer.len() - self.cut)
    }

    /// Appends `range` of `source` by referring to its chunks. Returns false if that is not possible.
    fn reuse(&mut self, source: &PinnedBlob, range: &Range<u64>) -> Result<bool, UploadError> {
        let is_usable = self.blobs.is_on_disk() && !range.is_empty() && range.end <= source.size();
        let Some(manifest) = source.manifest().filter(|_| is_usable) else { return Ok(false) };
        let first = manifest.index_at(range.start);
        let last = manifest.index_at(range.end - 1);
        let chunks = &manifest.chunks()[first as usize..=last as usize];
        {
            let mut index = self.blobs.index();
            if (manifest.range(first).start..manifest.range(last).end) != *range
                || chunks.iter().any(|chunk| index.offset_of(chunk).is_none())
            {
                return Ok(false);
            }
            index.retain_chunks(chunks);
        }
        self.chunks.extend(chunks);
        chunks.iter().try_for_each(|_| self.count_in_manifest(0))?;
        self.grow(range.end - range.start).map(|()| true)
    }

    /// Adds `bytes` to the sizes of the upload and of its current file.
    fn grow(&mut self, bytes: u64) -> Result<(), UploadError> {
        let limit = if self.blobs.is_on_disk() { MAX_CHECKPOINT_BYTES } else { max_parameter_bytes() };
        self.size += bytes;
        if self.size > limit {
            return Err(UploadError::TooLarge { limit });
        }
        if let Some(files) = &mut self.files {
            let file = files.last_mut().filter(|file| file.kind.has_content());
            let Some(file) = file else { panic!("call next_file before writing to a folder") };
            file.bytes += bytes;
        }
        Ok(())
    }

    fn count_in_manifest(&mut self, bytes: usize) -> Result<(), UploadError> {
        self.manifest_bytes += ENTRY_BYTES + bytes;
        if self.manifest_bytes > MAX_MANIFEST_BYTES { Err(UploadError::TooManyParts) } else { Ok(()) }
    }

    /// Lets the current file share a chunk with the small files before it, if the file is small and that
    /// chunk has room. Returns whether it does.
    fn pack_small_file(&mut self) -> bool {
        let file_bytes = self.files.as_ref().and_then(|files| files.last()).map_or(0, |file| file.bytes);
        let uncut = self.buffer.len() - self.cut;
        let is_packed = file_bytes < SMALL_FILE_BYTES as u64 && uncut < 2 * SMALL_FILE_BYTES;
        if is_packed {
            self.packed = uncut;
        }
        is_packed
    }

    fn cut(&mut self, at_end: bool) -> Result<(), UploadError> {
        if self.packed > 0 {
            let uncut = self.buffer.len() - self.cut;
            let ends_with_small_file = at_end && uncut - self.packed < SMALL_FILE_BYTES;
            let packed = std::mem::take(&mut self.packed);
            self.add_chunk(if ends_with_small_file { uncut } else { packed }, Anchor::default())?;
        }
        while let Some((length, anchor)) = self.chunker.cut(&self.buffer[self.cut..], at_end) {
            self.add_chunk(length, anchor)?;
        }
        if self.blobs.is_on_disk() {
            self.buffer.drain(..std::mem::take(&mut self.cut));
        }
        Ok(())
    }

    fn add_chunk(&mut self, length: usize, anchor: Anchor) -> Result<(), UploadError> {
        self.count_in_manifest(0)?;
        let bytes = &self.buffer[self.cut..self.cut + length];
        let chunk = Chunk::of(bytes, anchor);
        self.chunks.push(chunk);
        self.cut += length;
        if self.blobs.is_on_disk() {
            let is_new = self.blobs.index().offset_of(&chunk).is_none();
            self.blobs.index().retain_chunks(&[chunk]);
            if is_new && self.spare_bytes > 0 {
                self.new_bytes += u64::from(chunk.bytes);
                if self.new_bytes > self.spare_bytes {
                    self.blobs.require_room(self.spare_bytes)?;
                }
            }

            self.blobs.write_chunk(chunk, bytes)?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<PinnedBlob, UploadError> {
        let blob = if self.is_plain() {
            self.blobs.require_space(self.size)?;
            Blob::new(self.take_buffer())
        } else {
            self.cut(true)?;
            let manifest = Arc::new(Manifest::new(self.files.take(), self.chunks.clone()));
            if self.blobs.is_on_disk() {
                return Ok(self.blobs.begin(manifest).finish()?);
            }
            Blob::already_verified(manifest.digest(), Some(manifest), self.take_buffer())
        };

        // Find damage in an earlier copy of these bytes, so that they replace it.
        if let Some(chunk) = self.blobs.single_chunk(blob.digest()) {
            self.blobs.read_chunk(&chunk);
        }
        let Some(pinned) = self.blobs.insert(&blob) else { unreachable!("the blob needs no chunk file") };
        Ok(pinned)
    }

    fn take_buffer(&mut self) -> bytes::Bytes {
        std::mem::take(&mut self.buffer).into_boxed_slice().into()
    }
}
