//! An in-memory disk for simulations, with power cuts and [faults](DiskFault).
//!
//! A power cut loses every write since the last sync. Torn and reordered writes are not modelled.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::{fmt, io};

use redb::StorageBackend;
use rustix::io::Errno;

use super::{Device, Storage, StorageError};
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
        let content = &mut self.state().files[CHUNK_FILE].content;
        let found: Vec<usize> = memchr::memmem::find_iter(content, bytes).collect();
        found.into_iter().for_each(|at| content[at] ^= 1);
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

#[derive(Clone, Default)]
struct File {
    /// What reads see, including unsynced writes.
    content: Vec<u8>,
    /// The undo log with which a power cut reverts unsynced changes: one entry per change since the last
    /// sync, oldest first.
    undo: Vec<Undo>,
}

/// The length of the file before a change, and the bytes that the change overwrote or truncated.
#[derive(Clone)]
struct Undo {
    len: usize,
    offset: usize,
    bytes: Vec<u8>,
}

impl File {
    fn range(&self, offset: u64, len: usize) -> io::Result<Range<usize>> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let end = start.checked_add(len).filter(|end| *end <= self.content.len());
        Ok(start..end.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    fn save(&mut self, range: Range<usize>) {
        self.undo.push(Undo {
            len: self.content.len(),
            offset: range.start,
            bytes: self.content[range].to_vec(),
        });
    }

    fn roll_back(&mut self) {
        while let Some(Undo { len, offset, bytes }) = self.undo.pop() {
            self.content.resize(len, 0);
            self.content[offset..offset + bytes.len()].copy_from_slice(&bytes);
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
        f.debug_struct("File").field("len", &self.content.len()).field("unsynced", &self.undo.len()).finish()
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
        Ok(self.state()?.files[self.file].content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.file == CHUNK_FILE && self.state()?.fails_chunk_reads {
            return Err(Errno::IO.into());
        }
        let file = &self.state()?.files[self.file];
        out.copy_from_slice(&file.content[file.range(offset, out.len())?]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if self.file == CHUNK_FILE && self.state()?.max_chunk_file_bytes.is_some_and(|most| len > most) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = &mut self.writable()?.files[self.file];
        let (old, new) = (file.content.len(), usize::try_from(len).map_err(io::Error::other)?);
        file.save(new.min(old)..old);
        file.content.resize(new, 0);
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
        file.save(range.clone());
        file.content[range].copy_from_slice(data);
        Ok(())
    }
}
