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
//!   writes    stores them                               data       gets their bytes
//!   request   what hosts ask each other                 dispatch   answers or forwards that
//!   claiming  reports the claims to the leader          leadership who leads, and transfers
//!   space     the disk space of jobs and hosts          overdue    slow puts without a lease
//!   identity  what makes a job the same job after a restore
//!   history   a job's log, metrics and failovers        machines   who trains for a Flower app
//!   queue     the order of submitted apps               runs       a host's requests about them
//!   replay    frees what a finished job has kept        consent    what a person has accepted
//! ```

mod backlog;
mod catalog;
mod claiming;
mod claims;
mod consent;
mod copies;
mod data;
mod deferred;
mod dispatch;
mod drain;
mod events;
mod expiry;
mod fitness;
mod history;
mod holder;
mod identity;
mod lagging;
mod leader;
mod leadership;
mod lease;
mod machines;
mod monitor;
mod name;
mod outage;
mod overdue;
mod queue;
mod readiness;
mod reads;
mod register;
mod replay;
mod reports;
mod request;
mod retention;
mod runs;
mod space;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use replication::net::Timers;
use replication::{AnyStore, CheckpointId, Digest, Epoch, Node, NodeId, Receipt};
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};

pub use self::backlog::{Lag, Saved};
pub use self::catalog::{BASE_FILE, Catalog, Change, Content, MAX_ROUND, PutOptions, REPLAY_FOLDER, Stored};
use self::claims::LocalClaims;
pub(crate) use self::claims::NO_PROGRESS;
pub use self::claims::{Activity, LeaseClaim, Standby, Terms};
pub(crate) use self::consent::Consent;
pub use self::copies::Copies;
pub use self::data::held;
use self::data::{fetch, read};
pub(crate) use self::deferred::surviving_catalogs;
pub use self::drain::{Dependent, FLUSH_PATIENCE};
pub use self::events::Event;
use self::fitness::Fitness;
pub(crate) use self::fitness::is_slow_disk;
pub use self::history::{
    Attendance, AttendanceSummary, Failover, Journal, LogPart, MAX_LOG_BYTES, MAX_POINTS, MAX_SERIES,
    Metrics, Outcome, OutputLocation, Series, Source, Step,
};
pub use self::identity::{Identity, Lineage};
use self::leader::Leader;
pub use self::leadership::LEAD_TIMEOUT;
pub use self::lease::{Control, JobState, JobStatus, LeaseState, Release};
pub(crate) use self::lease::{RELEASED, recorded_leases};
pub use self::machines::{Machine, MachineState};
pub use self::name::{JobName, MAX_NAME_BYTES};
use self::outage::Outage;
use self::overdue::OverduePuts;
pub(crate) use self::queue::hopeless;
pub use self::queue::{Run, RunFailure, Standing};
pub use self::readiness::Readiness;
use self::reports::Reports;
pub use self::request::REQUEST_TAG;
use self::request::Request;
pub(crate) use self::retention::RetentionChange;
pub use self::retention::{GoodRounds, MAX_RETAINED, Mode, Retention};
pub use self::runs::MAX_APP_BYTES;
pub use self::writes::Fence;
use crate::{Error, rpc};

/// How often a host reports its lease claims to the leader. A standby host can get a free lease only in the
/// answer to such a report, which the leader delays if the lease expires before the next one.
const CLAIM_INTERVAL: Duration = Duration::from_millis(250);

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
    overdue_puts: OverduePuts,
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
            overdue_puts: OverduePuts::default(),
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
        let mut statuses = self.ask_for_state(Request::Statuses).await?;
        self.overdue_puts.add_to(&mut statuses, self.node.id());
        Ok(statuses)
    }

    /// Returns the status of `job`, if it has a checkpoint or has had a trainer.
    ///
    /// # Errors
    /// As [`statuses`](Self::statuses).
    pub async fn status(&self, job: &JobName) -> Result<Option<JobStatus>, Error> {
        let status: Option<JobStatus> = self.ask_for_state(Request::Status { job: job.clone() }).await?;
        let mut statuses = Vec::from_iter(status);
        self.overdue_puts.add_to(&mut statuses, self.node.id());
        Ok(statuses.into_iter().find(|status| status.job == *job))
    }

    async fn ask_for_state<T: DeserializeOwned>(&self, request: Request) -> Result<T, Error> {
        let timers = Timers::new(self.node.planes.learning.clone());
        let answer = timers.reply(rpc::REPLY_TIMEOUT, self.try_call(request)).await.ok().flatten();
        answer.unwrap_or_else(|| {
            Err(Error::Unavailable(
                "the state of the jobs is unknown, because no leader answers; see `checkpoint-store status`"
                    .into(),
            ))
        })
    }

    /// Has the leader ask all hosts for their copies of the retained checkpoints of all jobs. Of the
    /// checkpoints that are on the same hosts, returns only the first. Takes a few seconds if a host has just
    /// failed, and returns `None` if no leader answers in time.
    pub async fn copies(&self) -> Option<Vec<Copies>> {
        let timers = Timers::new(self.node.planes.learning.clone());
        timers.reply(3 * rpc::REPLY_TIMEOUT, self.try_call(Request::Copies)).await.ok()??.ok()
    }

    /// Runs forever. Renews this host's leases, and gives up leases and leadership while the host has a
    /// [problem](Self::problem).
    pub async fn maintain_leases(&self) -> ! {
        tokio::select! {
            biased;
            never = Box::pin(self.monitor()) => never,
            never = self.report_claims() => never,
            never = Box::pin(self.announce_lags()) => never,
            never = Box::pin(self.store_deferred()) => never,
            never = Box::pin(self.keep_persisting_deferred()) => never,
        }
    }
}
