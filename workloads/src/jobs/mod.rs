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
//!   directory  which slot of the store each job has (pure)      rest  the HTTP interface, described by openapi.json
//! ```
//!
//! This module knows no backend, socket or process, and not what is in a checkpoint.

mod directory;
pub mod rest;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use replication::transport::{Class, Frame, Refusal, Transport};
use replication::{
    AnyStore, Blob, Checkpoint, CheckpointId, Digest, Epoch, Guarantee, Metadata, NodeId, Phase, Receipt,
    StoreError,
};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use directory::Place;
pub use directory::{DIRECTORY, Directory, JobName, MAX_JOBS, MAX_NAME_BYTES};

/// The tag of the request to hand leadership over to the sender, on the learning plane.
pub const LET_ME_LEAD: u8 = 0x71;
/// How long a node tries to become the leader.
pub const LEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The key of a job's name in the metadata of its checkpoints.
const JOB: &str = "job";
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
    #[error("there are {MAX_JOBS} jobs already; forget one of them first")]
    TooManyJobs,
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

/// A job's newest checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The round, as the job counts.
    pub round: u64,
    pub epoch: Epoch,
    pub digest: Digest,
    pub bytes: u64,
    /// Nodes that are known to hold them; none where the checkpoint was only read.
    pub holders: Vec<NodeId>,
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
    /// One write at a time: each has to know what was written before.
    leading: Mutex<Option<Leading>>,
}

impl std::fmt::Debug for Jobs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jobs").field("node", &self.node).finish_non_exhaustive()
    }
}

/// What the leader of an epoch knows, since only it writes.
struct Leading {
    epoch: Epoch,
    directory: Directory,
    /// Round of the directory's checkpoint.
    version: u64,
    /// Whether the directory is acknowledged as it is. If not, it has to be written just so before it changes.
    written: bool,
    /// The last write of each job that was acknowledged in this epoch.
    newest: BTreeMap<JobName, Stored>,
    /// The last write of each job whose outcome is unknown, with the job's round.
    unsettled: BTreeMap<JobName, (u64, Checkpoint)>,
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
        Self { node, store, transport, connected, observer, leading: Mutex::default() }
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

    /// Stores a checkpoint; returns when the store's guarantee holds. A write that is repeated changes nothing.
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
        let mut leading = self.leading.lock().await;
        let leading = self.lead_in(&mut leading, epoch).await?;
        let place = self.place_of(leading, job).await?;
        let blob = Blob::new(bytes);
        let acknowledged = leading.newest.get(job);
        let newest = match (leading.unsettled.get(job), acknowledged) {
            (_, Some(stored)) if (stored.round, stored.digest) == (round, blob.digest()) => {
                return Ok(stored.clone());
            }
            (Some((round, checkpoint)), _) => Some((*round, checkpoint.digest())),
            (None, Some(stored)) => Some((stored.round, stored.digest)),
            (None, None) => {
                self.newest_in(job, place).await?.map(|(stored, _)| (stored.round, stored.digest))
            }
        };
        // A checkpoint that can be read may be on this node only. Without a receipt it is written again.
        if let Some((newest, _)) =
            newest.filter(|newest| newest.0 >= round && *newest != (round, blob.digest()))
        {
            self.settle(leading, job).await?;
            return Err(JobError::OldRound { newest });
        }
        let metadata = Metadata::from([(JOB.to_owned(), job.to_string())]);
        self.write(leading, job, round, Checkpoint::of_blob(place.id(epoch, round), blob, metadata)).await
    }

    async fn write(
        &self,
        leading: &mut Leading,
        job: &JobName,
        round: u64,
        checkpoint: Checkpoint,
    ) -> Result<Stored, JobError> {
        let (begun, bytes) = (Instant::now(), checkpoint.parameters().len() as u64);
        // Recorded first, because the caller may stop waiting.
        leading.unsettled.insert(job.clone(), (round, checkpoint.clone()));
        let outcome = self.store.put(checkpoint).await;
        if !matches!(outcome, Err(StoreError::Unavailable { .. })) {
            leading.unsettled.remove(job);
        }
        let place = leading.directory.place_of(job).unwrap_or_default();
        if let Err(error @ StoreError::Superseded { latest, .. }) = &outcome
            && self.newest_in(job, place).await?.is_none()
        {
            // A rival leader had given the slot to another job. The next attempt counts on from that job's rounds.
            leading.directory.insert(job.clone(), place.after(latest.round));
            leading.change();
            return Err(JobError::Unavailable { reason: error.to_string() });
        }
        let receipt = outcome.map_err(|error| refusal(error, place))?;
        let (digest, holders) = (receipt.digest, receipt.holders.clone());
        let put_ns = u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
        tracing::info!(%job, round, bytes, ms = put_ns / 1_000_000, nodes = holders.len(), "stored");
        (self.observer)(Use::Put { job: job.clone(), receipt, bytes, put_ns });
        let stored = Stored { round, epoch: leading.epoch, digest, bytes, holders };
        leading.newest.insert(job.clone(), stored.clone());
        Ok(stored)
    }

    /// Completes the write of `job` whose outcome is unknown, if there is one. Until then a job can neither resume from
    /// that round nor write it differently.
    async fn settle(&self, leading: &mut Leading, job: &JobName) -> Result<(), JobError> {
        let Some((round, checkpoint)) = leading.unsettled.get(job).cloned() else { return Ok(()) };
        self.write(leading, job, round, checkpoint).await.map(drop)
    }

    /// The newest checkpoint of `job`, as far as this node knows; on the leader there is no newer one.
    ///
    /// # Errors
    /// [`JobError::Unavailable`] if no reachable node serves it.
    pub async fn latest(&self, job: &JobName) -> Result<Option<(Stored, Bytes)>, JobError> {
        // A read does not wait for a write that is still running.
        if let Ok(mut leading) = self.leading.try_lock()
            && let Some(leading) = leading.as_mut().filter(|leading| self.own_epoch() == Ok(leading.epoch))
        {
            let settled = self.settle(leading, job).await;
            settled.map_err(|error| JobError::Unavailable { reason: error.to_string() })?;
        }
        let (_, directory) = self.directory().await?;
        let found = match directory.place_of(job) {
            None => None,
            Some(place) => self.newest_in(job, place).await?.map(|found| (found, place)),
        };
        // "No checkpoint" makes a job start again, so a node that may be out of date does not say it.
        if found.is_none() && !self.reaches_leader() {
            return Err(JobError::Unavailable {
                reason: "this node has no checkpoint of the job, and reaches no leader".into(),
            });
        }
        if self.own_epoch().is_ok() {
            let from = found
                .as_ref()
                .map(|((stored, _), place)| (place.id(stored.epoch, stored.round), stored.digest));
            (self.observer)(Use::Resumed { job: job.clone(), from });
        }
        Ok(found.map(|(found, _)| found))
    }

    /// Every job with its newest checkpoint.
    ///
    /// # Errors
    /// As [`latest`](Self::latest).
    pub async fn list(&self) -> Result<Vec<(JobName, Stored)>, JobError> {
        let mut all = Vec::new();
        for (job, place) in self.directory().await?.1.jobs() {
            all.extend(self.newest_in(job, place).await?.map(|(stored, _)| (job.clone(), stored)));
        }
        Ok(all)
    }

    /// Forgets a job. Its checkpoints are discarded when another job takes its place.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn forget(&self, job: &JobName) -> Result<(), JobError> {
        let epoch = self.own_epoch()?;
        let mut leading = self.leading.lock().await;
        let leading = self.lead_in(&mut leading, epoch).await?;
        self.write_directory(leading).await?;
        self.settle(leading, job).await?;
        if leading.directory.remove(job) {
            leading.newest.remove(job);
            leading.change();
            self.write_directory(leading).await?;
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
        self.store.step_down(to).await.map_err(|error| refusal(error, Place::default()))
    }

    /// Answers [`LET_ME_LEAD`] of node `from`.
    ///
    /// # Errors
    /// Why leadership was not handed over.
    pub async fn let_lead(&self, from: NodeId) -> Result<Frame, Refusal> {
        self.step_down(Some(from)).await.map_err(|error| Refusal(error.to_string()))?;
        Ok(Frame::new(LET_ME_LEAD, Bytes::new()))
    }

    /// What the leader of `epoch`, this node, knows.
    async fn lead_in<'a>(
        &self,
        leading: &'a mut Option<Leading>,
        epoch: Epoch,
    ) -> Result<&'a mut Leading, JobError> {
        let current = self.own_epoch()?;
        if current != epoch {
            return Err(JobError::NotLeader { current: Some(current) });
        }
        if leading.as_ref().is_none_or(|known| known.epoch != epoch) {
            let (version, directory) = self.directory().await?;
            let (newest, unsettled) = (BTreeMap::new(), BTreeMap::new());
            let leading =
                leading.insert(Leading { epoch, directory, version, written: true, newest, unsettled });
            // An inherited directory may never have been acknowledged, and no checkpoint can be found without it.
            if version > 0 {
                leading.change();
            }
        }
        leading.as_mut().ok_or(JobError::NotLeader { current: None })
    }

    /// Where `job` is; it is given a place if it has none.
    async fn place_of(&self, leading: &mut Leading, job: &JobName) -> Result<Place, JobError> {
        self.write_directory(leading).await?;
        if let Some(place) = leading.directory.place_of(job) {
            return Ok(place);
        }
        let free = leading.directory.free_place().ok_or(JobError::TooManyJobs)?;
        let before = self.store.newest(free.slot()).await.map_err(|error| refusal(error, free))?;
        let place = free.after(before.map_or(0, |checkpoint| checkpoint.id().round));
        leading.directory.insert(job.clone(), place);
        leading.change();
        self.write_directory(leading).await?;
        Ok(place)
    }

    /// Writes the directory, unless it is acknowledged as it is.
    async fn write_directory(&self, leading: &mut Leading) -> Result<(), JobError> {
        if leading.written {
            return Ok(());
        }
        let id = CheckpointId {
            epoch: leading.epoch,
            round: leading.version,
            phase: Phase::AggregateFit,
            slot: DIRECTORY,
        };
        let checkpoint = Checkpoint::new(id, leading.directory.encode(), Metadata::new());
        let outcome = self.store.put(checkpoint).await;
        if let Err(error @ StoreError::Superseded { latest, .. }) = &outcome {
            // An earlier leader's unacknowledged version has become known since. The next attempt replaces it.
            leading.version = latest.round + 1;
            return Err(JobError::Unavailable { reason: error.to_string() });
        }
        outcome.map_err(|error| refusal(error, Place::default()))?;
        leading.written = true;
        Ok(())
    }

    /// The directory and its version.
    async fn directory(&self) -> Result<(u64, Directory), JobError> {
        let stored = self.store.newest(DIRECTORY).await.map_err(|error| refusal(error, Place::default()))?;
        let Some(stored) = stored else { return Ok((0, Directory::default())) };
        let directory = Directory::decode(stored.parameters()).map_err(|error| {
            let reason =
                format!("the list of jobs cannot be read: {error}; does another program use the store?");
            JobError::Unavailable { reason }
        })?;
        Ok((stored.id().round, directory))
    }

    async fn newest_in(&self, job: &JobName, place: Place) -> Result<Option<(Stored, Bytes)>, JobError> {
        let newest = self.store.newest(place.slot()).await.map_err(|error| refusal(error, place))?;
        // The place may have gone to another job since the directory was read.
        let newest = newest.filter(|checkpoint| checkpoint.metadata().get(JOB) == Some(&job.to_string()));
        Ok(newest.and_then(|checkpoint| {
            let id = checkpoint.id();
            let stored = Stored {
                round: place.round_of(id)?,
                epoch: id.epoch,
                digest: checkpoint.digest(),
                bytes: checkpoint.parameters().len() as u64,
                holders: Vec::new(),
            };
            Some((stored, checkpoint.parameters().clone()))
        }))
    }
}

impl Leading {
    /// The directory is another one now.
    fn change(&mut self) {
        self.version += 1;
        self.written = false;
    }
}

/// What a store's error means to the job in `place`.
fn refusal(error: StoreError, place: Place) -> JobError {
    match error {
        StoreError::NotAggregator { current } | StoreError::Fenced { current, .. } => {
            JobError::NotLeader { current }
        }
        StoreError::Superseded { latest, .. } => {
            JobError::OldRound { newest: place.round_of(latest).unwrap_or(0) }
        }
        StoreError::TooLarge { limit, .. } => JobError::TooLarge { limit },
        StoreError::DiskFull { .. } => JobError::DiskFull { reason: error.to_string() },
        _ => JobError::Unavailable { reason: error.to_string() },
    }
}
