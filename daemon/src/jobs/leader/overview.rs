//! What the leader tells about one job or about all. The cost for one job does not depend on the number of others.

use std::collections::{BTreeMap, BTreeSet};

use replication::{Confirmation, Record};

use super::Leader;
use crate::Error;
use crate::jobs::history::Index;
use crate::jobs::lease::Lease;
use crate::jobs::register::Versioned as _;
use crate::jobs::{Catalog, Identity, JobName, JobState, JobStatus, queue};

/// The records of a job that has a checkpoint or has had a trainer.
struct Recorded {
    name: JobName,
    /// `None` if the job has no checkpoint.
    catalog: Option<Catalog>,
    lease: Lease,
    history: Option<Index>,
}

impl Leader {
    /// The catalog of every job that has a checkpoint.
    pub(in crate::jobs) async fn list(&self) -> Result<Vec<Catalog>, Error> {
        Ok(self.catalogs_in(&self.node.store.list().await?))
    }

    fn catalogs_in(&self, records: &[Record]) -> Vec<Catalog> {
        let current = |stored: Catalog| {
            let known = self.jobs.lock().get(&stored.job).and_then(|job| job.catalog.known());
            known.unwrap_or(stored)
        };
        Catalog::all(records).into_iter().map(current).filter(|catalog| catalog.newest().is_some()).collect()
    }

    /// Returns the jobs in `records`, sorted by name.
    fn all_recorded(&self, records: &[Record]) -> Vec<Recorded> {
        let catalogs = self.catalogs_in(records).into_iter().map(|catalog| (catalog.job.clone(), catalog));
        let mut catalogs: BTreeMap<_, _> = catalogs.collect();
        let newest: BTreeMap<_, _> = records.iter().map(|record| (record.id.slot, record)).collect();

        let leases = newest.values().copied().filter_map(Lease::of);
        let names: BTreeSet<JobName> =
            leases.filter_map(|lease| lease.job).chain(catalogs.keys().cloned()).collect();
        let recorded = |name: JobName| {
            let stored_lease = || Lease::of(newest.get(&name.lease_slot())?);
            Recorded {
                catalog: catalogs.remove(&name),
                lease: self.job(&name).lease.known().or_else(stored_lease).unwrap_or_default(),
                history: newest.get(&name.history_slot()).copied().and_then(Index::of),
                name,
            }
        };
        names.into_iter().map(recorded).collect()
    }

    async fn recorded(&self, name: &JobName) -> Result<Option<Recorded>, Error> {
        let job = self.job(name);
        let catalog = Some(job.catalog.peek().await?).filter(|catalog| catalog.newest().is_some());
        let history = Some(job.history.peek().await?);
        let lease = job.lease.peek().await?;
        let exists = catalog.is_some() || lease.job.is_some();
        Ok(exists.then(|| Recorded { name: name.clone(), catalog, lease, history }))
    }

    fn describe(&self, Recorded { name, catalog, lease, history }: Recorded) -> JobStatus {
        let job = self.job(&name);
        let put_unix_s = catalog.as_ref().map(|catalog| catalog.put_unix_s).filter(|time| *time > 0);
        let round = catalog.as_ref().and_then(Catalog::newest_round);
        let claimants = self.claimants(&name);
        let standing_by = self.standing_by(&name);
        let is_held = self.is_held(&lease);
        let catalog = catalog.map(|catalog| catalog.after_failures(lease.failures));

        let mut status = JobStatus {
            attendance: history.as_ref().and_then(|index| index.attendance),
            warnings: history.as_ref().map(|index| index.warnings.clone()).unwrap_or_default(),
            output: history.and_then(|index| index.output),
            round,
            checkpoint_age_s: put_unix_s.map(|time| self.unix_s().saturating_sub(time)),
            lag: lease.holder().and_then(|holder| self.current_lag(holder)),
            takeover_in_s: lease.holder().and_then(|holder| self.wait_for_saves(holder)),
            good_rounds: catalog.map(|catalog| catalog.good_rounds()).unwrap_or_default(),
            ..lease.describe(name, is_held, &claimants, &standing_by, job.error_of(&lease))
        };
        status.events.extend(self.ending(&job, &lease).filter(|_| !is_held).map(|(_, event)| event));
        status
    }

    /// Returns the status of every job that has a checkpoint or has had a trainer, sorted by name.
    pub(in crate::jobs) async fn statuses(&self) -> Result<Vec<JobStatus>, Error> {
        let records = self.node.store.list().await?;
        let mut statuses: Vec<_> =
            self.all_recorded(&records).into_iter().map(|job| self.describe(job)).collect();
        mark_queued(&mut statuses, &records);

        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(statuses)
    }

    /// Like [`statuses`](Self::statuses), for one job.
    pub(in crate::jobs) async fn status(&self, name: &JobName) -> Result<Option<JobStatus>, Error> {
        let recorded = self.recorded(name).await?;
        let may_run = recorded.as_ref().is_some_and(|job| job.lease.may_run());
        let mut status = recorded.map(|job| self.describe(job));

        // Only the state of a submitted app that has yet to run depends on other jobs.
        let waits = may_run && status.as_ref().is_some_and(|status| status.host.is_none());
        if waits && self.job(name).app.peek().await?.submission.is_some() {
            mark_queued(status.as_mut_slice(), &self.node.store.list().await?);
        }

        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(status)
    }

    /// Returns the catalog and the identity of every job that has a checkpoint, or of `only` that one.
    pub(in crate::jobs) async fn catalogs(
        &self,
        only: Option<&JobName>,
    ) -> Result<Vec<(Catalog, Identity)>, Error> {
        let jobs = match only {
            Some(name) => Vec::from_iter(self.recorded(name).await?),
            None => self.all_recorded(&self.node.store.list().await?),
        };
        let identified = |Recorded { catalog, lease, .. }| {
            let catalog: Catalog = catalog?;
            let identity = Identity { lineage: catalog.lineage, token: lease.version() };
            Some((catalog, identity))
        };

        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(jobs.into_iter().filter_map(identified).collect())
    }
}

/// Changes the state of the submitted apps that wait behind another one.
fn mark_queued(statuses: &mut [JobStatus], records: &[Record]) {
    let runs = queue::queue(queue::submissions(records));
    let behind: BTreeSet<&JobName> = runs.iter().skip(1).map(|run| &run.job).collect();
    for status in statuses.iter_mut().filter(|status| status.host.is_none() && behind.contains(&status.job)) {
        status.state = JobState::Queued;
    }
}
