//! An in-memory disk for simulations, with power cuts and [faults](DiskFault).
//!
//! A power cut loses every write since the last sync. Torn and reordered writes are not modelled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::{fmt, io};

use bytes::Bytes;
use redb::StorageBackend;
use rustix::io::Errno;

use super::{Device, Storage, StorageError};
use crate::checkpoint::pool;
use crate::support::changes::Changes;

/// The position of the chunk file among the [files of a device](Device::files).
const CHUNK_FILE: usize = 1;

const PAGE_BYTES: u64 = 4096;

/// A fault of a [`SimulatedDisk`]. It lasts until it is repaired, also across power cuts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// Every read, write and sync fails, as on a file system that has shut down.
    Failed,
    /// Every write and sync fails.
    ReadOnly,
    /// Writes and flushes stay pending, as on a frozen file system. Reads work.
    Hung,
    /// Like [`Hung`](Self::Hung), but the device keeps completing earlier writes, as an SD card does during a
    /// long sync.
    Busy,
}

/// An in-memory disk that outlives the node that uses it. Clones share the disk.
#[derive(Debug, Clone, Default)]
pub struct SimulatedDisk(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when pending writes may continue.
    changes: Changes,
}

impl SimulatedDisk {
    /// Opens the storage on this disk, or creates it if the disk is empty. The disk is not locked: close the
    /// previous storage or [cut the power](Self::cut_power) first.
    ///
    /// # Errors
    /// See [`Storage::open`].
    pub fn open(&self) -> Result<Storage, StorageError> {
        let storage = Storage::behind_gate(self.clone(), self.gate())?;
        let writer = Arc::downgrade(&storage.0.0);
        self.state().writer = Some(writer);
        Ok(storage)
    }

    /// Sets the disk's fault, or repairs it with `None`. Writes that were pending on a hung disk continue.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.state().fault = fault;
        self.resume();
    }

    /// Returns the disk's current fault.
    #[must_use]
    pub fn fault(&self) -> Option<DiskFault> {
        self.state().fault
    }

    /// Returns how many bytes were written so far, with each write rounded up to pages of 4 KiB.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.state().written_bytes
    }

    /// Flips a bit wherever the chunk file contains `bytes`, as a worn-out card might.
    pub fn damage(&self, bytes: &[u8]) {
        let file = &mut self.state().files[CHUNK_FILE];
        let mut content = vec![0; file.len];
        file.read(0, &mut content);
        for at in memchr::memmem::find_iter(&content, bytes) {
            file.take(at..at + 1);
            file.extents.insert(at, vec![content[at] ^ 1].into());
        }
    }

    /// Makes reads of the chunk file fail, or work again.
    pub fn fail_chunk_reads(&self, fail: bool) {
        self.state().fails_chunk_reads = fail;
    }

    /// Makes the disk appear full when the chunk file would grow beyond `bytes`. `None` removes the limit.
    pub fn limit_chunk_file(&self, bytes: Option<u64>) {
        self.state().max_chunk_file_bytes = bytes;
    }

    pub(crate) fn gate(&self) -> Gate {
        Gate { disk: self.clone(), power_cuts: self.state().power_cuts }
    }

    fn resume(&self) {
        self.0.changes.notify();
        let writer = self.state().writer.as_ref().and_then(Weak::upgrade);
        writer.inspect(|writer| writer.resume());
    }

    /// Discards all unsynced writes. Storages opened before this call can no longer access the disk, so
    /// closing a crashed node writes nothing.
    pub fn cut_power(&self) {
        self.state().cut_power();
        self.resume();
    }

    /// Makes the next sync fail and [cut the power](Self::cut_power). An earlier power cut or wipe cancels
    /// this.
    pub fn cut_power_before_next_sync(&self) {
        self.state().fail_next_sync = true;
    }

    /// [Cuts the power](Self::cut_power) and erases the disk.
    pub fn wipe(&self) {
        self.cut_power();
        self.state().files = Default::default();
    }

    /// Returns an independent disk with a copy of the synced content, and without a fault.
    #[must_use]
    pub fn image(&self) -> Self {
        let mut copy = State { fault: None, writer: None, ..self.state().clone() };
        copy.cut_power();
        Self(Arc::new(Shared { state: Mutex::new(copy), changes: Changes::default() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A writer that must be told when the [`Gate`] may have opened.
pub(super) trait Resume: fmt::Debug + Send + Sync {
    fn resume(&self);
}

/// Holds back the writes to a hung disk. A simulation has only one thread, so a write cannot block. Instead,
/// it waits at the gate before it starts.
#[derive(Debug, Clone)]
pub(crate) struct Gate {
    disk: SimulatedDisk,
    power_cuts: u64,
}

impl Gate {
    /// After a power cut the gate is open, so that the pending writes of the crashed node fail.
    pub(super) fn is_closed(&self) -> bool {
        let state = self.disk.state();
        matches!(state.fault, Some(DiskFault::Hung | DiskFault::Busy)) && state.power_cuts == self.power_cuts
    }

    pub(super) async fn probe(&self, bytes: usize) -> io::Result<()> {
        self.pass().await;
        let handle = Handle { disk: self.disk.clone(), file: 0, power_cuts: self.power_cuts };
        handle.writable()?.written_bytes += bytes as u64;
        Ok(())
    }

    pub(super) fn device_writes(&self) -> u64 {
        let mut state = self.disk.state();
        state.device_writes += u64::from(state.fault != Some(DiskFault::Hung));
        state.device_writes
    }

    pub(crate) async fn pass(&self) {
        self.disk.0.changes.until(|| (!self.is_closed()).then_some(())).await;
    }
}

impl Device for SimulatedDisk {
    fn files(self) -> [Box<dyn StorageBackend>; 2] {
        let power_cuts = self.state().power_cuts;
        [0, 1].map(|file| Box::new(Handle { disk: self.clone(), file, power_cuts }) as _)
    }
}

#[derive(Debug, Clone, Default)]
struct State {
    files: [File; 2],
    power_cuts: u64,
    fail_next_sync: bool,
    fault: Option<DiskFault>,
    device_writes: u64,
    written_bytes: u64,
    max_chunk_file_bytes: Option<u64>,
    fails_chunk_reads: bool,
    /// The writer of the storage that was opened last.
    writer: Option<Weak<dyn Resume>>,
}

/// A sparse file.
#[derive(Clone, Default)]
struct File {
    len: usize,
    /// What reads see, including unsynced writes, by offset. Extents do not overlap, and the gaps hold zeros.
    extents: BTreeMap<usize, Bytes>,
    /// The undo log with which a power cut reverts unsynced changes: one entry per change since the last
    /// sync, oldest first.
    undo: Vec<Undo>,
}

/// The length of the file before a change, the range that it overwrote or truncated, and what was there.
#[derive(Clone)]
struct Undo {
    len: usize,
    range: Range<usize>,
    extents: Vec<(usize, Bytes)>,
}

impl File {
    fn range(&self, offset: u64, len: usize) -> io::Result<Range<usize>> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let end = start.checked_add(len).filter(|end| *end <= self.len);
        Ok(start..end.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    fn read(&self, offset: usize, out: &mut [u8]) {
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

    /// Zeroes `range`, in a way that a power cut undoes.
    fn clear(&mut self, range: Range<usize>) {
        let extents = self.take(range.clone());
        self.undo.push(Undo { len: self.len, range, extents });
    }

    fn roll_back(&mut self) {
        while let Some(Undo { len, range, extents }) = self.undo.pop() {
            self.take(range);
            self.extents.extend(extents);
            self.len = len;
        }
    }
}

impl State {
    fn cut_power(&mut self) {
        self.files.iter_mut().for_each(File::roll_back);
        self.power_cuts += 1;
        self.fail_next_sync = false;
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("len", &self.len).field("unsynced", &self.undo.len()).finish()
    }
}

/// An open file, valid until the next power cut.
#[derive(Debug)]
struct Handle {
    disk: SimulatedDisk,
    file: usize,
    power_cuts: u64,
}

impl Handle {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        match state.fault {
            _ if state.power_cuts != self.power_cuts => Err(no_power()),
            Some(DiskFault::Failed) => Err(Errno::IO.into()),
            _ => Ok(state),
        }
    }

    fn writable(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state()?;
        if state.fault == Some(DiskFault::ReadOnly) { Err(Errno::ROFS.into()) } else { Ok(state) }
    }
}

fn no_power() -> io::Error {
    io::Error::other("the simulated disk lost power")
}

impl StorageBackend for Handle {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.files[self.file].len as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.file == CHUNK_FILE && self.state()?.fails_chunk_reads {
            return Err(Errno::IO.into());
        }
        let file = &self.state()?.files[self.file];
        file.read(file.range(offset, out.len())?.start, out);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if self.file == CHUNK_FILE && self.state()?.max_chunk_file_bytes.is_some_and(|most| len > most) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = &mut self.writable()?.files[self.file];
        let old = file.len;
        let new = usize::try_from(len).map_err(io::Error::other)?;
        file.clear(new.min(old)..old);
        file.len = new;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.writable()?;
        if state.fail_next_sync {
            state.cut_power();
            return Err(no_power());
        }
        state.files[self.file].undo.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.writable()?;
        state.written_bytes += (data.len() as u64).next_multiple_of(PAGE_BYTES);
        let file = &mut state.files[self.file];
        let range = file.range(offset, data.len())?;
        file.clear(range.clone());
        if !data.is_empty() {
            let shared = (self.file == CHUNK_FILE).then(|| pool::window(data)).flatten();
            file.extents.insert(range.start, shared.unwrap_or_else(|| Bytes::copy_from_slice(data)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_file_behaves_like_a_vector_that_a_power_cut_resets_to_the_last_sync(
            steps in prop::collection::vec((0..8_u8, 0..60_usize, 0..20_usize), 0..60),
        ) {
            let disk = SimulatedDisk::default();
            let mut expected = Vec::new();
            let mut synced = Vec::new();
            for (value, (step, at, len)) in (1..).zip(steps) {
                let [file, _] = disk.clone().files();
                let range = at.min(expected.len())..(at + len).min(expected.len());
                match step {
                    0 => {
                        file.sync_data().unwrap();
                        synced.clone_from(&expected);
                    }
                    1 => {
                        disk.cut_power();
                        expected.clone_from(&synced);
                    }
                    2 | 3 => {
                        file.set_len(at as u64).unwrap();
                        expected.resize(at, 0);
                    }
                    _ => {
                        expected[range.clone()].iter_mut().zip(value..).for_each(|(byte, new)| *byte = new);
                        file.write(range.start as u64, &expected[range]).unwrap();
                    }
                }
                let [file, _] = disk.clone().files();
                prop_assert_eq!(file.len().unwrap(), expected.len() as u64);
                for range in [0..expected.len(), len.min(expected.len())..(len + at).min(expected.len())] {
                    let mut read = vec![0xff; range.len()];
                    file.read(range.start as u64, &mut read).unwrap();
                    prop_assert_eq!(&read[..], &expected[range]);
                }
            }
        }
    }
}
