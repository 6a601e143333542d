//! Keeps blobs for a while that nothing refers to yet.

use support::limit::Limit;
use tokio::time::Instant;

use super::{Entry, GRACE, Index, Purpose, Staged};
use crate::checkpoint::{CheckpointId, Digest};

/// Limit on the total size of staged blobs. Above the limit the oldest are dropped, but never the blob of the
/// newest write to a slot.
const MAX_STAGED_BYTES: Limit<u64> = Limit::new("staged bytes", 64 * 1024 * 1024, 1);

impl Index {
    /// Keeps a blob until a checkpoint refers to it, its write is superseded, or it was unused for [`GRACE`].
    pub(in crate::blobs) fn stage(&mut self, digest: Digest, purpose: Purpose, now: Instant) {
        let is_settled = match purpose {
            Purpose::Write(id) => self.is_decided(id),
            Purpose::Provided | Purpose::Recovered => self.retained.contains_key(&digest),
        };
        if is_settled {
            return;
        }
        self.touch(digest, now);
        if !self.staged.iter().any(|staged| (staged.digest, staged.purpose) == (digest, purpose)) {
            let Some(bytes) = self.pin(digest).map(Entry::size) else { return };
            self.staged.push_back(Staged { digest, purpose, bytes, until: now + GRACE.get() });
            self.save(digest);
            self.evict(now);
        }
    }

    /// Marks a staged blob as used now, so that it is kept for another [`GRACE`].
    pub(in crate::blobs) fn touch(&mut self, digest: Digest, now: Instant) {
        self.staged
            .iter_mut()
            .filter(|staged| staged.digest == digest)
            .for_each(|staged| staged.until = now + GRACE.get());
    }

    pub(in crate::blobs) fn unstage(&mut self, digest: Digest, now: Instant) {
        self.unstage_where(now, |staged| staged.digest == digest);
    }

    /// Drops the blobs that are staged for the writes of a slot up to `id`.
    pub(in crate::blobs) fn unstage_up_to(&mut self, id: CheckpointId, now: Instant) {
        self.unstage_where(
            now,
            |staged| matches!(staged.purpose, Purpose::Write(write) if write.slot == id.slot && write <= id),
        );
    }

    pub(super) fn unstage_where(&mut self, now: Instant, ends: impl Fn(&Staged) -> bool) {
        while let Some(ended) = self.staged.iter().position(&ends).and_then(|at| self.staged.remove(at)) {
            self.unpin(ended.digest, now);
        }
    }

    /// Drops the incomplete blobs that are only staged, and the chunks of abandoned transfers.
    pub(in crate::blobs) fn drop_partial(&mut self, now: Instant) {
        let partial: Vec<Digest> =
            self.staged.iter().map(|staged| staged.digest).filter(|digest| !self.holds(*digest)).collect();
        self.unstage_where(now, |staged| partial.contains(&staged.digest));
        let (chunks, _) = self.leftovers.take().unzip();
        self.release_chunks(&chunks.unwrap_or_default());
    }

    /// Records that the backend has loaded its records, so that the other blobs on disk may expire.
    pub(in crate::blobs) fn loaded(&mut self) {
        self.is_loaded = true;
    }

    /// Drops expired entries, and staged blobs in excess of [`MAX_STAGED_BYTES`].
    pub(in crate::blobs) fn evict(&mut self, now: Instant) {
        let is_loaded = self.is_loaded;
        self.unstage_where(now, |staged| {
            staged.until <= now && (is_loaded || staged.purpose != Purpose::Recovered)
        });

        if let Some((chunks, _)) = self.leftovers.take_if(|(_, until)| *until <= now) {
            self.release_chunks(&chunks);
        }

        while self.staged.iter().map(|staged| staged.bytes).sum::<u64>() > MAX_STAGED_BYTES.get() {
            let has_successor = |at: &usize| {
                self.staged.iter().enumerate().any(|(later, other)| {
                    match (self.staged[*at].purpose, other.purpose) {
                        (Purpose::Write(id), Purpose::Write(other)) => {
                            id.slot == other.slot && (id, *at) < (other, later)
                        }
                        (Purpose::Provided, Purpose::Provided) => *at < later,
                        _ => false,
                    }
                })
            };

            let may_go = |at: &usize| self.staged[*at].purpose != Purpose::Recovered;
            let Some(oldest) = (0..self.staged.len())
                .filter(may_go)
                .find(has_successor)
                .and_then(|at| self.staged.remove(at))
            else {
                return;
            };
            self.unpin(oldest.digest, now);
        }
    }
}
