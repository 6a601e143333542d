//! What a database is stored in: a file that preallocates disk space when it grows, or a simulated disk for
//! tests.
//!
//! A sparse file would hit a full disk in the middle of a write. With preallocation, a full disk is detected
//! when the file grows, before anything is written, and free pages inside the file can always be written.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::sync::Arc;

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;

use super::mirror::{Mirror, Prefer};

/// Drops `file` from the kernel's cache, so that the next reads show what the device has.
pub(super) fn uncache(file: &File) {
    // This is only advice, so reads work without it.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// The file or simulated disk under a database. Clones share it, so that the database can be closed and
/// reopened after the disk was full.
#[derive(Debug, Clone)]
pub(super) struct SharedBackend {
    backend: Arc<dyn StorageBackend>,
    /// The lowest layer under `backend`, which has the locks.
    base: Arc<dyn StorageBackend>,
    /// A second handle to the file, unless that is simulated or only inspected.
    file: Option<Arc<File>>,
    /// `backend` with its concrete type, if the file has two copies of each page.
    pub(super) mirror: Option<Arc<Mirror>>,
    /// The offset in the file at which this view of it starts.
    start: u64,
}

impl SharedBackend {
    pub(super) fn of_file(file: File) -> io::Result<Self> {
        let space = Arc::new(file.try_clone()?);
        Ok(Self { file: Some(space), ..Self::of(Box::new(FileBackend::new(file))) })
    }

    pub(super) fn of(backend: Box<dyn StorageBackend>) -> Self {
        let base: Arc<dyn StorageBackend> = backend.into();
        Self { backend: base.clone(), base, file: None, mirror: None, start: 0 }
    }

    /// Returns a view that is read and written only through `layer`.
    pub(super) fn through(self, layer: impl StorageBackend) -> Self {
        Self { backend: Arc::new(layer), file: None, ..self }
    }

    /// Returns a view that stores each page twice.
    pub(super) fn mirrored(self, prefer: Prefer) -> Self {
        let mirror = Arc::new(Mirror::new(self.clone(), prefer));
        Self { backend: mirror.clone(), mirror: Some(mirror), ..self }
    }

    pub(super) fn uncache(&self) {
        self.file.iter().for_each(|file| uncache(file));
    }

    /// Returns a view of the file without its first `bytes`.
    pub(super) fn after(&self, bytes: u64) -> Self {
        Self { start: bytes, ..self.clone() }
    }
}

impl StorageBackend for SharedBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.backend.len()?.saturating_sub(self.start))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset.saturating_add(self.start), out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let len = len.saturating_add(self.start);
        let before = self.backend.len()?;
        let Some(file) = self.file.as_ref().filter(|_| self.mirror.is_none() && len > before) else {
            return self.backend.set_len(len);
        };
        match fallocate(file, FallocateFlags::empty(), 0, len) {
            // The file system does not support allocation.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.backend.set_len(len),
            // A failed allocation may have extended the file by a part of the range.
            Err(error) => self.backend.set_len(before).and(Err(io::Error::from(error).into())),
            Ok(()) => Ok(()),
        }
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        // After a failed sync, earlier writes may be lost. So hide the "disk full" error kind: the writer
        // would treat it as temporary and retry, but this error must be permanent.
        self.backend.sync_data().map_err(io::Error::from).map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => io::Error::other(error).into(),
            _ => error.into(),
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.backend.write(offset.saturating_add(self.start), data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.base.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.base.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.base.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.base.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.base.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.base.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.base.query_lock_range(start, end)
    }
}
