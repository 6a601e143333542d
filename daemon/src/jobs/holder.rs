//! The requests of a lease holder on this host: its saves, their replication, and the release of its lease.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use replication::blobs::PinnedBlob;
use tokio::time::{Instant, sleep};

use super::backlog::{RETRY_INTERVAL, Saved, Upload};
use super::claims::{Deferred, Held};
use super::register::Versioned as _;
use super::{CLAIM_INTERVAL, Catalog, Fence, JobName, Jobs, PutOptions, Release, Request, Stored};
use crate::Error;
use crate::error::error_line;

/// Returns whether a request that has failed with `error` is worth repeating as it is.
fn is_temporary(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::NotReady(_) | Error::NotLeader { .. })
}

impl Held {
    /// Checks `upload` against the terms of the lease.
    fn admit(&self, upload: &Upload) -> Result<(), Error> {
        match upload.blob.files() {
            None if self.terms.folders_only => Err(Error::Invalid(
                "under `checkpoint-store run`, a checkpoint is the folder named by --dir; save into that folder \
                 and store it, not a single file or bytes"
                    .into(),
            )),
            Some(_) if self.terms.folders_only && upload.blob.size() == 0 => {
                Err(Error::Invalid("the folder has no data to resume from; save into it before storing it".into()))
            }
            _ => Ok(()),
        }
    }

    /// Returns why the holder's last put has stored nothing.
    fn unsaved_reason(&self) -> Option<String> {
        self.error.clone().or(self.is_unsaved.then(|| "the put did not complete".into()))
    }

    fn saved(&mut self) {
        self.is_unsaved = false;
        self.error = None;
    }
}

impl Jobs {
    /// Records that the holder has begun to upload a checkpoint. If a command under `run` exits before the upload
    /// is complete, its job must not finish without that checkpoint.
    ///
    /// On a disk that is almost full, first waits for the earlier saves, whose commit frees older checkpoints.
    pub(crate) async fn begin_upload(&self, job: &JobName, token: u64) -> Result<(), Error> {
        let last_bytes = self.claims.with(job, token, |held| {
            held.is_unsaved = held.terms.folders_only;
            held.backlog.uploads().last().map_or(0, |last| last.blob.size())
        })?;

        if !self.store().blobs().has_room_for(2 * last_bytes) {
            // The upload may fit even so.
            let _ = self.settle(job, token).await;
        }
        Ok(())
    }

    /// Fails if the holder's last put has. Its files must not then be [added](PutOptions::amend) to an earlier round.
    pub(crate) fn require_saved(&self, job: &JobName, token: u64) -> Result<(), Error> {
        let reason = self.claims.with(job, token, |held| held.unsaved_reason().or(held.backlog.failure()))?;
        reason.map_or(Ok(()), |reason| {
            Err(Error::Refused(format!("the last checkpoint was not stored ({reason})")))
        })
    }

    pub(super) async fn commit_leased(
        &self,
        job: &JobName,
        token: u64,
        upload: &Upload,
    ) -> Result<Catalog, Error> {
        let committing =
            self.claims.with(job, token, |held| held.admit(upload).map(|()| held.committing.clone()))??;
        self.settle(job, token).await?;

        let _turn = committing.lock().await;
        let catalog = self.send(job, Fence::Lease(token), upload).await?;
        // The checkpoint is stored even if the lease has ended since.
        let _ = self.claims.with(job, token, |held| {
            held.backlog.on_put(&catalog);
            held.backlog.begin_work(Instant::now());
            held.saved();
        });
        Ok(catalog)
    }

    /// Like [`commit`](Self::commit) under the lease `token`, but returns once `blob` is on this host's disk. The host
    /// replicates this *deferred* checkpoint in the background, also after an outage or a restart, and keeps the lease
    /// until then.
    ///
    /// A newer save replaces one that still waits, unless that is pinned, is among the best, or the job wants
    /// [every round](super::Retention::every_round). A save waits only while eight earlier ones do.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn save(
        &self,
        job: &JobName,
        token: u64,
        blob: PinnedBlob,
        options: PutOptions,
    ) -> Result<Saved, Error> {
        let upload = Upload { blob, options, since_unix_s: self.unix_s() };
        let knows_catalog = self
            .claims
            .with(job, token, |held| held.admit(&upload).map(|()| held.backlog.knows_catalog()))??;
        if !knows_catalog {
            // Without a quorum, this host's replica has to do.
            let _ = self.unless_outage(self.catalog(job, Some(token))).await;
        }

        while let Some(round) = self.claims.with(job, token, |held| held.backlog.blocking_round())? {
            match self.store_up_to(job, token, round).await {
                Err(error) if is_temporary(&error) => sleep(CLAIM_INTERVAL).await,
                stored => stored?,
            }
        }

        let record = self.store().known_in(job.slot()).pop();
        let replica = record.as_ref().and_then(Catalog::of).unwrap_or_else(|| Catalog::empty(job.clone()));
        let saved = self.claims.with(job, token, |held| {
            let is_sending = held.committing.try_lock().is_err();
            held.backlog.push(upload, replica, is_sending, Instant::now()).inspect(|_| held.saved())
        })??;

        self.claims.deferred.notify_one();
        self.persist_deferred(job).await?;
        Ok(saved)
    }

    /// Runs `request`, but gives up as soon as the cluster is known to have no quorum.
    async fn unless_outage<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let outage = async {
            while self.leader().is_some() || !self.outage.lock().is_ongoing(Instant::now()) {
                sleep(CLAIM_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = outage => Err(Error::Unavailable("there is no quorum; see `checkpoint-store status`".into())),
            outcome = Box::pin(request) => outcome,
        }
    }

    /// Waits until the last [save](Self::save) under the lease `token` is replicated, and tries again if that has
    /// failed. Returns the newest checkpoint that the holder has stored.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub async fn flush(&self, job: &JobName, token: u64) -> Result<Option<Stored>, Error> {
        if let Some(round) = self.claims.with(job, token, |held| held.backlog.saved_round())? {
            self.store_up_to(job, token, round).await?;
        }
        self.claims.with(job, token, |held| held.backlog.last_put.clone())
    }

    /// Waits until the saves so far are stored or have failed, so that the holder's next request follows them.
    pub(super) async fn settle(&self, job: &JobName, token: u64) -> Result<(), Error> {
        self.flush(job, token).await.err().filter(is_temporary).map_or(Ok(()), Err)
    }

    /// Waits until `round` is stored, if it is a deferred checkpoint of this host.
    pub(super) async fn await_round(&self, job: &JobName, round: u64) -> Result<(), Error> {
        let Some(Deferred { token, .. }) = self.claims.deferred_of(job) else { return Ok(()) };
        if self.claims.with(job, token, |held| held.backlog.keep(round)) == Ok(true) {
            self.store_up_to(job, token, round).await?;
        }
        Ok(())
    }

    async fn store_up_to(&self, job: &JobName, token: u64, round: u64) -> Result<(), Error> {
        let committing = self.claims.with(job, token, |held| held.committing.clone())?;
        let storing = async {
            while self.claims.with(job, token, |held| held.backlog.awaits(round))? {
                let _turn = committing.lock().await;
                if let Some(upload) = self.claims.with(job, token, |held| held.backlog.next_up_to(round))? {
                    self.store_oldest(job, token, upload).await?;
                }
            }
            Ok(())
        };
        self.unless_outage(storing).await
    }

    /// Sends the oldest save of the backlog. Its failure counts only if no newer one replaces it.
    async fn store_oldest(&self, job: &JobName, token: u64, upload: Upload) -> Result<(), Error> {
        let mut activity = self.begin(job, Fence::Lease(token))?;
        match self.send(job, Fence::Lease(token), &upload).await {
            Ok(catalog) => {
                if self.claims.with(job, token, |held| held.backlog.stored_round())? < upload.options.round {
                    activity.succeeded();
                } else {
                    activity.ended();
                }
                self.claims.with(job, token, |held| held.backlog.on_stored(&catalog))?;
            }
            Err(error) if is_temporary(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(%job, round = upload.options.round, "a save was not replicated: {error}");
                if !self.claims.with(job, token, |held| held.backlog.on_refused(&error, Instant::now()))? {
                    return Err(error);
                }
            }
        }
        // The monitor reports the problems of the disk.
        let _ = self.update_tags(job);
        Ok(())
    }

    /// Runs forever. Works on all leases at once, so that a large checkpoint does not hold up other jobs.
    pub(super) async fn store_deferred(&self) -> ! {
        let mut busy = BTreeSet::new();
        let mut working = FuturesUnordered::new();
        loop {
            for (job, token) in self.claims.pending().into_iter().filter(|lease| busy.insert(lease.clone())) {
                working.push(async move {
                    if self.leader().is_none() || self.work_on(&job, token).await.is_err() {
                        sleep(CLAIM_INTERVAL).await;
                    }
                    (job, token)
                });
            }

            tokio::select! {
                biased;
                Some(lease) = working.next() => {
                    busy.remove(&lease);
                }
                () = self.claims.deferred.notified() => {}
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Stores the deferred checkpoints of a lease. If its holder has gone, then ends it as the holder had asked.
    async fn work_on(&self, job: &JobName, token: u64) -> Result<(), Error> {
        let (is_abandoned, release) =
            self.claims.with(job, token, |held| (held.is_abandoned, held.release.clone()))?;
        let outcome = match release.filter(|_| is_abandoned) {
            Some(release) => self.release(job, token, release).await,
            None => self.settle(job, token).await,
        };

        if is_abandoned && !outcome.as_ref().is_err_and(is_temporary) {
            self.claims.remove(job, token);
        }
        outcome
    }

    /// Records that a save under the lease has failed. Operators see `error`, and the job cannot be finished
    /// until a later save succeeds.
    ///
    /// # Errors
    /// [`Error::LeaseLost`].
    pub fn report_error(&self, job: &JobName, token: u64, error: &str) -> Result<(), Error> {
        self.claims.with(job, token, |held| held.error = Some(error_line(error)))
    }

    /// Replaces the lease's [progress timeout](super::Terms::progress_timeout).
    ///
    /// # Errors
    /// [`Error::LeaseLost`].
    pub fn set_progress_timeout(&self, job: &JobName, token: u64, limit: Duration) -> Result<(), Error> {
        self.claims.with(job, token, |held| held.terms.progress_timeout = Some(limit))
    }

    /// Stores the deferred checkpoints, and ends the lease. If the holder exits before the cluster is available,
    /// this host does both later. Releasing a lease that has already ended does nothing, but it cannot finish the
    /// job.
    ///
    /// # Errors
    /// [`Error::Unavailable`]. For [`Release::Finished`], also [`Error::LeaseLost`], and [`Error::Refused`] if
    /// the last save has failed. Any other release ends the lease even then, and returns [`Error::Refused`] if that has
    /// dropped a deferred checkpoint.
    pub async fn release(&self, job: &JobName, token: u64, release: Release) -> Result<(), Error> {
        let _ = self.claims.with(job, token, |held| held.release = Some(release.clone()));
        let dropped = match self.flush(job, token).await {
            Err(error) if is_temporary(&error) => return Err(error),
            Ok(_) | Err(Error::LeaseLost) => None,
            Err(_) => self.claims.with(job, token, |held| held.backlog.failure())?,
        };

        let refusal = |held: &mut Held| {
            let error = held.unsaved_reason().or(dropped.clone()).filter(|_| release == Release::Finished);
            error.inspect(|_| held.release = None)
        };
        if let Ok(Some(error)) = self.claims.with(job, token, refusal) {
            return Err(Error::Refused(format!(
                "the job is not finished, because its last checkpoint was not stored ({error}); store it first"
            )));
        }

        let release = match (release, &dropped) {
            (Release::Stopped, Some(failure)) => Release::Failed(failure.clone()),
            (release, _) => release,
        };
        self.call::<()>(Request::Release { job: job.clone(), token, release }).await?;
        dropped.map_or(Ok(()), |failure| Err(Error::Refused(failure)))
    }
}
