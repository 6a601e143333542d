//! What the leader concludes from the hosts' reports: who is alive, and who has saves that are not replicated.

use std::time::Duration;

use replication::NodeId;
use tokio::time::Instant;

use super::{Job, Leader};
use crate::jobs::expiry::HostContact;
use crate::jobs::lease::{Claims, Holder, Lease};
use crate::jobs::register::Versioned as _;
use crate::jobs::{Catalog, JobName, Lag};

impl Leader {
    /// Returns the live trainers that wait for the lease of `job`.
    pub(super) fn claimants(&self, job: &JobName) -> Vec<Holder> {
        let of_host = |(node, report): (NodeId, &Claims)| {
            let claims = report.claims.iter().filter(|claim| claim.job == *job && claim.token.is_none());
            claims.map(|claim| claim.holder(node)).collect::<Vec<_>>()
        };
        let mut claimants: Vec<Holder> = self.hosts.lock().iter().flat_map(of_host).collect();
        claimants.retain(|claimant| self.is_alive(Holder { timeout_ms: None, ..*claimant }));
        claimants
    }

    /// Returns the hosts that [stand by](crate::jobs::Jobs::stand_by) for `job`. They report only changes, so they count
    /// as long as they are connected.
    pub(in crate::jobs) fn standing_by(&self, job: &JobName) -> Vec<NodeId> {
        let connected = self.node.planes.replication.connected().borrow().clone();
        let is_up = |node: &NodeId| *node == self.node.id() || connected.contains(node);
        let stands_by = |(node, report): (NodeId, &Claims)| report.standing_by.contains(job).then_some(node);
        self.hosts.lock().iter().filter_map(stands_by).filter(is_up).collect()
    }

    pub(super) fn is_held(&self, lease: &Lease) -> bool {
        lease.holder().is_some_and(|holder| self.is_alive(holder))
    }

    pub(super) fn has_withdrawn(&self, holder: Holder) -> bool {
        self.hosts.lock().has_withdrawn(holder)
    }

    pub(super) fn is_unreplicated(&self, job: &Job, lag: Lag) -> bool {
        let replica = || self.node.store.known_in(job.name.slot()).last().and_then(Catalog::of);
        let catalog = job.catalog.known().or_else(replica);
        Some(lag.saved_round) > catalog.and_then(|catalog| catalog.newest_round())
    }

    /// Returns the lag that the host of `holder` has last reported, and when, unless those saves are stored by now.
    fn reported_lag(&self, holder: Holder) -> Option<(Lag, Instant)> {
        let has_reported = self.hosts.lock().arrival(holder.node).is_some();
        let reports = if has_reported { &self.hosts } else { &*self.lagging };
        let (claim, arrived) = reports.lock().claim_of(holder)?;
        let lag = claim.lag.filter(|lag| self.is_unreplicated(&self.job(&claim.job), *lag))?;
        Some((lag, arrived))
    }

    pub(super) fn current_lag(&self, holder: Holder) -> Option<Lag> {
        let (lag, arrived) = self.reported_lag(holder)?;
        Some(Lag { age_s: lag.age_s.saturating_add(arrived.elapsed().as_secs()), ..lag })
    }

    /// Returns the seconds for which `holder` keeps its lease only because of its unreplicated saves.
    pub(super) fn wait_for_saves(&self, holder: Holder) -> Option<u64> {
        let without_lag = HostContact { lag: None, ..self.contact(holder) };
        let is_silent = self.expiry.time_left(holder, without_lag, Instant::now()).is_zero();
        Some(self.time_left(holder)).filter(|left| is_silent && !left.is_zero()).map(|left| left.as_secs())
    }

    /// Returns whether the process that was granted a lease should be considered alive, based on the latest
    /// report from its host.
    pub(super) fn is_alive(&self, holder: Holder) -> bool {
        let is_excused = self.outage.lock().excuses_silence(Instant::now());
        !self.has_withdrawn(holder) && (is_excused || !self.time_left(holder).is_zero())
    }

    pub(super) fn time_left(&self, holder: Holder) -> Duration {
        self.expiry.time_left(holder, self.contact(holder), Instant::now())
    }

    fn contact(&self, holder: Holder) -> HostContact {
        let planes = &self.node.planes;
        let round_trip = planes.learning.round_trips().into_iter().find(|(peer, _)| *peer == holder.node);
        let is_connected =
            holder.node == self.node.id() || planes.replication.connected().borrow().contains(&holder.node);
        let reported = self.hosts.lock().arrival(holder.node);
        HostContact {
            reported,
            round_trip: round_trip.map_or(Duration::ZERO, |(_, time)| time),
            is_connected,
            lag: self.reported_lag(holder).map(|(lag, _)| lag),
        }
    }
}
