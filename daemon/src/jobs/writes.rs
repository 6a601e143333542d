//! Stores a job's checkpoints and changes its catalog, through the leader.

use bytes::Bytes;
use replication::Epoch;
use replication::blobs::PinnedBlob;
use tokio::time::Instant;

use super::backlog::Upload;
use super::catalog::Content;
use super::{Activity, Catalog, Change, JobName, Jobs, PutOptions, Request, Stored};
use crate::Error;

/// The condition under which a checkpoint write is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// Accept the write only if a training process on this host holds the job's lease with this token.
    Lease(u64),
    /// Accept the write only if this node is the leader of this epoch and the job's lease is not held.
    Epoch(Epoch),
    /// Accept the write only if the job's lease is not held.
    Unleased,
}

impl Jobs {
    /// Checks `fence` against this node's local state, so that a request can fail before a long transfer. The
    /// caller must report the request's progress and success to the returned [`Activity`].
    ///
    /// # Errors
    /// [`Error::LeaseLost`], or the errors of [`own_epoch`](Self::own_epoch).
    pub fn begin(&self, job: &JobName, fence: Fence) -> Result<Activity, Error> {
        match fence {
            Fence::Lease(token) => self.claims.activity(job, token),
            Fence::Epoch(epoch) => self.as_leader_of(epoch).map(|_| Activity::default()),
            Fence::Unleased => Ok(Activity::default()),
        }
    }

    /// Stores `bytes` as the checkpoint of `round`. Like [`commit`](Self::commit), but for data that is in
    /// memory.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, job: &JobName, round: u64, fence: Fence, bytes: Bytes) -> Result<Stored, Error> {
        let mut activity = self.begin(job, fence)?;
        let mut upload = self.store().blobs().upload_file();
        upload.write(&bytes).await?;
        let stored = self.commit(job, Some(round), fence, &upload.finish().await?, None).await;
        stored.inspect(|_| activity.succeeded())
    }

    /// Stores `blob` as the checkpoint of `round`, or of the next round if that is `None`. The blob is a file
    /// or folder in this node's [chunk store](replication::CheckpointStore::blobs). Returns once the checkpoint is as
    /// durable as the backend guarantees.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn commit(
        &self,
        job: &JobName,
        round: Option<u64>,
        fence: Fence,
        blob: &PinnedBlob,
        metric: Option<f64>,
    ) -> Result<Stored, Error> {
        self.commit_with(job, fence, blob.clone(), PutOptions { round, ..PutOptions::with_metric(metric) })
            .await
    }

    pub(crate) async fn commit_with(
        &self,
        job: &JobName,
        fence: Fence,
        blob: PinnedBlob,
        options: PutOptions,
    ) -> Result<Stored, Error> {
        let upload = Upload { blob, options, since_unix_s: self.unix_s() };
        let catalog = match fence {
            Fence::Lease(token) => Box::pin(self.commit_leased(job, token, &upload)).await?,
            _ => {
                let bytes = Content::of(&upload.blob).bytes;
                self.overdue_puts.watch(job, bytes, self.send(job, fence, &upload)).await?
            }
        };
        catalog.newest().cloned().ok_or_else(|| catalog.lacks(options.round))
    }

    /// Has the leader commit `upload`.
    pub(super) async fn send(&self, job: &JobName, fence: Fence, upload: &Upload) -> Result<Catalog, Error> {
        let change = upload.change(self.unix_s(), self.nonce);
        let begun = Instant::now();
        let catalog = match fence {
            Fence::Epoch(epoch) => {
                Box::pin(self.as_leader_of(epoch)?.change(epoch.node, job, None, change)).await?
            }
            Fence::Lease(token) => self.request_change(job, Some(token), change).await?,
            Fence::Unleased => self.request_change(job, None, change).await?,
        };
        self.put_seconds.observe(begun.elapsed().as_secs_f64());
        Ok(catalog)
    }

    pub(super) async fn request_change(
        &self,
        job: &JobName,
        token: Option<u64>,
        change: Change,
    ) -> Result<Catalog, Error> {
        self.call(Request::Change { job: job.clone(), token, change }).await
    }

    /// Applies `change` without a lease, and returns the new catalog.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn change(&self, job: &JobName, change: Change) -> Result<Catalog, Error> {
        if let Change::Pin { round, .. } | Change::Rollback { round } = change {
            Box::pin(self.await_round(job, round)).await?;
        }
        self.request_change(job, None, change).await.inspect(|catalog| self.claims.learn(catalog, None))
    }
}
