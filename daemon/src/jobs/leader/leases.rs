//! The leader's changes of leases, each with its events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use replication::{Confirmation, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::{Job, Leader, log_events};
use crate::Error;
use crate::jobs::events::{Ending, Event};
use crate::jobs::lease::{Claim, Claims, Control, Holder, Lease, LeaseState, Release, Status};
use crate::jobs::register::Writer;
use crate::jobs::{CLAIM_INTERVAL, JobName};

impl Leader {
    pub(super) fn event(&self, text: &str) -> Option<Event> {
        Some(Event::new(self.unix_s(), text))
    }

    /// Writes the record that `change` returns, if any, with `event`. Returns the current record.
    pub(super) async fn update_lease(
        &self,
        job: &Arc<Job>,
        event: Option<Event>,
        change: &(dyn Fn(&Lease) -> Option<Lease> + Sync),
    ) -> Result<Lease, Error> {
        let mut writer = job.lease.writer().await;
        let current = writer.read().await?;
        let Some(next) = change(&current) else { return writer.confirm().await };
        let next = if next.token == current.token { next } else { self.with_ending(job, &current, next) };
        self.write_lease(job, &mut writer, next.with_events(event)).await
    }

    async fn write_lease(
        &self,
        job: &Arc<Job>,
        writer: &mut Writer<'_, Lease>,
        lease: Lease,
    ) -> Result<Lease, Error> {
        writer.write(lease.clone(), self.empty_blob().await?).await?;
        // No job waits for its log. If this write fails, the next use of the log makes up for it.
        if lease.job.is_some() && !job.is_logging.swap(true, Ordering::Relaxed) {
            tokio::spawn(log_events(self.node.clone(), job.clone()));
        }
        Ok(lease)
    }

    /// Adds to the record `next` why the holder of `ended` has lost that lease, if it has one.
    fn with_ending(&self, job: &Job, ended: &Lease, mut next: Lease) -> Lease {
        let Some((ending, event)) = self.ending(job, ended) else { return next };
        next.failures += u64::from(ending == Ending::Withdrawn);
        next.with_events([event])
    }

    /// Describes how the holder of `lease` would lose it now, without having released it.
    pub(super) fn ending(&self, job: &Job, lease: &Lease) -> Option<(Ending, Event)> {
        let holder = lease.holder()?;
        let heard = job.heard_of(lease.token);
        let elected_unix_s = self.unix_s().saturating_sub(self.expiry.elected.elapsed().as_secs());
        let last_unix_s = heard.as_ref().map_or(elected_unix_s, |heard| heard.unix_s);

        let (ending, unix_s) = match (self.has_withdrawn(holder), self.is_alive(holder)) {
            (true, _) => (Ending::Withdrawn, last_unix_s),
            (false, false) => (Ending::Silent, last_unix_s),
            (false, true) => (Ending::Revoked, self.unix_s()),
        };
        let last_lag = heard.and_then(|heard| heard.lag).filter(|lag| self.is_unreplicated(job, *lag));
        let event = Event::ended(unix_s, holder.node, ending, last_lag.or_else(|| self.current_lag(holder)));
        Some((ending, Event { error: job.error_of(lease), ..event }))
    }

    pub(in crate::jobs) async fn release(
        &self,
        from: NodeId,
        name: &JobName,
        token: u64,
        release: Release,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let mut writer = job.lease.writer().await;
        let current = writer.read().await?;
        let lease = if current.is_held_by(from, token) {
            let event = Event::released(self.unix_s(), from, &release);
            let released = current.release(&release, job.error_of(&current)).with_events([event]);
            self.write_lease(&job, &mut writer, released).await?
        } else {
            writer.confirm().await?
        };

        if release == Release::Finished && lease.status != Status::Finished {
            return Err(Error::LeaseLost);
        }
        tracing::info!(job = %name, ?release, "lease released");
        Ok(())
    }

    pub(in crate::jobs) async fn control(&self, name: &JobName, control: Control) -> Result<(), Error> {
        let change = |lease: &Lease| lease.control(name, control, self.is_held(lease));
        let event = Event::controlled(self.unix_s(), control);
        let lease = self.update_lease(&self.job(name), Some(event), &change).await?;
        if control == Control::Finish && lease.status != Status::Finished {
            return Err(Error::Refused(format!(
                "job {name} is not stopped; stop it first, or pass the lease's token"
            )));
        }
        Ok(())
    }

    /// Renews or grants the leases that host `from` claims. Returns the state of each claim by id, omitting
    /// claims whose outcome is not known yet.
    pub(in crate::jobs) async fn claims(
        self: Arc<Self>,
        from: NodeId,
        report: Claims,
    ) -> BTreeMap<u64, LeaseState> {
        for claim in report.claims.iter().chain(&report.ended) {
            self.job(&claim.job).hear(claim, self.unix_s());
        }
        if !self.hosts.lock().record(from, report.clone(), Instant::now()) {
            return BTreeMap::new();
        }

        // The answer must not delay the host's next report, which renews its other leases.
        let leader = &self;
        let decide = |claim: Claim| async move {
            let state = timeout(CLAIM_INTERVAL, leader.decide(from, &claim)).await.ok()??;
            Some((claim.id, state))
        };

        let answers: BTreeMap<_, _> =
            join_all(report.claims.into_iter().map(decide)).await.into_iter().flatten().collect();

        // A new holder may release its lease before its host reports again, and must not look like a standby then.
        self.hosts.lock().record_answers(from, &answers);
        answers
    }

    /// Returns the state of `claim`. If the lease that it waits for expires before the host's next report, waits
    /// for that.
    async fn decide(self: &Arc<Self>, from: NodeId, claim: &Claim) -> Option<LeaseState> {
        let state = self.answer(from, claim).await?;
        if state == LeaseState::Waiting
            && let Some(holder) = self.job(&claim.job).lease.known().and_then(|lease| lease.holder())
            && let time_left = self.time_left(holder)
            && time_left < CLAIM_INTERVAL
        {
            sleep(time_left).await;
            return self.answer(from, claim).await;
        }
        Some(state)
    }

    async fn answer(self: &Arc<Self>, from: NodeId, claim: &Claim) -> Option<LeaseState> {
        match self.known_answer(from, claim) {
            Some(state) => Some(state),
            // The task keeps writing the grant if the caller gives up. The host learns the result with its next
            // report.
            None => tokio::spawn(self.clone().grant(from, claim.clone())).await.ok()?,
        }
    }

    fn known_answer(&self, from: NodeId, claim: &Claim) -> Option<LeaseState> {
        let job = self.job(&claim.job);
        let lease = job.lease.known().filter(|_| job.lease.is_settled())?;
        lease.answer(from, claim, self.epoch, |holder| self.is_alive(holder))
    }

    /// Grants the job's lease to `claim` if the lease is available. Returns the claim's state, or `None` if
    /// the outcome is not known yet.
    async fn grant(self: Arc<Self>, from: NodeId, claim: Claim) -> Option<LeaseState> {
        let job = self.job(&claim.job);
        // Return at once if another write to this lease is in progress. That write blocks while there is no
        // quorum, so waiting for it would make the hosts' lease reports pile up.
        let mut writer = job.lease.try_writer()?;
        let lease = writer.read().await.ok()?;

        let answer = || lease.answer(from, &claim, self.epoch, |holder| self.is_alive(holder));
        let is_silent = |holder: Holder| holder != claim.holder(from) && !self.has_withdrawn(holder);
        if answer().is_none() && lease.holder().is_some_and(is_silent) {
            // This leader may be the one that is cut off. Its grant would then take effect when the quorum
            // returns, and end the lease of a trainer that never failed.
            let confirmed = self.node.store.confirm(self.epoch, Confirmation::Index).await;
            if confirmed.is_err() {
                self.outage.lock().record(Instant::now());
            }
        }
        if let Some(state) = answer() {
            return Some(state);
        }

        let holder = claim.holder(from);
        let mut granted = lease.grant(&claim.job, holder, self.epoch, job.error_of(&lease), (self.clock)());
        if lease.holder() != Some(holder) {
            granted = self.with_ending(&job, &lease, granted);
        }
        let start = lease.events.start(self.unix_s(), from);
        let granted = self.write_lease(&job, &mut writer, granted.with_events([start])).await.ok()?;
        tracing::info!(job = %claim.job, node = %from, token = granted.token, "lease granted");
        granted.answer(from, &claim, self.epoch, |_| true)
    }
}
