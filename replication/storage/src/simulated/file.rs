//! A sparse file in memory that knows which of its changes have been synced.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::{fmt, io};

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// A sector is written atomically.
const SECTOR_BYTES: usize = 512;
const PAGE_BYTES: usize = 4096;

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
    /// What the device has, if a failed sync has left changes only in the cache.
    device: Option<Box<File>>,
    /// The offsets of bytes that cannot be read until they are written again.
    pub(super) unreadable: BTreeSet<usize>,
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
        self.unreadable.retain(|offset| !range.contains(offset));

        match &change {
            Change::Write { .. } if range.is_empty() => {}
            Change::Write { offset, bytes } => drop(self.extents.insert(*offset, bytes.slice(..range.len()))),
            Change::SetLen(new) => self.len = *new,
        }
        self.undo.push(Undo { change, len, range, extents });
        self.lost.clear();
    }

    /// Returns the size of the pages that the next sync writes.
    pub(super) fn dirty_bytes(&self) -> u64 {
        let writes = self.undo.iter().filter(|undo| matches!(undo.change, Change::Write { .. }));
        let pages =
            writes.flat_map(|write| write.range.start / PAGE_BYTES..write.range.end.div_ceil(PAGE_BYTES));
        (BTreeSet::from_iter(pages).len() * PAGE_BYTES) as u64
    }

    pub(super) fn sync(&mut self) {
        let synced = std::mem::take(&mut self.undo);
        if let Some(device) = &mut self.device {
            synced.into_iter().for_each(|undo| device.apply(undo.change));
            device.sync();
        }
    }

    /// Fails a sync as Linux does: reads keep seeing the unsynced writes, but no later sync stores them.
    pub(super) fn fail_sync(&mut self) {
        let mut device = self.clone();
        device.roll_back();
        device.apply(Change::SetLen(self.len));
        device.sync();
        self.device = Some(Box::new(device));
        self.undo.clear();
    }

    pub(super) fn flip_bit(&mut self, offset: usize) {
        let mut byte = [0];
        self.read(offset, &mut byte);
        self.take(offset..offset + 1);
        self.extents.insert(offset, vec![byte[0] ^ 1].into());
        if let Some(device) = self.device.as_mut().filter(|device| offset < device.len) {
            device.flip_bit(offset);
        }
    }

    /// Reverts all unsynced changes.
    pub(super) fn roll_back(&mut self) {
        while let Some(Undo { change, len, range, extents }) = self.undo.pop() {
            self.take(range);
            self.extents.extend(extents);
            self.len = len;
            self.lost.push(change);
        }
        if let Some(device) = self.device.take() {
            self.extents = device.extents;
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
