//! Tracks the claims of this host's training processes. A claim is a request for a job's lease, and lasts
//! while the process waits for the lease or holds it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::JobName;
use super::lease::{Claim, Claims, LeaseState};
use crate::{Error, lock};

/// How long a training process keeps its lease without confirmation from a leader. This is long enough for
/// several elections. The timeout only limits wasted training. Safety does not depend on it, because the
/// fencing token already blocks the writes of a replaced lease holder.
const UNCONFIRMED_TIMEOUT: Duration = Duration::from_secs(30);

/// Prefix of the reason given when a lease ends because of its progress timeout.
pub(crate) const NO_PROGRESS: &str = "the trainer made no progress";

/// Prefix of the reason given when a lease ends because its host has a problem.
const CANNOT_STORE: &str = "this host cannot store checkpoints";

#[derive(Debug)]
struct Entry {
    job: JobName,
    state: watch::Sender<LeaseState>,
    progress_timeout: Option<Duration>,
    progressed: Instant,
    /// Number of the lease holder's requests in progress.
    active: usize,
    /// When such a request last moved bytes. That is progress only until the request fails, because a put
    /// that fails repeatedly moves the same bytes each time.
    moved: Instant,
    /// Whether the last request has failed.
    is_failing: bool,
    confirmed: Instant,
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
    fn token(&self) -> Option<u64> {
        match *self.state.borrow() {
            LeaseState::Held { token } => Some(token),
            _ => None,
        }
    }

    fn lack_of_progress(&self, now: Instant) -> Option<String> {
        let progressed = if self.active > 0 { self.progressed.max(self.moved) } else { self.progressed };
        let limit = self.progress_timeout.filter(|limit| now - progressed > *limit)?;
        let cause =
            if self.active > 0 || self.is_failing { ", because its requests hang or fail" } else { "" };
        Some(format!("{NO_PROGRESS} for {limit:?}{cause}"))
    }

    fn expiry(&mut self, circumstances: &Circumstances, now: Instant) -> Option<String> {
        self.token()?;
        if circumstances.has_moved_bytes {
            self.moved = now;
        }
        // A trainer that waits for a quorum is not hung, and no other trainer would do better.
        if !circumstances.has_quorum && (self.active > 0 || self.is_failing) {
            self.progressed = now;
        }
        let problem = circumstances.problem.as_ref().map(|problem| format!("{CANNOT_STORE}: {problem}"));
        problem.or_else(|| self.lack_of_progress(now)).or_else(|| {
            (now - self.confirmed > UNCONFIRMED_TIMEOUT)
                .then(|| format!("this host has been unable to reach a leader for {UNCONFIRMED_TIMEOUT:?}"))
        })
    }
}

#[derive(Debug)]
pub(super) struct LocalClaims {
    process: u64,
    /// A counter, and the claims by id. The counter supplies both claim ids and the sequence numbers of
    /// reports to the leader.
    state: Mutex<(u64, BTreeMap<u64, Entry>)>,
    /// Notified when a claim is added, dropped or ended.
    pub(super) changed: Notify,
}

impl LocalClaims {
    /// Creates an empty set of claims. `process` identifies this run of the daemon and must be random.
    pub(super) fn new(process: u64) -> Self {
        Self { process, state: Mutex::default(), changed: Notify::new() }
    }

    pub(super) fn add(self: &Arc<Self>, job: JobName, progress_timeout: Option<Duration>) -> LeaseClaim {
        let ((state, watched), now) = (watch::channel(LeaseState::Waiting), Instant::now());
        let (counter, entries) = &mut *lock(&self.state);
        *counter += 1;
        let id = self.process.wrapping_add(*counter);
        let (progressed, moved, confirmed) = (now, now, now);
        entries.insert(
            id,
            Entry {
                job,
                state,
                progress_timeout,
                progressed,
                active: 0,
                moved,
                is_failing: false,
                confirmed,
            },
        );
        self.changed.notify_one();
        LeaseClaim { claims: self.clone(), id, state: watched }
    }

    pub(super) fn activity(self: &Arc<Self>, job: &JobName, token: u64) -> Result<Activity, Error> {
        let (_, entries) = &mut *lock(&self.state);
        let found = entries.iter_mut().find(|(_, entry)| entry.job == *job && entry.token() == Some(token));
        let (id, entry) = found.ok_or(Error::LeaseLost)?;
        (entry.active, entry.moved) = (entry.active + 1, Instant::now());
        Ok(Activity { claim: Some((self.clone(), *id)), is_active: true })
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.state).1.is_empty()
    }

    /// Ends the leases that have expired, or that this host must give up.
    pub(super) fn expire(&self, circumstances: &Circumstances, now: Instant) {
        for entry in lock(&self.state).1.values_mut() {
            if let Some(reason) = entry.expiry(circumstances, now) {
                entry.state.send_replace(LeaseState::Lost { reason });
                self.changed.notify_one();
            }
        }
    }

    /// Returns the claims as a report for the leader. Unless the host `takes_new` leases, the report omits
    /// the claims that are waiting, so that they keep waiting.
    pub(super) fn report(&self, takes_new: bool) -> Claims {
        let (counter, entries) = &mut *lock(&self.state);
        entries.retain(|_, entry| !entry.state.borrow().is_final());
        *counter += 1;
        let claims =
            entries.iter().map(|(id, entry)| Claim { id: *id, job: entry.job.clone(), token: entry.token() });
        let claims = claims.filter(|claim| takes_new || claim.token.is_some());
        Claims { process: self.process, sequence: *counter, claims: claims.collect() }
    }

    /// Updates the state of each claim, by id, from the leader's answer to a report.
    pub(super) fn update(&self, answers: BTreeMap<u64, LeaseState>) {
        let (_, entries) = &mut *lock(&self.state);
        for (id, state) in answers {
            // The lease may have ended on this host while the report was under way.
            let Some(entry) = entries.get_mut(&id).filter(|entry| !entry.state.borrow().is_final()) else {
                continue;
            };
            entry.confirmed = Instant::now();
            if *entry.state.borrow() != state {
                entry.progressed = entry.confirmed;
                entry.state.send_replace(state);
            }
        }
    }
}

/// A request for a job's lease, either waiting or granted. Dropping it withdraws the request or releases the
/// lease.
#[derive(Debug)]
pub struct LeaseClaim {
    claims: Arc<LocalClaims>,
    id: u64,
    /// The current state of the claim.
    pub state: watch::Receiver<LeaseState>,
}

impl Drop for LeaseClaim {
    fn drop(&mut self) {
        lock(&self.claims.state).1.remove(&self.id);
        self.claims.changed.notify_one();
    }
}

/// A running request, which counts as progress under its lease while it moves bytes and once it has
/// succeeded. Dropping it before [`succeeded`](Self::succeeded) marks the request as failed.
#[derive(Debug, Default)]
pub struct Activity {
    /// The claim that holds the lease, or `None` for a request without a lease.
    claim: Option<(Arc<LocalClaims>, u64)>,
    is_active: bool,
}

impl Activity {
    fn update(&self, change: impl FnOnce(&mut Entry, Instant)) {
        if let Some((claims, id)) = &self.claim
            && let Some(entry) = lock(&claims.state).1.get_mut(id)
        {
            change(entry, Instant::now());
        }
    }

    /// Records that the request has moved bytes.
    pub fn moved_bytes(&self) {
        self.update(|entry, now| entry.moved = now);
    }

    /// Records that the request has succeeded. Each further call restarts the progress timeout, for a
    /// response that is streamed.
    pub fn succeeded(&mut self) {
        let ended = usize::from(std::mem::take(&mut self.is_active));
        self.update(|entry, now| {
            (entry.active, entry.progressed, entry.is_failing) = (entry.active - ended, now, false);
        });
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        if !self.is_active {
            return;
        }
        self.update(|entry, now| {
            entry.active -= 1;
            // A long put may fail once, for example in a failover, so the first attempt keeps its credit.
            // After a later one, check the timeout at once, before the next attempt moves bytes again.
            if !std::mem::replace(&mut entry.is_failing, true) {
                entry.progressed = entry.progressed.max(entry.moved);
            } else if let Some(reason) = entry.token().and_then(|_| entry.lack_of_progress(now)) {
                entry.state.send_replace(LeaseState::Lost { reason });
            }
        });
    }
}
