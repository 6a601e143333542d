//! The pins that last across restarts: holds, tags and promises.

use bytes::Bytes;
use storage::Storage;
use tokio::time::Instant;

use super::{HOLDS, Hold, Index, PROMISES, Purpose, TAGS, Tag};
use crate::blobs::promises::{Promise, Promises, Renewal};
use crate::checkpoint::{Digest, Slot};

impl Index {
    /// Adds or renews `hold`, whose blob must be complete.
    pub(in crate::blobs) fn hold(&mut self, hold: Hold, now: Instant) {
        let Hold { write, digest, .. } = hold;
        if self.holds.get(&hold.key()).is_none_or(|known| known.write < write) {
            if self.holds.insert(hold.key(), hold).is_none() {
                self.pin(digest);
                self.save(digest);
            }
            if self.on_disk {
                self.rows.put(HOLDS, Storage::encode(&hold.key()), Storage::encode(&hold));
            }
        }

        // The hold takes the place of whatever has kept the blob during its transfer.
        self.uploaded.take_if(|uploaded| *uploaded == digest);
        self.end_promises(now, |promises| promises.end_one(Promise { write, digest }));
        self.unstage_where(now, |staged| staged.digest == digest && staged.purpose == Purpose::Write(write));
    }

    /// Ends `hold`, unless a later write has renewed it.
    pub(in crate::blobs) fn release(&mut self, hold: Hold, now: Instant) {
        if self.holds.get(&hold.key()) != Some(&hold) {
            return;
        }
        self.holds.remove(&hold.key());
        if self.on_disk {
            self.rows.remove(HOLDS, Storage::encode(&hold.key()));
        }
        self.unstage_where(now, |staged| {
            staged.digest == hold.digest && staged.purpose == Purpose::Recovered
        });
        self.unpin(hold.digest, now);
    }

    pub(super) fn holds_of(&self, slot: Slot) -> impl Iterator<Item = &Hold> {
        self.holds.range((slot, Digest([0; 32]))..=(slot, Digest([u8::MAX; 32]))).map(|(_, hold)| hold)
    }

    /// Sets or removes the tag `name`. The blob of a new tag must be complete.
    pub(in crate::blobs) fn set_tag(&mut self, name: &str, tag: Option<Tag>, now: Instant) {
        if self.tags.get(name) == tag.as_ref() {
            return;
        }

        let replaced = self.tags.remove(name);
        if let Some(tag) = tag {
            self.pin(tag.digest);
            self.save(tag.digest);
            if self.on_disk {
                self.rows.put(TAGS, Storage::encode(&name), Storage::encode(&tag));
            }
            self.tags.insert(name.to_owned(), tag);
        } else if self.on_disk {
            self.rows.remove(TAGS, Storage::encode(&name));
        }

        // This comes last, so that the row on disk never refers to a removed blob.
        if let Some(replaced) = replaced {
            self.unpin(replaced.digest, now);
        }
    }

    /// Keeps a blob until its write is decided, also across restarts. Returns the promise's renewal if the
    /// promise is new.
    pub(in crate::blobs) fn promise(&mut self, promise: Promise) -> Option<Renewal> {
        let Promise { write, digest } = promise;
        if self.is_decided(write) || self.promises.has_ended(write.epoch) {
            return None;
        }
        let renewal = self.promises.insert(promise, self.blobs.get(&digest)?.size())?;
        self.pin(digest);
        self.save(digest);
        if self.on_disk {
            self.rows.put(PROMISES, Storage::encode(&promise), Bytes::new());
        }
        Some(renewal)
    }

    /// Releases the blobs of the promises that `end` removes.
    pub(in crate::blobs) fn end_promises(
        &mut self,
        now: Instant,
        end: impl FnOnce(&mut Promises) -> Vec<Promise>,
    ) {
        for promise in end(&mut self.promises) {
            if self.on_disk {
                self.rows.remove(PROMISES, Storage::encode(&promise));
            }
            self.unpin(promise.digest, now);
        }
    }

    /// Returns whether this node, as the leader, has given up a write without proposing it.
    pub(in crate::blobs) fn has_abandoned(&self, promise: Promise) -> bool {
        let Promise { write, .. } = promise;
        !self.promises.contains(promise) && !self.is_decided(write) && !self.promises.has_ended(write.epoch)
    }
}
