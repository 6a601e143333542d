//! Tags: names under which the application keeps blobs on this node, also across restarts. They are not replicated.

use super::index::Tag;
use super::storage::{Storage, StorageError};
use super::{Blobs, PinnedBlob};

/// A blob that is kept by a [tag](Blobs::tag).
#[derive(Debug)]
pub struct Tagged {
    /// The name of the tag.
    pub name: String,
    /// The blob.
    pub blob: PinnedBlob,
    /// What the application has stored with the tag.
    pub metadata: String,
}

impl Blobs {
    /// Keeps `blob` and `metadata` until the tag `name` is replaced or removed. The tag is durable after the next
    /// [`flush`](Self::flush).
    ///
    /// # Errors
    /// The disk is full, or has failed.
    pub fn tag(&self, name: &str, blob: &PinnedBlob, metadata: String) -> Result<(), StorageError> {
        self.require_space(blob.size())?;
        let tag = Tag { digest: blob.digest(), metadata, incarnation: self.incarnation()? };
        self.update(|index, now| index.set_tag(name, Some(tag), now));
        Ok(())
    }

    /// Removes the tag `name`, if it exists.
    pub fn untag(&self, name: &str) {
        self.update(|index, now| index.set_tag(name, None, now));
    }

    /// Returns all tags. Those from before a refill are removed instead, because a disk that was restored from a
    /// backup brings back tags that the application has since removed.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn tags(&self) -> Result<Vec<Tagged>, StorageError> {
        let tags = self.index().tags.clone();
        let mut current = Vec::new();
        for (name, Tag { digest, metadata, incarnation }) in tags {
            match self.get(digest) {
                Some(blob) if incarnation == self.incarnation()? => {
                    current.push(Tagged { name, blob, metadata })
                }
                _ => self.untag(&name),
            }
        }
        Ok(current)
    }

    fn incarnation(&self) -> Result<u32, StorageError> {
        self.0.storage.as_ref().map_or(Ok(0), Storage::incarnation)
    }
}
