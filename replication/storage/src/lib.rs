//! Persistent storage of one node: tables of bytes by key, in an embedded database (redb).
//!
//! ```text
//!   Storage     write: queues changes in order.  flush: waits until everything written before is on disk
//!   chunks      the chunk file beside the database, for the bytes of checkpoints
//!   writer      group commit, on its own thread or inline for simulations
//!   database    one file: integrity check on opening, translation of redb's errors
//!   wal         the write-ahead log at the start of that file, for small commits
//!   mirror      two copies of every page of that file
//!   medium      the file itself, which allocates disk space when it grows
//!   overlay     opens a file without changing it
//!   aside       moves a damaged store out of the way
//!   probe       test writes and device statistics, for the watchdog
//!   simulated   an in-memory disk with power cuts and faults
//! ```
//!
//! Writes become durable in order: if a row is on disk, so is every row that was written before it. A full
//! disk loses nothing, because changes that do not fit stay queued, in order, until there is space.
//!
//! Only *priority* writes may overtake queued changes. They are for small rows that depend on no other row,
//! such as votes, and often still fit on a full disk. This module does not interpret rows, so it is the same
//! for every backend.

mod aside;
mod chunks;
mod database;
mod error;
mod medium;
mod mirror;
mod overlay;
mod probe;
mod simulated;
mod wal;
mod writer;

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redb::StorageBackend;
use serde::Serialize;
use serde::de::DeserializeOwned;
use support::{NodeId, encoding};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use self::chunks::ChunkFile;
pub use self::chunks::{MAX_CHUNK_BYTES, RESERVED_BYTES};
pub use self::database::Tables;
use self::database::{Database, META, OnDamage};
pub use self::error::StorageError;
use self::medium::SharedBackend;
pub use self::mirror::GROUP_BYTES;
use self::probe::Probe;
use self::simulated::Gate;
pub use self::simulated::{DiskFault, SimulatedDisk};
pub use self::writer::Mode as CommitMode;
use self::writer::{Lane, Mode, QUEUED_CHUNKS, WhenFull, Writer};

const OWNER_KEY: &[u8] = b"owner";
const CLUSTER_KEY: &[u8] = b"cluster";
const INCARNATION_KEY: &[u8] = b"incarnation";

/// Name of the table that records, for each peer, the highest [number of commits](Storage::commits) seen in
/// that peer's messages. A commit of only this table is not counted. Otherwise idle nodes would keep recording
/// each other's commits for ever.
pub const WITNESSED: &str = "admission_witnessed";

/// Row changes that are committed atomically.
#[derive(Debug, Clone, Default)]
pub struct Batch(Vec<(&'static str, Bytes, Option<Bytes>)>);

impl Batch {
    /// Inserts or replaces a row.
    pub fn put(&mut self, table: &'static str, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.0.push((table, key.into(), Some(value.into())));
    }

    /// Writes `bytes` at `offset` of the chunk file, and syncs them before this batch's rows are committed. `None`
    /// cancels such a write if it is still queued.
    pub fn set_chunk(&mut self, offset: u64, bytes: Option<Bytes>) {
        self.0.push((QUEUED_CHUNKS, offset.to_be_bytes().to_vec().into(), bytes));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn append(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Records how many times this node's store has been rebuilt from its peers; see
    /// [`Storage::incarnation`].
    pub fn set_incarnation(&mut self, incarnation: u32) {
        self.put(META, INCARNATION_KEY, encoding::encode(&incarnation));
    }

    /// Removes a row, if it exists.
    pub fn remove(&mut self, table: &'static str, key: impl Into<Bytes>) {
        self.0.push((table, key.into(), None));
    }
}

/// A replacement for the file system in simulations and tests. It provides the two files of a [`Storage`].
pub trait Device {
    /// The database file and the chunk file.
    fn files(self) -> [Box<dyn StorageBackend>; 2];
}

/// Makes the directory entry of `path` durable.
fn sync_parent(path: &Path) -> std::io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    std::fs::File::open(folder.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// The persistent storage of one node. Clones share it. The file is released by [`close`](Self::close) or
/// when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Storage(Arc<Handle>);

#[derive(Debug)]
struct Handle(Arc<Writer>);

/// The writes that are waiting for a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Why the disk refuses writes for now: it is full, or the last probe has failed.
    pub refusal: Option<StorageError>,
    /// Start time of the oldest pending write, flush or probe.
    pub since: Option<Instant>,
    pub bytes: u64,
    /// While a write is pending: a counter that changes whenever the device completes any write, if the
    /// kernel keeps one.
    pub device_writes: Option<u64>,
}

/// A handle with which the watchdog monitors the pending writes of a [`Storage`]. It does not keep the file
/// open.
#[derive(Debug, Clone)]
pub struct Disk(Arc<Writer>);

impl Disk {
    /// Returns the current backlog, or `None` once the file is released.
    pub fn backlog(&self) -> Option<Backlog> {
        self.0.backlog()
    }

    pub fn file(&self) -> &str {
        self.0.file()
    }

    /// Returns the error that has stopped all writes permanently.
    pub fn failure(&self) -> Option<StorageError> {
        self.0.failure()
    }

    /// Makes a test write of one page or of zero bytes. Its outcome appears in the [backlog](Self::backlog).
    pub async fn probe(&self, writes_page: bool) {
        self.0.probe.run(self.file(), writes_page).await;
    }

    /// Returns the free space as of the last probe.
    pub fn free_bytes(&self) -> Option<u64> {
        self.0.probe.findings().free_bytes
    }

    /// Returns the disk space that the store takes, as of the last probe.
    pub fn used_bytes(&self) -> Option<u64> {
        self.0.probe.findings().used_bytes
    }

    /// Returns the median duration of the last flushes.
    pub fn flush_time(&self) -> Option<Duration> {
        self.0.probe.flush_time()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.close(Box::new(|| {}));
    }
}

impl Storage {
    /// Creates an empty database at `path`, unless the file exists. Blocks the calling thread.
    ///
    /// # Errors
    /// [`StorageError`]: the file cannot be created.
    pub fn make(path: impl AsRef<Path>) -> Result<(), StorageError> {
        Database::make(path.as_ref())
    }

    /// Returns the path of the chunk file for the database at `path`.
    #[must_use]
    pub fn chunk_file(path: impl AsRef<Path>) -> PathBuf {
        path.as_ref().with_extension("chunks")
    }

    /// Opens the database at `path` and its [chunk file](Self::chunk_file), or creates them. Blocks while it
    /// checks and repairs the database.
    ///
    /// # Errors
    /// [`StorageError`]: a file is in use, damaged or not accessible. A store of another format is left
    /// untouched.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StorageError> {
        let path = path.as_ref();
        let chunks = Self::chunk_file(path);
        // A new database would treat all chunks as garbage.
        if path.try_exists().is_ok_and(|exists| !exists)
            && chunks.metadata().is_ok_and(|chunks| chunks.len() > 0)
        {
            let reason = format!("it is missing, but {} is there", chunks.display());
            return Err(StorageError::Damaged { file: path.display().to_string(), reason });
        }

        let database = Database::open(path)?;
        Self::start(Writer::new(
            database,
            ChunkFile::open(&chunks)?,
            Probe::beside(path),
            path.display().to_string(),
            Mode::Thread,
        ))
    }

    /// Opens an existing store without changing its files, to read it in a disaster recovery.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn inspect(path: impl AsRef<Path>) -> Result<Self, StorageError> {
        Self::read_only(path.as_ref(), OnDamage::Fail)
    }

    /// Like [`inspect`](Self::inspect), for a damaged store. Its rows are not verified, and may be out of date.
    pub fn salvage(path: &Path) -> Result<Self, StorageError> {
        Self::read_only(path, OnDamage::Salvage)
    }

    fn read_only(path: &Path, on_damage: OnDamage) -> Result<Self, StorageError> {
        let chunks = Self::chunk_file(path);
        let database = Database::inspect(path, on_damage)?;
        Self::start(Writer::new(
            database,
            ChunkFile::inspect(&chunks)?,
            Probe::without_files(None),
            path.display().to_string(),
            Mode::Thread,
        ))
    }

    /// Like [`open`](Self::open), but stores the data on `device` instead of in the file system.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn on(device: impl Device) -> Result<Self, StorageError> {
        Self::on_device(device, Mode::Thread, None)
    }

    /// Like [`on`](Self::on), but starts no writer thread: each flush commits the queued writes on the
    /// caller's thread. Meant for simulations in virtual time.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn inline_on(device: impl Device) -> Result<Self, StorageError> {
        Self::on_device(device, Mode::Inline, None)
    }

    /// Like [`inline_on`](Self::inline_on), but commits every write separately. A power loss may preserve any
    /// prefix of the writes, and this mode lets tests examine each prefix.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn eager_on(device: impl Device) -> Result<Self, StorageError> {
        Self::on_device(device, Mode::Eager, None)
    }

    fn on_device(device: impl Device, mode: Mode, gate: Option<Gate>) -> Result<Self, StorageError> {
        let file = String::from("storage");
        let [database, chunks] = device.files();
        let database = Database::open_simulated(SharedBackend::of(database), file.clone())?;
        let chunks = ChunkFile::on(chunks, gate.clone())?;
        Self::start(Writer::new(database, chunks, Probe::without_files(gate), file, mode))
    }

    fn start(writer: Writer) -> Result<Self, StorageError> {
        Ok(Self(Arc::new(Handle(writer.start()?))))
    }

    /// Returns whether the disk is simulated, so that no thread commits for it.
    #[must_use]
    pub fn is_simulated(&self) -> bool {
        !self.writer().has_thread()
    }

    pub fn disk(&self) -> Disk {
        Disk(self.0.0.clone())
    }

    pub fn chunks(&self) -> &ChunkFile {
        &self.writer().chunks
    }

    /// Makes the writes to the chunk file durable. Blocks. After an error nothing is written any more.
    pub fn sync_chunks(&self) -> Result<(), StorageError> {
        self.chunks().sync().inspect_err(|error| self.writer().fail(error.clone()))
    }

    /// Verifies and repairs one `group` of the database file, of [`GROUP_BYTES`]. Blocks. Returns false if there is
    /// no such group. Damage that cannot be repaired stops all writes, and so the node.
    pub fn scrub(&self, group: u64) -> bool {
        self.writer().scrub(group)
    }

    fn writer(&self) -> &Writer {
        &self.0.0
    }

    /// Checks that the file belongs to `node` of `cluster`. If the file has no owner yet, records this owner
    /// in the file.
    ///
    /// # Errors
    /// [`StorageError::OtherOwner`] if the file has another owner.
    pub async fn claim(&self, node: NodeId, cluster: &str) -> Result<(), StorageError> {
        self.claim_as(OWNER_KEY, node, cluster).await
    }

    /// Checks that the file belongs to `node` of the cluster named `cluster`. If the file has no cluster name
    /// yet, records this one.
    ///
    /// [`claim`](Self::claim) alone cannot tell two clusters of the same kind apart, because backends pass it
    /// a description of their configuration instead of the cluster's name.
    ///
    /// # Errors
    /// [`StorageError::OtherOwner`] if the file was bound to another node or name.
    pub async fn identify(&self, node: NodeId, cluster: &str) -> Result<(), StorageError> {
        self.claim_as(CLUSTER_KEY, node, cluster).await
    }

    async fn claim_as(&self, key: &'static [u8], node: NodeId, cluster: &str) -> Result<(), StorageError> {
        let owner = self.load(META)?.into_iter().find(|(found, _)| found[..] == *key);
        let Some((_, owner)) = owner else {
            let mut batch = Batch::default();
            batch.put(META, key, encoding::encode(&(node, cluster)));
            self.write(batch);
            return self.flush().await;
        };
        let (found, found_cluster): (NodeId, String) = self.decode(&owner)?;
        if found == node && found_cluster == cluster {
            return Ok(());
        }
        let file = self.writer().file().to_owned();
        Err(StorageError::OtherOwner { file, found, found_cluster, node, cluster: cluster.into() })
    }

    /// Reads every row of `table` that is on disk, ordered by key.
    ///
    /// # Errors
    /// [`StorageError`]: the file is damaged, not readable, or closed.
    pub fn load(&self, table: &'static str) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        self.writer().database()?.load(table)
    }

    /// Reads the rows of `tables` that are on disk, all as of the same moment.
    pub fn dump(&self, tables: &[&str]) -> Result<Tables, StorageError> {
        self.writer().database()?.dump(tables)
    }

    /// Returns whether a backend has used this file before, and recorded its owner with
    /// [`claim`](Self::claim).
    pub fn is_claimed(&self) -> Result<bool, StorageError> {
        Ok(self.writer().database()?.get(META, OWNER_KEY)?.is_some())
    }

    /// Returns whether [`identify`](Self::identify) has recorded a non-empty cluster name in the file.
    pub fn has_cluster_name(&self) -> Result<bool, StorageError> {
        let owner = self.writer().database()?.get(META, CLUSTER_KEY)?;
        let Some(owner) = owner else { return Ok(false) };
        let (_, cluster): (NodeId, String) = self.decode(&owner)?;
        Ok(!cluster.is_empty())
    }

    /// Returns how many times this node's store has been rebuilt from its peers. The count survives the loss
    /// of the file, because the peers remember it.
    pub fn incarnation(&self) -> Result<u32, StorageError> {
        self.writer().database()?.get(META, INCARNATION_KEY)?.map_or(Ok(0), |stored| self.decode(&stored))
    }

    /// Number of durable transactions since the file was created.
    pub fn commits(&self) -> u64 {
        self.writer().commits()
    }

    /// Decodes a key or value that [`encode`](Self::encode) wrote.
    ///
    /// # Errors
    /// [`StorageError::Damaged`].
    pub fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, StorageError> {
        encoding::decode(bytes).map_err(|reason| self.damaged(reason))
    }

    /// Encodes a key or value with postcard.
    #[must_use]
    pub fn encode<T: Serialize>(value: &T) -> Bytes {
        encoding::encode(value)
    }

    /// Builds a [`StorageError::Damaged`] for this file.
    #[must_use]
    pub fn damaged(&self, reason: String) -> StorageError {
        StorageError::Damaged { file: self.writer().file().into(), reason }
    }

    /// Queues changes behind everything written before. A later [`flush`](Self::flush) confirms that they are
    /// on disk, or returns the error.
    pub fn write(&self, batch: Batch) {
        self.writer().write(Lane::Ordered, batch.0);
    }

    /// Queues small rows that rely on no other row, such as votes. On a full disk they are written before the
    /// other queued rows. A given row must always be written with this method or always with `write`, never
    /// with both.
    pub fn write_priority(&self, batch: Batch) {
        self.writer().write(Lane::Priority, batch.0);
    }

    /// Waits until everything written before this call is on disk. The flush starts with the call, not with
    /// the first poll.
    ///
    /// # Errors
    /// [`StorageError::Full`] as long as the disk is full; all other errors are permanent.
    pub fn flush(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        self.flushed(Lane::Ordered, WhenFull::Fail)
    }

    /// Like [`flush`](Self::flush), for priority writes.
    ///
    /// # Errors
    /// See [`flush`](Self::flush).
    pub fn flush_priority(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        self.flushed(Lane::Priority, WhenFull::Fail)
    }

    /// Like [`flush`](Self::flush), but retries while the disk is full.
    ///
    /// # Errors
    /// All errors but [`StorageError::Full`]; they are permanent.
    pub fn flush_retrying(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        self.flushed(Lane::Ordered, WhenFull::Retry)
    }

    /// Like [`flush_priority`](Self::flush_priority), but retries while the disk is full.
    ///
    /// # Errors
    /// All errors but [`StorageError::Full`]; they are permanent.
    pub fn flush_priority_retrying(&self) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        self.flushed(Lane::Priority, WhenFull::Retry)
    }

    fn flushed(
        &self,
        lane: Lane,
        when_full: WhenFull,
    ) -> impl Future<Output = Result<(), StorageError>> + Send + use<> {
        let (done, flushed) = oneshot::channel();
        // Ignore a failed send: the caller may have dropped the future.
        self.writer().flush(lane, when_full, Box::new(move |result| drop(done.send(result))));
        let file = self.writer().file().to_owned();
        async move { flushed.await.unwrap_or(Err(StorageError::Closed { file })) }
    }

    /// Like [`flush`](Self::flush), with a callback, which must not block.
    pub fn flush_then(&self, done: impl FnOnce(Result<(), StorageError>) + Send + 'static) {
        self.writer().flush(Lane::Ordered, WhenFull::Fail, Box::new(done));
    }

    /// Like [`flush_retrying`](Self::flush_retrying), with a callback, which must not block.
    pub fn flush_retrying_then(&self, done: impl FnOnce(Result<(), StorageError>) + Send + 'static) {
        self.writer().flush(Lane::Ordered, WhenFull::Retry, Box::new(done));
    }

    /// Returns whether writes are waiting for space on a full disk.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.writer().is_full()
    }

    /// Backpressure: waits while too many bytes are queued. Call it before large writes. Does not wait for
    /// space on a full disk.
    pub async fn room(&self) {
        self.writer().room().await;
    }

    /// Flushes the queue and releases the file. Idempotent.
    pub async fn close(&self) {
        let flushed = self.flush();
        let (closed, released) = oneshot::channel();
        self.writer().close(Box::new(move || {
            let _ = closed.send(());
        }));
        // Ignore a flush error: the callers whose writes failed have already received it.
        let _ = flushed.await;
        let _ = released.await;
    }
}
