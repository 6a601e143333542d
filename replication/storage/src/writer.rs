//! Queues writes and commits them to the database, either on a dedicated thread or on the caller's thread.
//!
//! Queued writes are committed together in one transaction (group commit). Writes therefore become durable in
//! order, and any number of waiters share one fsync.
//!
//! If the disk is full, the transaction is rolled back and its writes return to the front of the queue. The
//! database is then reopened, because redb accepts no writes after an error. Any other error stops all writes
//! permanently, because later writes could depend on the lost ones.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use support::limit::Limit;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::chunks::ChunkFile;
use super::database::{Database, META};
use super::error::StorageError;
use super::medium::SharedBackend;
use super::mirror::Rewrite;
use super::probe::Probe;
use super::simulated::{Gate, Resume};
use super::wal::{Changes, Space};
use super::{Backlog, WITNESSED};

/// Backpressure limit: [`Writer::room`] waits while more than this many bytes are queued.
const MAX_QUEUED_BYTES: Limit<usize> = Limit::new("queued row bytes", 16 * 1024 * 1024, 256);

/// If more than this many bytes are queued, they are committed even though no flush was requested.
const AUTO_COMMIT_BYTES: usize = 4 * 1024 * 1024;

/// Larger commits do not count towards the flush time, which must be comparable between nodes.
const MAX_TIMED_BYTES: usize = 512 * 1024;

/// Estimated overhead of a queued row, in bytes. It is added to the size of the row's key and value.
const ROW_BYTES: usize = 64;

/// Interval at which queued writes are retried while the disk is full. A new flush retries them at once.
const RETRY: Duration = Duration::from_secs(1);

/// The key in the table [`META`] under which the number of commits is stored.
const COMMITS_KEY: &[u8] = b"commits";

/// A table that exists only in the queue. Its rows are bytes for the chunk file, by big-endian offset.
pub(super) const QUEUED_CHUNKS: &str = "queued chunks";

/// Called with the result of a flush.
pub(super) type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Called when the file is released.
pub(super) type Released = Box<dyn FnOnce() + Send>;

/// Where commits run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// On a thread, so that no caller blocks on the disk.
    Thread,
    /// On the thread that requests a flush, so that simulations stay deterministic.
    #[default]
    Inline,
    /// Each write is committed separately by its caller, so that tests see every state that a power loss
    /// could leave. This hides a missing flush, so a test of durability must use `Inline` too.
    Eager,
}

/// Which of the two write queues a row is in. The queues differ only when the disk is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Rows that depend on no other row. On a full disk, they are committed ahead of the ordered rows if they
    /// fit.
    Priority,
    /// Rows that rely on everything written before them.
    Ordered,
}

/// What a flush does on a full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenFull {
    Fail,
    /// The flush waits until the disk has space again.
    Retry,
}

struct Waiter {
    /// Start of the flush, on the clock of its caller.
    since: Instant,
    lane: Lane,
    when_full: WhenFull,
    done: Done,
}

#[derive(Default)]
struct Queue {
    priority: Changes,
    ordered: Changes,
    bytes: usize,
    waiters: Vec<Waiter>,
    /// The commit in progress: the start time of its oldest flush, and its size in bytes.
    committing: (Option<Instant>, usize),
    /// Whether a flush was requested since the last commit began.
    flush_requested: bool,
    /// Whether the last commit failed because the disk was full.
    full: bool,
    /// The permanent error after which nothing is written.
    failed: Option<StorageError>,
    closing: bool,
    released: bool,
    closers: Vec<Released>,
}

/// Returns the size that a row contributes to the queue, in bytes.
fn row_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + ROW_BYTES
}

impl Queue {
    fn due(&self) -> bool {
        self.closing || self.flush_requested || self.bytes > AUTO_COMMIT_BYTES
    }

    fn oldest_waiter(&self) -> Option<Instant> {
        self.waiters.iter().map(|waiter| waiter.since).min()
    }

    fn lane(&mut self, lane: Lane) -> &mut Changes {
        match lane {
            Lane::Priority => &mut self.priority,
            Lane::Ordered => &mut self.ordered,
        }
    }

    fn add(&mut self, lane: Lane, table: &'static str, key: Bytes, value: Option<Bytes>) {
        self.bytes += row_bytes(&key, value.as_ref());
        let rows = self.lane(lane).entry(table).or_default();
        if let Some((key, replaced)) = rows.remove_entry(&key) {
            self.bytes -= row_bytes(&key, replaced.as_ref());
        }
        self.lane(lane).entry(table).or_default().insert(key, value);
    }

    /// Puts rows back into the queue after they did not fit on the disk. Skips a row if a newer change of
    /// that row was queued in the meantime.
    fn put_back(&mut self, lane: Lane, changes: Changes) {
        for (table, rows) in changes {
            for (key, value) in rows {
                let newer: &mut BTreeMap<_, _> = self.lane(lane).entry(table).or_default();
                if !newer.contains_key(&key) {
                    self.add(lane, table, key, value);
                }
            }
        }
    }
}

pub(super) struct Writer {
    /// The open database. `None` after a full disk forced it to close, until it is reopened. Also `None` once
    /// the file is released.
    database: Mutex<Option<Arc<Database>>>,
    /// The underlying file, from which the database is reopened. `None` once the file is released.
    medium: Mutex<Option<SharedBackend>>,
    /// Held while a commit or the scrub may change the database file.
    writing: Mutex<()>,
    pub(super) chunks: ChunkFile,
    pub(super) probe: Probe,
    file: String,
    mode: Mode,
    /// Number of durable transactions since the file was created.
    commits: AtomicU64,
    queue: Mutex<Queue>,
    wake: Condvar,
    drained: Notify,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("file", &self.file).field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl Resume for Writer {
    /// Carries out a requested flush or close on the caller's thread, unless the simulated disk hangs. In
    /// that case the disk calls this again when it is repaired.
    fn resume(&self) {
        let (is_due, closing) = {
            let queue = self.queue();
            ((queue.flush_requested || queue.closing) && !queue.released, queue.closing)
        };
        if self.hangs() {
            return;
        }
        self.drained.notify_waiters();
        if is_due {
            self.commit();
            if closing {
                self.release();
            }
        }
    }
}

impl Writer {
    pub(super) fn new(database: Database, chunks: ChunkFile, probe: Probe, file: String, mode: Mode) -> Self {
        Self {
            medium: Mutex::new(Some(database.medium.clone())),
            database: Mutex::new(Some(Arc::new(database))),
            writing: Mutex::default(),
            chunks,
            probe,
            file,
            mode,
            commits: AtomicU64::new(0),
            queue: Mutex::default(),
            wake: Condvar::new(),
            drained: Notify::new(),
        }
    }

    pub(super) fn start(self) -> Result<Arc<Self>, StorageError> {
        let stored = self.database()?.get(META, COMMITS_KEY)?.and_then(|count| count[..].try_into().ok());
        self.commits.store(stored.map_or(0, u64::from_le_bytes), Ordering::Release);
        let writer = Arc::new(self);
        if writer.mode == Mode::Thread {
            let writing = writer.clone();
            let thread = std::thread::Builder::new().name("storage".into());
            thread.spawn(move || writing.run()).map_err(|error| StorageError::Io {
                file: writer.file.clone(),
                reason: format!("cannot start the writer thread: {error}"),
            })?;
        }
        Ok(writer)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    fn open_database(&self) -> MutexGuard<'_, Option<Arc<Database>>> {
        self.database.lock()
    }

    /// Returns the database, and reopens it first if it was closed because the disk was full.
    pub(super) fn database(&self) -> Result<Arc<Database>, StorageError> {
        let mut open = self.open_database();
        if let Some(database) = &*open {
            return Ok(database.clone());
        }
        let medium = self.medium.lock().clone();
        let medium = medium.ok_or_else(|| StorageError::Closed { file: self.file.clone() })?;
        let database = Arc::new(Database::on(medium, self.file.clone())?);
        *open = Some(database.clone());
        Ok(database)
    }

    pub(super) fn file(&self) -> &str {
        &self.file
    }

    pub(super) fn commits(&self) -> u64 {
        self.commits.load(Ordering::Acquire)
    }

    /// See [`Storage::scrub`](super::Storage::scrub).
    pub(super) fn scrub(&self, group: u64) -> bool {
        let _writing = self.writing();
        let database = self.open_database().clone().filter(|_| self.failure().is_none());
        let Some(database) = database else { return false };

        if group == 0 {
            database.medium.uncache();
        }
        match database.scrub(group, Rewrite::Damaged) {
            Ok(exists) => exists,
            Err(StorageError::Full { .. }) => true,
            Err(error) => {
                // The log's rows are still in memory. If the damage is in the log, this saves them.
                if matches!(error, StorageError::Damaged { .. }) {
                    let _ = database.empty_wal();
                }
                self.fail(error);
                false
            }
        }
    }

    /// Stops all writes permanently.
    pub(super) fn fail(&self, error: StorageError) {
        self.queue().failed.get_or_insert(error);
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue().full || self.chunks.is_full()
    }

    /// Returns the error that has stopped all writes, unless that is only the closing of the file. A failed
    /// write to the chunk file stops the database too.
    pub(super) fn failure(&self) -> Option<StorageError> {
        if let Some(error) = self.chunks.failure() {
            self.fail(error.clone());
        }
        self.queue().failed.clone().filter(|error| !matches!(error, StorageError::Closed { .. }))
    }

    /// Returns the writes that are waiting for the disk, or `None` once the file is released.
    pub(super) fn backlog(&self) -> Option<Backlog> {
        let probed = self.probe.findings().clone();
        let is_full = probed.is_full() || self.is_full();
        let queue = self.queue();
        let (committing_since, committing) = queue.committing;
        let pending = [committing_since, queue.oldest_waiter(), self.chunks.busy_since(), probed.since];
        let since = pending.into_iter().flatten().min();
        (!queue.released).then(|| Backlog {
            refusal: probed.error.or_else(|| is_full.then(|| StorageError::Full { file: self.file.clone() })),
            since,
            bytes: (queue.bytes + committing) as u64 + self.chunks.syncing_bytes(),
            device_writes: since.and_then(|_| self.probe.device_writes()),
        })
    }

    /// Queues changes behind everything queued before.
    pub(super) fn write(&self, lane: Lane, changes: Vec<(&'static str, Bytes, Option<Bytes>)>) {
        let mut queue = self.queue();
        if queue.failed.is_some() {
            return;
        }
        for (table, key, value) in changes {
            queue.add(lane, table, key, value);
        }
        match self.mode {
            Mode::Thread if queue.due() => _ = self.wake.notify_one(),
            Mode::Thread | Mode::Inline => {}
            Mode::Eager => {
                drop(queue);
                self.commit();
            }
        }
    }

    /// Calls `done` once everything queued before in this lane is durable, or has failed permanently.
    pub(super) fn flush(&self, lane: Lane, when_full: WhenFull, done: Done) {
        let mut queue = self.queue();
        if let Some(error) = queue.failed.clone() {
            drop(queue);
            return done(Err(error));
        }
        queue.waiters.push(Waiter { since: Instant::now(), lane, when_full, done });
        queue.flush_requested = true;
        drop(queue);
        match self.mode {
            Mode::Thread => _ = self.wake.notify_one(),
            Mode::Inline | Mode::Eager => self.resume(),
        }
    }

    fn hangs(&self) -> bool {
        self.chunks.gate.as_ref().is_some_and(Gate::holds_back_commit)
    }

    /// Waits while too many bytes are queued.
    pub(super) async fn room(&self) {
        loop {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            // Register for the notification before checking the queue, so that no notification is missed.
            drained.as_mut().enable();
            {
                let queue = self.queue();
                if queue.bytes <= MAX_QUEUED_BYTES.get() || queue.full || queue.failed.is_some() {
                    return;
                }
            }
            if self.mode != Mode::Thread && !self.hangs() {
                self.commit();
                return;
            }
            drained.await;
        }
    }

    /// Commits the queue, releases the file and calls `done`.
    pub(super) fn close(&self, done: Released) {
        let mut queue = self.queue();
        if queue.released {
            drop(queue);
            return done();
        }
        queue.closing = true;
        queue.closers.push(done);
        drop(queue);
        match self.mode {
            Mode::Thread => _ = self.wake.notify_one(),
            Mode::Inline | Mode::Eager => self.resume(),
        }
    }

    pub(super) fn has_thread(&self) -> bool {
        self.mode == Mode::Thread
    }

    fn run(&self) {
        loop {
            let closing = {
                let mut queue = self.queue();
                if queue.full {
                    let is_idle = |queue: &mut Queue| !(queue.closing || queue.flush_requested);
                    self.wake.wait_while_for(&mut queue, is_idle, RETRY);
                } else {
                    self.wake.wait_while(&mut queue, |queue| !queue.due());
                }
                queue.closing
            };
            self.commit();
            if closing {
                return self.release();
            }
        }
    }

    /// Commits the queue and notifies the waiters.
    fn commit(&self) {
        let mut queue = self.queue();
        let begun =
            queue.oldest_waiter().filter(|_| (1..=MAX_TIMED_BYTES).contains(&queue.bytes) && !queue.full);
        queue.committing = (queue.oldest_waiter(), queue.bytes);
        queue.bytes = 0;
        queue.flush_requested = false;
        let priority = std::mem::take(&mut queue.priority);
        let mut ordered = std::mem::take(&mut queue.ordered);
        let waiters = std::mem::take(&mut queue.waiters);
        let failed = queue.failed.clone();
        drop(queue);

        let is_full = |result: &Result<(), StorageError>| matches!(result, Err(StorageError::Full { .. }));
        let chunks = failed.map_or_else(|| self.write_chunks(&mut ordered), Err);
        let all = chunks.and_then(|()| self.apply(&[&priority, &ordered], Space::Ordinary));
        if let Some(begun) = begun.filter(|_| all.is_ok()) {
            self.probe.record_flush(begun.elapsed());
        }
        // This also succeeds without priority rows: an earlier commit may have taken those of a waiting flush.
        let priority_only =
            if is_full(&all) { self.apply(&[&priority], Space::Reserved) } else { all.clone() };

        let mut finished = Vec::new();
        {
            let mut queue = self.queue();
            self.set_full(&mut queue, is_full(&all));
            queue.committing = (None, 0);
            if is_full(&all) {
                queue.put_back(Lane::Ordered, ordered);
            }
            if is_full(&priority_only) {
                queue.put_back(Lane::Priority, priority);
            }

            // Any error other than a full disk loses these writes. Stop writing for good, because later
            // writes could depend on them.
            let lost = [&all, &priority_only].into_iter().find(|result| result.is_err() && !is_full(result));
            if let Some(Err(error)) = lost {
                queue.failed.get_or_insert(error.clone());
            }

            let mut waiting = Vec::new();
            for waiter in waiters {
                let result = if waiter.lane == Lane::Priority { &priority_only } else { &all };
                if waiter.when_full == WhenFull::Retry && is_full(result) {
                    waiting.push(waiter);
                } else {
                    finished.push((waiter.done, result.clone()));
                }
            }
            queue.waiters.splice(0..0, waiting);
        }

        self.drained.notify_waiters();
        for (done, result) in finished {
            done(result);
        }
    }

    /// Records whether the disk is full, and logs when that changes.
    fn set_full(&self, queue: &mut Queue, is_full: bool) {
        if queue.full != is_full {
            let file = &self.file;
            if queue.full {
                tracing::info!(file, "the disk has space again");
            } else {
                tracing::warn!(file, "the disk is full: writes are queued until there is space");
            }
        }
        queue.full = is_full;
    }

    /// Makes the [queued chunks](QUEUED_CHUNKS) of `changes` durable, and then removes them from it.
    fn write_chunks(&self, changes: &mut Changes) -> Result<(), StorageError> {
        let queued = changes.get(QUEUED_CHUNKS).into_iter().flatten();
        let chunks: Vec<_> =
            queued.filter_map(|(offset, bytes)| offset.first_chunk().zip(bytes.as_ref())).collect();
        for (offset, bytes) in &chunks {
            self.chunks.write_using_reserve(u64::from_be_bytes(**offset), bytes)?;
        }
        if !chunks.is_empty() {
            self.chunks.sync()?;
        }

        changes.remove(QUEUED_CHUNKS);
        Ok(())
    }

    /// Commits one transaction. Closes the database if the disk is full, because redb accepts nothing
    /// afterwards.
    fn apply(&self, changes: &[&Changes], space: Space) -> Result<(), StorageError> {
        if changes.iter().all(|changes| changes.is_empty()) {
            return Ok(());
        }

        let _writing = self.writing();
        let counts = changes.iter().flat_map(|changes| changes.keys()).any(|table| *table != WITNESSED);
        let commits = self.commits().saturating_add(counts.into());
        let row = (Bytes::from_static(COMMITS_KEY), Some(Bytes::copy_from_slice(&commits.to_le_bytes())));
        let counter = Changes::from([(META, BTreeMap::from([row]))]);
        let written =
            self.database().and_then(|database| database.commit(&[changes, &[&counter]].concat(), space));
        if written.is_ok() {
            self.commits.store(commits, Ordering::Release);
        }
        if matches!(written, Err(StorageError::Full { .. })) {
            drop(self.open_database().take());
        }
        written
    }

    fn release(&self) {
        self.chunks.close();
        let writing = self.writing();
        let database = self.open_database().clone().filter(|_| self.queue().failed.is_none());
        // An error loses nothing, because the log is read again when the file is opened.
        let _ = database.map(|database| database.empty_wal());

        // Drop the writer's handles. A read that is in progress has its own, and keeps the file open until it
        // finishes.
        drop(self.open_database().take());
        drop(self.medium.lock().take());
        drop(writing);

        let closed = StorageError::Closed { file: self.file.clone() };
        let (waiters, closers) = {
            let mut queue = self.queue();
            queue.failed.get_or_insert(closed.clone());
            queue.released = true;
            (std::mem::take(&mut queue.waiters), std::mem::take(&mut queue.closers))
        };

        self.drained.notify_waiters();
        for waiter in waiters {
            (waiter.done)(Err(closed.clone()));
        }
        for done in closers {
            done();
        }
    }
}
