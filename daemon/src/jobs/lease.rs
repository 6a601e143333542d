//! Leases, which decide which training process may write a job's checkpoints. This module does no I/O.
//!
//! A training process requests (*claims*) a job's lease at its local daemon. The daemon reports all its
//! claims to the leader several times a second. The leader grants the lease by writing a record to the
//! replicated store, and the record's version is the fencing token. A lease therefore survives a failover.
//! Safety does not depend on clocks: a timeout only decides when the lease goes to the next claimant.
//!
//! A token is also at least the time of its grant in milliseconds. So tokens keep growing when a restore or a
//! recovery has lost the records of the latest grants.
//!
//! The same record says how the last lease ended, from which the [`JobState`] follows.

use std::collections::BTreeMap;
use std::fmt;

use replication::checkpoint::{EPOCH_BOUND_KEY, RETAIN_KEY};
use replication::{Digest, Epoch, Metadata, NodeId, Record};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::events::{Event, Events};
use super::history::AttendanceSummary;
use super::register::Versioned;
use super::{GoodRounds, JobName, Lag, Machine, OutputLocation};
use crate::error::error_line;

/// The reason given when a lease ends because its holder has released it.
pub(crate) const RELEASED: &str = "it was released";

const LEASE_KEY: &str = "lease";

/// The state of a training process's request for a job's lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum LeaseState {
    /// The request is waiting, because another process holds the lease or there is no leader.
    Waiting,
    /// The requesting process holds the lease.
    Held {
        /// The fencing token, which the holder sends with its writes. It is greater than the token of every
        /// earlier lease of the job.
        token: u64,
        /// Whether the holder should save and release the lease, because an operator has stopped the job or the
        /// daemon is about to exit.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stop: bool,
    },
    /// The lease has ended.
    Lost {
        /// Why the lease ended.
        reason: String,
    },
    /// The job is finished.
    Finished,
}

impl LeaseState {
    /// Returns whether this state is final, so that no further update will follow.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Lost { .. } | Self::Finished)
    }
}

/// What a job is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// A submitted app waits until those ahead of it have ended.
    Queued,
    /// No training program has started yet, or a standby is about to take over.
    Waiting,
    /// A training program holds the lease.
    Running,
    /// An operator has stopped the job, or its training program was stopped by a signal and there is no standby.
    Stopped,
    /// The training program has failed or disappeared, and there is no standby.
    Failed,
    /// Training is complete.
    Finished,
}

impl JobState {
    /// All states.
    pub const ALL: [Self; 6] =
        [Self::Queued, Self::Waiting, Self::Running, Self::Stopped, Self::Failed, Self::Finished];
}

/// Returns the [lasting](JobStatus::lasting_state) state and the latest fencing token of each of `jobs`, given the
/// `records` of a store, oldest first.
pub(crate) fn recorded_leases<'a>(
    jobs: impl Iterator<Item = &'a JobName>,
    records: &[&Record],
) -> BTreeMap<JobName, (JobState, u64)> {
    let newest: BTreeMap<_, _> = records.iter().map(|record| (record.id.slot, *record)).collect();
    let of_job = |job: &JobName| {
        let lease = newest.get(&job.lease_slot()).copied().and_then(Lease::of).unwrap_or_default();
        let state = lease.describe(job.clone(), false, &[], &[], None).lasting_state();
        (job.clone(), (state, lease.version()))
    };
    jobs.map(of_job).collect()
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Queued => "queued",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Finished => "finished",
        })
    }
}

/// A job as its operator sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobStatus {
    /// The job.
    pub job: JobName,
    /// What the job is doing.
    pub state: JobState,
    /// Whether no training program starts until the job is resumed, because an operator has stopped it or it has
    /// failed for good.
    pub needs_resume: bool,
    /// The node on which the training program runs.
    #[schema(value_type = Option<u64>)]
    pub host: Option<NodeId>,
    /// The node of each training program that waits for the lease.
    #[schema(value_type = Vec<u64>)]
    pub standbys: Vec<NodeId>,
    /// The round of the newest checkpoint.
    pub round: Option<u64>,
    /// The time since the job last stored a checkpoint. It is only as accurate as the hosts' clocks.
    pub checkpoint_age_s: Option<u64>,
    /// Set while the training program's host has saves that are not replicated yet.
    pub lag: Option<Lag>,
    /// Set while that host is silent, and the leader waits for those saves: the time until a standby may take over.
    #[serde(default)]
    pub takeover_in_s: Option<u64>,
    /// The rounds to roll back to, if the job is in trouble.
    #[serde(default)]
    pub good_rounds: GoodRounds,
    /// The newest events, oldest first. The job's log has the earlier ones too.
    #[serde(default)]
    pub events: Vec<Event>,
    /// How many training programs have started after the first.
    pub restarts: u64,
    /// The most recent failure of a training program or of a save.
    pub last_error: Option<String>,
    /// The machines that train, while a Flower app is running.
    pub machines: Vec<Machine>,
    /// Where a Flower app has written its own files.
    pub output: Option<OutputLocation>,
    /// Whether all machines have answered a Flower app. The job's metrics have each round.
    pub attendance: Option<AttendanceSummary>,
    /// How a Flower job differs from one that was never interrupted. Its log has the rounds.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl JobStatus {
    /// Returns the state that the job would keep in another cluster: whether a trainer may start.
    pub(crate) fn lasting_state(&self) -> JobState {
        match self.state {
            JobState::Finished => JobState::Finished,
            _ if self.needs_resume => JobState::Stopped,
            _ => JobState::Waiting,
        }
    }
}

/// How a holder ends its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Release {
    /// Training is complete. The job gets no new lease until it is resumed, rolled back or deleted.
    Finished,
    /// The trainer was told to stop. A standby may continue.
    Stopped,
    /// The trainer has failed with this error. A standby may continue.
    Failed(String),
    /// The job itself has failed with this error. It gets no new lease until it is resumed.
    Abandoned(String),
}

/// An operator's request to a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Control {
    /// Grants no new lease, and asks the holder to stop. With `force`, ends the holder's lease at once.
    Stop {
        /// Whether the holder gets no time to save.
        force: bool,
    },
    /// Lets a stopped, failed or finished job run again.
    Resume,
    /// Marks a stopped job whose trainer has ended as finished.
    Finish,
}

/// A training process's request for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    /// The claim's id, which is unique on its host even across restarts of the daemon.
    pub(super) id: u64,
    pub(super) job: JobName,
    /// The fencing token, once the process has been told that it holds the lease.
    pub(super) token: Option<u64>,
    /// The lease timeout, if the process has set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) timeout_ms: Option<u64>,
    /// Why the holder's last save failed, or why its host ended the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lag: Option<Lag>,
}

impl Claim {
    pub(super) fn holder(&self, node: NodeId) -> Holder {
        Holder { node, claim: self.id, timeout_ms: self.timeout_ms }
    }
}

/// A host's periodic report to the leader, which lists all its current claims.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    /// A random number that changes whenever the host's daemon restarts.
    pub(super) process: u64,
    /// Increases with each report of that process, so that the leader can ignore an outdated report.
    pub(super) sequence: u64,
    pub(super) claims: Vec<Claim>,
    /// The leases that the host has ended since its last report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ended: Vec<Claim>,
    /// The jobs whose leases the host will claim when they need it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) standing_by: Vec<JobName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) node: NodeId,
    pub(super) claim: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) timeout_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    #[default]
    Free,
    /// The lease was granted to this holder by the leader of this epoch. The holder may have exited since.
    Granted(Holder, Epoch),
    Stopped,
    Failed,
    /// The job has failed, and another host would not help.
    Abandoned,
    Finished,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lease {
    /// The job, which the name of the record's slot does not reveal. `None` if the job does not exist.
    pub(super) job: Option<JobName>,
    pub(super) token: u64,
    /// How far the record's version is ahead of `token`, because of writes that did not end the lease.
    amendments: u64,
    pub(super) status: Status,
    /// Whether an operator has stopped the job.
    is_stopped: bool,
    /// The number of trainers that have held the lease.
    starts: u64,
    /// The token with which an operator last let the job run: by submitting, resuming, rolling back or deleting it.
    pub(super) attempt: u64,
    last_error: Option<String>,
    /// How many of the trainers have failed. The loss of a host does not count.
    pub(super) failures: u64,
    pub(super) events: Events,
}

impl Versioned for Lease {
    fn of(record: &Record) -> Option<Self> {
        serde_json::from_str(record.metadata.get(LEASE_KEY)?).ok()
    }

    fn version(&self) -> u64 {
        self.token + self.amendments
    }

    fn metadata(&self, _data: Digest) -> Metadata {
        let Ok(lease) = serde_json::to_string(self) else { unreachable!("plain data encodes") };
        // When a partition heals, the holder that the remaining leader knows keeps the lease.
        [(LEASE_KEY, lease), (RETAIN_KEY, String::new()), (EPOCH_BOUND_KEY, String::new())]
            .map(|(key, value)| (key.into(), value))
            .into()
    }
}

impl Lease {
    /// Returns the newest lease of `job` in `records`, which are ordered oldest first.
    pub(super) fn recorded(job: &JobName, records: &[&Record]) -> Self {
        let slot = job.lease_slot();
        let record = records.iter().rfind(|record| record.id.slot == slot);
        record.and_then(|record| Self::of(record)).unwrap_or_default()
    }

    /// Returns the record that ends the current lease.
    fn next(&self, status: Status) -> Self {
        Self { token: self.version() + 1, amendments: 0, status, ..self.clone() }
    }

    /// Returns the record that ends the current lease, and starts a new attempt.
    fn reopened(&self) -> Self {
        let next = self.next(Status::Free);
        Self { attempt: next.token, ..next }
    }

    /// Adds `events` to a new record, unless its job does not exist.
    pub(super) fn with_events(mut self, events: impl IntoIterator<Item = Event>) -> Self {
        for event in events.into_iter().filter(|_| self.job.is_some()) {
            self.events.push(self.token + self.amendments, event);
        }
        self
    }

    pub(super) fn holder(&self) -> Option<Holder> {
        match self.status {
            Status::Granted(holder, _) => Some(holder),
            _ => None,
        }
    }

    /// Returns whether the job still needs a trainer.
    pub(super) fn may_run(&self) -> bool {
        self.status != Status::Finished && !self.is_stopped
    }

    /// Returns the record that lets `job` run with a newly submitted app.
    pub(super) fn submit(&self, job: &JobName) -> Self {
        Self { job: Some(job.clone()), is_stopped: false, last_error: None, ..self.reopened() }
    }

    /// Returns the record that ends `attempt` with `error`, or `None` if that attempt is running or over.
    pub(super) fn abandon(&self, attempt: u64, error: &str, is_alive: bool) -> Option<Self> {
        let last_error = Some(error_line(error));
        (self.attempt == attempt && self.may_run() && !is_alive).then(|| Self {
            is_stopped: true,
            last_error,
            ..self.next(Status::Abandoned)
        })
    }

    pub(super) fn is_held_by(&self, node: NodeId, token: u64) -> bool {
        self.token == token && self.holder().is_some_and(|holder| holder.node == node)
    }

    /// Returns the job's last error. `reported` is the last error that the holder's host has reported.
    fn last_error(&self, is_alive: bool, reported: Option<String>) -> Option<String> {
        let vanished = self.holder().filter(|_| !is_alive && !self.is_stopped).map(|holder| {
            format!(
                "the training program on node {} exited or lost its host without releasing the lease",
                holder.node
            )
        });
        reported.or(vanished).or_else(|| self.last_error.clone())
    }

    /// Returns the record that grants the lease to `holder`, in place of a holder that is gone.
    pub(super) fn grant(
        &self,
        job: &JobName,
        holder: Holder,
        epoch: Epoch,
        reported: Option<String>,
        unix_ms: u64,
    ) -> Self {
        let is_repeat = self.holder() == Some(holder);
        Self {
            token: unix_ms.max(self.version() + 1),
            job: Some(job.clone()),
            starts: self.starts + u64::from(!is_repeat),
            last_error: self.last_error(is_repeat, reported),
            ..self.next(Status::Granted(holder, epoch))
        }
    }

    pub(super) fn release(&self, release: &Release, reported: Option<String>) -> Self {
        let (status, error) = match release {
            Release::Finished => (Status::Finished, reported),
            Release::Stopped => (Status::Stopped, reported),
            Release::Failed(error) => (Status::Failed, Some(error_line(error))),
            Release::Abandoned(error) => (Status::Abandoned, Some(error_line(error))),
        };
        let is_stopped = self.is_stopped || status == Status::Abandoned;
        let failures = self.failures + u64::from(matches!(status, Status::Failed | Status::Abandoned));
        Self { is_stopped, failures, last_error: self.last_error(true, error), ..self.next(status) }
    }

    /// Returns the record that carries out `control`, or `None` if nothing changes.
    pub(super) fn control(&self, job: &JobName, control: Control, is_alive: bool) -> Option<Self> {
        let amended = Self { amendments: self.amendments + 1, ..self.clone() };
        let next = match (control, self.status) {
            (Control::Finish, _) if self.is_stopped && !is_alive => self.next(Status::Finished),
            (Control::Finish, _) | (Control::Stop { .. }, Status::Finished) => return None,
            (Control::Stop { force }, Status::Granted(..)) if force || !is_alive => {
                self.next(Status::Stopped)
            }
            (Control::Resume, Status::Stopped | Status::Failed | Status::Abandoned | Status::Finished) => {
                self.reopened()
            }
            (Control::Resume, Status::Granted(..)) if self.is_stopped && !is_alive => self.reopened(),
            _ if self.is_stopped == (control != Control::Resume) => return None,
            _ => amended,
        };
        Some(Self { job: Some(job.clone()), is_stopped: matches!(control, Control::Stop { .. }), ..next })
    }

    /// Returns the record after which all new tokens exceed `token`, or `None` if they already do.
    pub(super) fn skip_past(&self, token: u64) -> Option<Self> {
        (token > self.version()).then(|| Self { amendments: token - self.token, ..self.clone() })
    }

    /// Returns the record that ends the lease for a rollback, or `None` if the job has no record for that event.
    pub(super) fn revoke(&self) -> Option<Self> {
        match self.status {
            Status::Free => {
                self.job.is_some().then(|| Self { amendments: self.amendments + 1, ..self.clone() })
            }
            _ => Some(self.reopened()),
        }
    }

    /// Returns the record of a deleted job, or `None` if nothing changes. The tokens keep growing.
    pub(super) fn delete(&self) -> Option<Self> {
        let exists = self.job.is_some() || self.status != Status::Free;
        exists.then(|| Self { token: self.version() + 1, attempt: self.version() + 1, ..Self::default() })
    }

    /// Returns the status of `job`, without its checkpoints. `claimants` are all who claim its lease, and
    /// `standing_by` the hosts that will do so when they are needed.
    pub(super) fn describe(
        &self,
        job: JobName,
        is_alive: bool,
        claimants: &[Holder],
        standing_by: &[NodeId],
        reported: Option<String>,
    ) -> JobStatus {
        // Nobody waits for a finished job. Its claimants have been turned away, but may not have reported since.
        let waits = |claimant: &&Holder| self.status != Status::Finished && Some(**claimant) != self.holder();
        let standbys = claimants.iter().filter(waits);
        let mut standbys: Vec<NodeId> = standbys.map(|claimant| claimant.node).collect();
        let host = self.holder().filter(|_| is_alive).map(|holder| holder.node);
        for node in standing_by.iter().filter(|node| self.status != Status::Finished && Some(**node) != host)
        {
            if !standbys.contains(node) {
                standbys.push(*node);
            }
        }
        standbys.sort_unstable();

        let state = match self.status {
            Status::Finished => JobState::Finished,
            Status::Granted(..) if is_alive => JobState::Running,
            Status::Abandoned => JobState::Failed,
            _ if self.is_stopped => JobState::Stopped,
            _ if !standbys.is_empty() => JobState::Waiting,
            Status::Free => JobState::Waiting,
            Status::Stopped => JobState::Stopped,
            Status::Granted(..) | Status::Failed => JobState::Failed,
        };

        JobStatus {
            job,
            state,
            needs_resume: self.is_stopped,
            host,
            standbys,
            round: None,
            machines: Vec::new(),
            output: None,
            warnings: Vec::new(),
            attendance: None,
            checkpoint_age_s: None,
            lag: None,
            takeover_in_s: None,
            good_rounds: GoodRounds::default(),
            events: self.events.iter().cloned().collect(),
            restarts: self.starts.saturating_sub(1),
            last_error: self.last_error(is_alive, reported),
        }
    }

    /// Returns how the leader of `epoch` answers the `claim` of `node`. Returns `None` if the claimant should
    /// get the lease, but the leader must first write the grant to the store.
    pub(super) fn answer(
        &self,
        node: NodeId,
        claim: &Claim,
        epoch: Epoch,
        is_alive: impl Fn(Holder) -> bool,
    ) -> Option<LeaseState> {
        let held = LeaseState::Held { token: self.token, stop: self.is_stopped };
        let lost = |reason: String| Some(LeaseState::Lost { reason });
        match (self.status, claim.token) {
            (Status::Finished, _) => Some(LeaseState::Finished),
            (_, Some(token)) if self.is_held_by(node, token) => Some(held),
            (Status::Granted(holder, _), Some(_)) => {
                lost(format!("it was revoked or has expired, and is now held on node {}", holder.node))
            }
            (_, Some(_)) if self.is_stopped => lost("the job was stopped".into()),
            (Status::Free, Some(_)) => lost("the job was rolled back or deleted".into()),
            (Status::Stopped | Status::Failed | Status::Abandoned, Some(_)) => lost(RELEASED.into()),
            // If an earlier leader wrote the grant, write it again: that write may never have been committed.
            (Status::Granted(holder, granted), None) if holder == claim.holder(node) => {
                (granted == epoch).then_some(held)
            }
            (_, None) if self.is_stopped => Some(LeaseState::Waiting),
            (Status::Granted(holder, _), None) => is_alive(holder).then_some(LeaseState::Waiting),
            (Status::Free | Status::Stopped | Status::Failed | Status::Abandoned, None) => None,
        }
    }
}
