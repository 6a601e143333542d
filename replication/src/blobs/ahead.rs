//! The chunks that a peer has sent ahead of their manifest, because their upload is still running. This module
//! does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::checkpoint::{Chunk, Digest};
use crate::support::limit::Limit;

/// How long a chunk waits for a manifest that lists it. After that, its upload counts as abandoned.
const LIFETIME: Limit<Duration> = Limit::new("lifetime of chunks sent ahead", 60_000, 1000);

/// Limit on the total size of the waiting chunks. Further ones are refused.
const MAX_BYTES: Limit<u64> = Limit::new("bytes sent ahead", 1024 * 1024 * 1024, 1024 * 1024);

#[derive(Debug)]
struct Waiting {
    chunk: Chunk,
    until: Instant,
}

/// The index holds one reference to each chunk in this set.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    waiting: BTreeMap<Digest, Waiting>,
    bytes: u64,
}

impl Ahead {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn has_room(&self, chunk: &Chunk) -> bool {
        self.bytes + u64::from(chunk.bytes) <= MAX_BYTES.get()
    }

    /// Adds `chunk`, or renews it. Returns whether it is new.
    pub(super) fn insert(&mut self, chunk: Chunk, now: Instant) -> bool {
        let is_new =
            self.waiting.insert(chunk.digest, Waiting { chunk, until: now + LIFETIME.get() }).is_none();
        self.bytes += if is_new { chunk.bytes.into() } else { 0 };
        is_new
    }

    /// Returns whether `chunk` was in the set.
    pub(super) fn remove(&mut self, chunk: &Chunk) -> bool {
        let removed = self.waiting.remove(&chunk.digest);
        removed.inspect(|removed| self.bytes -= u64::from(removed.chunk.bytes)).is_some()
    }

    /// Removes and returns the chunks whose expiry time satisfies `ends`.
    pub(super) fn remove_where(&mut self, ends: impl Fn(Instant) -> bool) -> Vec<Chunk> {
        let ended = self.waiting.values().filter(|waiting| ends(waiting.until));
        let mut ended: Vec<Chunk> = ended.map(|waiting| waiting.chunk).collect();
        ended.retain(|chunk| self.remove(chunk));
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_set_is_bounded_until_its_chunks_expire() {
        let mut ahead = Ahead::default();
        let now = Instant::now();
        let half = |seed| Chunk { bytes: MAX_BYTES.get() as u32 / 2, ..Chunk::of(&[seed], [0; 4]) };
        assert!(ahead.insert(half(1), now) && !ahead.insert(half(1), now) && ahead.has_room(&half(2)));
        assert!(ahead.insert(half(2), now + Duration::from_secs(1)) && !ahead.has_room(&half(3)));
        assert_eq!(ahead.remove_where(|until| until <= now + LIFETIME.get()), [half(1)]);
        assert!(ahead.has_room(&half(3)));
    }
}
