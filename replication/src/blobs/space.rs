//! Tracks the free space in the chunk file, and chooses where each new chunk is written. This module does no
//! I/O.
//!
//! Ranges consist of whole pages, so a torn write cannot damage a neighbouring chunk, and a freed range can
//! be returned to the file system. Chunks never move, so the file needs no compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const PAGE_BYTES: u64 = 4096;

/// Returns the range of the file that a chunk of size `bytes` occupies at `offset`, rounded up to whole
/// pages.
pub(super) fn extent(offset: u64, bytes: u64) -> Range<u64> {
    offset..offset + bytes.next_multiple_of(PAGE_BYTES)
}

/// The free ranges of the file. Adjacent ones are merged.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The offset from which the rest of the file is free.
    end: u64,
    /// The length of each free range, by its offset.
    by_offset: BTreeMap<u64, u64>,
    /// The same free ranges as `(length, offset)`, to find the smallest range that fits.
    by_length: BTreeSet<(u64, u64)>,
}

impl Space {
    /// Creates the allocator for a file of `length` bytes without free ranges.
    pub(super) fn taken(length: u64) -> Self {
        Self { end: extent(0, length).end, ..Self::default() }
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn taken_bytes(&self) -> u64 {
        self.end - self.by_offset.values().sum::<u64>()
    }

    /// Takes the smallest free range that fits `bytes`, and returns its offset.
    pub(super) fn allocate(&mut self, bytes: u64) -> u64 {
        let needed = extent(0, bytes).end;
        let Some((length, offset)) = self.by_length.range((needed, 0)..).next().copied() else {
            self.end += needed;
            return self.end - needed;
        };
        self.remove(offset);
        if length > needed {
            self.insert(offset + needed..offset + length);
        }
        offset
    }

    pub(super) fn free(&mut self, mut range: Range<u64>) {
        let before = self.by_offset.range(..range.start).next_back();
        if let Some((&offset, _)) = before.filter(|(offset, length)| *offset + *length == range.start) {
            self.remove(offset);
            range.start = offset;
        }
        range.end += self.remove(range.end);
        if range.end == self.end {
            self.end = range.start;
        } else {
            self.insert(range);
        }
    }

    fn insert(&mut self, range: Range<u64>) {
        self.by_offset.insert(range.start, range.end - range.start);
        self.by_length.insert((range.end - range.start, range.start));
    }

    /// Removes the free range at `offset` and returns its length; 0 if there is none.
    fn remove(&mut self, offset: u64) -> u64 {
        let length = self.by_offset.remove(&offset).unwrap_or(0);
        self.by_length.remove(&(length, offset));
        length
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_never_overlap_and_all_space_is_reclaimed(
            steps in prop::collection::vec((1_u64..40_000, any::<Option<prop::sample::Index>>()), 0..200),
        ) {
            let mut space = Space::default();
            let mut used = Vec::<Range<u64>>::new();
            for (bytes, freed) in steps {
                let new = extent(space.allocate(bytes), bytes);
                prop_assert!(new.start.is_multiple_of(PAGE_BYTES) && new.end <= space.end());
                prop_assert!(used.iter().all(|old| old.end <= new.start || new.end <= old.start));
                used.push(new);
                if let Some(freed) = freed {
                    space.free(used.swap_remove(freed.index(used.len())));
                }
            }
            used.into_iter().for_each(|range| space.free(range));
            prop_assert_eq!((space.end(), space.by_length.len()), (0, 0));
        }
    }
}
