//! Lets the database library, redb, open a file without changing it. This needs a wrapper because redb writes
//! whenever it opens a file: it marks the file as in use, and repairs it after a crash.

use std::io;

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

use super::medium::SharedBackend;

/// A copy-on-write view of a file: writes are kept in memory and seen by later reads, but never reach the
/// file.
#[derive(Debug)]
pub(super) struct Overlay {
    file: SharedBackend,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    length: u64,
    /// Number of bytes at the start of the underlying file that reads can still see. Truncation lowers it.
    visible: u64,
    /// The writes that are kept in memory, as offset and data, oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    pub(super) fn new(file: SharedBackend) -> io::Result<Self> {
        let length = file.len()?;
        Ok(Self { file, changes: Mutex::new(Changes { length, visible: length, writes: Vec::new() }) })
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock()
    }
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes();
        let end = offset.checked_add(out.len() as u64).filter(|end| *end <= changes.length);
        let end = end.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let (stored, beyond) = out.split_at_mut((changes.visible.clamp(offset, end) - offset) as usize);
        self.file.read(offset, stored)?;
        beyond.fill(0);
        for (at, bytes) in &changes.writes {
            let from = offset.max(*at);
            let to = end.min(at + bytes.len() as u64);
            if from < to {
                out[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&bytes[(from - at) as usize..(to - at) as usize]);
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let mut changes = self.changes();
        changes.length = length;
        changes.visible = changes.visible.min(length);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes().writes.push((offset, data.to_vec()));
        Ok(())
    }
}
