//! Stores the checkpoints of named training jobs, and manages their leases. A job's lease is the exclusive
//! right to write its checkpoints. A training program may run on any host, because the local
//! daemon forwards its requests to the leader.
//!
//! ```text
//!   trainer -- HTTP --> Jobs -- request --> Jobs of the leader --> Leader --> Register --> CheckpointStore
//!                        '--- chunks, pulled by the leader ---------'
//! ```
//!
//! ```text
//!   catalog   a job's retained checkpoints              lease      who may write them
//!   leader    manages both, during one epoch            claims     this host's requests for leases
//!   register  one value in one slot of the store        readiness  whether the store is open yet
//!   fitness   whether this host can store checkpoints   monitor    checks that, and acts on it
//!   copies    which hosts have a checkpoint's data      outage     when the cluster last had no quorum
//!   holder    a lease holder's saves and puts           backlog    its saves that are not replicated yet
//!   deferred  keeps those saves on disk                 drain      when a stopping daemon may exit
//!   expiry    when a silent host loses its lease        reports    what hosts have said about their claims
//!   lagging   tells all hosts of unreplicated saves     events     who ran a job, and why that ended
//!   reads     finds and reads checkpoints               retention  which ones a job keeps
//!   identity  what makes a job the same job after a restore
//!   history   a job's log, metrics and failovers        machines   who trains for a Flower app
//!   queue     the order of submitted apps               runs       a host's requests about them
//!   replay    frees what a finished job has kept        consent    what a person has accepted
//! ```

mod backlog;
mod catalog;
mod claims;
mod consent;
mod copies;
mod deferred;
mod drain;
mod events;
mod expiry;
mod fitness;
mod history;
mod holder;
mod identity;
mod lagging;
mod leader;
mod lease;
mod machines;
mod monitor;
mod name;
mod outage;
mod queue;
mod readiness;
mod reads;
mod register;
mod replay;
mod reports;
mod retention;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use replication::blobs::{BlobRef, PinnedBlob};
use replication::checkpoint::{HeldCheckpoint, RETAIN_KEY};
use replication::net::Timers;
use replication::{
    AnyStore, CheckpointId, CheckpointStore, CheckpointStoreExt as _, Digest, Epoch, Node, NodeId, Query,
    Receipt, Record, Slot, StoreError,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::RESERVED_BYTES;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use transport::{Frame, Handler, Refusal};

use self::backlog::Upload;
pub use self::backlog::{Lag, Saved};
pub use self::catalog::{BASE_FILE, Catalog, Change, Content, MAX_ROUND, PutOptions, REPLAY_FOLDER, Stored};
use self::claims::LocalClaims;
pub(crate) use self::claims::NO_PROGRESS;
pub use self::claims::{Activity, LeaseClaim, Standby, Terms};
pub(crate) use self::consent::Consent;
use self::copies::Census;
pub use self::copies::Copies;
pub(crate) use self::deferred::surviving_catalogs;
pub use self::drain::{Dependent, FLUSH_PATIENCE};
pub use self::events::Event;
use self::expiry::{Expiry, Predecessor};
use self::fitness::Fitness;
pub(crate) use self::fitness::is_slow_disk;
pub use self::history::{
    Attendance, AttendanceSummary, Failover, Journal, LogPart, MAX_LOG_BYTES, MAX_POINTS, MAX_SERIES,
    Metrics, Outcome, OutputLocation, Series, Source, Step,
};
pub use self::identity::{Identity, Lineage};
use self::leader::Leader;
use self::lease::Claims;
pub use self::lease::{Control, JobState, JobStatus, LeaseState, Release};
pub(crate) use self::lease::{RELEASED, recorded_lease};
pub use self::machines::{Machine, MachineState};
pub use self::name::{JobName, MAX_NAME_BYTES};
use self::outage::Outage;
pub(crate) use self::queue::hopeless;
pub use self::queue::{Run, RunFailure, Standing};
pub use self::readiness::Readiness;
use self::register::Versioned as _;
use self::reports::Reports;
pub(crate) use self::retention::RetentionChange;
pub use self::retention::{GoodRounds, MAX_RETAINED, Mode, Retention};
pub use self::runs::MAX_APP_BYTES;
use crate::Error;
use crate::rpc::{self, Reply, reply};

/// The byte that marks a request between daemons as one for [`Jobs`]. The receiver uses the tag to pick the
/// handler.
pub const REQUEST_TAG: u8 = 0x71;
/// How long [`Jobs::lead`] tries to make this node the leader before it gives up.
pub const LEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before this node asks the leader again to transfer leadership to it.
const LEAD_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a host reports its lease claims to the leader. A standby host can get a free lease only in the
/// answer to such a report, which the leader delays if the lease expires before the next one.
const CLAIM_INTERVAL: Duration = Duration::from_millis(250);
/// How long a host waits for the leader to answer a report of lease claims before it sends the next report.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// An event in a job's use of the store, reported to the [`Observer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Use {
    /// A training process on the leader's host read the job's newest checkpoint, as it does when it resumes.
    Resumed {
        /// The job.
        job: JobName,
        /// The id and digest of the checkpoint that was read, or `None` if the job has no checkpoint.
        from: Option<(CheckpointId, Digest)>,
    },
    /// This node, as the leader, acknowledged a checkpoint.
    Put {
        /// The job.
        job: JobName,
        /// The store's acknowledgement, which lists the nodes that have the checkpoint.
        receipt: Receipt,
        /// Size of the checkpoint.
        bytes: u64,
        /// The time from the request's arrival at the leader until the store acknowledged the write.
        put_ns: u64,
    },
}

/// A callback that receives the jobs' checkpoint reads and writes, for measurements. It must not block.
pub type Observer = Arc<dyn Fn(Use) + Send + Sync>;

/// Returns the time in milliseconds since 1970. It is shown to operators, and is a lower bound of new fencing tokens.
/// Within a cluster, a wrong clock does no harm.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The condition under which a checkpoint write is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// Accept the write only if a training process on this host holds the job's lease with this token.
    Lease(u64),
    /// Accept the write only if this node is the leader of this epoch and the job's lease is not held.
    Epoch(Epoch),
    /// Accept the write only if the job's lease is not held.
    Unleased,
}

/// A request to the leader, except for `Condition`, `DrainState`, `FreeBytes`, `Holds`, `Lagging`, `Machines`,
/// `NewestEpoch` and `Standing`.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Request {
    /// Transfer leadership to the sender.
    Lead,
    /// Asks any host whether it can store checkpoints.
    Condition,
    /// Asks any host whether it is about to exit, and whether it has trainers.
    DrainState,
    /// Asks any host for the free space on its disk.
    FreeBytes,
    List,
    Copies,
    Catalog {
        job: JobName,
        token: Option<u64>,
    },
    Change {
        job: JobName,
        token: Option<u64>,
        change: Change,
    },
    Identity {
        job: JobName,
    },
    RestoreIdentity {
        job: JobName,
        identity: Identity,
    },
    Claims(Claims),
    /// Tells any host of the sender's leases that have unreplicated saves.
    Lagging(Claims),
    /// Asks any host whether it has an intact copy of each of these blobs.
    Holds(Vec<Digest>),
    /// Asks any host for the newest epoch of which it has a record.
    NewestEpoch,
    Release {
        job: JobName,
        token: u64,
        release: Release,
    },
    Control {
        job: JobName,
        control: Control,
    },
    Statuses,
    Submit {
        job: JobName,
        id: u64,
        app: BlobRef,
        replaces: bool,
    },
    Abandon {
        job: JobName,
        attempt: u64,
        error: String,
    },
    Attempt {
        job: JobName,
    },
    Inputs {
        job: JobName,
    },
    SetInputs {
        job: JobName,
        token: Option<u64>,
        inputs: BlobRef,
    },
    /// Asks any host whether it runs submitted apps.
    Standing,
    /// Adds to a job's history.
    Append {
        job: JobName,
        token: u64,
        batch: history::Batch,
    },
    /// Adds the last lines of the failed command that had the lease `token` to a job's history.
    AppendOutput {
        job: JobName,
        token: u64,
        output: String,
    },
    /// Asks for the index of a job's history.
    History {
        job: JobName,
    },
    /// Asks the host that holds a job's lease for the machines that train.
    Machines {
        job: JobName,
    },
}

/// Returns the newest checkpoint, across all jobs, whose data this node stores locally. Intended for tools
/// that run only one job.
#[must_use]
pub fn held(store: &dyn CheckpointStore) -> Option<HeldCheckpoint> {
    let is_checkpoint = |catalog: Catalog| catalog.newest().is_some();
    let records = store.known().into_iter();
    let held =
        records.filter(|record| store.holds(record.digest) && Catalog::of(record).is_some_and(is_checkpoint));
    held.map(|record| HeldCheckpoint { id: record.id, digest: record.digest }).max_by_key(|held| held.id)
}

/// Returns data that a record of `slot` refers to. If this node does not have the data, downloads it from
/// `replicas`, or from any peer if `replicas` is empty.
async fn fetch(
    node: &Node,
    slot: Slot,
    content: Content,
    replicas: &[NodeId],
) -> Result<PinnedBlob, StoreError> {
    let Content { digest, bytes, .. } = content;
    if let Some(blob) = node.store.blobs().get(digest) {
        return blob.repair().await.map(|()| blob);
    }
    let peers = node.planes.replication.connected().borrow().clone();
    // If the store has a record for this data, read through the store: it may already be downloading the
    // data, and it knows which nodes have it.
    let known = node.store.known().into_iter().rfind(|record| record.digest == digest && replicas.is_empty());
    if let Some(known) = known
        && let Some(checkpoint) = node.store.open(Query::Named(known.id)).await?
    {
        let (_, blob) = checkpoint.into_parts();
        return Ok(blob);
    }
    // `Node::fetch` needs a record, so build a placeholder. It uses the job's slot, so that the job's
    // previous checkpoint serves as the base for delta compression. It uses round 0, so that the downloaded
    // data is kept only until the job's next record is written.
    let id = CheckpointId { slot, ..CheckpointId::of_round(0, Epoch::default()) };
    let record = Record { id, digest, bytes, metadata: Default::default() };
    node.fetch(&record, if replicas.is_empty() { &peers } else { replicas }).await
}

/// Returns the data of the checkpoint `stored` of `catalog`. If no host has it, the error says which rounds
/// the job still has.
async fn read(node: &Node, catalog: &Catalog, stored: &Stored) -> Result<PinnedBlob, Error> {
    match fetch(node, catalog.job.slot(), stored.content, &[]).await {
        Err(error @ (StoreError::Missing { .. } | StoreError::Lost { .. })) => {
            let census = Census::take(node, std::slice::from_ref(catalog)).await;
            Err(census.explain(catalog, stored).unwrap_or(error.into()))
        }
        Err(StoreError::DiskFull { reason }) => Err(Error::DiskFull(format!(
            "this host has no room for round {} of job {}, so read it on another host ({reason})",
            stored.round, catalog.job
        ))),
        fetched => Ok(fetched?),
    }
}

/// Serves the checkpoints and leases of a cluster's jobs on one node. The caller must pass it all requests
/// tagged [`REQUEST_TAG`], and must run [`maintain_leases`](Self::maintain_leases).
pub struct Jobs {
    node: Node,
    lease_timeout: Duration,
    nonce: u64,
    clock: Clock,
    observer: Observer,
    outage: Arc<Mutex<Outage>>,
    /// What the other hosts have said about their unreplicated saves, in case this one becomes the leader.
    lagging: Arc<Mutex<Reports>>,
    claims: Arc<LocalClaims>,
    /// The jobs that may have a deferred checkpoint on this host's disk.
    tagged: Mutex<BTreeSet<JobName>>,
    leader: Mutex<Option<Arc<Leader>>>,
    /// The most recent epoch of another leader.
    followed: Mutex<Option<Epoch>>,
    fitness: Mutex<Fitness>,
    standing: Mutex<Standing>,
    /// The problem in `fitness`, for subscribers.
    problem: watch::Sender<Option<String>>,
    /// Notified when this host, as the leader, has recorded the release of a lease.
    released: Notify,
    /// For each put from this host, the seconds that its replication took.
    pub(crate) put_seconds: Histogram,
}

impl std::fmt::Debug for Jobs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jobs").field("node", &self.node.id()).finish_non_exhaustive()
    }
}

impl Jobs {
    /// Creates the job service of `node`. If a lease holder's host does not report for `lease_timeout`, the
    /// lease goes to another claimant. `nonce` seeds the claim ids and lineages, and should be a new random number at every
    /// start.
    #[must_use]
    pub fn new(node: Node, lease_timeout: Duration, nonce: u64, clock: Clock, observer: Observer) -> Self {
        let jobs = Self {
            standing: Mutex::new(Standing { node: node.id(), accepts_runs: false, failure: None }),
            node,
            lease_timeout,
            nonce,
            clock,
            observer,
            outage: Arc::default(),
            lagging: Arc::default(),
            claims: Arc::new(LocalClaims::new(nonce)),
            tagged: Mutex::default(),
            leader: Mutex::default(),
            followed: Mutex::default(),
            fitness: Mutex::default(),
            problem: watch::Sender::default(),
            released: Notify::new(),
            // From 4 ms to nine minutes.
            put_seconds: Histogram::new(exponential_buckets(0.004, 2.0, 18)),
        };
        jobs.load_deferred();
        jobs
    }

    /// The node's replica of the store.
    #[must_use]
    pub fn store(&self) -> &AnyStore {
        &self.node.store
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    fn unix_s(&self) -> u64 {
        Duration::from_millis((self.clock)()).as_secs()
    }

    /// Returns the end of this host's log, with the voters that it knows.
    #[must_use]
    pub fn log_end(&self) -> replication::protocol::LogEnd {
        self.node.log_end().unwrap_or_default()
    }

    pub(crate) fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.node.planes.replication.connected()
    }

    /// Returns whether this node is the leader of `epoch`.
    #[must_use]
    pub fn leads_in(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| epoch.node == self.node.id())
    }

    /// Returns the current epoch. Returns `None` if this node is the leader but cannot reach a quorum, so
    /// that the others may already follow a new leader, or if they are known to do so.
    #[must_use]
    pub fn leader(&self) -> Option<Epoch> {
        let current = *self.store().aggregator().borrow();
        current.filter(|epoch| {
            epoch.node != self.node.id() || (self.reaches_quorum() && !self.fitness.lock().is_replaced())
        })
    }

    /// How many nodes it takes to acknowledge a write.
    pub(crate) fn quorum(&self) -> usize {
        self.store().guarantees().quorum as usize
    }

    fn reaches_quorum(&self) -> bool {
        let candidates = self.store().candidates();
        self.connected().borrow().iter().filter(|node| candidates.contains(node)).count() + 1 >= self.quorum()
    }

    /// Returns the current epoch if this node believes that it is the leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if another node is the leader, and [`Error::Unavailable`] if there is no leader.
    pub fn own_epoch(&self) -> Result<Epoch, Error> {
        match *self.store().aggregator().borrow() {
            Some(epoch) if epoch.node == self.node.id() => Ok(epoch),
            None => Err(Error::Unavailable("there is no leader".into())),
            current => Err(Error::NotLeader { current }),
        }
    }

    fn as_leader(&self) -> Result<Arc<Leader>, Error> {
        let mut leader = self.leader.lock();
        let epoch = self.own_epoch().inspect_err(|_| *leader = None)?;
        leader.take_if(|leader| leader.epoch != epoch);
        let new = || {
            let predecessor = self.followed.lock().map(|followed| Predecessor {
                node: followed.node,
                suspected_since: self.node.suspected_since(followed),
            });
            Arc::new(Leader::new(
                self.node.clone(),
                epoch,
                Expiry { lease_timeout: self.lease_timeout, elected: Instant::now(), predecessor },
                self.outage.clone(),
                self.lagging.clone(),
                self.clock.clone(),
                self.observer.clone(),
            ))
        };
        Ok(leader.get_or_insert_with(new).clone())
    }

    fn as_leader_of(&self, epoch: Epoch) -> Result<Arc<Leader>, Error> {
        let leader = self.as_leader()?;
        if leader.epoch == epoch { Ok(leader) } else { Err(Error::NotLeader { current: Some(leader.epoch) }) }
    }

    async fn answer(&self, from: NodeId, request: Request) -> Reply {
        let leader = || self.as_leader().map_err(|_| Error::NotLeader { current: self.leader() });
        match request {
            Request::Condition => reply(self.condition()),
            Request::DrainState => reply(self.claims.drain_state()),
            Request::FreeBytes => reply(self.node.free_disk_bytes()),
            Request::Lead => {
                leader()?;
                reply(self.step_down(Some(from)).await?)
            }
            Request::NewestEpoch => reply(copies::newest_epoch(&self.node)),
            Request::Holds(digests) => reply(copies::intact(&self.node, &digests)),
            Request::Copies => {
                let guarantees = self.store().guarantees();
                let least = guarantees.replicas.unwrap_or(guarantees.quorum);
                reply(copies::count(&self.node, &*leader()?, least as usize).await?)
            }
            Request::List => reply(leader()?.list().await?),
            Request::Catalog { job, token } => reply(leader()?.catalog(from, &job, token).await?),
            Request::Change { job, token, change } => {
                match leader()?.change(from, &job, token, change).await {
                    Err(Error::DiskFull(_)) if Box::pin(self.yield_to_larger_disk()).await => {
                        Err(Error::NotLeader { current: self.leader() })
                    }
                    changed => reply(changed?),
                }
            }
            Request::Identity { job } => reply(leader()?.identity(&job).await?),
            Request::RestoreIdentity { job, identity } => {
                reply(Box::pin(leader()?.restore_identity(&job, identity)).await?)
            }
            Request::Claims(claims) => reply(leader()?.claims(from, claims).await),
            Request::Lagging(claims) => reply(self.lagging.lock().record(from, claims, Instant::now())),
            Request::Release { job, token, release } => {
                leader()?.release(from, &job, token, release).await?;
                self.released.notify_one();
                reply(())
            }
            Request::Control { job, control } => reply(leader()?.control(&job, control).await?),
            Request::Statuses => reply(self.statuses_as(&*leader()?).await?),
            Request::Append { job, token, batch } => {
                reply(Box::pin(leader()?.append(from, &job, token, batch)).await?)
            }
            Request::AppendOutput { job, token, output } => {
                reply(Box::pin(leader()?.append_output(from, &job, token, &output)).await?)
            }
            Request::Submit { job, id, app, replaces } => {
                reply(Box::pin(leader()?.submit(from, &job, id, app, replaces)).await?)
            }
            Request::Abandon { job, attempt, error } => {
                reply(leader()?.abandon(&job, attempt, &error).await?)
            }
            Request::Attempt { job } => reply(leader()?.attempt(&job).await?),
            Request::Inputs { job } => reply(leader()?.inputs(&job).await?),
            Request::SetInputs { job, token, inputs } => {
                reply(Box::pin(leader()?.set_inputs(from, &job, token, inputs)).await?)
            }
            Request::Standing => reply(&*self.standing.lock()),
            Request::History { job } => reply(leader()?.history(&job).await?),
            Request::Machines { job } => reply(self.own_machines(&job)),
        }
    }

    async fn statuses_as(&self, leader: &Leader) -> Result<Vec<JobStatus>, Error> {
        let complete = async |mut status: JobStatus| {
            if let Some(host) = status.host.filter(|host| leader.standing_by(&status.job).contains(host)) {
                status.machines = self.machines(&status.job, host).await.unwrap_or_default();
            }
            status
        };
        Ok(join_all(leader.statuses().await?.into_iter().map(complete)).await)
    }

    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        rpc::typed(self.forward(request).await)
    }

    /// Has the leader answer `request`. Unlike its caller, this is compiled only once.
    async fn forward(&self, request: Request) -> Reply {
        let local = || Box::pin(self.answer(self.node.id(), request.clone()));
        rpc::call_leader(&self.node, rpc::encode(REQUEST_TAG, &request), local).await
    }

    /// Sends `request` to the leader without retrying. Returns `None` if there is no leader, or if a remote
    /// leader fails to answer or returns an error.
    async fn try_call<T: DeserializeOwned>(&self, request: Request) -> Option<Result<T, Error>> {
        self.try_forward(request).await.map(rpc::typed)
    }

    async fn try_forward(&self, request: Request) -> Option<Reply> {
        let mut epochs = self.store().aggregator();
        let epoch = self.leader()?;
        if epoch.node == self.node.id() {
            return Some(Box::pin(self.answer(epoch.node, request)).await);
        }
        let sent = rpc::send(&*self.node.planes.learning, epoch.node, rpc::encode(REQUEST_TAG, &request));
        tokio::select! {
            biased;
            reply = sent => reply.ok().filter(Result::is_ok),
            _ = epochs.wait_for(|now| *now != Some(epoch)) => None,
        }
    }

    /// Requests the lease of `job`. The returned claim reports when the lease is granted.
    #[must_use]
    pub fn claim(&self, job: JobName, terms: Terms) -> LeaseClaim {
        self.claims.add(job, terms)
    }

    /// Shows this host as a standby of `job` until the result is dropped. This is for a process that claims the
    /// lease only when it is needed. Unlike a claim, it causes no periodic traffic.
    #[must_use]
    pub fn stand_by(&self, job: JobName) -> Standby {
        self.claims.stand_by(job)
    }

    /// Checks `fence` against this node's local state, so that a request can fail before a long transfer. The
    /// caller must report the request's progress and success to the returned [`Activity`].
    ///
    /// # Errors
    /// [`Error::LeaseLost`], or the errors of [`own_epoch`](Self::own_epoch).
    pub fn begin(&self, job: &JobName, fence: Fence) -> Result<Activity, Error> {
        match fence {
            Fence::Lease(token) => self.claims.activity(job, token),
            Fence::Epoch(epoch) => self.as_leader_of(epoch).map(|_| Activity::default()),
            Fence::Unleased => Ok(Activity::default()),
        }
    }

    /// Returns the identity of `job`. The result is never stale.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn identity(&self, job: &JobName) -> Result<Identity, Error> {
        self.call(Request::Identity { job: job.clone() }).await
    }

    /// Gives `job` the `identity` that a backup has recorded. Call this before storing the backup's checkpoints.
    ///
    /// # Errors
    /// [`Error::Refused`] if the job has checkpoints of another lineage, [`Error::Leased`] if it runs,
    /// [`Error::Invalid`] or [`Error::Unavailable`].
    pub async fn restore_identity(&self, job: &JobName, identity: Identity) -> Result<(), Error> {
        self.call(Request::RestoreIdentity { job: job.clone(), identity }).await
    }

    /// Stops or resumes `job`.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn control(&self, job: &JobName, control: Control) -> Result<(), Error> {
        self.call(Request::Control { job: job.clone(), control }).await
    }

    /// Returns the status of every job that has a checkpoint or has had a trainer, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader answers within a few seconds, because only the leader knows which
    /// trainers are alive.
    pub async fn statuses(&self) -> Result<Vec<JobStatus>, Error> {
        let timers = Timers::new(self.node.planes.learning.clone());
        let answer = timers.reply(rpc::REPLY_TIMEOUT, self.try_call(Request::Statuses)).await.ok().flatten();
        answer.unwrap_or_else(|| {
            Err(Error::Unavailable(
                "the state of the jobs is unknown, because no leader answers; see `checkpoint-store status`"
                    .into(),
            ))
        })
    }

    /// Runs forever. Renews this host's leases, and gives up leases and leadership while the host has a
    /// [problem](Self::problem).
    pub async fn maintain_leases(&self) -> Infallible {
        tokio::select! {
            biased;
            never = Box::pin(self.monitor()) => never,
            never = self.report_claims() => never,
            never = Box::pin(self.announce_lags()) => never,
            never = Box::pin(self.store_deferred()) => never,
            never = Box::pin(self.keep_persisting_deferred()) => never,
        }
    }

    /// Periodically reports this host's lease claims to the leader. A host without claims reports only once
    /// to each new leader.
    async fn report_claims(&self) -> Infallible {
        let mut epochs = self.store().aggregator();
        loop {
            let current = *epochs.borrow_and_update();
            if let Some(epoch) = current.filter(|epoch| epoch.node != self.node.id()) {
                *self.followed.lock() = Some(epoch);
            }

            // `as_leader` is called for its side effects. If this node has just become the leader, the call
            // starts the period in which lease holders must report to it. If this node is no longer the
            // leader, the call drops its leader state and so frees the blobs that were pinned there.
            let _ = self.as_leader();

            let takes_new = self.fitness.lock().is_fit(Instant::now());
            let report = self.claims.report(takes_new);
            let mut is_idle = false;
            let has_claims = !report.claims.is_empty() || !self.claims.is_empty();
            // An unfit host reports no standbys, and must report them once it is fit again.
            let is_recovering = !takes_new && self.claims.has_standbys();

            let next_report = Instant::now() + CLAIM_INTERVAL;
            let asked = self.try_call::<BTreeMap<u64, LeaseState>>(Request::Claims(report));
            if let Ok(Some(Ok(answers))) = timeout(CLAIM_TIMEOUT, asked).await {
                self.claims.update(answers);
                self.store().blobs().reserve_for(self.claims.leased_slots());
                is_idle = !has_claims && !is_recovering;
            }

            tokio::select! {
                biased;
                () = self.claims.changed.notified() => {}
                Ok(()) = epochs.changed() => {}
                () = sleep_until(next_report), if !is_idle => {}
            }
        }
    }

    /// Stores `bytes` as the checkpoint of `round`. Like [`commit`](Self::commit), but for data that is in
    /// memory.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, job: &JobName, round: u64, fence: Fence, bytes: Bytes) -> Result<Stored, Error> {
        let mut activity = self.begin(job, fence)?;
        let mut upload = self.store().blobs().upload_file();
        upload.write(&bytes).await?;
        let stored = self.commit(job, Some(round), fence, &upload.finish().await?, None).await;
        stored.inspect(|_| activity.succeeded())
    }

    /// Stores `blob` as the checkpoint of `round`, or of the next round if that is `None`. The blob is a file
    /// or folder in this node's [chunk store](CheckpointStore::blobs). Returns once the checkpoint is as
    /// durable as the backend guarantees.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn commit(
        &self,
        job: &JobName,
        round: Option<u64>,
        fence: Fence,
        blob: &PinnedBlob,
        metric: Option<f64>,
    ) -> Result<Stored, Error> {
        self.commit_with(job, fence, blob.clone(), PutOptions { round, ..PutOptions::with_metric(metric) })
            .await
    }

    pub(crate) async fn commit_with(
        &self,
        job: &JobName,
        fence: Fence,
        blob: PinnedBlob,
        options: PutOptions,
    ) -> Result<Stored, Error> {
        let upload = Upload { blob, options, since_unix_s: self.unix_s() };
        let catalog = match fence {
            Fence::Lease(token) => Box::pin(self.commit_leased(job, token, &upload)).await?,
            _ => self.send(job, fence, &upload).await?,
        };
        catalog.newest().cloned().ok_or_else(|| catalog.lacks(options.round))
    }

    /// Has the leader commit `upload`.
    async fn send(&self, job: &JobName, fence: Fence, upload: &Upload) -> Result<Catalog, Error> {
        let change = upload.change(self.unix_s(), self.nonce);
        let begun = Instant::now();
        let catalog = match fence {
            Fence::Epoch(epoch) => {
                Box::pin(self.as_leader_of(epoch)?.change(epoch.node, job, None, change)).await?
            }
            Fence::Lease(token) => self.request_change(job, Some(token), change).await?,
            Fence::Unleased => self.request_change(job, None, change).await?,
        };
        self.put_seconds.observe(begun.elapsed().as_secs_f64());
        Ok(catalog)
    }

    async fn request_change(
        &self,
        job: &JobName,
        token: Option<u64>,
        change: Change,
    ) -> Result<Catalog, Error> {
        self.call(Request::Change { job: job.clone(), token, change }).await
    }

    /// Applies `change` without a lease, and returns the new catalog.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn change(&self, job: &JobName, change: Change) -> Result<Catalog, Error> {
        if let Change::Pin { round, .. } | Change::Rollback { round } = change {
            Box::pin(self.await_round(job, round)).await?;
        }
        self.request_change(job, None, change).await.inspect(|catalog| self.claims.learn(catalog, None))
    }

    /// Has the leader ask all hosts for their copies of the retained checkpoints of all jobs. Of the
    /// checkpoints that are on the same hosts, returns only the first. Takes a few seconds if a host has just
    /// failed, and returns `None` if no leader answers in time.
    pub async fn copies(&self) -> Option<Vec<Copies>> {
        let timers = Timers::new(self.node.planes.learning.clone());
        timers.reply(3 * rpc::REPLY_TIMEOUT, self.try_call(Request::Copies)).await.ok()??.ok()
    }

    /// Returns how many bytes each of `jobs` holds in this host's store: its checkpoints, its submitted app and
    /// its history. What they have in common counts once.
    pub(crate) fn held_bytes<'a>(&self, jobs: impl Iterator<Item = &'a JobName>) -> Vec<u64> {
        let records = self.store().known();
        let newest: BTreeMap<_, _> = records.iter().map(|record| (record.id.slot, record)).collect();

        let of_job = |job: &JobName| {
            let slots = [job.slot(), job.history_slot(), queue::Kind::App.slot(job)];
            let mut digests = Vec::new();
            for record in slots.iter().filter_map(|slot| newest.get(slot)) {
                let retained = record.metadata.get(RETAIN_KEY).into_iter().flat_map(|list| list.split(','));
                digests.extend(retained.filter_map(Digest::from_hex));
                digests.push(record.digest);
            }
            self.store().blobs().distinct_bytes(&digests)
        };
        jobs.map(of_job).collect()
    }

    /// Returns the least free space, in bytes, on the disks of this host and of the hosts that answer in time.
    pub async fn least_free_bytes(&self) -> Option<u64> {
        self.free_bytes_of_peers().await.into_values().chain(self.node.free_disk_bytes()).min()
    }

    async fn free_bytes_of_peers(&self) -> BTreeMap<NodeId, u64> {
        let transport = &*self.node.planes.learning;
        let peers = self.connected().borrow().clone();
        let ask = async |peer| {
            let answer = rpc::send(transport, peer, rpc::encode(REQUEST_TAG, &Request::FreeBytes));
            let free_bytes =
                rpc::typed::<Option<u64>>(timeout(rpc::REPLY_TIMEOUT, answer).await.ok()?.ok()?).ok()??;
            Some((peer, free_bytes))
        };
        join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Transfers leadership to the voter with the most free space, because a leader must store every checkpoint.
    /// Returns whether it has. That voter must have clearly more, so that full hosts do not pass leadership around.
    async fn yield_to_larger_disk(&self) -> bool {
        let Some(own_bytes) = self.node.free_disk_bytes() else { return false };
        let candidates = self.store().candidates();

        let mut peers = self.free_bytes_of_peers().await;
        peers
            .retain(|peer, free_bytes| candidates.contains(peer) && *free_bytes > own_bytes + RESERVED_BYTES);
        let successor = peers.into_iter().max_by_key(|(_, free_bytes)| *free_bytes).map(|(peer, _)| peer);
        successor.is_some() && self.step_down(successor).await.is_ok()
    }

    /// Asks the leader to transfer leadership to this node, and waits until it has. Returns this node's
    /// epoch.
    ///
    /// # Errors
    /// [`Error::Unavailable`] after [`LEAD_TIMEOUT`].
    pub async fn lead(&self) -> Result<Epoch, Error> {
        let leading = async {
            let mut epochs = self.store().aggregator();
            loop {
                epochs.mark_unchanged();
                match self.leader() {
                    Some(epoch) if epoch.node == self.node.id() => return epoch,
                    _ => drop(self.try_call::<Epoch>(Request::Lead).await),
                }
                tokio::select! {
                    biased;
                    Ok(()) = epochs.changed() => {}
                    () = sleep(LEAD_RETRY_INTERVAL) => {}
                }
            }
        };
        let late =
            |_| Error::Unavailable(format!("this node did not become the leader within {LEAD_TIMEOUT:?}"));
        timeout(LEAD_TIMEOUT, leading).await.map_err(late)
    }

    /// Transfers leadership to node `to`, or to a node that the backend chooses if `to` is `None`. Returns
    /// the new epoch.
    ///
    /// # Errors
    /// [`Error::NotLeader`] or [`Error::Unavailable`].
    pub async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, Error> {
        Ok(self.store().step_down(to).await?)
    }
}

#[async_trait]
impl Handler for Jobs {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        Ok(rpc::encode(REQUEST_TAG, &self.answer(from, rpc::decode(request)?).await))
    }
}
