//! The leader's side of the job service: it grants leases and changes the jobs' lists of checkpoints. Its
//! state lasts for one epoch.

mod leases;
mod liveness;
mod overview;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use replication::blobs::{BlobRef, PinnedBlob};
use replication::{Confirmation, Epoch, Node, NodeId, StoreError};
use tokio::time::Instant;

use super::catalog::{Catalog, Change, Content};
use super::events::Event;
use super::expiry::Expiry;
use super::history::{self, Addition, Batch, Index};
use super::identity::{Identity, MAX_RESTORED_TOKEN};
use super::lease::{Claim, Lease, Status};
use super::outage::Outage;
use super::queue::{self, Attachment, Kind, Submission};
use super::register::{Register, Versioned as _};
use super::reports::Reports;
use super::{Clock, JobName, Lag, Observer, Use, fetch, read, replay};
use crate::Error;
use crate::error::error_line;

/// Maximum number of retries of a catalog change. The leader retries when it discovers a write of an earlier
/// leader that it did not know about.
const MAX_ATTEMPTS: usize = 3;

struct Job {
    catalog: Register<Catalog>,
    lease: Register<Lease>,
    history: Register<Index>,
    app: Register<Attachment>,
    inputs: Register<Attachment>,
    name: JobName,
    last_heard: Mutex<Option<Heard>>,
    /// Whether a task already waits to [log the new events](log_events).
    is_logging: AtomicBool,
}

/// What the host of a lease has reported last.
#[derive(Clone)]
struct Heard {
    token: u64,
    unix_s: u64,
    lag: Option<Lag>,
    /// The last error, which may be from an earlier report.
    error: Option<String>,
}

impl Job {
    fn heard_of(&self, token: u64) -> Option<Heard> {
        self.last_heard.lock().clone().filter(|heard| heard.token == token)
    }

    fn error_of(&self, lease: &Lease) -> Option<String> {
        self.heard_of(lease.token)?.error
    }

    fn hear(&self, claim: &Claim, unix_s: u64) {
        let mut last = self.last_heard.lock();
        // A former holder may not know yet that its lease has ended.
        let Some(token) = claim.token.filter(|token| last.as_ref().is_none_or(|last| last.token <= *token))
        else {
            return;
        };
        let earlier_error = last.take().filter(|last| last.token == token).and_then(|last| last.error);
        *last = Some(Heard { token, unix_s, lag: claim.lag, error: claim.error.clone().or(earlier_error) });
    }
}

/// Adds the events that the history of `job` lacks.
async fn log_events(node: Node, job: Arc<Job>) -> Result<(), Error> {
    let mut writer = job.history.writer().await;
    job.is_logging.store(false, Ordering::Relaxed);
    let events = job.lease.read().await?.events;
    history::append(&node, &job.name, &mut writer, &events, Addition::Nothing).await
}

pub(super) struct Leader {
    node: Node,
    pub(super) epoch: Epoch,
    expiry: Expiry,
    outage: Arc<Mutex<Outage>>,
    clock: Clock,
    observer: Observer,
    jobs: Mutex<BTreeMap<JobName, Arc<Job>>>,
    hosts: Mutex<Reports>,
    /// The lags that hosts have announced, also before this epoch.
    lagging: Arc<Mutex<Reports>>,
    submitting: tokio::sync::Mutex<()>,
}

impl Leader {
    pub(super) fn new(
        node: Node,
        epoch: Epoch,
        expiry: Expiry,
        outage: Arc<Mutex<Outage>>,
        lagging: Arc<Mutex<Reports>>,
        clock: Clock,
        observer: Observer,
    ) -> Self {
        Self {
            node,
            epoch,
            expiry,
            outage,
            lagging,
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
                name: name.clone(),
                last_heard: Mutex::default(),
                is_logging: AtomicBool::new(false),
            })
        };
        self.jobs.lock().entry(name.clone()).or_insert_with(new).clone()
    }

    fn unix_s(&self) -> u64 {
        Duration::from_millis((self.clock)()).as_secs()
    }

    async fn empty_blob(&self) -> Result<PinnedBlob, Error> {
        Ok(self.node.store.blobs().upload_file().finish().await?)
    }

    /// Adds `batch` to a job's history, if `from` holds the lease `token`.
    pub(super) async fn append(
        &self,
        from: NodeId,
        name: &JobName,
        token: u64,
        batch: Batch,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let mut writer = job.history.writer().await;
        self.authorize(&job, from, Some(token)).await?;
        let addition = Addition::Batch { node: from, token, batch: Box::new(batch), unix_s: self.unix_s() };
        history::append(&self.node, name, &mut writer, &job.lease.read().await?.events, addition).await
    }

    /// Adds the last `output` of a failed command to a job's history. Its lease `token` may have ended, because a
    /// program that releases the lease itself prints its traceback afterwards.
    pub(super) async fn append_output(
        &self,
        from: NodeId,
        name: &JobName,
        token: u64,
        output: &str,
    ) -> Result<(), Error> {
        let job = self.job(name);
        let mut writer = job.history.writer().await;
        let events = job.lease.read().await?.events;
        if !events.has_started(from, token) {
            return Err(Error::LeaseLost);
        }
        history::append(
            &self.node,
            name,
            &mut writer,
            &events,
            Addition::Output { node: from, token, output },
        )
        .await
    }

    /// Returns the index of a job's history, after adding the events that it lacks.
    pub(super) async fn history(&self, name: &JobName) -> Result<Index, Error> {
        let job = self.job(name);
        // The log must stay readable on full disks.
        let _ = Box::pin(log_events(self.node.clone(), job.clone())).await;
        let index = job.history.read().await?;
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
            let submit = |lease: &Lease| is_incomplete(lease).then(|| lease.submit(name));
            return self.update_lease(&job, self.event("submitted"), &submit).await.map(drop);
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
        self.update_lease(&job, self.event("submitted"), &|lease| Some(lease.submit(name))).await?;

        tracing::info!(job = %name, "submitted");
        Ok(())
    }

    pub(super) async fn abandon(&self, name: &JobName, attempt: u64, error: &str) -> Result<(), Error> {
        let abandon = |lease: &Lease| lease.abandon(attempt, error, self.is_held(lease));
        let event =
            Event { error: Some(error_line(error)), ..Event::new(self.unix_s(), "failed on every host") };
        self.update_lease(&self.job(name), Some(event), &abandon).await.map(drop)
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
    async fn delete_history_and_lease(&self, job: &Arc<Job>) -> Result<(), Error> {
        self.detach(&job.app).await?;
        self.detach(&job.inputs).await?;
        // Keep the history locked until the lease has ended, so that its holder cannot write again.
        let mut writer = job.history.writer().await;
        history::clear(&self.node, &mut writer).await?;
        self.update_lease(job, None, &Lease::delete).await.map(drop)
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
        self.update_lease(&job, None, &|lease| lease.skip_past(identity.token)).await.map(drop)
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
            let current = current.after_failures(job.lease.read().await?.failures);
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
                Change::Rollback { round } => {
                    let event = self.event(&format!("rolled back to round {round}"));
                    self.update_lease(&job, event, &Lease::revoke).await?;
                }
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

    /// Frees what a job no longer needs if it has finished: its good round, and the rounds kept for a replay.
    pub(super) async fn free_finished(&self, name: &JobName) -> Result<(), Error> {
        let job = self.job(name);
        // If the job is resumed meanwhile, its ServerApp waits for this lock before it reads a checkpoint.
        let mut writer = job.catalog.writer().await;
        let lease = job.lease.read().await?;
        if lease.status != Status::Finished {
            return Ok(());
        }

        let current = writer.read().await?.after_failures(lease.failures);
        if let Some(next) = current.clone().after_finish()
            && let Some(newest) = next.newest()
        {
            let blob = read(&self.node, &current, newest).await?;
            writer.write(next, blob).await?;
        }
        if !current.bases.is_empty() {
            replay::free(&self.node, &mut writer).await?;
        }
        Ok(())
    }
}
