//! The requests of a lease holder on this host: its writes, which may wait for a quorum, and the release of
//! its lease.

use std::convert::Infallible;
use std::time::Duration;

use replication::PinnedBlob;
use tokio::time::sleep;

use super::claims::{Deferred, Upload};
use super::lease::error_line;
use super::{Fence, JobName, Jobs, LeaseState, Release, Request, Stored};
use crate::Error;

/// Pause between two attempts to store a deferred checkpoint.
const DEFERRED_INTERVAL: Duration = Duration::from_millis(500);

impl Jobs {
    /// Checks `upload` against the terms of the lease, and returns the lease's deferred checkpoint.
    fn admit(&self, job: &JobName, token: u64, upload: &Upload) -> Result<Deferred, Error> {
        let (terms, deferred) = self.claims.with(job, token, |held| (held.terms, held.deferred.clone()))?;
        match upload.blob.files() {
            None if terms.folders_only => Err(Error::Invalid(
                "under `checkpoint-store run`, a checkpoint is the folder named by --dir; save into that folder \
                 and store it, not a single file or bytes"
                    .into(),
            )),
            Some(_) if terms.folders_only && upload.blob.size() == 0 => {
                Err(Error::Invalid("the folder has no data to resume from; save into it before storing it".into()))
            }
            _ => Ok(deferred),
        }
    }

    /// Commits `upload` in place of the `deferred` checkpoint, which is older.
    async fn supersede(
        &self,
        job: &JobName,
        token: u64,
        upload: &Upload,
        deferred: &mut Option<Upload>,
    ) -> Result<Stored, Error> {
        let stored = self.send(job, Fence::Lease(token), upload).await?;
        *deferred = None;
        // The checkpoint is stored even if the lease has ended since.
        let _ = self.claims.with(job, token, |held| held.error = None);
        Ok(stored)
    }

    pub(super) async fn commit_leased(
        &self,
        job: &JobName,
        token: u64,
        upload: &Upload,
    ) -> Result<Stored, Error> {
        let deferred = self.admit(job, token, upload)?;
        self.supersede(job, token, upload, &mut *deferred.lock().await).await
    }

    /// Like [`commit`](Self::commit) under a lease. But if the cluster is unavailable, returns `None` and keeps
    /// the checkpoint on this host, so that the trainer can continue. The checkpoint is stored when the quorum
    /// returns, unless a newer one has replaced it or the lease has ended by then.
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
        let upload = Upload { round, blob, metric };
        let deferred = self.admit(job, token, &upload)?;
        let mut deferred = deferred.lock().await;
        // Only the first put of an outage waits for an election.
        if deferred.is_none() || self.leader().is_some() {
            match self.supersede(job, token, &upload, &mut deferred).await {
                Err(Error::Unavailable(_)) => {}
                outcome => return outcome.map(Some),
            }
        }
        *deferred = Some(upload);
        self.claims.with(job, token, |held| held.error = None)?;
        self.deferred.notify_one();
        Ok(None)
    }

    /// Stores the lease's deferred checkpoint, if it has one. Fails if that is worth repeating. Any other
    /// failure drops the checkpoint, and counts as a failed save.
    async fn flush(&self, job: &JobName, token: u64) -> Result<(), Error> {
        let Ok(deferred) = self.claims.with(job, token, |held| held.deferred.clone()) else { return Ok(()) };
        let mut deferred = deferred.lock().await;
        let Some(upload) = &*deferred else { return Ok(()) };
        match self.send(job, Fence::Lease(token), upload).await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => drop(self.report_error(job, token, &error.to_string())),
            Ok(_) => {}
        }
        *deferred = None;
        Ok(())
    }

    /// Runs forever, and stores deferred checkpoints whenever there is a leader.
    pub(super) async fn store_deferred(&self) -> Infallible {
        loop {
            self.deferred.notified().await;
            sleep(DEFERRED_INTERVAL).await;
            for (job, token) in self.claims.deferring() {
                if self.leader().is_none() || self.flush(&job, token).await.is_err() {
                    self.deferred.notify_one();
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

    /// Asks the lease holders on this host to save and stop, and takes no more leases. Returns a future that waits
    /// for them, or `None` if there are none.
    pub(crate) fn drain(&self) -> Option<impl Future<Output = ()>> {
        let holders = self.claims.drain();
        (!holders.is_empty()).then_some(async {
            for mut state in holders {
                // Waiting fails if the holder has closed its connection.
                let _ = state.wait_for(LeaseState::is_final).await;
            }
        })
    }

    /// Stores the deferred checkpoint, and ends the lease. Releasing a lease that has already ended does
    /// nothing, but it cannot finish the job.
    ///
    /// # Errors
    /// [`Error::Unavailable`]. For [`Release::Finished`], also [`Error::LeaseLost`], and [`Error::Refused`] if
    /// the last save has failed.
    pub async fn release(&self, job: &JobName, token: u64, release: Release) -> Result<(), Error> {
        self.flush(job, token).await?;
        let unsaved = self.claims.with(job, token, |held| held.error.clone()).ok().flatten();
        if let Some(error) = unsaved.filter(|_| release == Release::Finished) {
            return Err(Error::Refused(format!(
                "the job is not finished, because its last checkpoint was not stored ({error}); store it first"
            )));
        }
        let _ = self.claims.with(job, token, |held| held.is_released = release != Release::Finished);
        self.call(Request::Release { job: job.clone(), token, release }).await
    }
}
