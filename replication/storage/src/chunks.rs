//! The chunk file: one sparse file next to the database that holds the bytes of all but tiny checkpoints.
//!
//! This module only reads and writes byte ranges. The chunk store records in the database where each chunk
//! is in the file.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use redb::StorageBackend;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use support::private;
use tokio::time::Instant;

use super::error::StorageError;
use super::medium::uncache;
use super::simulated::Gate;

/// Limit on one chunk, in bytes.
pub const MAX_CHUNK_BYTES: usize = 256 * 1024;

/// Free disk space that is kept for the database, in bytes. Chunks must not use it: even deleting a
/// checkpoint writes to the database, so a completely full disk could not be cleaned up.
pub const RESERVED_BYTES: u64 = 8 * 1024 * 1024;

/// Size of the pieces in which a sync hands its data to the device. The kernel would otherwise submit many
/// megabytes as one request. Under a cgroup's I/O limit that request is held back as a whole, so the device
/// would seem to complete nothing, and the watchdog would report it as hung.
const WRITEBACK_BYTES: u64 = 1024 * 1024;

/// The unit of `st_blocks` in stat(2).
pub(super) const STAT_BLOCK_BYTES: u64 = 512;

#[derive(Debug)]
enum Backing {
    File(File),
    Simulated(Box<dyn StorageBackend>),
    /// There is no chunk file. This happens only when a store is opened read-only, with `Storage::inspect`.
    Absent,
}

/// The open chunk file. Every method blocks.
#[derive(Debug)]
pub struct ChunkFile {
    name: String,
    backing: Backing,
    /// Length of the file in bytes. Locked while it changes.
    length: Mutex<u64>,
    /// If set, all further changes to the file fail with this error. Each change holds the read lock while it
    /// runs, so setting the error waits for running changes.
    unwritable: RwLock<Option<StorageError>>,
    /// The first I/O error of a write. The watchdog then stops the node, as after a failed database write.
    failure: OnceLock<StorageError>,
    full: AtomicBool,
    /// The ranges written since the last sync began, of at most [`WRITEBACK_BYTES`] each.
    unsynced: Mutex<Vec<Range<u64>>>,
    /// Held during a sync. Linux reports a failure to only one of several concurrent syncs.
    syncing: Mutex<()>,
    /// Bytes that the sync in progress has to write.
    syncing_bytes: AtomicU64,
    /// Start times of the writes and syncs in progress, from which the watchdog detects an unresponsive disk.
    running: Mutex<Vec<Instant>>,
    /// Set if the file is on a simulated disk, which can hang.
    pub(super) gate: Option<Gate>,
}

/// Lists a change of the file as in progress, until it is dropped.
struct Running<'a>(&'a ChunkFile, Instant);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut running = self.0.running.lock();
        if let Some(at) = running.iter().position(|other| *other == self.1) {
            running.swap_remove(at);
        }
    }
}

fn explain(file: &str, error: &io::Error) -> StorageError {
    match error.kind() {
        // A file that has reached its maximum size, such as 4 GiB on FAT, is no fault of the disk.
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            StorageError::Full { file: file.into() }
        }
        _ => StorageError::Io { file: file.into(), reason: error.to_string() },
    }
}

/// Returns the free space on the file system of `file`, or `None` if that reports a total size of 0, as some do.
fn free_bytes(file: &File) -> io::Result<Option<u64>> {
    let space = fstatvfs(file)?;
    Ok((space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize)))
}

fn require_reserve(file: &File) -> io::Result<()> {
    let is_full = free_bytes(file)?.is_some_and(|free| free < RESERVED_BYTES);
    if is_full { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
}

/// Starts writing `range` to the device. Errors are left to the sync that follows.
fn start_writeback(file: &File, range: &Range<u64>) {
    let offset = range.start as _;
    let bytes = (range.end - range.start) as _;
    // SAFETY: the call takes no pointers, and `file` keeps the descriptor open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, bytes, libc::SYNC_FILE_RANGE_WRITE) };
}

impl ChunkFile {
    /// Opens the file, or creates it.
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        let name = path.display().to_string();
        let open = || {
            let file = private::open(path, OpenOptions::new().read(true).write(true).create(true))?;
            super::sync_parent(path)?;
            Ok(Backing::File(file))
        };
        let backing = open().map_err(|error| explain(&name, &error))?;
        Self::new(name, backing)
    }

    /// Opens the file for reading, if it exists.
    pub(super) fn inspect(path: &Path) -> Result<Self, StorageError> {
        let name = path.display().to_string();
        let backing = match File::open(path) {
            Ok(file) => Backing::File(file),
            Err(error) if error.kind() == ErrorKind::NotFound => Backing::Absent,
            Err(error) => return Err(explain(&name, &error)),
        };
        Self::new(name, backing).inspect(Self::close)
    }

    pub(super) fn on(backend: Box<dyn StorageBackend>, gate: Option<Gate>) -> Result<Self, StorageError> {
        Ok(Self { gate, ..Self::new("storage".into(), Backing::Simulated(backend))? })
    }

    fn new(name: String, backing: Backing) -> Result<Self, StorageError> {
        let length = match &backing {
            Backing::File(file) => file.metadata().map(|metadata| metadata.len()),
            Backing::Simulated(backend) => backend.len().map_err(io::Error::from),
            Backing::Absent => Ok(0),
        };
        let length = Mutex::new(length.map_err(|error| explain(&name, &error))?);
        Ok(Self {
            name,
            backing,
            length,
            unwritable: RwLock::default(),
            failure: OnceLock::default(),
            full: AtomicBool::default(),
            unsynced: Mutex::default(),
            syncing: Mutex::default(),
            syncing_bytes: AtomicU64::default(),
            running: Mutex::default(),
            gate: None,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Length of the file in bytes, holes included.
    pub fn length_bytes(&self) -> u64 {
        *self.length.lock()
    }

    /// Returns whether the last write failed for lack of space, and no space has been freed since.
    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
            && (matches!(self.backing, Backing::Simulated(_)) || self.require_space().is_err())
    }

    /// Fails if the disk has less than `RESERVED_BYTES` of free space.
    pub fn require_space(&self) -> Result<(), StorageError> {
        let Backing::File(file) = &self.backing else { return Ok(()) };
        let space = require_reserve(file).map_err(|error| explain(&self.name, &error));
        self.full.store(matches!(space, Err(StorageError::Full { .. })), Ordering::Relaxed);
        space
    }

    /// Fails if `bytes` of new chunks are known not to fit. `used_bytes` returns how much of the file holds chunks.
    /// Its other blocks count as free: they are about to be discarded, or the file system has no holes.
    pub fn require_room(&self, bytes: u64, used_bytes: impl Fn() -> u64) -> Result<(), StorageError> {
        let Backing::File(file) = &self.backing else { return Ok(()) };
        let Ok(Some(free_bytes)) = free_bytes(file) else { return Ok(()) };

        let short_bytes = (bytes + RESERVED_BYTES).saturating_sub(free_bytes);
        let allocated_bytes = || file.metadata().map_or(0, |file| file.blocks() * STAT_BLOCK_BYTES);
        if short_bytes > 0 && allocated_bytes() < used_bytes() + short_bytes {
            return Err(StorageError::Full { file: self.name.clone() });
        }
        Ok(())
    }

    pub(super) fn failure(&self) -> Option<&StorageError> {
        self.failure.get()
    }

    pub(super) fn syncing_bytes(&self) -> u64 {
        self.syncing_bytes.load(Ordering::Relaxed)
    }

    /// Returns the start time of the oldest change in progress.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        self.running.lock().iter().min().copied()
    }

    /// Makes the next reads go to the device instead of the kernel's cache.
    pub fn uncache(&self) {
        if let Backing::File(file) = &self.backing {
            uncache(file);
        }
    }

    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        // Round the capacity up to a power of two: with few distinct sizes, the allocator can reuse the
        // buffers.
        let mut buffer = Vec::with_capacity(bytes.next_power_of_two());
        if let Backing::File(file) = &self.backing
            && buffer.capacity() == bytes
            && rustix::io::pread(file, rustix::buffer::spare_capacity(&mut buffer), offset) == Ok(bytes)
        {
            // Most chunks fill their buffer, which then needs no zeroing.
            return Ok(buffer);
        }

        buffer.resize(bytes, 0);
        match &self.backing {
            Backing::File(file) => file.read_exact_at(&mut buffer, offset)?,
            Backing::Simulated(backend) => backend.read(offset, &mut buffer)?,
            Backing::Absent => return Err(ErrorKind::NotFound.into()),
        }
        Ok(buffer)
    }

    /// Writes `bytes`, and extends the file if necessary. They are durable after the next sync.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let reserve = match &self.backing {
            Backing::File(file) => require_reserve(file),
            _ => Ok(()),
        };
        let written = match reserve {
            Err(error) if error.kind() == ErrorKind::StorageFull => Err(explain(&self.name, &error)),
            _ => self.write_using_reserve(offset, bytes),
        };

        let is_full = matches!(written, Err(StorageError::Full { .. }));
        if !self.full.swap(is_full, Ordering::Relaxed) && is_full {
            tracing::warn!(
                file = self.name,
                "the disk is full; this node stores no chunks until there is room"
            );
        }
        written
    }

    /// Like [`write`](Self::write), but may use the space that is reserved for the database, whose commit waits for it.
    pub(super) fn write_using_reserve(&self, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let end = offset + bytes.len() as u64;
        let written = self.change(|| match &self.backing {
            Backing::File(file) => {
                file.write_all_at(bytes, offset)?;
                let mut length = self.length.lock();
                *length = end.max(*length);
                Ok(())
            }
            Backing::Simulated(backend) => {
                let mut length = self.length.lock();
                if end > *length {
                    backend.set_len(end)?;
                    *length = end;
                }
                Ok(backend.write(offset, bytes)?)
            }
            Backing::Absent => Err(ErrorKind::NotFound.into()),
        });

        if written.is_ok() {
            self.record_unsynced(offset..end);
        }

        if let Err(error @ StorageError::Io { .. }) = &written {
            self.failure.get_or_init(|| error.clone());
        }
        written
    }

    /// Adds `written` to the unsynced ranges. A range that cannot grow any more goes to the device at once, so that
    /// the disk works during a transfer and its final sync has little left to do.
    fn record_unsynced(&self, written: Range<u64>) {
        let mut unsynced = self.unsynced.lock();
        let has_room =
            |last: &&mut Range<u64>| last.end <= written.start && written.end - last.start <= WRITEBACK_BYTES;
        if let Some(last) = unsynced.last_mut().filter(has_room) {
            last.end = written.end;
            return;
        }

        let complete = unsynced.last().cloned();
        unsynced.push(written);
        drop(unsynced);
        if let Some(complete) = complete
            && let Backing::File(file) = &self.backing
        {
            // This blocks while the device's queue is full.
            let _running = self.begin();
            start_writeback(file, &complete);
        }
    }

    /// Makes all writes durable. After a failed sync all further changes are refused, because the kernel may
    /// have dropped the unsynced writes.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        let _syncing = self.syncing.lock();
        let ranges = std::mem::take(&mut *self.unsynced.lock());
        self.syncing_bytes.store(ranges.iter().map(|range| range.end - range.start).sum(), Ordering::Relaxed);
        let synced = self.change(|| {
            let synced = match &self.backing {
                Backing::File(file) => {
                    ranges.iter().for_each(|range| start_writeback(file, range));
                    file.sync_data()
                }
                Backing::Simulated(backend) => backend.sync_data().map_err(io::Error::from),
                Backing::Absent => Ok(()),
            };
            synced.map_err(io::Error::other)
        });
        self.syncing_bytes.store(0, Ordering::Relaxed);
        synced.inspect_err(|error| self.refuse_changes(error.clone()))
    }

    /// Returns the disk space of `range` to the file system by punching a hole. If the file system does not
    /// support holes, the space stays allocated until later chunks reuse it.
    pub fn discard(&self, range: &Range<u64>) {
        if let Backing::File(file) = &self.backing {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = self.change(|| Ok(fallocate(file, flags, range.start, range.end - range.start)?));
        }
    }

    /// Shortens the file to `end()`, the offset from which nothing is in use. No write runs between that call
    /// and the truncation, so the caller need not hold a lock, which could stay locked on a frozen disk.
    pub fn truncate(&self, end: impl Fn() -> u64) {
        if end() >= self.length_bytes() {
            return;
        }
        let unwritable = self.unwritable.write();
        let _running = self.begin();
        let bytes = end();
        if unwritable.is_some() || bytes >= self.length_bytes() {
            return;
        }
        let truncated = match &self.backing {
            Backing::File(file) => file.set_len(bytes),
            Backing::Simulated(backend) => backend.set_len(bytes).map_err(io::Error::from),
            Backing::Absent => return,
        };
        // Failure is harmless: it only affects the apparent size of the file.
        if truncated.is_ok() {
            *self.length.lock() = bytes;
        }
    }

    /// Waits for running changes and refuses later ones, so that the next owner of the store has the file to
    /// itself.
    pub(super) fn close(&self) {
        self.refuse_changes(StorageError::Closed { file: self.name.clone() });
    }

    fn refuse_changes(&self, error: StorageError) {
        self.unwritable.write().get_or_insert(error);
    }

    fn change(&self, change: impl FnOnce() -> io::Result<()>) -> Result<(), StorageError> {
        let unwritable = self.unwritable.read();
        unwritable.clone().map_or(Ok(()), Err)?;
        let _running = self.begin();
        change().map_err(|error| explain(&self.name, &error))
    }

    fn begin(&self) -> Running<'_> {
        let begun = Instant::now();
        self.running.lock().push(begun);
        Running(self, begun)
    }

    /// Waits while a simulated disk hangs. Call it before a change, which would block on a real disk.
    pub async fn pass_gate(&self) {
        if let Some(gate) = self.gate.as_ref().filter(|gate| gate.is_closed()) {
            let _running = self.begin();
            gate.pass().await;
        }
    }
}
