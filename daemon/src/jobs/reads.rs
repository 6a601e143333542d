//! Finds and reads a job's checkpoints. Only the leader knows which one is the newest.

use replication::blobs::PinnedBlob;

use super::copies::Census;
use super::{Catalog, Change, Identity, JobName, Jobs, Request, Stored, Use, read};
use crate::Error;

impl Jobs {
    /// Returns the retained checkpoints of `job`, with all that were acknowledged before the call. With a lease
    /// `token`, the result also has every write of an earlier holder that will ever take effect.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] or [`Error::Unavailable`].
    pub async fn catalog(&self, job: &JobName, token: Option<u64>) -> Result<Catalog, Error> {
        let request = Request::Catalog { job: job.clone(), token };
        if let Some(lease) = token {
            Box::pin(self.settle(job, lease)).await?;
            return self.call(request).await.inspect(|catalog| self.claims.learn(catalog, token));
        }
        self.call(request).await.map_err(|error| self.offer_own_rounds(job, error))
    }

    /// Returns the retained checkpoints of `job` in this host's replica, which may be behind.
    #[must_use]
    pub fn local_catalog(&self, job: &JobName) -> Option<Catalog> {
        Catalog::all(&self.store().known_in(job.slot())).pop()
    }

    /// Adds to the `error` of a read what can still be read on this host.
    fn offer_own_rounds(&self, job: &JobName, error: Error) -> Error {
        match (error, self.local_catalog(job)) {
            (Error::Unavailable(reason), Some(own)) => Error::Unavailable(format!(
                "the newest round of job {job} is unknown ({reason}). This host knows of rounds that may be older, \
                 which you can read by number: {}",
                own.rounds()
            )),
            (error, _) => error,
        }
    }

    /// Returns the catalog in which to look for `round`, or for the newest checkpoint.
    async fn catalog_for(
        &self,
        job: &JobName,
        round: Option<u64>,
        token: Option<u64>,
    ) -> Result<Catalog, Error> {
        if token.is_none() {
            if round.is_some() {
                if let Some(Ok(current)) = self.try_call(Request::Catalog { job: job.clone(), token }).await {
                    return Ok(current);
                }
                if let Some(own) = self.local_catalog(job).filter(|own| own.find(round).is_some()) {
                    return Ok(own);
                }
            }
            if round.is_none()
                && self.store().guarantees().may_diverge()
                && let Ok(leader) = self.as_leader()
            {
                return Box::pin(leader.confirmed_catalog(job)).await;
            }
        }
        self.catalog(job, token).await
    }

    /// Returns the description and data of the checkpoint of `round`, or of the newest checkpoint if `round`
    /// is `None`. Without a lease `token`, a `round` that this host has needs no leader.
    ///
    /// # Errors
    /// As [`catalog`](Self::catalog), [`Error::NoCheckpoint`] and [`Error::Lost`].
    pub async fn open(
        &self,
        job: &JobName,
        round: Option<u64>,
        token: Option<u64>,
    ) -> Result<(Stored, PinnedBlob), Error> {
        let mut catalog = self.catalog_for(job, round, token).await?;

        let (found, blob) = loop {
            let Some(stored) = catalog.find(round) else { break (None, None) };
            match read(&self.node, &catalog, stored).await {
                // The checkpoint is not lost if the job has dropped it since its catalog was read.
                Err(lost @ Error::Lost(_)) => {
                    let newer = self.catalog_for(job, round, token).await?;
                    let is_dropped = newer.find(round).is_none_or(|now| now.content != stored.content);
                    let may_go_back = round.is_none() && self.store().guarantees().replicas.is_some();
                    catalog = match token {
                        _ if is_dropped => newer,
                        Some(token) if may_go_back => {
                            Box::pin(self.drop_lost_rounds(&newer, token, lost)).await?
                        }
                        _ => return Err(lost),
                    };
                }
                blob => break (Some(stored), Some(blob?)),
            }
        };

        if round.is_none() && self.own_epoch().is_ok() {
            let from = found.map(|stored| (catalog.id(stored.epoch), stored.content.digest));
            (self.observer)(Use::Resumed { job: job.clone(), from });
        }
        found.cloned().zip(blob).ok_or_else(|| catalog.lacks(round))
    }

    /// Rolls a job back to its newest intact round, for the holder of the lease `token`. Fails with `lost` if there is
    /// no such round.
    async fn drop_lost_rounds(&self, catalog: &Catalog, token: u64, lost: Error) -> Result<Catalog, Error> {
        let job = &catalog.job;
        for stored in &catalog.checkpoints {
            let _pinned = match read(&self.node, catalog, stored).await {
                Err(Error::Lost(_)) => continue,
                blob => blob?,
            };
            let round = stored.round;
            tracing::warn!(
                "job {job} resumes from round {round}, because no host has a copy of the later ones"
            );
            let rolled_back = self.request_change(job, Some(token), Change::Rollback { round }).await;
            return rolled_back.inspect(|catalog| self.claims.learn(catalog, Some(token)));
        }
        Err(lost)
    }

    /// Returns the catalog of every job that has a checkpoint, sorted by job name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list(&self) -> Result<Vec<Catalog>, Error> {
        self.call(Request::List).await
    }

    /// Like [`list`](Self::list), with the identity of each job, and for `only` one job if that is given.
    pub(crate) async fn catalogs(&self, only: Option<JobName>) -> Result<Vec<(Catalog, Identity)>, Error> {
        self.call(Request::Catalogs { only }).await
    }

    /// Like [`list`](Self::list), but for displays that must not wait. If no leader answers, the result comes from this
    /// host's replica, which may be behind.
    pub(crate) async fn list_or_local(&self) -> Vec<Catalog> {
        let current = self.try_call(Request::List).await.and_then(Result::ok);
        current.unwrap_or_else(|| Catalog::all(&self.store().known()))
    }

    /// Returns the retained checkpoints of `job` as [`catalog`](Self::catalog) does. Asks all hosts for their
    /// copies, and lists them in [`Stored::replicas`].
    ///
    /// # Errors
    /// As [`catalog`](Self::catalog).
    pub async fn catalog_with_replicas(&self, job: &JobName, token: Option<u64>) -> Result<Catalog, Error> {
        let mut catalog = self.catalog(job, token).await?;
        let census = Census::take(&self.node, std::slice::from_ref(&catalog)).await;
        catalog.checkpoints.iter_mut().for_each(|stored| stored.replicas = census.hosts_of(stored));
        Ok(catalog)
    }
}
