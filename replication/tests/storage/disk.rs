//! A simulated disk that can lose power or fill up. It keeps the database file and the chunk file in memory,
//! and tracks which writes were flushed, so that a power loss can discard the rest.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use redb::StorageBackend;
use replication::blobs::storage::Device;

/// Size of a sector, which is written atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Debug, Clone)]
enum Operation {
    Write(usize, Vec<u8>),
    SetLength(usize),
}

impl Operation {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::SetLength(length) => content.resize(*length, 0),
            Self::Write(offset, data) => {
                // Writes beyond the flushed length of the file are lost.
                let end = (offset + data.len()).min(content.len());
                if *offset < end {
                    content[*offset..end].copy_from_slice(&data[..end - offset]);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
struct File {
    /// The current content, as a running program reads it.
    content: Vec<u8>,
    /// Content after the last flush.
    flushed: Vec<u8>,
    /// Operations since the last flush.
    unflushed: Vec<Operation>,
    /// Maximum length of the file, if limited.
    capacity: Option<usize>,
}

impl File {
    fn holding(content: Vec<u8>) -> Self {
        Self { flushed: content.clone(), content, ..Self::default() }
    }

    fn after_power_loss(&self, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut content = self.flushed.clone();
        for operation in &self.unflushed {
            let fate = if seed < 2 { seed * 2 } else { rng.random_range(0..3) };
            match (fate, operation) {
                (0, _) => {}
                (1, Operation::Write(offset, data)) => {
                    for (sector, piece) in data.chunks(SECTOR_BYTES).enumerate() {
                        if rng.random() {
                            Operation::Write(offset + sector * SECTOR_BYTES, piece.to_vec())
                                .apply(&mut content);
                        }
                    }
                }
                _ => operation.apply(&mut content),
            }
        }
        Self::holding(content)
    }
}

const DATABASE: usize = 0;
const CHUNKS: usize = 1;

#[derive(Debug, Default)]
struct State {
    files: [File; 2],
    operations: u64,
    flushes: u64,
    /// The number of the disk operation at which the power fails.
    cut_at: Option<u64>,
    /// The number of the first disk operation that finds the disk full. From then on, nothing is written and
    /// no file grows.
    full_from: Option<u64>,

    /// Flushes fail because the disk is full.
    flushes_fail: bool,
}

/// A simulated disk with injectable faults. Clones share the same files.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    state: Arc<Mutex<State>>,
    /// Locked while the disk is stalled.
    stalled: Arc<Mutex<()>>,
}

impl Disk {
    /// A disk whose database file has the flushed `content`.
    pub(crate) fn holding(content: Vec<u8>) -> Self {
        Self::of([File::holding(content), File::default()])
    }

    fn of(files: [File; 2]) -> Self {
        Self { state: Arc::new(Mutex::new(State { files, ..State::default() })), ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn cut_power_at(&self, operation: u64) {
        self.state().cut_at = Some(operation);
    }

    pub(crate) fn cut_power(&self) {
        let mut state = self.state();
        state.cut_at = Some(state.operations);
    }

    pub(crate) fn has_lost_power(&self) -> bool {
        let state = self.state();
        state.cut_at.is_some_and(|at| state.operations > at)
    }

    /// Makes the disk full from this operation on.
    pub(crate) fn full_from(&self, operation: u64) {
        self.state().full_from = Some(operation);
    }

    /// Simulates a full disk: the files can still be overwritten, but can no longer grow.
    pub(crate) fn fill(&self) {
        self.state().files.iter_mut().for_each(|file| file.capacity = Some(file.content.len()));
    }

    /// Lets writes succeed, but fails their flush with a disk-full error.
    pub(crate) fn fail_flushes(&self) {
        self.state().flushes_fail = true;
    }

    pub(crate) fn make_room(&self) {
        let mut state = self.state();
        state.full_from = None;
        state.flushes_fail = false;
        state.files.iter_mut().for_each(|file| file.capacity = None);
    }

    /// Blocks all writes until the guard is dropped.
    pub(crate) fn stall(&self) -> MutexGuard<'_, ()> {
        self.stalled.lock().unwrap()
    }

    /// Number of writes, changes of length and flushes so far.
    pub(crate) fn operations(&self) -> u64 {
        self.state().operations
    }

    pub(crate) fn flushes(&self) -> u64 {
        self.state().flushes
    }

    /// The database file, as a running program reads it.
    pub(crate) fn content(&self) -> Vec<u8> {
        self.state().files[DATABASE].content.clone()
    }

    /// The chunk file, as a running program reads it.
    pub(crate) fn chunks(&self) -> Vec<u8> {
        self.state().files[CHUNKS].content.clone()
    }

    /// Flips one bit of the chunk file, as failing flash does.
    pub(crate) fn flip_chunk_bit(&self, offset: usize) {
        let file = &mut self.state().files[CHUNKS];
        file.content[offset] ^= 1;
        file.flushed[offset] ^= 1;
    }

    /// Returns the disk as it would be after a power loss. All flushed data survives. Depending on `seed`,
    /// none, all or some of the unflushed operations survive too, and a write may survive in only some of its
    /// sectors.
    pub(crate) fn after_power_loss(&self, seed: u64) -> Self {
        Self::of(self.state().files.each_ref().map(|file| file.after_power_loss(seed)))
    }

    /// Performs and counts one disk operation. An operation that fails because of a power loss may still have
    /// reached the disk.
    fn operate(&self, file: usize, operation: Option<Operation>) -> io::Result<()> {
        drop(self.stall());
        let mut state = self.state();
        if state.cut_at.is_some_and(|at| state.operations > at) {
            return Err(io::Error::other("no power"));
        }
        let fails = state.cut_at == Some(state.operations);
        let grows = matches!(operation, Some(Operation::SetLength(length)) if state.files[file].capacity.is_some_and(|most| length > most));
        let full = operation.is_some() && state.full_from.is_some_and(|from| state.operations >= from);
        state.operations += 1;
        if grows || full || (operation.is_none() && state.flushes_fail) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = &mut state.files[file];
        match operation {
            Some(operation) => {
                operation.apply(&mut file.content);
                file.unflushed.push(operation);
            }
            None if !fails => {
                file.unflushed.drain(..).for_each(|operation| operation.apply(&mut file.flushed));
                state.flushes += 1;
            }
            None => {}
        }
        if fails { Err(io::Error::other("power failed")) } else { Ok(()) }
    }
}

impl Device for Disk {
    fn files(self) -> [Box<dyn StorageBackend>; 2] {
        [DATABASE, CHUNKS].map(|file| Box::new(Handle { disk: self.clone(), file }) as _)
    }
}

#[derive(Debug)]
struct Handle {
    disk: Disk,
    file: usize,
}

impl StorageBackend for Handle {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().files[self.file].content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.disk.state();
        let begin = offset as usize;
        let bytes = state.files[self.file].content.get(begin..begin.saturating_add(out.len()));
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.operate(self.file, Some(Operation::SetLength(len as usize)))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.operate(self.file, None)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.operate(self.file, Some(Operation::Write(offset as usize, data.to_vec())))
    }
}
