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

#[derive(Debug)]
struct Entry {
    job: JobName,
    state: watch::Sender<LeaseState>,
    progress_timeout: Option<Duration>,
    progressed: Instant,
    /// Number of the lease holder's requests in progress. The progress timeout cannot expire while there are
    /// any.
    active: usize,
    confirmed: Instant,
}

impl Entry {
    fn token(&self) -> Option<u64> {
        match *self.state.borrow() {
            LeaseState::Held { token } => Some(token),
            _ => None,
        }
    }

    fn expiry(&self) -> Option<String> {
        self.token()?;
        let is_hung = |limit: &Duration| self.active == 0 && self.progressed.elapsed() > *limit;
        match self.progress_timeout.filter(is_hung) {
            Some(limit) => Some(format!("{NO_PROGRESS} for {limit:?}")),
            None => (self.confirmed.elapsed() > UNCONFIRMED_TIMEOUT)
                .then(|| format!("this host has been unable to reach a leader for {UNCONFIRMED_TIMEOUT:?}")),
        }
    }
}

#[derive(Debug)]
pub(super) struct LocalClaims {
    process: u64,
    /// A counter, and the claims by id. The counter supplies both claim ids and the sequence numbers of
    /// reports to the leader.
    state: Mutex<(u64, BTreeMap<u64, Entry>)>,
    /// Notified when a claim is added or dropped.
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
        entries
            .insert(id, Entry { job, state, progress_timeout, progressed: now, active: 0, confirmed: now });
        self.changed.notify_one();
        LeaseClaim { claims: self.clone(), id, state: watched }
    }

    pub(super) fn activity(self: &Arc<Self>, job: &JobName, token: u64) -> Result<Activity, Error> {
        let (_, entries) = &mut *lock(&self.state);
        let found = entries.iter_mut().find(|(_, entry)| entry.job == *job && entry.token() == Some(token));
        let (id, entry) = found.ok_or(Error::LeaseLost)?;
        entry.active += 1;
        Ok(Activity { claims: self.clone(), id: *id })
    }

    /// Ends the leases that have expired, and returns the remaining claims as a report for the leader.
    pub(super) fn report(&self) -> Claims {
        let (counter, entries) = &mut *lock(&self.state);
        for entry in entries.values() {
            if let Some(reason) = entry.expiry() {
                entry.state.send_replace(LeaseState::Lost { reason });
            }
        }
        entries.retain(|_, entry| !entry.state.borrow().is_final());
        *counter += 1;
        let claims =
            entries.iter().map(|(id, entry)| Claim { id: *id, job: entry.job.clone(), token: entry.token() });
        Claims { process: self.process, sequence: *counter, claims: claims.collect() }
    }

    /// Updates the state of each claim, by id, from the leader's answer to a report.
    pub(super) fn update(&self, answers: BTreeMap<u64, LeaseState>) {
        let (_, entries) = &mut *lock(&self.state);
        for (id, state) in answers {
            let Some(entry) = entries.get_mut(&id) else { continue };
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

/// A guard for a running request of a lease holder. The lease's progress timeout cannot expire while the
/// guard exists.
#[derive(Debug)]
pub struct Activity {
    claims: Arc<LocalClaims>,
    id: u64,
}

impl Drop for Activity {
    fn drop(&mut self) {
        if let Some(entry) = lock(&self.claims.state).1.get_mut(&self.id) {
            (entry.active, entry.progressed) = (entry.active - 1, Instant::now());
        }
    }
}
