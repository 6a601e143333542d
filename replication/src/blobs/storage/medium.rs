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
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// The file or simulated disk under a database. Clones share it, so that the database can be closed and
/// reopened after the disk was full.
#[derive(Debug, Clone)]
pub(super) struct SharedBackend {
    backend: Arc<dyn StorageBackend>,
    /// A second handle to the backend's file, used to preallocate disk space. `None` for other backends.
    file: Option<Arc<File>>,
    /// The offset in the file at which this view of it starts.
    start: u64,
}

impl SharedBackend {
    pub(super) fn of_file(file: File) -> Result<Self, DatabaseError> {
        let space = Arc::new(file.try_clone().map_err(redb::StorageError::from)?);
        Ok(Self { backend: Arc::new(FileBackend::new(file)?), file: Some(space), start: 0 })
    }

    pub(super) fn of(backend: Box<dyn StorageBackend>) -> Self {
        Self { backend: backend.into(), file: None, start: 0 }
    }

    /// Returns a view of the file without its first `bytes`.
    pub(super) fn after(&self, bytes: u64) -> Self {
        Self { start: bytes, ..self.clone() }
    }
}

impl StorageBackend for SharedBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.backend.len()?.saturating_sub(self.start))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.backend.read(offset.saturating_add(self.start), out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let len = len.saturating_add(self.start);
        let Some(file) = self.file.as_ref().filter(|_| self.backend.len().is_ok_and(|now| len > now)) else {
            return self.backend.set_len(len);
        };
        match fallocate(file, FallocateFlags::empty(), 0, len) {
            // The file system does not support allocation.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.backend.set_len(len),
            taken => Ok(taken?),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        // After a failed sync, earlier writes may be lost. So hide the "disk full" error kind: the writer
        // would treat it as temporary and retry, but this error must be permanent.
        self.backend.sync_data().map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => io::Error::other(error),
            _ => error,
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.backend.write(offset.saturating_add(self.start), data)
    }

    fn close(&self) -> io::Result<()> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}
