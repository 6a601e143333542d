//! The leader's side of the job service: it grants leases and changes the jobs' lists of checkpoints. Its
//! state lasts for one epoch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use replication::{BlobRef, Confirmation, Epoch, Node, NodeId, PinnedBlob, StoreError};
use tokio::time::{Instant, sleep, timeout};

use super::catalog::{Catalog, Change, Content};
use super::expiry::{Expiry, HostContact};
use super::history::{self, Batch, Index};
use super::identity::{Identity, MAX_RESTORED_TOKEN};
use super::lease::{Claim, Claims, Control, Holder, JobState, JobStatus, Lease, LeaseState, Release, Status};
use super::outage::Outage;
use super::queue::{self, Attachment, Kind, Submission};
use super::register::{Register, Versioned as _};
use super::{CLAIM_INTERVAL, Clock, JobName, Lag, Observer, Use, fetch, read, replay};
use crate::{Error, lock};

/// Maximum number of retries of a catalog change. The leader retries when it discovers a write of an earlier
/// leader that it did not know about.
const MAX_ATTEMPTS: usize = 3;

struct Job {
    catalog: Register<Catalog>,
    lease: Register<Lease>,
    history: Register<Index>,
    app: Register<Attachment>,
    inputs: Register<Attachment>,
    /// The last error that a holder's host has reported, with the token of that lease.
    error: Mutex<Option<LeaseError>>,
}

struct LeaseError {
    token: u64,
    message: String,
}

/// A host's list of lease claims, and when it arrived.
struct Report {
    claims: Claims,
    arrived: Instant,
}

impl Job {
    fn error_of(&self, lease: &Lease) -> Option<String> {
        lock(&self.error)
            .as_ref()
            .filter(|error| error.token == lease.token)
            .map(|error| error.message.clone())
    }
}

pub(super) struct Leader {
    node: Node,
    pub(super) epoch: Epoch,
    expiry: Expiry,
    outage: Arc<Mutex<Outage>>,
    clock: Clock,
    observer: Observer,
    jobs: Mutex<BTreeMap<JobName, Arc<Job>>>,
    /// The latest report of each host.
    hosts: Mutex<BTreeMap<NodeId, Report>>,
    submitting: tokio::sync::Mutex<()>,
}

impl Leader {
    pub(super) fn new(
        node: Node,
        epoch: Epoch,
        expiry: Expiry,
        outage: Arc<Mutex<Outage>>,
        clock: Clock,
        observer: Observer,
    ) -> Self {
        Self {
            node,
            epoch,
            expiry,
            outage,
            clock,
            observer,
            jobs: Mutex::default(),
            hosts: Mutex::default(),
            submitting: tokio::sync::Mutex::default(),
        }
    }

    fn job(&self, name: &JobName) -> Arc<Job> {
        let new = || {
            let store = &self.node.store;
            let epoch = self.epoch;
            let catalog = Register::new(store.clone(), name.slot(), epoch, Catalog::empty(name.clone()));
            let lease = Register::new(store.clone(), name.lease_slot(), epoch, Lease::default());
            let history = Register::new(store.clone(), name.history_slot(), epoch, Index::default());
            let attachment =
                |kind: Kind| Register::new(store.clone(), kind.slot(name), epoch, Attachment::default());
            Arc::new(Job {
                catalog,
                lease,
                history,
                app: attachment(Kind::App),
                inputs: attachment(Kind::Inputs),
                error: Mutex::default(),
            })
        };
        lock(&self.jobs).entry(name.clone()).or_insert_with(new).clone()
    }

    async fn empty_blob(&self) -> Result<PinnedBlob, Error> {
        Ok(self.node.store.blobs().upload_file().finish().await?)
    }

    /// The catalog of every job that has a checkpoint.
    pub(super) async fn list(&self) -> Result<Vec<Catalog>, Error> {
        let mut all = Catalog::all(&self.node.store.list().await?);
        for catalog in &mut all {
            let known = lock(&self.jobs).get(&catalog.job).and_then(|job| job.catalog.known());
            *catalog = known.unwrap_or_else(|| catalog.clone());
        }
        all.retain(|catalog| catalog.newest().is_some());
        Ok(all)
    }

    /// Returns the status of every job that has a checkpoint or has had a trainer, sorted by name. `unix_s` is
    /// the current time.
    pub(super) async fn statuses(&self, unix_s: u64) -> Result<Vec<JobStatus>, Error> {
        let catalogs = self.list().await?;
        let records = self.node.store.list().await?;
        let newest: BTreeMap<_, _> = records.iter().map(|record| (record.id.slot, record)).collect();
        let leases = newest.values().copied().filter_map(Lease::of);
        let mut leases: BTreeMap<_, _> =
            leases.filter_map(|lease| Some((lease.job.clone()?, lease))).collect();
        for catalog in &catalogs {
            leases.entry(catalog.job.clone()).or_default();
        }

        let describe = |(name, stored): (JobName, Lease)| {
            let job = self.job(&name);
            let lease = job.lease.known().unwrap_or(stored);
            let catalog = catalogs.iter().find(|catalog| catalog.job == name);
            let put_unix_s = catalog.map(|catalog| catalog.put_unix_s).filter(|time| *time > 0);
            let round = catalog.and_then(Catalog::newest_round);
            let claimants = self.claimants(&name);
            let standing_by = self.standing_by(&name);
            let history = newest.get(&name.history_slot()).copied().and_then(Index::of);
            JobStatus {
                attendance: history.as_ref().and_then(|index| index.attendance),
                warnings: history.as_ref().map(|index| index.warnings.clone()).unwrap_or_default(),
                output: history.and_then(|index| index.output),
                round,
                checkpoint_age_s: put_unix_s.map(|time| unix_s.saturating_sub(time)),
                lag: self.lag(&lease).filter(|lag| Some(lag.saved_round) > round),
                ..lease.describe(name, self.is_held(&lease), &claimants, &standing_by, job.error_of(&lease))
            }
        };

        let mut statuses: Vec<JobStatus> = leases.into_iter().map(describe).collect();
        for run in queue::queue(queue::submissions(&records)).iter().skip(1) {
            let waits = |status: &&mut JobStatus| status.job == run.job && status.host.is_none();
            statuses.iter_mut().filter(waits).for_each(|status| status.state = JobState::Queued);
        }

        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(statuses)
    }

    /// Returns the lag that the host of the holder of `lease` has last reported.
    fn lag(&self, lease: &Lease) -> Option<Lag> {
        let holder = lease.holder()?;
        let hosts = lock(&self.hosts);
        let Report { claims: report, arrived } = hosts.get(&holder.node)?;
        let lag = report.claims.iter().find(|claim| claim.id == holder.claim)?.lag?;
        Some(Lag { age_s: lag.age_s.saturating_add(arrived.elapsed().as_secs()), ..lag })
    }

    /// Returns the live trainers that wait for the lease of `job`.
    fn claimants(&self, job: &JobName) -> Vec<Holder> {
        let of_host = |(node, Report { claims: report, .. }): (&NodeId, &Report)| {
            let claims = report.claims.iter().filter(|claim| claim.job == *job && claim.token.is_none());
            claims.map(|claim| claim.holder(*node)).collect::<Vec<_>>()
        };
        let mut claimants: Vec<Holder> = lock(&self.hosts).iter().flat_map(of_host).collect();
        claimants.retain(|claimant| self.is_alive(Holder { timeout_ms: None, ..*claimant }));
        claimants
    }

    /// Returns the hosts that [stand by](super::Jobs::stand_by) for `job`. They report only changes, so they count
    /// as long as they are connected.
    pub(super) fn standing_by(&self, job: &JobName) -> Vec<NodeId> {
        let connected = self.node.planes.replication.connected().borrow().clone();
        let is_up = |node: &NodeId| *node == self.node.id() || connected.contains(node);
        let stands_by = |(node, Report { claims: report, .. }): (&NodeId, &Report)| {
            report.standing_by.contains(job).then_some(*node)
        };
        lock(&self.hosts).iter().filter_map(stands_by).filter(is_up).collect()
    }

    /// Adds `batch` to a job's history, if `from` holds the lease `token`. `unix_s` is the current time.
    pub(super) async fn append(
        &self,
        from: NodeId,
        name: &JobName,
        token: u64,
        batch: Batch,
        unix_s: u64,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let mut writer = job.history.writer().await;
        self.authorize(&job, from, Some(token)).await?;
        history::append(&self.node, name, &mut writer, (from, token), batch, unix_s).await
    }

    pub(super) async fn history(&self, name: &JobName) -> Result<Index, Error> {
        let index = self.job(name).history.read().await?;
        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(index)
    }

    /// Queues the `app` that node `from` has; see [`Jobs::submit`](super::Jobs::submit).
    pub(super) async fn submit(
        &self,
        from: NodeId,
        name: &JobName,
        id: u64,
        BlobRef { digest, bytes }: BlobRef,
        replaces: bool,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let content = Content { digest, bytes, is_folder: true };
        let blob = fetch(&self.node, Kind::App.slot(name), content, &[from]).await?;

        // One submission at a time, so that each gets its own position.
        let _submitting = self.submitting.lock().await;
        let mut writer = job.app.writer().await;
        let current = writer.read().await?;
        let lease = job.lease.read().await?;
        if current.submission.as_ref().is_some_and(|submission| submission.id == id) {
            let is_incomplete = |lease: &Lease| lease.job.is_none() || !lease.may_run();
            return self
                .update_lease(&job, &|lease| is_incomplete(lease).then(|| lease.submit(name)))
                .await
                .map(drop);
        } else if !replaces && (lease.job.is_some() || job.catalog.read().await?.newest().is_some()) {
            return Err(Error::Refused(format!("job {name} exists; use another name")));
        }

        self.authorize(&job, from, None).await?;
        let others = queue::submissions(&self.node.store.list().await?);
        let position = others.iter().map(|other| other.submission.position + 1).max().unwrap_or(0);

        self.detach(&job.inputs).await?;
        let submission = Some(Submission { job: name.clone(), id, position });
        writer
            .write(Attachment { version: current.version + 1, content: Some(content), submission }, blob)
            .await?;
        self.update_lease(&job, &|lease| Some(lease.submit(name))).await?;

        tracing::info!(job = %name, "submitted");
        Ok(())
    }

    pub(super) async fn abandon(&self, name: &JobName, attempt: u64, error: &str) -> Result<(), Error> {
        let abandon = |lease: &Lease| lease.abandon(attempt, error, self.is_held(lease));
        self.update_lease(&self.job(name), &abandon).await.map(drop)
    }

    pub(super) async fn attempt(&self, name: &JobName) -> Result<u64, Error> {
        Ok(self.job(name).lease.read().await?.attempt)
    }

    pub(super) async fn inputs(&self, name: &JobName) -> Result<Option<Content>, Error> {
        Ok(self.job(name).inputs.writer().await.confirm().await?.content)
    }

    /// Replaces what the job was started with by the file `inputs`, which node `from` has.
    pub(super) async fn set_inputs(
        &self,
        from: NodeId,
        name: &JobName,
        token: Option<u64>,
        BlobRef { digest, bytes }: BlobRef,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let content = Content { digest, bytes, is_folder: false };
        let blob = fetch(&self.node, Kind::Inputs.slot(name), content, &[from]).await?;
        let mut writer = job.inputs.writer().await;
        self.authorize(&job, from, token).await?;
        let version = writer.read().await?.version + 1;
        writer.write(Attachment { version, content: Some(content), submission: None }, blob).await?;
        Ok(())
    }

    async fn detach(&self, register: &Register<Attachment>) -> Result<(), Error> {
        let mut writer = register.writer().await;
        if let Attachment { version, content: Some(_), .. } = writer.read().await? {
            writer
                .write(Attachment { version: version + 1, ..Attachment::default() }, self.empty_blob().await?)
                .await?;
        }
        Ok(())
    }

    /// Deletes all of a job but its catalog.
    async fn delete_history_and_lease(&self, job: &Job) -> Result<(), Error> {
        self.detach(&job.app).await?;
        self.detach(&job.inputs).await?;
        // Keep the history locked until the lease has ended, so that its holder cannot write again.
        let mut writer = job.history.writer().await;
        history::clear(&self.node, &mut writer).await?;
        self.update_lease(job, &Lease::delete).await.map(drop)
    }

    /// Returns the current catalog of a job. If the caller passes its lease `token`, waits for any write in
    /// progress, so that the result includes all writes of earlier lease holders that will ever take effect.
    pub(super) async fn catalog(
        &self,
        from: NodeId,
        name: &JobName,
        token: Option<u64>,
    ) -> Result<Catalog, Error> {
        let job = self.job(name);
        let catalog = match token {
            Some(_) => {
                self.authorize(&job, from, token).await?;
                job.catalog.writer().await.confirm().await?
            }
            None => job.catalog.read().await?,
        };
        self.node.store.confirm(self.epoch, Confirmation::Index).await?;
        Ok(catalog)
    }

    /// Returns the catalog from which a trainer on this host resumes without a lease, to write under
    /// [`Fence::Epoch`](super::Fence::Epoch). No write of an earlier epoch will replace it.
    pub(super) async fn confirmed_catalog(&self, name: &JobName) -> Result<Catalog, Error> {
        self.job(name).catalog.writer().await.confirm().await
    }

    pub(super) async fn identity(&self, name: &JobName) -> Result<Identity, Error> {
        let token = self.job(name).lease.read().await?.version();
        let lineage = self.catalog(self.node.id(), name, None).await?.lineage;
        Ok(Identity { lineage, token })
    }

    pub(super) async fn restore_identity(&self, name: &JobName, identity: Identity) -> Result<(), Error> {
        if identity.token > MAX_RESTORED_TOKEN {
            return Err(Error::Invalid(format!("the token must be at most {MAX_RESTORED_TOKEN}")));
        }
        let job = self.job(name);
        self.authorize(&job, self.node.id(), None).await?;

        if let Some(lineage) = identity.lineage {
            self.change(self.node.id(), name, None, Change::Restore(lineage)).await?;
        }
        self.update_lease(&job, &|lease| lease.skip_past(identity.token)).await.map(drop)
    }

    async fn authorize(&self, job: &Job, from: NodeId, token: Option<u64>) -> Result<(), Error> {
        let lease = job.lease.read().await?;
        match (token, lease.holder()) {
            (Some(token), _) if !lease.is_held_by(from, token) => Err(Error::LeaseLost),
            (None, Some(holder)) if self.is_alive(holder) => Err(Error::Leased { holder: holder.node }),
            _ => Ok(()),
        }
    }

    /// Applies a change that node `from` has requested, and returns the new catalog. In the result, the
    /// newest checkpoint lists the nodes that store it.
    pub(super) async fn change(
        &self,
        from: NodeId,
        name: &JobName,
        token: Option<u64>,
        change: Change,
    ) -> Result<Catalog, Error> {
        let job = self.job(name);
        let begun = Instant::now();
        // Fetch the checkpoint's data before locking the job, so that a sender that crashes during the
        // transfer does not block the next lease holder.
        let _uploaded = match change {
            Change::Put { content, .. } => {
                self.authorize(&job, from, token).await?;
                Some(fetch(&self.node, name.slot(), content, &[from]).await?)
            }
            _ => None,
        };

        let mut writer = job.catalog.writer().await;
        let mut attempts = 1..=MAX_ATTEMPTS;
        let (mut catalog, receipt) = loop {
            // A deletion does not wait for an earlier write with an unknown outcome, because that write may
            // never complete, for example if the disks are full.
            let current = match writer.unsettled().filter(|_| change == Change::Delete) {
                Some(unsettled) => unsettled,
                None => writer.read().await?,
            };
            let next = match current.apply(change, self.epoch) {
                // The lease may have passed on during the transfer. Then that is the cause to report.
                Err(error @ Error::OldRound { .. }) => {
                    return self.authorize(&job, from, token).await.and(Err(error));
                }
                next => next?,
            };
            if change == Change::Delete && current.version == 0 && writer.confirm().await?.version == 0 {
                return self.delete_history_and_lease(&job).await.map(|()| current);
            }

            let blob = self.data_for(change, &current, &next).await?;
            match change {
                Change::Put { .. } => self.authorize(&job, from, token).await?,
                // The lease holder itself goes back, so it keeps its lease.
                Change::Rollback { .. } if token.is_some() => self.authorize(&job, from, token).await?,
                Change::Rollback { .. } => drop(self.update_lease(&job, &Lease::revoke).await?),
                Change::Delete => self.delete_history_and_lease(&job).await?,
                Change::Pin { .. } | Change::Retain(_) | Change::Restore(_) => {}
            }

            if let Some(receipt) = writer.receipt().filter(|_| next.version == current.version) {
                break (current, receipt.clone());
            }
            match writer.write(next.clone(), blob).await {
                Err(StoreError::Superseded { .. }) if attempts.next().is_some() => {
                    drop(writer.confirm().await?)
                }
                written => {
                    let receipt = written?;
                    self.report(change, &next, &receipt, begun.elapsed());
                    break (next, receipt);
                }
            }
        };

        if let Some(newest) = catalog.checkpoints.first_mut() {
            newest.replicas = receipt.replicas;
        }
        Ok(catalog)
    }

    /// Returns the data of the record that changes `current` to `next`: the newest checkpoint of `next`.
    async fn data_for(&self, change: Change, current: &Catalog, next: &Catalog) -> Result<PinnedBlob, Error> {
        let Some(newest) = next.newest() else { return self.empty_blob().await };
        match read(&self.node, current, newest).await {
            // The record then carries no data. Otherwise a pinned round that is lost could be neither
            // unpinned nor rolled back.
            Err(Error::Lost(_))
                if matches!(change, Change::Pin { .. } | Change::Retain(_) | Change::Restore(_)) =>
            {
                self.empty_blob().await
            }
            blob => blob,
        }
    }

    fn report(&self, change: Change, catalog: &Catalog, receipt: &replication::Receipt, took: Duration) {
        let job = catalog.job.clone();
        match (change, catalog.newest()) {
            (Change::Put { .. }, Some(stored)) => {
                let bytes = stored.content.bytes;
                let put_ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
                let round = stored.round;
                let nodes = receipt.replicas.len();
                tracing::info!(%job, round, bytes, ms = put_ns / 1_000_000, nodes, "stored");
                (self.observer)(Use::Put { job, receipt: receipt.clone(), bytes, put_ns });
            }
            (Change::Rollback { round }, _) => tracing::info!(%job, round, "rolled back"),
            (Change::Delete, _) => tracing::info!(%job, "deleted"),
            _ => {}
        }
    }

    /// Writes the record that `change` returns, if any. Returns the current record.
    async fn update_lease(
        &self,
        job: &Job,
        change: &(dyn Fn(&Lease) -> Option<Lease> + Sync),
    ) -> Result<Lease, Error> {
        let mut writer = job.lease.writer().await;
        let Some(next) = change(&writer.read().await?) else { return writer.confirm().await };
        writer.write(next.clone(), self.empty_blob().await?).await?;
        Ok(next)
    }

    pub(super) async fn release(
        &self,
        from: NodeId,
        name: &JobName,
        token: u64,
        release: Release,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let released = |lease: &Lease| {
            lease.is_held_by(from, token).then(|| lease.release(&release, job.error_of(lease)))
        };
        let lease = self.update_lease(&job, &released).await?;
        if release == Release::Finished && lease.status != Status::Finished {
            return Err(Error::LeaseLost);
        }
        tracing::info!(job = %name, ?release, "lease released");
        Ok(())
    }

    /// Frees the kept rounds of a job if it has finished.
    pub(super) async fn free_replay(&self, name: &JobName) -> Result<(), Error> {
        let job = self.job(name);
        // If the job is resumed meanwhile, its ServerApp waits for this lock before it reads a checkpoint.
        let mut writer = job.catalog.writer().await;
        if job.lease.read().await?.status == Status::Finished {
            replay::free(&self.node, &mut writer).await?;
        }
        Ok(())
    }

    pub(super) async fn control(&self, name: &JobName, control: Control) -> Result<(), Error> {
        let change = |lease: &Lease| lease.control(name, control, self.is_held(lease));
        let lease = self.update_lease(&self.job(name), &change).await?;
        if control == Control::Finish && lease.status != Status::Finished {
            return Err(Error::Refused(format!(
                "job {name} is not stopped; stop it first, or pass the lease's token"
            )));
        }
        Ok(())
    }

    fn is_held(&self, lease: &Lease) -> bool {
        lease.holder().is_some_and(|holder| self.is_alive(holder))
    }

    /// Returns whether the host of `holder` has reported that the claim has ended.
    fn has_withdrawn(&self, holder: Holder) -> bool {
        let lacks_claim = |Report { claims: report, .. }: &Report| {
            report.claims.iter().all(|claim| claim.id != holder.claim)
        };
        lock(&self.hosts).get(&holder.node).is_some_and(lacks_claim)
    }

    /// Returns whether the process that was granted a lease should be considered alive, based on the latest
    /// report from its host.
    fn is_alive(&self, holder: Holder) -> bool {
        let is_excused = lock(&self.outage).excuses_silence(Instant::now());
        !self.has_withdrawn(holder) && (is_excused || !self.time_left(holder).is_zero())
    }

    fn time_left(&self, holder: Holder) -> Duration {
        let planes = &self.node.planes;
        let round_trip = planes.learning.round_trips().into_iter().find(|(peer, _)| *peer == holder.node);
        let is_connected =
            holder.node == self.node.id() || planes.replication.connected().borrow().contains(&holder.node);
        let contact = HostContact {
            reported: lock(&self.hosts).get(&holder.node).map(|report| report.arrived),
            round_trip: round_trip.map_or(Duration::ZERO, |(_, time)| time),
            is_connected,
        };
        self.expiry.time_left(holder, contact, Instant::now())
    }

    /// Renews or grants the leases that host `from` claims. Returns the state of each claim by id, omitting
    /// claims whose outcome is not known yet.
    pub(super) async fn claims(self: Arc<Self>, from: NodeId, report: Claims) -> BTreeMap<u64, LeaseState> {
        for claim in report.claims.iter().chain(&report.ended) {
            if let Some((token, message)) = claim.token.zip(claim.error.clone()) {
                *lock(&self.job(&claim.job).error) = Some(LeaseError { token, message });
            }
        }

        {
            let mut hosts = lock(&self.hosts);
            let is_newer = |Report { claims: known, .. }: &Report| {
                known.process == report.process && known.sequence > report.sequence
            };
            if hosts.get(&from).is_some_and(is_newer) {
                return BTreeMap::new();
            }
            hosts.insert(from, Report { claims: report.clone(), arrived: Instant::now() });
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
        for claim in lock(&self.hosts).get_mut(&from).into_iter().flat_map(|report| &mut report.claims.claims)
        {
            if let Some(LeaseState::Held { token, .. }) = answers.get(&claim.id) {
                claim.token = Some(*token);
            }
        }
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
                lock(&self.outage).record(Instant::now());
            }
        }
        if let Some(state) = answer() {
            return Some(state);
        }

        let granted =
            lease.grant(&claim.job, claim.holder(from), self.epoch, job.error_of(&lease), (self.clock)());
        writer.write(granted.clone(), self.empty_blob().await.ok()?).await.ok()?;
        tracing::info!(job = %claim.job, node = %from, token = granted.token, "lease granted");
        granted.answer(from, &claim, self.epoch, |_| true)
    }
}
