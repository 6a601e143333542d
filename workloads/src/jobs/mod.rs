//! Checkpoints of training jobs that run beside a node, in whatever framework: by name of the job and round.
//!
//! ```text
//!   a job's process  -- HTTP on loopback -->  rest  -->  Jobs  -->  CheckpointStore
//!                                                         |
//!                                                         +-- "let me lead" --> Jobs of the node that leads
//! ```
//!
//! A job runs on the node that leads and writes there, in the epoch that it was told when it began: what another one has taken over
//! it cannot write any more. Every node can read.
//!
//! ```text
//!   record   how a job's checkpoints map to records of the store (pure)
//!   rest     the HTTP interface, described by openapi.json        archive   folders as tar streams
//! ```
//!
//! This module knows no backend, socket or process, and not what is in a checkpoint.

mod archive;
mod record;
pub mod rest;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use replication::transport::{Class, Frame, Refusal, Transport};
use replication::{
    AnyStore, Carrier, Checkpoint, CheckpointId, CheckpointStore, Digest, Epoch, Guarantee, Held, NodeId,
    PinnedBlob, Query, Receipt, StorageError, StoreError, UploadError,
};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

pub use record::{JobName, MAX_NAME_BYTES, Stored};

/// The tag of the request to hand leadership over to the sender, on the learning plane.
pub const LET_ME_LEAD: u8 = 0x71;
/// How long a node tries to become the leader.
pub const LEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Most tombstones that are written to push the checkpoints of a deleted job out of the retained ones.
const MAX_TOMBSTONES: usize = 64;
/// Pause after a leader did not hand over: it may have had nobody to hand over to.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobError {
    /// This node does not lead in the epoch that the job was told. Nothing was written.
    #[error("this node does not lead in that epoch (current: {})", Epoch::describe(*.current))]
    NotLeader {
        /// The current epoch, as far as this node knows.
        current: Option<Epoch>,
    },
    /// The job has a checkpoint of that round, or of a later one. Nothing was written.
    #[error("the job's newest checkpoint is of round {newest}; rounds only grow")]
    OldRound {
        /// Round of the newest checkpoint.
        newest: u64,
    },
    /// The checkpoint is a folder that cannot be stored. Nothing was written.
    #[error("{reason}")]
    Invalid {
        /// What is wrong with it.
        reason: String,
    },
    /// The checkpoint is larger than a store takes. Nothing was written.
    #[error("a checkpoint has at most {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The disk is full. The write may be repeated when there is room.
    #[error("{reason}")]
    DiskFull {
        /// The file that could not grow.
        reason: String,
    },
    /// The outcome is unknown. The same write may be repeated.
    #[error("{reason}")]
    Unavailable {
        /// What was waited for.
        reason: String,
    },
}

impl From<UploadError> for JobError {
    fn from(error: UploadError) -> Self {
        let reason = error.to_string();
        match error {
            UploadError::TooLarge { limit } => Self::TooLarge { limit },
            UploadError::TooManyParts | UploadError::InvalidPath(_) => Self::Invalid { reason },
            UploadError::Storage(StorageError::Full { .. }) => Self::DiskFull { reason },
            UploadError::Storage(_) => Self::Unavailable { reason },
        }
    }
}

impl From<StoreError> for JobError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotAggregator { current } | StoreError::Fenced { current, .. } => {
                Self::NotLeader { current }
            }
            StoreError::TooLarge { limit, .. } => Self::TooLarge { limit },
            StoreError::DiskFull { .. } => Self::DiskFull { reason: error.to_string() },
            _ => Self::Unavailable { reason: error.to_string() },
        }
    }
}

/// The newest checkpoint of any job whose bytes are on the node of `store`, for tools that follow a single job.
#[must_use]
pub fn held(store: &dyn CheckpointStore) -> Option<Held> {
    let all = Stored::all(&store.known()).into_iter();
    let held = all.filter(|stored| !stored.job.is_auxiliary() && store.holds(stored.digest));
    held.map(|stored| Held { id: stored.id(), digest: stored.digest }).max_by_key(|held| held.id)
}

/// What a job did with the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Use {
    /// The leader's job read what it goes on from.
    Resumed {
        job: JobName,
        /// The checkpoint; none: the job begins.
        from: Option<(CheckpointId, Digest)>,
    },
    /// A checkpoint was acknowledged.
    Put {
        job: JobName,
        receipt: Receipt,
        bytes: u64,
        /// From the call of `put` to its return.
        put_ns: u64,
    },
}

/// Must not block.
pub type Observer = Arc<dyn Fn(Use) + Send + Sync>;

/// The jobs of a cluster, as one of its nodes serves them.
pub struct Jobs {
    node: NodeId,
    store: AnyStore,
    transport: Arc<dyn Transport>,
    /// The nodes that the store of this one reaches.
    connected: watch::Receiver<Vec<NodeId>>,
    observer: Observer,
    /// Each job writes one checkpoint at a time, because it has to know the one before. Jobs do not wait for each other.
    writers: std::sync::Mutex<BTreeMap<JobName, Arc<Mutex<Writer>>>>,
    /// The write of each job that is not acknowledged yet. Some stores let the writer read it, and a failover may undo it.
    pending: std::sync::Mutex<BTreeMap<JobName, CheckpointId>>,
}

impl std::fmt::Debug for Jobs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jobs").field("node", &self.node).finish_non_exhaustive()
    }
}

/// What this node has written for one job as the leader of `epoch`.
#[derive(Debug, Default)]
struct Writer {
    epoch: Epoch,
    /// The last write that was acknowledged.
    acknowledged: Option<Stored>,
    /// The last write, if its outcome is unknown.
    unsettled: Option<Stored>,
}

impl Jobs {
    /// The jobs over `store` on `node`. `transport` reaches the other nodes; `connected` are those that the store reaches.
    #[must_use]
    pub fn new(
        node: NodeId,
        store: AnyStore,
        transport: Arc<dyn Transport>,
        connected: watch::Receiver<Vec<NodeId>>,
        observer: Observer,
    ) -> Self {
        Self {
            node,
            store,
            transport,
            connected,
            observer,
            writers: std::sync::Mutex::default(),
            pending: std::sync::Mutex::default(),
        }
    }

    #[must_use]
    pub fn store(&self) -> &AnyStore {
        &self.store
    }

    #[must_use]
    pub fn leads_in(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| epoch.node == self.node)
    }

    /// The current epoch, as jobs are told it. None also where this node would lead but is cut off: the others may follow another
    /// leader, of which its store has not heard.
    #[must_use]
    pub fn leader(&self) -> Option<Epoch> {
        let current = *self.store.aggregator().borrow();
        current.filter(|epoch| epoch.node != self.node || self.reaches_enough())
    }

    fn reaches_leader(&self) -> bool {
        self.leader()
            .is_some_and(|epoch| epoch.node == self.node || self.connected.borrow().contains(&epoch.node))
    }

    /// Whether the store reaches as many nodes as it takes for anything to be acknowledged here.
    fn reaches_enough(&self) -> bool {
        let guarantees = self.store.guarantees();
        let needed = match guarantees.acknowledged {
            Guarantee::LocalMemory | Guarantee::LocalDisk => 1,
            Guarantee::Majority { of } => of - guarantees.tolerated_losses,
            Guarantee::Holders { holders } => holders,
        };
        let candidates = self.store.candidates();
        let reached = self.connected.borrow().iter().filter(|node| candidates.contains(node)).count();
        reached + 1 >= needed as usize
    }

    /// The epoch in which this node leads now, as far as its store knows.
    ///
    /// # Errors
    /// [`JobError::NotLeader`]; [`JobError::Unavailable`] while no node leads, which may be over in a moment.
    pub fn own_epoch(&self) -> Result<Epoch, JobError> {
        match *self.store.aggregator().borrow() {
            Some(epoch) if epoch.node == self.node => Ok(epoch),
            None => Err(JobError::Unavailable { reason: "no node leads".into() }),
            current => Err(JobError::NotLeader { current }),
        }
    }

    /// Checks that this node leads in `epoch`, as far as its store knows.
    ///
    /// # Errors
    /// As [`own_epoch`](Self::own_epoch).
    pub fn check_epoch(&self, epoch: Epoch) -> Result<(), JobError> {
        let current = self.own_epoch()?;
        if current == epoch { Ok(()) } else { Err(JobError::NotLeader { current: Some(current) }) }
    }

    /// Like [`commit`](Self::commit), for a file in memory.
    ///
    /// # Errors
    /// See [`JobError`].
    pub async fn put(
        &self,
        job: &JobName,
        round: u64,
        epoch: Epoch,
        bytes: Bytes,
    ) -> Result<Stored, JobError> {
        self.check_epoch(epoch)?;
        let mut upload = self.store.blobs().upload_file();
        upload.write(&bytes).await?;
        self.commit(job, round, epoch, upload.finish().await?).await
    }

    /// Stores a file or folder from the store's [chunk store](CheckpointStore::blobs) as the checkpoint of `round`, which
    /// counts from 1. Returns when the store's guarantee holds. A write that is repeated changes nothing.
    ///
    /// # Errors
    /// See [`JobError`].
    pub async fn commit(
        &self,
        job: &JobName,
        round: u64,
        epoch: Epoch,
        blob: PinnedBlob,
    ) -> Result<Stored, JobError> {
        let writer = self.writer(job);
        let writer = &mut *writer.lock().await;
        self.begin(writer, epoch)?;
        let is_same = |stored: &Stored| (stored.round, stored.digest) == (round, blob.digest());
        if let Some(stored) =
            writer.acknowledged.as_ref().filter(|stored| is_same(stored) && writer.unsettled.is_none())
        {
            return Ok(stored.clone());
        }
        let last = self.last_write(writer, job).await?;
        // A checkpoint that can be read may be on this node only. Without a receipt it is written again.
        if let Some(last) = last.as_ref().filter(|last| last.round >= round && !is_same(last)) {
            self.settle(writer).await?;
            return Err(JobError::OldRound { newest: last.round });
        }
        let stored = Self::describe(job, (last.map_or(0, |last| last.offset), round), epoch, &blob);
        self.write(writer, stored, blob).await
    }

    fn describe(job: &JobName, (offset, round): (u64, u64), epoch: Epoch, blob: &PinnedBlob) -> Stored {
        let (digest, bytes, is_folder) = (blob.digest(), blob.size(), blob.files().is_some());
        Stored { job: job.clone(), round, epoch, digest, bytes, is_folder, holders: Vec::new(), offset }
    }

    fn writer(&self, job: &JobName) -> Arc<Mutex<Writer>> {
        self.writers.lock().unwrap_or_else(PoisonError::into_inner).entry(job.clone()).or_default().clone()
    }

    fn pending(&self) -> std::sync::MutexGuard<'_, BTreeMap<JobName, CheckpointId>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_pending(&self, id: CheckpointId) -> bool {
        self.own_epoch() == Ok(id.epoch) && self.pending().values().any(|pending| *pending == id)
    }

    /// Checks that this node leads in `epoch`, and forgets what it knew in an earlier one.
    fn begin(&self, writer: &mut Writer, epoch: Epoch) -> Result<(), JobError> {
        self.check_epoch(epoch)?;
        if writer.epoch != epoch {
            *writer = Writer { epoch, ..Writer::default() };
        }
        Ok(())
    }

    /// The checkpoint or tombstone that the next write of `job` has to follow.
    async fn last_write(&self, writer: &Writer, job: &JobName) -> Result<Option<Stored>, JobError> {
        match writer.unsettled.as_ref().or(writer.acknowledged.as_ref()) {
            Some(last) => Ok(Some(last.clone())),
            None => Ok(self.read(Query::Newest(job.slot())).await?.map(|(stored, _)| stored)),
        }
    }

    async fn read(&self, query: Query) -> Result<Option<(Stored, PinnedBlob)>, JobError> {
        let found = self.store.open(query).await?.map(Checkpoint::into_parts);
        Ok(found.and_then(|(record, blob)| Some((Stored::of(&record)?, blob))))
    }

    async fn write(
        &self,
        writer: &mut Writer,
        mut stored: Stored,
        blob: PinnedBlob,
    ) -> Result<Stored, JobError> {
        let begun = Instant::now();
        // Recorded first, because the caller may stop waiting.
        writer.unsettled = Some(stored.clone());
        self.pending().insert(stored.job.clone(), stored.id());
        let outcome =
            self.store.commit(Checkpoint::pinned(stored.id(), blob, stored.metadata()), Carrier::Store).await;
        if !matches!(outcome, Err(StoreError::Unavailable { .. })) {
            writer.unsettled = None;
        }
        // A store may have the write in memory although its disk is full.
        if !matches!(outcome, Err(StoreError::Unavailable { .. } | StoreError::DiskFull { .. })) {
            self.pending().remove(&stored.job);
        }
        if let Err(StoreError::Superseded { .. }) = outcome {
            // A write of an earlier leader has become known since. If it is a tombstone, the next attempt follows it.
            writer.acknowledged = None;
            let newest = self.last_write(writer, &stored.job).await?.map_or(0, |newest| newest.round);
            if newest >= stored.round.max(1) {
                return Err(JobError::OldRound { newest });
            }
        }
        let receipt = outcome?;
        stored.holders.clone_from(&receipt.holders);
        let Stored { job, round, bytes, .. } = stored.clone();
        if round > 0 {
            let put_ns = u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
            tracing::info!(%job, round, bytes, ms = put_ns / 1_000_000, nodes = stored.holders.len(), "stored");
            (self.observer)(Use::Put { job, receipt, bytes, put_ns });
        }
        Ok(writer.acknowledged.insert(stored).clone())
    }

    /// Completes the write whose outcome is unknown, if there is one. Until then a job can neither resume from that round
    /// nor write it differently.
    async fn settle(&self, writer: &mut Writer) -> Result<(), JobError> {
        let Some(stored) = writer.unsettled.take() else { return Ok(()) };
        match self.store.blobs().get(stored.digest) {
            Some(blob) => self.write(writer, stored, blob).await.map(drop),
            // The store gave the write up long ago, so only the store knows the newest one.
            None => {
                writer.acknowledged = None;
                self.pending().remove(&stored.job);
                Ok(())
            }
        }
    }

    /// Like [`open`](Self::open) for the newest checkpoint, and reads its bytes into memory.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn latest(&self, job: &JobName) -> Result<Option<(Stored, Bytes)>, JobError> {
        let Some((stored, blob)) = self.open(job, None).await? else { return Ok(None) };
        Ok(Some((stored, blob.load().await?.bytes().clone())))
    }

    /// The retained checkpoint of `round`, or the newest one that this node knows; on the leader there is no newer one.
    ///
    /// # Errors
    /// [`JobError::Unavailable`] if no reachable node serves it, or if this node cannot tell that there is none.
    pub async fn open(
        &self,
        job: &JobName,
        round: Option<u64>,
    ) -> Result<Option<(Stored, PinnedBlob)>, JobError> {
        if let Some(round) = round {
            let found = self.history(job).await?.into_iter().find(|stored| stored.round == round);
            let Some(found) = found else { return Ok(None) };
            return self.read(Query::Named(found.id())).await;
        }
        self.settle_for_read(job).await?;
        let mut found = self.read(Query::Newest(job.slot())).await?;
        if found.as_ref().is_some_and(|(stored, _)| self.is_pending(stored.id())) {
            found = match self.history(job).await?.first() {
                Some(previous) => self.read(Query::Named(previous.id())).await?,
                None => None,
            };
        }
        let found = found.filter(|(stored, _)| stored.round > 0);
        self.require_leader_if(found.is_none())?;
        if self.own_epoch().is_ok() {
            let from = found.as_ref().map(|(stored, _)| (stored.id(), stored.digest));
            (self.observer)(Use::Resumed { job: job.clone(), from });
        }
        Ok(found)
    }

    async fn settle_for_read(&self, job: &JobName) -> Result<(), JobError> {
        let writer = self.writers.lock().unwrap_or_else(PoisonError::into_inner).get(job).cloned();
        // A read does not wait for a write that is still running.
        match writer.as_ref().and_then(|writer| writer.try_lock().ok()) {
            Some(mut writer) if self.own_epoch() == Ok(writer.epoch) => self
                .settle(&mut writer)
                .await
                .map_err(|error| JobError::Unavailable { reason: error.to_string() }),
            _ => Ok(()),
        }
    }

    /// "No checkpoint" makes a job start again, so a node that may be out of date does not say it.
    fn require_leader_if(&self, found_nothing: bool) -> Result<(), JobError> {
        if found_nothing && !self.reaches_leader() {
            return Err(JobError::Unavailable {
                reason: "this node has no checkpoint of the job, and reaches no leader".into(),
            });
        }
        Ok(())
    }

    /// The retained checkpoints of `job`, newest first. A round that a later leader wrote again is listed once.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn history(&self, job: &JobName) -> Result<Vec<Stored>, JobError> {
        self.settle_for_read(job).await?;
        let records = self.store.history(job.slot()).await?;
        let mut history = Stored::all(records.iter().rev().filter(|record| !self.is_pending(record.id)));
        history.dedup_by(|older, newer| older.round >= newer.round);
        self.require_leader_if(history.is_empty()).map(|()| history)
    }

    /// The newest checkpoint of every job, in the order of their names.
    ///
    /// # Errors
    /// [`JobError::Unavailable`] if this node has to ask the leader, and that does not answer.
    pub async fn list(&self) -> Result<Vec<Stored>, JobError> {
        let mut all =
            Stored::all(self.store.list().await?.iter().filter(|record| !self.is_pending(record.id)));
        all.dedup_by(|older, newer| older.job == newer.job);
        Ok(all)
    }

    /// Deletes a job and frees its checkpoints. Its name may be used again, from round 1.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub async fn forget(&self, job: &JobName) -> Result<(), JobError> {
        let (epoch, writer) = (self.own_epoch()?, self.writer(job));
        let writer = &mut *writer.lock().await;
        self.begin(writer, epoch)?;
        let empty = self.store.blobs().upload_file().finish().await?;
        for _ in 0..MAX_TOMBSTONES {
            let Some(last) = self.last_write(writer, job).await? else { break };
            let tombstone = Self::describe(job, (last.id().round.saturating_add(1), 0), epoch, &empty);
            self.write(writer, tombstone, empty.clone()).await?;
            if self.store.history(job.slot()).await?.iter().all(|record| record.bytes == 0) {
                break;
            }
        }
        Ok(())
    }

    /// Has this node lead: asks whoever does to hand over. Returns the epoch once it is current.
    ///
    /// # Errors
    /// [`JobError::Unavailable`] after [`LEAD_TIMEOUT`].
    pub async fn lead(&self) -> Result<Epoch, JobError> {
        let leading = async {
            let mut aggregator = self.store.aggregator();
            loop {
                let current = *aggregator.borrow_and_update();
                match current {
                    Some(epoch) if epoch.node != self.node => {
                        let request = Frame::new(LET_ME_LEAD, Bytes::new());
                        let asked = self.transport.request(epoch.node, Class::LearningControl, request).await;
                        if let Err(error) = asked {
                            tracing::info!(%error, "leadership was not handed over");
                        }
                    }
                    Some(epoch) if self.reaches_enough() => return epoch,
                    _ => {}
                }
                // If nothing has changed, the leader is asked again.
                let _ = timeout(RETRY_INTERVAL, aggregator.changed()).await;
                if aggregator.has_changed().is_err() {
                    // The store is closed; the timeout ends this.
                    sleep(RETRY_INTERVAL).await;
                }
            }
        };
        timeout(LEAD_TIMEOUT, leading).await.map_err(|_| {
            let reason = format!("this node did not become the leader within {LEAD_TIMEOUT:?}");
            JobError::Unavailable { reason }
        })
    }

    /// Hands leadership over, to `to` or to a suitable node. Returns the new epoch.
    ///
    /// # Errors
    /// [`JobError::NotLeader`] or [`JobError::Unavailable`].
    pub async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, JobError> {
        Ok(self.store.step_down(to).await?)
    }

    /// Answers [`LET_ME_LEAD`] of node `from`.
    ///
    /// # Errors
    /// Why leadership was not handed over.
    pub async fn let_lead(&self, from: NodeId) -> Result<Frame, Refusal> {
        self.step_down(Some(from)).await.map_err(|error| Refusal(error.to_string()))?;
        Ok(Frame::new(LET_ME_LEAD, Bytes::new()))
    }
}
