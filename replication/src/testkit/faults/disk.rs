//! A disk in memory that survives the crash of its node.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::StorageBackend;

use crate::blobs::storage::Device;

/// An in-memory disk that holds a node's two storage files. Clones share the same files.
#[derive(Debug, Clone, Default)]
pub struct Disk([File; 2]);

impl Disk {
    /// Returns an independent disk with the current content of this one.
    pub(crate) fn image(&self) -> Self {
        Self(self.0.each_ref().map(|file| File(Arc::new(Mutex::new(file.content().clone())))))
    }
}

impl Device for Disk {
    fn files(self) -> [Box<dyn StorageBackend>; 2] {
        self.0.map(|file| Box::new(file) as _)
    }
}

#[derive(Debug, Clone, Default)]
struct File(Arc<Mutex<Vec<u8>>>);

impl File {
    fn content(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let content = self.content();
        let begin = offset as usize;
        let bytes = content.get(begin..begin.saturating_add(out.len()));
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.content().resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut content = self.content();
        let begin = offset as usize;
        let bytes = content.get_mut(begin..begin.saturating_add(data.len()));
        bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?.copy_from_slice(data);
        Ok(())
    }
}
