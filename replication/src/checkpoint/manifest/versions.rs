//! Finds the earlier version of a chunk in the previous checkpoint, so that the chunk can be sent as a
//! difference. This module does no I/O.
//!
//! Trainers put numbers into paths for two purposes: the step (`checkpoint-500/`, `epoch=3-step=400.ckpt`) and
//! the shard (`model-00001-of-00002.safetensors`, `__0_0.distcp`). A path alone does not say which is which,
//! but the previous checkpoint does: it has the same shard numbers, and lacks the new step.
//!
//! Only the sender decides, and tells the receiver its choice. A wrong choice costs traffic, but is harmless.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{Anchor, Chunk, FileEntry};

/// A path, split into its numbers and the text around them.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// The path with each number replaced by `0`.
    pattern: String,
    numbers: Vec<u64>,
}

impl Name {
    fn of(path: &str) -> Self {
        let mut name = Self::default();
        for character in path.chars() {
            match (character.to_digit(10), name.numbers.last_mut()) {
                (Some(digit), Some(number)) if name.pattern.ends_with('0') => {
                    *number = number.wrapping_mul(10).wrapping_add(digit.into());
                }
                (Some(digit), _) => {
                    name.pattern.push('0');
                    name.numbers.push(digit.into());
                }
                (None, _) => name.pattern.push(character),
            }
        }
        name
    }
}

/// The chunks of a blob, by the file in which each starts and its position in that file.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The files in which a chunk starts, each with the index of its first chunk. Sorted by name.
    files: Vec<(Name, u32)>,
    /// The positions in `files`, in the order of the blob.
    in_order: Vec<usize>,
    /// The index of each chunk, by the first chunk of its file and its anchor.
    chunks: BTreeMap<(u32, Anchor), u32>,
}

impl Versions {
    /// Indexes the `chunks` of a blob. `files` is empty if the blob is a single file.
    pub(super) fn new(files: &[FileEntry], chunks: &[Chunk]) -> Self {
        let mut versions = Self::default();
        let mut files = files.iter();
        let mut offset = 0;
        let mut file_end = 0;
        let mut first = 0;
        for (chunk, index) in chunks.iter().zip(0..) {
            while file_end <= offset {
                let (path, bytes) = files.next().map_or(("", u64::MAX), |file| (&file.path, file.bytes));
                file_end = bytes.saturating_add(file_end);
                if file_end > offset {
                    versions.files.push((Name::of(path), index));
                    first = index;
                }
            }
            versions.chunks.insert((first, chunk.anchor), index);
            offset += u64::from(chunk.bytes);
        }
        versions.files.sort_unstable();
        versions.in_order = (0..versions.files.len()).collect();
        versions.in_order.sort_unstable_by_key(|at| versions.files[*at].1);
        versions
    }

    /// Returns the index of the chunk of this blob that corresponds to the chunk `index` of the blob `later`,
    /// which has this `anchor`.
    pub(super) fn find(&self, later: &Self, index: u32, anchor: Anchor) -> Option<u32> {
        let after = later.in_order.partition_point(|at| later.files[*at].1 <= index);
        let (name, _) = &later.files[later.in_order[after.checked_sub(1)?]];
        self.chunks.get(&(self.earlier_file(name)?, anchor)).copied()
    }

    /// Returns the first chunk of the file whose path differs from `name` only in its numbers. From left to
    /// right, prefers the same number (a shard), and otherwise takes the highest (the newest step).
    fn earlier_file(&self, name: &Name) -> Option<u32> {
        let mut files = equal_range(&self.files, |(other, _)| other.pattern.cmp(&name.pattern));
        for (at, number) in name.numbers.iter().enumerate() {
            let with = |number: &u64| equal_range(files, |(other, _)| other.numbers[at].cmp(number));
            files = match with(number) {
                [] => with(&files.last()?.0.numbers[at]),
                same => same,
            };
        }
        files.last().map(|(_, first)| *first)
    }
}

/// Returns the part of the sorted `items` for which `compare` returns `Equal`.
fn equal_range<T>(items: &[T], compare: impl Fn(&T) -> Ordering) -> &[T] {
    &items[items.partition_point(|item| compare(item).is_lt())
        ..items.partition_point(|item| compare(item).is_le())]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Indexes a folder in which each file is one chunk.
    fn folder(paths: &[&str]) -> Versions {
        let file = |path: &&str| FileEntry { path: (*path).into(), bytes: 1, ..FileEntry::default() };
        Versions::new(&Vec::from_iter(paths.iter().map(file)), &vec![Chunk::of(b"x", [0; 4]); paths.len()])
    }

    #[test]
    fn a_file_is_paired_with_the_same_shard_of_the_newest_step() {
        let before = [
            "checkpoint-900/model-00001-of-00002.safetensors",
            "checkpoint-1000/model-00002-of-00002.safetensors",
            "checkpoint-1000/model-00001-of-00002.safetensors",
            "step_000001/__0_0.distcp",
            "step_000001/__2_0.distcp",
            "step_000001/__0_1.distcp",
            "epoch=2-step=300.ckpt",
            "epoch=1-step=200.ckpt",
            "rank0/9.pt",
            "rank1/9.pt",
            "last.ckpt",
        ];
        for (path, earlier) in [
            ("checkpoint-1100/model-00001-of-00002.safetensors", Some(2)),
            ("checkpoint-1100/model-00002-of-00002.safetensors", Some(1)),
            ("checkpoint-900/model-00001-of-00002.safetensors", Some(0)),
            ("step_000002/__0_0.distcp", Some(3)),
            ("step_000002/__2_0.distcp", Some(4)),
            ("step_000002/__0_1.distcp", Some(5)),
            ("epoch=3-step=400.ckpt", Some(6)),
            ("rank0/10.pt", Some(8)),
            ("last.ckpt", Some(10)),
            ("checkpoint-1100/optimizer.pt", None),
        ] {
            assert_eq!(folder(&before).find(&folder(&["z", path, "a"]), 1, [0; 4]), earlier, "{path}");
        }
    }
}
