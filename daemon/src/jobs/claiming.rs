//! Takes this host's claims for leases, and reports them to the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::{CLAIM_INTERVAL, JobName, Jobs, LeaseClaim, LeaseState, Request, Standby, Terms};

/// How long a host waits for the leader to answer a report of lease claims before it sends the next report.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

impl Jobs {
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

    /// Periodically reports this host's lease claims to the leader. A host without claims reports only once
    /// to each new leader.
    pub(super) async fn report_claims(&self) -> ! {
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
}
