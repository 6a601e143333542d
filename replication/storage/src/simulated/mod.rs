//! The in-memory disk of simulations and tests. It can lose unsynced writes, tear them, fail a sync, fill up,
//! flip bits, and [be slow or hang](DiskFault).

mod file;

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};
use rustix::io::Errno;
use support::changes::Changes;
use support::pool;

use self::file::{Change, File};
use super::{CommitMode, Device, Storage, StorageError};

/// The positions of the [files of a device](Device::files).
const DATABASE_FILE: usize = 0;
const CHUNK_FILE: usize = 1;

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
    /// Every flush takes this long, in virtual time.
    Slow(Duration),
}

/// An in-memory disk that outlives the node that uses it. Clones share the disk.
#[derive(Debug, Clone, Default)]
pub struct SimulatedDisk(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when pending writes may continue.
    changes: Changes,
    /// Locked during a [stall](SimulatedDisk::stall).
    stalled: Mutex<()>,
}

impl SimulatedDisk {
    /// Returns a disk whose database file has the synced `content`.
    #[must_use]
    pub fn with_database_file(content: Vec<u8>) -> Self {
        let mut file = File::default();
        file.apply(Change::SetLen(content.len()));
        file.apply(Change::Write { offset: 0, bytes: content.into() });
        file.sync();
        Self::with_files([file, File::default()])
    }

    fn with_files(files: [File; 2]) -> Self {
        Self(Arc::new(Shared { state: Mutex::new(State { files, ..State::default() }), ..Shared::default() }))
    }

    /// Opens the storage on this disk, or creates it if the disk is empty. The disk is not locked: close the
    /// previous storage or [cut the power](Self::cut_power) first.
    ///
    /// # Errors
    /// See [`Storage::open`].
    pub fn open(&self) -> Result<Storage, StorageError> {
        let mode = self.state().commit_mode;
        let gate = (mode == CommitMode::Inline).then(|| self.gate());
        let is_new = self.state().files[DATABASE_FILE].len() == 0;
        let storage = Storage::on_device(self.clone(), mode, gate).inspect_err(|_| {
            // In a file system, a new database gets its name only when it is complete.
            if is_new {
                self.state().files[DATABASE_FILE] = File::default();
            }
        })?;
        let writer = Arc::downgrade(&storage.0.0);
        self.state().writer = (mode == CommitMode::Inline).then_some(writer);
        Ok(storage)
    }

    /// Sets how the storages that are opened from now on commit. Only with the default can the disk
    /// [hang](DiskFault::Hung).
    pub fn set_commit_mode(&self, mode: CommitMode) {
        self.state().commit_mode = mode;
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

    /// Returns how many bytes have reached the device. Each sync writes whole pages of 4 KiB.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.state().written_bytes
    }

    /// Flips a bit wherever the chunk file contains `bytes`, as a worn-out card might.
    pub fn damage(&self, bytes: &[u8]) {
        let file = &mut self.state().files[CHUNK_FILE];
        for offset in memchr::memmem::find_iter(&file.content(), bytes) {
            file.flip_bit(offset);
        }
    }

    /// Flips a bit of the chunk file's byte at `offset`.
    pub fn flip_chunk_bit(&self, offset: usize) {
        self.state().files[CHUNK_FILE].flip_bit(offset);
    }

    /// Flips a bit of the database file's byte at `offset`.
    pub fn flip_database_bit(&self, offset: usize) {
        self.state().files[DATABASE_FILE].flip_bit(offset);
    }

    /// Makes reads of the database file's byte at `offset` fail until it is written again, as a bad sector does.
    pub fn spoil_database_sector(&self, offset: usize) {
        self.state().files[DATABASE_FILE].unreadable.insert(offset);
    }

    /// Replaces the whole database file with garbage.
    pub fn destroy_database(&self) {
        let file = &mut self.state().files[DATABASE_FILE];
        file.apply(Change::Write { offset: 0, bytes: vec![0xa5; file.len()].into() });
        file.sync();
    }

    /// Empties the disk, as moving a damaged store away does.
    pub fn set_aside(&self) {
        let mut state = self.state();
        state.files = Default::default();
        state.has_set_aside = true;
    }

    /// Returns whether a damaged store on this disk has been set aside.
    #[must_use]
    pub fn has_set_aside(&self) -> bool {
        self.state().has_set_aside
    }

    /// Makes one sync fail, after `skipped` more have succeeded. As on Linux, its writes stay readable until the
    /// next power cut, but never reach the device.
    pub fn fail_one_sync(&self, skipped: u64) {
        let mut state = self.state();
        state.failing_sync = Some(state.syncs + skipped);
    }

    /// Shuts out the storages that were opened before, as if their process was killed. Unlike a
    /// [power cut](Self::cut_power), this keeps what is in the kernel's cache.
    pub fn kill_process(&self) {
        self.state().end_process();
        self.resume();
    }

    /// Returns the database file, as a running program reads it.
    #[must_use]
    pub fn database_file(&self) -> Vec<u8> {
        self.state().files[DATABASE_FILE].content()
    }

    /// Returns the chunk file, as a running program reads it.
    #[must_use]
    pub fn chunk_file(&self) -> Vec<u8> {
        self.state().files[CHUNK_FILE].content()
    }

    /// Returns the number of writes, changes of length and syncs so far. They are numbered from 0.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Returns the number of successful syncs so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// Blocks the threads that write, until the guard is dropped. In virtual time, use [`DiskFault::Hung`].
    pub fn stall(&self) -> MutexGuard<'_, ()> {
        self.0.stalled.lock()
    }

    /// Makes reads of the chunk file fail, or work again.
    pub fn fail_chunk_reads(&self, fail: bool) {
        self.state().fails_chunk_reads = fail;
    }

    /// Makes the disk appear full when the chunk file would grow beyond `bytes`. `None` removes the limit.
    pub fn limit_chunk_file(&self, bytes: Option<u64>) {
        self.state().space.max_file_bytes[CHUNK_FILE] = bytes;
    }

    /// Makes the disk full: the files can still be overwritten, but can no longer grow.
    pub fn fill(&self) {
        let mut state = self.state();
        state.space.max_file_bytes = state.files.each_ref().map(|file| Some(file.len() as u64));
    }

    /// Refuses all changes from this [operation](Self::operations) on, as a full copy-on-write file system does.
    pub fn full_from(&self, operation: u64) {
        self.state().space.full_from = Some(operation);
    }

    /// Lets writes succeed, but fails their sync because the disk is full.
    pub fn fail_syncs(&self) {
        self.state().space.fails_syncs = true;
    }

    /// Ends every kind of being full.
    pub fn make_room(&self) {
        self.state().space = Space::default();
    }

    pub fn gate(&self) -> Gate {
        Gate { disk: self.clone(), process: self.state().process }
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
        self.state().planned_cut = Some(PlannedCut::AtNextSync);
    }

    /// Makes this [operation](Self::operations) fail and cut the power.
    pub fn cut_power_at(&self, operation: u64) {
        self.state().planned_cut = Some(PlannedCut::AtOperation(operation));
    }

    /// Returns whether the power was ever cut.
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        self.state().has_lost_power
    }

    /// [Cuts the power](Self::cut_power) and erases the disk.
    pub fn wipe(&self) {
        self.cut_power();
        self.state().files = Default::default();
        self.state().has_set_aside = false;
    }

    /// Returns an independent disk with a copy of the synced content, and without a fault.
    #[must_use]
    pub fn image(&self) -> Self {
        self.after_power_loss(0)
    }

    /// Like [`image`](Self::image), but also with changes that are unsynced or that the power cut has just
    /// reverted: none for the `seed` 0, and all for 1. With other seeds, each is lost, kept or torn at random.
    #[must_use]
    pub fn after_power_loss(&self, seed: u64) -> Self {
        Self::with_files(self.state().files.each_ref().map(|file| file.after_power_loss(seed)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

/// A writer that must be told when the [`Gate`] may have opened.
pub(super) trait Resume: fmt::Debug + Send + Sync {
    fn resume(&self);
}

/// Holds back the writes to a hung disk. A simulation has only one thread, so a write cannot block. Instead,
/// it waits at the gate before it starts.
#[derive(Debug, Clone)]
pub struct Gate {
    disk: SimulatedDisk,
    process: u64,
}

impl Gate {
    /// A crashed node sees no fault here, so that its pending writes continue and fail.
    fn fault(&self) -> Option<DiskFault> {
        let state = self.disk.state();
        state.fault.filter(|_| state.process == self.process)
    }

    fn hangs(&self) -> bool {
        matches!(self.fault(), Some(DiskFault::Hung | DiskFault::Busy))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.hangs() || matches!(self.fault(), Some(DiskFault::Slow(_)))
    }

    /// Returns whether the writer must wait until it is [resumed](Resume).
    pub(super) fn holds_back_commit(&self) -> bool {
        let Some(DiskFault::Slow(delay)) = self.fault() else { return self.hangs() };
        let progress = self.disk.state().slow_commit;
        if let (SlowCommit::Idle, Ok(runtime)) = (progress, tokio::runtime::Handle::try_current()) {
            self.disk.state().slow_commit = SlowCommit::Waiting;
            let disk = self.disk.clone();
            runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                disk.state().slow_commit = SlowCommit::Due;
                disk.resume();
                disk.state().slow_commit = SlowCommit::Idle;
            });
        }
        progress != SlowCommit::Due
    }

    pub(super) async fn probe(&self, bytes: usize) -> io::Result<()> {
        self.pass().await;
        let handle = Handle { disk: self.disk.clone(), file: DATABASE_FILE, process: self.process };
        handle.writable()?.written_bytes += bytes as u64;
        Ok(())
    }

    pub(super) fn device_writes(&self) -> u64 {
        let mut state = self.disk.state();
        state.device_writes += u64::from(state.fault != Some(DiskFault::Hung));
        state.device_writes
    }

    pub async fn pass(&self) {
        if let Some(DiskFault::Slow(delay)) = self.fault() {
            tokio::time::sleep(delay).await;
        }
        self.disk.0.changes.until(|| (!self.hangs()).then_some(())).await;
    }
}

impl Device for SimulatedDisk {
    fn files(self) -> [Box<dyn StorageBackend>; 2] {
        let process = self.state().process;
        [DATABASE_FILE, CHUNK_FILE].map(|file| Box::new(Handle { disk: self.clone(), file, process }) as _)
    }
}

#[derive(Debug, Clone, Copy)]
enum PlannedCut {
    AtNextSync,
    AtOperation(u64),
}

/// The progress of a commit on a [slow](DiskFault::Slow) disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum SlowCommit {
    #[default]
    Idle,
    Waiting,
    Due,
}

/// The ways in which a disk is full.
#[derive(Debug, Default)]
struct Space {
    max_file_bytes: [Option<u64>; 2],
    full_from: Option<u64>,
    fails_syncs: bool,
}

#[derive(Debug, Default)]
struct State {
    files: [File; 2],
    commit_mode: CommitMode,
    /// The number of the process that may use the disk. It grows with every crash.
    process: u64,
    has_lost_power: bool,
    has_set_aside: bool,
    /// The value of `syncs` at which one sync fails.
    failing_sync: Option<u64>,
    slow_commit: SlowCommit,
    planned_cut: Option<PlannedCut>,
    operations: u64,
    syncs: u64,
    fault: Option<DiskFault>,
    device_writes: u64,
    written_bytes: u64,
    space: Space,
    fails_chunk_reads: bool,
    /// The writer of the storage that was opened last.
    writer: Option<Weak<dyn Resume>>,
}

impl State {
    fn cut_power(&mut self) {
        self.files.iter_mut().for_each(File::roll_back);
        self.has_lost_power = true;
        self.end_process();
    }

    fn end_process(&mut self) {
        self.process += 1;
        self.planned_cut = None;
        self.failing_sync = None;
    }
}

/// An open file, valid until the next power cut.
#[derive(Debug)]
struct Handle {
    disk: SimulatedDisk,
    file: usize,
    process: u64,
}

impl Handle {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        match state.fault {
            _ if state.process != self.process => Err(no_power()),
            Some(DiskFault::Failed) => Err(Errno::IO.into()),
            _ => Ok(state),
        }
    }

    fn writable(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state()?;
        if state.fault == Some(DiskFault::ReadOnly) { Err(Errno::ROFS.into()) } else { Ok(state) }
    }

    /// Makes `change`, or syncs the file if that is `None`.
    fn operate(&self, change: Option<Change>) -> io::Result<()> {
        drop(self.disk.stall());
        let mut state = self.writable()?;
        let operation = state.operations;
        state.operations += 1;

        let Space { max_file_bytes, full_from, fails_syncs } = state.space;
        let is_full = match &change {
            None => fails_syncs,
            Some(Change::SetLen(len)) if max_file_bytes[self.file].is_some_and(|most| *len as u64 > most) => {
                true
            }
            Some(_) => full_from.is_some_and(|from| operation >= from),
        };
        if is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let loses_power = state.planned_cut.is_some_and(|cut| match cut {
            PlannedCut::AtNextSync => change.is_none(),
            PlannedCut::AtOperation(at) => operation >= at,
        });
        match change {
            // A change that the power cut interrupts may still reach the disk.
            Some(change) => state.files[self.file].apply(change),
            None if loses_power => {}
            None if state.failing_sync == Some(state.syncs) => {
                state.failing_sync = None;
                state.files[self.file].fail_sync();
                return Err(Errno::IO.into());
            }
            None => {
                state.written_bytes += state.files[self.file].dirty_bytes();
                state.files[self.file].sync();
                state.syncs += 1;
            }
        }
        if loses_power {
            state.cut_power();
            return Err(no_power());
        }
        Ok(())
    }
}

fn no_power() -> io::Error {
    io::Error::other("the simulated disk lost power")
}

impl StorageBackend for Handle {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state()?.files[self.file].len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if self.file == CHUNK_FILE && self.state()?.fails_chunk_reads {
            return Err(io::Error::from(Errno::IO).into());
        }
        let file = &self.state()?.files[self.file];
        let range = file.range(offset, out.len())?;
        if file.unreadable.range(range.clone()).next().is_some() {
            return Err(io::Error::from(Errno::IO).into());
        }
        file.read(range.start, out);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.operate(Some(Change::SetLen(usize::try_from(len).map_err(io::Error::other)?)))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.operate(None)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let offset = self.state()?.files[self.file].range(offset, data.len())?.start;
        let shared = (self.file == CHUNK_FILE && !data.is_empty()).then(|| pool::window(data)).flatten();
        let bytes = shared.unwrap_or_else(|| Bytes::copy_from_slice(data));
        Ok(self.operate(Some(Change::Write { offset, bytes }))?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_power_cut_loses_keeps_or_tears_the_write_that_it_interrupts() {
        let disk = SimulatedDisk::with_database_file(vec![0; 1024]);
        let [file, _] = disk.clone().files();
        disk.cut_power_at(0);
        file.write(0, &[1; 1024]).unwrap_err();

        let contents = (0..100).map(|seed| disk.after_power_loss(seed).database_file());
        let sectors: Vec<_> = contents.map(|content| [content[511], content[512]]).collect();
        assert_eq!(sectors[..2], [[0, 0], [1, 1]]);
        assert!(sectors.contains(&[0, 1]) && sectors.contains(&[1, 0]));
    }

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
