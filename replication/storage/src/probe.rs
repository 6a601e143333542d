//! Finds out whether a disk works while the store has nothing to write, and whether a disk that keeps a write
//! waiting is busy or hung.
//!
//! The probe writes to a file of its own. A failed write to the database or the chunk file stops the store,
//! but a failed probe loses nothing, so the node can continue when the disk works again.
//!
//! A probe without a page writes zero bytes, and so causes no wear. It still finds a file system that is
//! frozen, read-only, shut down or full, but not a device that has failed under a working file system.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{major, minor, statvfs};
use support::private;
use tokio::time::Instant;

use super::chunks::STAT_BLOCK_BYTES;
use super::error::StorageError;
use super::simulated::Gate;
use super::{RESERVED_BYTES, Storage};
use crate::MAX_CHUNK_BYTES;

/// One page, so that the kernel need not read the old content first.
const PROBE_BYTES: usize = 4096;

/// Position of the number of sectors written in a block device's statistics (Linux,
/// `Documentation/block/stat.rst`).
const SECTORS_WRITTEN: usize = 6;

/// Number of flushes whose median is the disk's flush time. So one stall does not make a disk slow.
const TIMED_FLUSHES: usize = 5;

#[derive(Debug)]
enum Target {
    File {
        /// The path of the database.
        path: PathBuf,
        /// The statistics of the block device under the file system. Some file systems, such as btrfs and
        /// NFS, have no such device.
        statistics: Option<File>,
    },
    Simulated(Gate),
    /// A [`Device`](super::Device) that has no file system.
    Nothing,
}

/// What the probes have found.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// Start time of the probe in progress.
    pub(super) since: Option<Instant>,
    /// The error of the last probe.
    pub(super) error: Option<StorageError>,
    pub(super) free_bytes: Option<u64>,
    /// The disk space that the two files of the store take.
    pub(super) used_bytes: Option<u64>,
}

impl Findings {
    /// Returns whether the disk has no room for another chunk.
    pub(super) fn is_full(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < RESERVED_BYTES + MAX_CHUNK_BYTES as u64)
    }
}

#[derive(Debug)]
pub(super) struct Probe {
    target: Target,
    findings: Mutex<Findings>,
    /// The durations of the last commits and test pages, oldest first.
    flushes: Mutex<VecDeque<Duration>>,
}

impl Probe {
    /// Creates the probe for the disk of the database at `path`. Blocks.
    pub(super) fn beside(path: &Path) -> Self {
        let open = |device| File::open(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
        let statistics = path.metadata().and_then(|file| open(file.dev())).ok();
        let target = Target::File { path: path.into(), statistics };
        Self { target, findings: Mutex::default(), flushes: Mutex::default() }
    }

    pub(super) fn without_files(gate: Option<Gate>) -> Self {
        Self {
            target: gate.map_or(Target::Nothing, Target::Simulated),
            findings: Mutex::default(),
            flushes: Mutex::default(),
        }
    }

    pub(super) fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }

    pub(super) fn record_flush(&self, duration: Duration) {
        let mut flushes = self.flushes.lock();
        flushes.push_back(duration);
        if flushes.len() > TIMED_FLUSHES {
            flushes.pop_front();
        }
    }

    /// Returns the median duration of the last flushes.
    pub(super) fn flush_time(&self) -> Option<Duration> {
        let mut flushes = Vec::from(self.flushes.lock().clone());
        flushes.sort();
        flushes.get(flushes.len().saturating_sub(1) / 2).copied()
    }

    /// Writes and syncs one page or nothing, and records the outcome. Stays pending while the disk hangs.
    /// `file` names the store in an error.
    pub(super) async fn run(&self, file: &str, writes_page: bool) {
        // Only a page shows that an error is over.
        let bytes = if writes_page || self.findings().error.is_some() { PROBE_BYTES } else { 0 };
        let begun = Instant::now();
        self.findings().since = Some(begun);
        let (written, free_bytes, used_bytes) = match &self.target {
            Target::File { path, .. } => {
                let path = path.clone();
                let probe = move || {
                    // This also fails if a file of the store was deleted, whose writes would still succeed.
                    let used = used_bytes(&path);
                    let used_bytes = used.as_ref().ok().copied();
                    (
                        write(&path.with_extension("probe"), bytes).and(used.map(drop)),
                        free_bytes(&path),
                        used_bytes,
                    )
                };
                // The task fails only if the runtime is shutting down.
                tokio::task::spawn_blocking(probe).await.unwrap_or((Ok(()), None, None))
            }
            Target::Simulated(gate) => (gate.probe(bytes).await, None, None),
            Target::Nothing => (Ok(()), None, None),
        };
        if bytes > 0 && written.is_ok() {
            self.record_flush(begun.elapsed());
        }

        let error = written.err().map(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StorageError::Full { file: file.into() },
            _ => StorageError::Io { file: file.into(), reason: error.to_string() },
        });
        *self.findings() = Findings { since: None, error, free_bytes, used_bytes };
    }

    /// Returns a counter that changes whenever the device completes a write of any process, or `None` if the
    /// kernel keeps no such counter. Does not access the disk.
    pub(super) fn device_writes(&self) -> Option<u64> {
        match &self.target {
            Target::File { statistics, .. } => {
                let mut text = [0; 512];
                let length = statistics.as_ref()?.read_at(&mut text, 0).ok()?;
                let sectors =
                    str::from_utf8(&text[..length]).ok()?.split_whitespace().nth(SECTORS_WRITTEN)?;
                // The counter stays at zero if the device's statistics are switched off.
                sectors.parse().ok().filter(|sectors| *sectors > 0)
            }
            Target::Simulated(gate) => Some(gate.device_writes()),
            Target::Nothing => None,
        }
    }
}

fn write(path: &Path, bytes: usize) -> io::Result<()> {
    let file = private::open(path, OpenOptions::new().write(true).create(true))?;
    // Unlike `write_all_at`, this makes the system call even for zero bytes.
    if file.write_at(&[1; PROBE_BYTES][..bytes], 0)? < bytes {
        return Err(ErrorKind::StorageFull.into());
    }
    if bytes > 0 { file.sync_data() } else { Ok(()) }
}

fn free_bytes(path: &Path) -> Option<u64> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Some file systems report a total size of 0. Their free space is unknown.
    let space = statvfs(folder).ok().filter(|space| space.f_blocks > 0)?;
    Some(space.f_bavail.saturating_mul(space.f_frsize))
}

fn used_bytes(database: &Path) -> io::Result<u64> {
    let blocks = database.metadata()?.blocks() + Storage::chunk_file(database).metadata()?.blocks();
    Ok(blocks * STAT_BLOCK_BYTES)
}
