//! A sparse file in memory that knows which of its changes have been synced.

use std::collections::BTreeMap;
use std::ops::Range;
use std::{fmt, io};

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// A sector is written atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Clone)]
pub(super) enum Change {
    Write { offset: usize, bytes: Bytes },
    SetLen(usize),
}

#[derive(Clone, Default)]
pub(super) struct File {
    len: usize,
    /// What reads see, including unsynced writes, by offset. Extents do not overlap, and the gaps hold zeros.
    extents: BTreeMap<usize, Bytes>,
    /// One entry per change since the last sync, oldest first.
    undo: Vec<Undo>,
    /// The changes that the last power cut has reverted, newest first. Emptied by the next change.
    lost: Vec<Change>,
}

/// A change, the length of the file before it, the range that it overwrote or truncated, and what was there.
#[derive(Clone)]
struct Undo {
    change: Change,
    len: usize,
    range: Range<usize>,
    extents: Vec<(usize, Bytes)>,
}

impl File {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn content(&self) -> Vec<u8> {
        let mut content = vec![0; self.len];
        self.read(0, &mut content);
        content
    }

    pub(super) fn range(&self, offset: u64, len: usize) -> io::Result<Range<usize>> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let end = start.checked_add(len).filter(|end| *end <= self.len);
        Ok(start..end.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    pub(super) fn read(&self, offset: usize, out: &mut [u8]) {
        let mut end = offset + out.len();
        for (start, bytes) in self.extents.range(..end).rev() {
            let from = offset.max(*start);
            let to = end.min(start + bytes.len());
            if to <= offset {
                break;
            }
            out[to - offset..end - offset].fill(0);
            out[from - offset..to - offset].copy_from_slice(&bytes[from - start..to - start]);
            end = from;
        }
        out[..end - offset].fill(0);
    }

    /// Removes and returns the content of `range`.
    fn take(&mut self, range: Range<usize>) -> Vec<(usize, Bytes)> {
        for at in [range.start, range.end] {
            if let Some((start, bytes)) = self.extents.range_mut(..at).next_back()
                && start + bytes.len() > at
            {
                let tail = bytes.split_off(at - start);
                self.extents.insert(at, tail);
            }
        }
        self.extents.extract_if(range, |_, _| true).collect()
    }

    /// Makes a change that a power cut reverts. What it writes beyond the end of the file is dropped.
    pub(super) fn apply(&mut self, change: Change) {
        let len = self.len;
        let range = match &change {
            Change::Write { offset, bytes } => len.min(*offset)..len.min(offset + bytes.len()),
            Change::SetLen(new) => len.min(*new)..len,
        };
        let extents = self.take(range.clone());

        match &change {
            Change::Write { .. } if range.is_empty() => {}
            Change::Write { offset, bytes } => drop(self.extents.insert(*offset, bytes.slice(..range.len()))),
            Change::SetLen(new) => self.len = *new,
        }
        self.undo.push(Undo { change, len, range, extents });
        self.lost.clear();
    }

    pub(super) fn sync(&mut self) {
        self.undo.clear();
    }

    pub(super) fn flip_bit(&mut self, offset: usize) {
        let mut byte = [0];
        self.read(offset, &mut byte);
        self.take(offset..offset + 1);
        self.extents.insert(offset, vec![byte[0] ^ 1].into());
    }

    /// Reverts all unsynced changes.
    pub(super) fn roll_back(&mut self) {
        while let Some(Undo { change, len, range, extents }) = self.undo.pop() {
            self.take(range);
            self.extents.extend(extents);
            self.len = len;
            self.lost.push(change);
        }
    }

    /// See [`SimulatedDisk::after_power_loss`](super::SimulatedDisk::after_power_loss).
    pub(super) fn after_power_loss(&self, seed: u64) -> Self {
        #[derive(Clone, Copy)]
        enum Fate {
            Lost,
            Torn,
            Kept,
        }

        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut file = self.clone();
        file.roll_back();

        for change in std::mem::take(&mut file.lost).into_iter().rev() {
            let fate = match seed {
                0 => Fate::Lost,
                1 => Fate::Kept,
                _ => [Fate::Lost, Fate::Torn, Fate::Kept][rng.random_range(0..3)],
            };
            match (fate, change) {
                (Fate::Lost, _) => {}
                (Fate::Torn, Change::Write { offset, bytes }) => {
                    for start in (0..bytes.len()).step_by(SECTOR_BYTES).filter(|_| rng.random()) {
                        let sector = bytes.slice(start..bytes.len().min(start + SECTOR_BYTES));
                        file.apply(Change::Write { offset: offset + start, bytes: sector });
                    }
                }
                (_, change) => file.apply(change),
            }
        }
        file.sync();
        file
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("len", &self.len).field("unsynced", &self.undo.len()).finish()
    }
}
