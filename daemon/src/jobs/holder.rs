//! The requests of a lease holder on this host: its writes, which may wait for a quorum, and the release of
//! its lease.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use replication::PinnedBlob;
use tokio::time::{Instant, sleep};

use super::claims::{Held, Upload};
use super::{CLAIM_INTERVAL, Fence, JobName, Jobs, Release, Request, Stored};
use crate::error::error_line;
use crate::{Error, lock};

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

    /// Replaces the deferred checkpoint with `by` if it is still `upload`.
    fn settle(&mut self, upload: &Arc<Upload>, by: Option<Arc<Upload>>) {
        if self.deferred.as_ref().is_some_and(|deferred| Arc::ptr_eq(deferred, upload)) {
            self.deferred = by;
        }
    }

    fn saved(&mut self) {
        self.is_unsaved = false;
        self.error = None;
    }
}

impl Jobs {
    /// Records that the holder has begun to upload a checkpoint. If a command under `run` exits before the upload
    /// is complete, its job must not finish without that checkpoint.
    pub(crate) fn begin_upload(&self, job: &JobName, token: u64) -> Result<(), Error> {
        self.claims.with(job, token, |held| held.is_unsaved = held.terms.folders_only)
    }

    pub(super) async fn commit_leased(
        &self,
        job: &JobName,
        token: u64,
        upload: Upload,
    ) -> Result<Stored, Error> {
        let committing =
            self.claims.with(job, token, |held| held.admit(&upload).map(|()| held.committing.clone()))??;
        let _turn = committing.lock().await;
        let older = self.claims.with(job, token, |held| held.deferred.clone())?;
        let stored = self.send(job, Fence::Lease(token), &upload).await?;
        // The checkpoint is stored even if the lease has ended since.
        let _ = self.claims.with(job, token, |held| {
            older.inspect(|older| held.settle(older, None));
            held.saved();
        });
        self.persist_deferred(job).await?;
        Ok(stored)
    }

    /// Like [`commit`](Self::commit) under a lease. But if the cluster is unavailable, returns `None` and keeps
    /// the checkpoint on this host's disk, so that the trainer can continue or exit. The checkpoint is stored when
    /// the quorum returns, even after a restart, unless a newer one has replaced it or a standby has taken over.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn commit_or_defer(
        &self,
        job: &JobName,
        round: Option<u64>,
        token: u64,
        blob: PinnedBlob,
        metric: Option<f64>,
    ) -> Result<Option<Stored>, Error> {
        let upload = Arc::new(Upload { round, blob, metric });
        // Defer it first, so that it is stored even if the trainer is killed while it waits.
        let (committing, older) = self.claims.with(job, token, |held| {
            held.admit(&upload).map(|()| (held.committing.clone(), held.deferred.replace(upload.clone())))
        })??;
        self.claims.deferred.notify_one();

        let commit = async {
            let _turn = committing.lock().await;
            self.send(job, Fence::Lease(token), &upload).await
        };
        // A follower keeps naming its last leader while none can be elected, so each of its puts would time out.
        let is_still_unavailable = older.is_some() && !lock(&self.fitness).cluster_has_quorum();
        let outcome = if is_still_unavailable {
            Ok(None)
        } else {
            match self.unless_outage(commit).await {
                Err(Error::Unavailable(_)) => Ok(None),
                outcome => outcome.map(Some),
            }
        };

        let _ = self.claims.with(job, token, |held| match outcome {
            Ok(None) => held.saved(),
            Ok(Some(_)) => {
                held.settle(&upload, None);
                held.saved();
            }
            Err(_) => held.settle(&upload, older),
        });
        let stored = outcome?;
        self.persist_deferred(job).await?;
        Ok(stored)
    }

    /// Runs `request`, but gives up as soon as the cluster is known to have no quorum.
    async fn unless_outage<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let outage = async {
            while self.leader().is_some() || !lock(&self.outage).is_ongoing(Instant::now()) {
                sleep(CLAIM_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = outage => Err(Error::Unavailable("there is no quorum; see `checkpoint-store status`".into())),
            outcome = Box::pin(request) => outcome,
        }
    }

    /// Stores the lease's deferred checkpoint, if it has one. Fails if that is worth repeating. Any other
    /// failure drops the checkpoint, and counts as a failed save.
    async fn flush(&self, job: &JobName, token: u64) -> Result<(), Error> {
        let Ok(committing) = self.claims.with(job, token, |held| held.committing.clone()) else {
            return Ok(());
        };
        let _turn = committing.lock().await;
        let Ok(Some(upload)) = self.claims.with(job, token, |held| held.deferred.clone()) else {
            return Ok(());
        };
        let mut activity = self.begin(job, Fence::Lease(token))?;
        match self.unless_outage(self.send(job, Fence::Lease(token), &upload)).await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => drop(self.report_error(job, token, &error.to_string())),
            Ok(_) => activity.succeeded(),
        }
        let _ = self.claims.with(job, token, |held| held.settle(&upload, None));
        Ok(())
    }

    /// Runs forever. Stores deferred checkpoints, and ends abandoned leases as their holders had asked.
    pub(super) async fn store_deferred(&self) -> Infallible {
        loop {
            self.claims.deferred.notified().await;
            sleep(CLAIM_INTERVAL).await;
            for (job, token) in self.claims.pending() {
                let state = |held: &mut Held| {
                    (held.committing.try_lock().is_err(), held.is_abandoned, held.release.clone())
                };
                let Ok((is_busy, is_abandoned, release)) = self.claims.with(&job, token, state) else {
                    continue;
                };

                let outcome = match release.filter(|_| is_abandoned) {
                    _ if is_busy || self.leader().is_none() => None,
                    Some(release) => Some(self.release(&job, token, release).await),
                    None => Some(self.flush(&job, token).await),
                };
                match outcome {
                    None | Some(Err(Error::Unavailable(_))) => self.claims.deferred.notify_one(),
                    Some(_) if is_abandoned => self.claims.remove(&job, token),
                    Some(_) => {}
                }
            }
        }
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

    /// Stores the deferred checkpoint, and ends the lease. If the holder exits before the cluster is available,
    /// this host does both later. Releasing a lease that has already ended does nothing, but it cannot finish the
    /// job.
    ///
    /// # Errors
    /// [`Error::Unavailable`]. For [`Release::Finished`], also [`Error::LeaseLost`], and [`Error::Refused`] if
    /// the last save has failed.
    pub async fn release(&self, job: &JobName, token: u64, release: Release) -> Result<(), Error> {
        let _ = self.claims.with(job, token, |held| held.release = Some(release.clone()));
        self.flush(job, token).await?;
        let refusal = |held: &mut Held| {
            let interrupted = held.is_unsaved.then(|| "the put did not complete".into());
            let error = held.error.clone().or(interrupted).filter(|_| release == Release::Finished);
            error.inspect(|_| held.release = None)
        };
        if let Ok(Some(error)) = self.claims.with(job, token, refusal) {
            return Err(Error::Refused(format!(
                "the job is not finished, because its last checkpoint was not stored ({error}); store it first"
            )));
        }
        self.call(Request::Release { job: job.clone(), token, release }).await
    }
}
