//! Tags: names under which the application keeps blobs on this node, also across restarts. They are not replicated.

use storage::StorageError;

use super::index::Tag;
use super::{Blobs, PinnedBlob};

/// A blob that is kept by a [tag](Blobs::tag).
#[derive(Debug, Clone)]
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
        let tag = Tag { digest: blob.digest(), metadata };
        self.update(|index, now| index.set_tag(name, Some(tag), now));
        Ok(())
    }

    /// Removes the tag `name`, if it exists.
    pub fn untag(&self, name: &str) {
        self.update(|index, now| index.set_tag(name, None, now));
    }

    pub(crate) fn untag_all(&self) {
        self.tags().iter().for_each(|tagged| self.untag(&tagged.name));
    }

    /// Returns all tags. A store that was refilled from its peers has none from before.
    #[must_use]
    pub fn tags(&self) -> Vec<Tagged> {
        let tags = self.index().tags.clone();
        let pin = |(name, Tag { digest, metadata })| Some(Tagged { name, blob: self.get(digest)?, metadata });
        tags.into_iter().filter_map(pin).collect()
    }
}
