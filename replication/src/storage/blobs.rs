//! Bytes by digest on disk, with reference counts. A row without references is removed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{Batch, Storage, StorageError};
use crate::checkpoint::{Blob, Digest};

const BLOBS: &str = "blobs";

/// The table of blobs, with the number of references to each. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct BlobTable {
    storage: Storage,
    references: Arc<Mutex<BTreeMap<Digest, u32>>>,
}

impl BlobTable {
    /// Loads all blobs and verifies them against their digests. They have no references yet.
    pub(crate) fn open(storage: Storage) -> Result<(Self, BTreeMap<Digest, Bytes>), StorageError> {
        let mut found = BTreeMap::new();
        for (key, bytes) in storage.load(BLOBS)? {
            let digest: Digest = storage.decode(&key)?;
            if Blob::verified(digest, bytes.clone()).is_none() {
                return Err(storage.damaged(format!("bytes do not match digest {digest}")));
            }
            found.insert(digest, bytes);
        }
        let references = found.keys().map(|digest| (*digest, 0)).collect();
        Ok((Self { storage, references: Arc::new(Mutex::new(references)) }, found))
    }

    /// Reads the bytes of `digest` from disk, without verifying them.
    pub(crate) async fn read(storage: &Storage, digest: Digest) -> Result<Option<Bytes>, StorageError> {
        storage.writer().read(BLOBS, Storage::encode(&digest)).await
    }

    /// Writes bytes without a reference.
    pub(crate) fn write(storage: &Storage, digest: Digest, bytes: Bytes) {
        let mut batch = Batch::default();
        batch.put(BLOBS, Storage::encode(&digest), bytes);
        storage.write(batch);
    }

    fn references(&self) -> MutexGuard<'_, BTreeMap<Digest, u32>> {
        self.references.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Adds a reference. The first one writes the bytes.
    pub(crate) fn keep(&self, digest: Digest, bytes: &Bytes) {
        let mut references = self.references();
        *references.entry(digest).or_insert_with(|| {
            Self::write(&self.storage, digest, bytes.clone());
            0
        }) += 1;
    }

    /// Drops a reference. The last one removes the bytes.
    pub(crate) fn release(&self, digest: Digest) {
        let mut references = self.references();
        if let Some(count) = references.get_mut(&digest) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                references.remove(&digest);
                self.remove([digest]);
            }
        }
    }

    /// Removes all blobs without references.
    pub(crate) fn sweep(&self) {
        let mut references = self.references();
        let orphans: Vec<Digest> =
            references.iter().filter(|(_, count)| **count == 0).map(|(digest, _)| *digest).collect();
        references.retain(|_, count| *count > 0);
        self.remove(orphans);
    }

    fn remove(&self, digests: impl IntoIterator<Item = Digest>) {
        let mut batch = Batch::default();
        for digest in digests {
            batch.remove(BLOBS, Storage::encode(&digest));
        }
        self.storage.write(batch);
    }
}
