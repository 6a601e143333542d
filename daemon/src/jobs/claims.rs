//! Tracks the claims of this host's training processes. A claim is a request for a job's lease, and lasts
//! while the process waits for the lease or holds it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use replication::Slot;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::JobName;
use super::backlog::{Backlog, Upload};
use super::catalog::Catalog;
use super::expiry::delays_takeover;
use super::lease::{Claim, Claims, LeaseState, RELEASED, Release};
use super::machines::Lister;
use crate::Error;
use crate::error::error_line;

/// Prefix of the reason given when a lease ends because of its progress timeout.
pub(crate) const NO_PROGRESS: &str = "the training program made no progress";

/// Prefix of the reason given when a lease ends because its host has a problem.
const CANNOT_STORE: &str = "this host cannot store checkpoints";

/// Maximum number of ended leases that wait to be reported to the leader.
const MAX_ENDED: usize = 16;
/// The progress timeout of a lease whose holder has gone, so that its last checkpoint cannot block the standbys.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);

/// The conditions under which a training process holds a lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terms {
    /// The lease ends if its holder makes no progress (see [`Activity`]) for this long.
    pub progress_timeout: Option<Duration>,
    /// A standby gets the lease if the holder's host is silent for this long, whatever its [`Lag`](super::Lag). It
    /// cannot be shorter than the cluster's default.
    pub lease_timeout: Option<Duration>,
    /// Whether to refuse checkpoints that are not folders, or that have no data.
    pub folders_only: bool,
}

/// The deferred checkpoints of a lease, with all that another run of the daemon needs to store them.
#[derive(Debug)]
pub(super) struct Deferred {
    /// The id of the claim that holds the lease.
    pub(super) claim: u64,
    pub(super) token: u64,
    /// How to end the lease afterwards.
    pub(super) release: Option<Release>,
    /// Oldest first.
    pub(super) uploads: Vec<Upload>,
}

/// What decides whether a host that was told to stop may exit.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct DrainState {
    /// Whether the daemon is about to exit.
    pub(super) is_draining: bool,
    /// Whether the host holds a lease for a trainer, which may itself have ended.
    pub(super) holds_lease: bool,
    /// Whether such a trainer may still send a checkpoint.
    pub(super) may_save: bool,
    /// Whether the daemon is about to exit, but first replicates saves. It limits that wait itself.
    pub(super) awaits_saves: bool,
}

/// This host's state of a lease that one of its processes holds.
#[derive(Debug, Default)]
pub(super) struct Held {
    pub(super) terms: Terms,
    /// Locked during every commit under the lease, so that an older checkpoint never overtakes a newer one.
    pub(super) committing: Arc<tokio::sync::Mutex<()>>,
    pub(super) backlog: Backlog,
    /// How the holder has asked to end the lease.
    pub(super) release: Option<Release>,
    /// Whether the holder has gone. The lease then lasts until the two fields above have been carried out.
    pub(super) is_abandoned: bool,
    /// Whether the last upload under `run` has not been accepted, because it was cut off or refused.
    pub(super) is_unsaved: bool,
    /// Why the last save failed, unless a later one has succeeded.
    pub(super) error: Option<String>,
    pub(super) machines: Option<Lister>,
}

impl Held {
    fn has_pending_work(&self) -> bool {
        !self.backlog.is_empty() || self.release.is_some()
    }
}

#[derive(Debug)]
struct Entry {
    job: JobName,
    state: watch::Sender<LeaseState>,
    held: Held,
    progressed: Instant,
    /// The lease holder's requests in progress, by id.
    requests: BTreeMap<u64, Running>,
    /// Whether the last request has failed.
    is_failing: bool,
    /// The rounds that the last two puts have returned.
    put_rounds: [Option<u64>; 2],
    /// The round that the log has called overdue, until it says that the replicas have it.
    overdue_round: Option<u64>,
}

/// A request of a lease holder.
#[derive(Debug)]
struct Running {
    /// When the request last moved bytes. That is progress only until the request fails, because a put that fails
    /// repeatedly moves the same bytes each time.
    moved: Instant,
    /// Whether the daemon waits for the trainer to send more. Nothing that happens in the cluster excuses that. A
    /// request that waits for the cluster, on the other hand, shares its disks and links with other jobs.
    awaits_trainer: bool,
}

/// The state of the host and its cluster, as far as it decides when leases end.
#[derive(Debug)]
pub(super) struct Circumstances {
    /// The problem because of which the host gives up its leases.
    pub(super) problem: Option<String>,
    pub(super) has_quorum: bool,
    /// Whether this host or the leader has transferred or written checkpoint bytes since the last check.
    pub(super) has_moved_bytes: bool,
}

impl Entry {
    fn new(job: JobName, state: watch::Sender<LeaseState>, held: Held) -> Self {
        Self {
            job,
            state,
            held,
            progressed: Instant::now(),
            requests: BTreeMap::new(),
            is_failing: false,
            put_rounds: [None; 2],
            overdue_round: None,
        }
    }

    fn abandon(&mut self) {
        self.held.is_abandoned = true;
        self.progressed = Instant::now();
        self.held.terms.progress_timeout = Some(ABANDONED_TIMEOUT);
    }

    fn token(&self) -> Option<u64> {
        match *self.state.borrow() {
            LeaseState::Held { token, .. } => Some(token),
            _ => None,
        }
    }

    fn claim(&self, id: u64) -> Claim {
        let timeout_ms =
            self.held.terms.lease_timeout.map(|limit| limit.as_millis().try_into().unwrap_or(u64::MAX));
        let error = self.held.error.clone().or_else(|| self.held.backlog.failure());
        let lag = self.held.backlog.lag(Instant::now());
        Claim { id, job: self.job.clone(), token: self.token(), timeout_ms, error, lag }
    }

    /// Ends the lease, and adds it to `ended`, so that the leader learns the reason.
    fn end(&self, id: u64, reason: String, ended: &mut Vec<Claim>) {
        if ended.len() < MAX_ENDED {
            ended.push(Claim { error: Some(error_line(&reason)), ..self.claim(id) });
        }
        self.state.send_replace(LeaseState::Lost { reason });
    }

    fn lack_of_progress(&self, now: Instant) -> Option<String> {
        let progressed =
            self.requests.values().map(|request| request.moved).fold(self.progressed, Instant::max);
        let limit = self.held.terms.progress_timeout.filter(|limit| now - progressed > *limit)?;
        let cause = if !self.requests.is_empty() || self.is_failing {
            ", because its requests hang or fail"
        } else {
            ""
        };
        Some(format!("{NO_PROGRESS} for {limit:?}{cause}"))
    }

    /// Logs when the saves become overdue, and when the replicas have caught up.
    fn watch_saves(&mut self, now: Instant) {
        let overdue = self.held.backlog.lag(now).filter(|lag| lag.is_overdue());
        let stored_round = self.held.backlog.stored_round();

        match (self.overdue_round, overdue) {
            (None, Some(lag)) => {
                self.overdue_round = Some(lag.saved_round);
                tracing::warn!(
                    job = %self.job,
                    round = lag.saved_round,
                    "the replication is overdue: saves have been only on this host for {} s; see \
                     `checkpoint-store status`",
                    lag.age_s
                );
            }
            // A larger save that replaces a waiting one gets more time, although nothing has arrived.
            (Some(round), None) if stored_round >= Some(round) => {
                self.overdue_round = None;
                tracing::info!(job = %self.job, round = stored_round, "the replication has caught up");
            }
            _ => {}
        }
    }

    fn expiry(&mut self, circumstances: &Circumstances, now: Instant) -> Option<String> {
        self.token()?;
        let mut awaits_cluster = false;
        for request in self.requests.values_mut().filter(|request| !request.awaits_trainer) {
            awaits_cluster = true;
            if circumstances.has_moved_bytes {
                request.moved = now;
            }
        }

        // A trainer that waits for a quorum is not hung, and no other trainer would do better.
        if !circumstances.has_quorum && (awaits_cluster || self.is_failing || self.held.has_pending_work()) {
            self.progressed = now;
        }
        let problem = circumstances.problem.as_ref().map(|problem| format!("{CANNOT_STORE}: {problem}"));
        // A lease does not end for lack of a leader. Without a quorum no standby can take over, and if there is
        // one elsewhere, the fencing token blocks this trainer's writes.
        problem.or_else(|| self.lack_of_progress(now))
    }
}

#[derive(Debug, Default)]
struct State {
    /// Supplies the ids of claims and requests, and the sequence numbers of reports to the leader.
    counter: u64,
    entries: BTreeMap<u64, Entry>,
    ended: Vec<Claim>,
    /// The job of each [`Standby`].
    standing_by: Vec<JobName>,
    /// Whether the daemon is about to exit.
    is_draining: bool,
    /// Whether the daemon is draining, and has not given up on its saves.
    awaits_saves: bool,
}

impl State {
    fn holder(&mut self, job: &JobName, token: u64) -> Result<(&u64, &mut Entry), Error> {
        let found =
            self.entries.iter_mut().find(|(_, entry)| entry.job == *job && entry.token() == Some(token));
        found.ok_or(Error::LeaseLost)
    }
}

#[derive(Debug)]
pub(super) struct LocalClaims {
    process: u64,
    state: Mutex<State>,
    /// Notified when a claim is added, dropped or ended.
    pub(super) changed: Notify,
    /// Notified when a lease becomes [pending](Self::pending).
    pub(super) deferred: Notify,
}

impl LocalClaims {
    /// Creates an empty set of claims. `process` identifies this run of the daemon and must be random.
    pub(super) fn new(process: u64) -> Self {
        Self { process, state: Mutex::default(), changed: Notify::new(), deferred: Notify::new() }
    }

    pub(super) fn add(self: &Arc<Self>, job: JobName, terms: Terms) -> LeaseClaim {
        let (state, watched) = watch::channel(LeaseState::Waiting);
        let State { counter, entries, .. } = &mut *self.state.lock();
        *counter += 1;
        let id = self.process.wrapping_add(*counter);
        let held = Held { terms, ..Held::default() };
        entries.insert(id, Entry::new(job, state, held));
        self.changed.notify_one();
        LeaseClaim { claims: self.clone(), id, state: watched }
    }

    /// Adds the abandoned lease of an earlier run of the daemon.
    pub(super) fn adopt(
        &self,
        job: JobName,
        Deferred { claim, token, release, uploads }: Deferred,
        unix_s: u64,
    ) {
        let backlog = Backlog::recovered(uploads, Instant::now(), unix_s);
        let state = watch::Sender::new(LeaseState::Held { token, stop: false });
        let mut entry = Entry::new(job, state, Held { backlog, release, ..Held::default() });
        entry.abandon();

        self.state.lock().entries.insert(claim, entry);
        self.deferred.notify_one();
    }

    /// Returns the deferred checkpoints of this host's newest lease of `job`.
    pub(super) fn deferred_of(&self, job: &JobName) -> Option<Deferred> {
        let State { entries, .. } = &*self.state.lock();
        let of_job = entries.iter().filter(|(_, entry)| entry.job == *job);
        let (claim, entry) = of_job.max_by_key(|(_, entry)| entry.token())?;

        let held = &entry.held;
        let may_finish = held.error.is_none() && !held.is_unsaved;
        let release = held.release.clone().filter(|release| may_finish || *release != Release::Finished);
        let uploads = held.backlog.uploads().cloned().collect();
        let deferred = Deferred { claim: *claim, token: entry.token()?, release, uploads };
        Some(deferred).filter(|deferred| !deferred.uploads.is_empty())
    }

    /// Shows a `catalog` that the leader has returned to the lease of its job, if this host holds it.
    pub(super) fn learn(&self, catalog: &Catalog, token: Option<u64>) {
        let State { entries, .. } = &mut *self.state.lock();
        for entry in entries.values_mut().filter(|entry| entry.job == catalog.job) {
            // Without the token, the request may have preceded the last put of an earlier holder.
            if entry.held.backlog.knows_catalog() || (token.is_some() && entry.token() == token) {
                entry.held.backlog.learn(catalog);
            }
        }
    }

    pub(super) fn stand_by(self: &Arc<Self>, job: JobName) -> Standby {
        self.state.lock().standing_by.push(job.clone());
        self.changed.notify_one();
        Standby { claims: self.clone(), job }
    }

    pub(super) fn has_standbys(&self) -> bool {
        !self.state.lock().standing_by.is_empty()
    }

    pub(super) fn lister(&self, job: &JobName) -> Option<Lister> {
        let State { entries, .. } = &*self.state.lock();
        let mut held = entries.values().filter(|entry| entry.job == *job && entry.token().is_some());
        held.find_map(|entry| entry.held.machines.clone())
    }

    pub(super) fn activity(self: &Arc<Self>, job: &JobName, token: u64) -> Result<Activity, Error> {
        let mut state = self.state.lock();
        state.counter += 1;
        let request = state.counter;

        let (id, entry) = state.holder(job, token)?;
        entry.requests.insert(request, Running { moved: Instant::now(), awaits_trainer: false });
        Ok(Activity { claim: Some((self.clone(), *id)), request })
    }

    /// Reads or changes the state of a lease. Fails with [`Error::LeaseLost`] unless this host holds it.
    pub(super) fn with<T>(
        &self,
        job: &JobName,
        token: u64,
        access: impl FnOnce(&mut Held) -> T,
    ) -> Result<T, Error> {
        let mut state = self.state.lock();
        let (_, entry) = state.holder(job, token)?;
        Ok(access(&mut entry.held))
    }

    /// Returns the job and token of each lease that has a save to send or is abandoned.
    pub(super) fn pending(&self) -> Vec<(JobName, u64)> {
        let State { entries, .. } = &*self.state.lock();
        let pending = entries
            .values()
            .filter(|entry| entry.held.backlog.has_work(Instant::now()) || entry.held.is_abandoned);
        pending.filter_map(|entry| Some((entry.job.clone(), entry.token()?))).collect()
    }

    /// Ends an abandoned lease.
    pub(super) fn remove(&self, job: &JobName, token: u64) {
        self.state.lock().entries.retain(|_, entry| entry.job != *job || entry.token() != Some(token));
        self.changed.notify_one();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().entries.is_empty()
    }

    /// Takes no more leases, and asks the holders to stop.
    pub(super) fn drain(&self) {
        let State { entries, is_draining, awaits_saves, .. } = &mut *self.state.lock();
        *awaits_saves = true;
        *is_draining = true;
        for entry in entries.values() {
            if let Some(token) = entry.token() {
                entry.state.send_replace(LeaseState::Held { token, stop: true });
            }
        }
    }

    pub(super) fn stop_awaiting_saves(&self) {
        self.state.lock().awaits_saves = false;
    }

    pub(super) fn drain_state(&self) -> DrainState {
        let State { entries, standing_by, is_draining, awaits_saves, .. } = &*self.state.lock();
        // The daemon's own application, which is what stands by, saves nothing when it is stopped.
        let mut leases =
            entries.values().filter(|entry| entry.token().is_some() && !standing_by.contains(&entry.job));
        DrainState {
            is_draining: *is_draining,
            holds_lease: leases.clone().next().is_some(),
            awaits_saves: *awaits_saves && leases.clone().any(|entry| !entry.held.backlog.is_empty()),
            may_save: leases.any(|entry| !entry.held.is_abandoned && entry.held.release.is_none()),
        }
    }

    pub(super) fn holds_lease(&self) -> bool {
        self.state.lock().entries.values().any(|entry| entry.token().is_some())
    }

    /// Returns the slots of the jobs that train on this host.
    pub(super) fn leased_slots(&self) -> BTreeSet<Slot> {
        let State { entries, .. } = &*self.state.lock();
        entries.values().filter(|entry| entry.token().is_some()).map(|entry| entry.job.slot()).collect()
    }

    /// Ends the leases that have expired, or that this host must give up.
    pub(super) fn expire(&self, circumstances: &Circumstances, now: Instant) {
        let State { entries, ended, .. } = &mut *self.state.lock();
        for (id, entry) in entries {
            entry.watch_saves(now);
            if let Some(reason) = entry.expiry(circumstances, now) {
                entry.end(*id, reason, ended);
                self.changed.notify_one();
            }
        }
    }

    /// Returns the claims as a report for the leader. Unless the host `takes_new` leases, the report omits
    /// the claims that are waiting, so that they keep waiting.
    pub(super) fn report(&self, takes_new: bool) -> Claims {
        let State { counter, entries, ended, standing_by, is_draining, .. } = &mut *self.state.lock();
        entries.retain(|_, entry| !entry.state.borrow().is_final());
        *counter += 1;
        let claims = entries.iter().map(|(id, entry)| entry.claim(*id));
        let claims = claims.filter(|claim| (takes_new && !*is_draining) || claim.token.is_some()).collect();
        let standing_by = if takes_new && !*is_draining { standing_by.clone() } else { Vec::new() };
        Claims {
            process: self.process,
            sequence: *counter,
            claims,
            ended: std::mem::take(ended),
            standing_by,
        }
    }

    /// Returns a report of only the leases whose saves have waited long enough to delay a takeover.
    pub(super) fn report_lagging(&self) -> Claims {
        let State { counter, entries, .. } = &mut *self.state.lock();
        *counter += 1;
        let claims = entries.iter().map(|(id, entry)| Claim { error: None, ..entry.claim(*id) });
        let claims = claims.filter(|claim| claim.token.is_some() && claim.lag.is_some_and(delays_takeover));
        Claims { process: self.process, sequence: *counter, claims: claims.collect(), ..Claims::default() }
    }

    /// Updates the state of each claim, by id, from the leader's answer to a report.
    pub(super) fn update(&self, answers: BTreeMap<u64, LeaseState>) {
        let State { entries, is_draining, .. } = &mut *self.state.lock();
        for (id, state) in answers {
            // The lease may have ended on this host while the report was under way.
            let Some(entry) = entries.get_mut(&id).filter(|entry| !entry.state.borrow().is_final()) else {
                continue;
            };

            if let LeaseState::Lost { reason } = &state
                && !entry.held.backlog.is_empty()
            {
                tracing::warn!(job = %entry.job, "dropped a deferred checkpoint, whose lease is lost: {reason}");
            }

            let state = match state {
                // The leader's reason may be that a standby holds the lease by now.
                LeaseState::Lost { .. }
                    if entry.held.release.as_ref().is_some_and(|release| *release != Release::Finished) =>
                {
                    LeaseState::Lost { reason: RELEASED.into() }
                }
                LeaseState::Held { token, .. } if *is_draining => LeaseState::Held { token, stop: true },
                state => state,
            };

            if entry.token().is_none() {
                entry.held.backlog.begin_work(Instant::now());
            }
            if *entry.state.borrow() != state {
                entry.progressed = Instant::now();
                entry.state.send_replace(state);
            }
        }
    }
}

/// A request for a job's lease, either waiting or granted. Dropping it withdraws the request or releases the
/// lease, once its deferred checkpoints are stored.
#[derive(Debug)]
pub struct LeaseClaim {
    claims: Arc<LocalClaims>,
    id: u64,
    /// The current state of the claim.
    pub state: watch::Receiver<LeaseState>,
}

impl Drop for LeaseClaim {
    fn drop(&mut self) {
        let State { entries, .. } = &mut *self.claims.state.lock();
        match entries.get_mut(&self.id) {
            Some(entry) if entry.token().is_some() && entry.held.has_pending_work() => {
                entry.abandon();
                self.claims.deferred.notify_one();
            }
            _ => {
                entries.remove(&self.id);
                self.claims.changed.notify_one();
            }
        }
    }
}

/// Shows this host as a standby of a job. See [`Jobs::stand_by`](super::Jobs::stand_by).
#[derive(Debug)]
pub struct Standby {
    claims: Arc<LocalClaims>,
    job: JobName,
}

impl Drop for Standby {
    fn drop(&mut self) {
        let State { standing_by, .. } = &mut *self.claims.state.lock();
        if let Some(at) = standing_by.iter().position(|job| *job == self.job) {
            standing_by.swap_remove(at);
        }
        self.claims.changed.notify_one();
    }
}

/// A running request, which counts as progress under its lease while it moves bytes and once it has
/// succeeded. Dropping it before [`succeeded`](Self::succeeded) marks the request as failed.
#[derive(Debug, Default)]
pub struct Activity {
    /// The claim that holds the lease, or `None` for a request without a lease.
    claim: Option<(Arc<LocalClaims>, u64)>,
    request: u64,
}

impl Activity {
    fn update(&self, change: impl FnOnce(&mut Entry, Instant)) {
        if let Some((claims, id)) = &self.claim
            && let Some(entry) = claims.state.lock().entries.get_mut(id)
        {
            change(entry, Instant::now());
        }
    }

    /// Wraps the `body` that the trainer sends. While the daemon waits for it, only its own bytes are progress.
    pub fn receiving<S: Stream + Unpin>(&self, mut body: S) -> impl Stream<Item = S::Item> + Unpin {
        stream::poll_fn(move |context| {
            let polled = body.poll_next_unpin(context);
            self.update(|entry, now| {
                let Some(request) = entry.requests.get_mut(&self.request) else { return };
                request.awaits_trainer = polled.is_pending();
                if polled.is_ready() {
                    request.moved = now;
                }
            });
            polled
        })
    }

    /// Records that the request was a put that has returned `round`. The same round again means that nothing was
    /// stored. That counts as progress only once, because it may be a retry, or a final save after the last step.
    pub(crate) fn stored(&mut self, round: u64) {
        let Some((claims, id)) = &self.claim else { return };
        let State { entries, ended, .. } = &mut *claims.state.lock();
        let Some(entry) = entries.get_mut(id) else { return };
        entry.requests.remove(&self.request);
        entry.is_failing = false;

        let now = Instant::now();
        if entry.put_rounds != [Some(round); 2] {
            entry.put_rounds = [entry.put_rounds[1], Some(round)];
            entry.progressed = now;
        } else if let Some(reason) = entry.token().and_then(|_| entry.lack_of_progress(now)) {
            // The periodic check may always find the next put moving bytes.
            entry.end(*id, reason, ended);
        }
    }

    /// Records that the request has neither failed nor made progress.
    pub(super) fn ended(&mut self) {
        self.update(|entry, _| _ = entry.requests.remove(&self.request));
    }

    /// Records that the request has succeeded. Each further call restarts the progress timeout, for a
    /// response that is streamed.
    pub fn succeeded(&mut self) {
        self.update(|entry, now| {
            entry.requests.remove(&self.request);
            entry.progressed = now;
            entry.is_failing = false;
        });
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        let Some((claims, id)) = &self.claim else { return };
        let State { entries, ended, .. } = &mut *claims.state.lock();
        let Some(entry) = entries.get_mut(id) else { return };
        let Some(request) = entry.requests.remove(&self.request) else { return };
        // A long put may fail once, for example in a failover, so the first attempt keeps its credit. After a
        // later one, check the timeout at once, before the next attempt moves bytes again.
        if !std::mem::replace(&mut entry.is_failing, true) {
            entry.progressed = entry.progressed.max(request.moved);
        } else if let Some(reason) = entry.token().and_then(|_| entry.lack_of_progress(Instant::now())) {
            entry.end(*id, reason, ended);
        }
    }
}
