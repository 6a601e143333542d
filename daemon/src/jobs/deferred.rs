//! Keeps deferred checkpoints on this host's disk, so that they survive a restart of the daemon.
//!
//! Each is a tag in the chunk store, named after its job. After a restart, the host claims the same lease again on
//! behalf of its former holder. The lease's token then decides, as for any write, whether the checkpoint is stored.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use replication::blobs::Tagged;
use replication::{Epoch, StoreError, Survivor};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::claims::{Deferred, Upload};
use super::lease::Lease;
use super::{Catalog, Content, JobName, Jobs, Release, Stored};
use crate::Error;

/// How often the checkpoints that still wait for the leader are made durable. Most are committed sooner, and so
/// cost no additional sync.
const PERSIST_INTERVAL: Duration = Duration::from_millis(500);

/// The metadata of a tag: a [`Deferred`] without its blob.
#[derive(Debug, Serialize, Deserialize)]
struct Metadata {
    claim: u64,
    token: u64,
    release: Option<Release>,
    round: Option<u64>,
    metric: Option<f64>,
}

fn encode(deferred: &Deferred) -> String {
    let metadata = Metadata {
        claim: deferred.claim,
        token: deferred.token,
        release: deferred.release.clone(),
        round: deferred.upload.round,
        metric: deferred.upload.metric,
    };
    let Ok(json) = serde_json::to_string(&metadata) else { unreachable!("plain data encodes") };
    json
}

fn decode(Tagged { name, blob, metadata }: Tagged) -> Option<(JobName, Deferred)> {
    let Metadata { claim, token, release, round, metric } = serde_json::from_str(&metadata).ok()?;
    let upload = Arc::new(Upload { round, blob, metric });
    Some((name.parse().ok()?, Deferred { claim, token, release, upload }))
}

/// Returns the checkpoints of each job in the store of a stopped host. A deferred checkpoint is the newest of its job,
/// unless its lease has ended.
pub(crate) fn surviving_catalogs(survivor: &Survivor) -> BTreeMap<JobName, Catalog> {
    let committed = Catalog::all(survivor.records());
    let mut catalogs: BTreeMap<_, _> =
        committed.into_iter().map(|catalog| (catalog.job.clone(), catalog)).collect();

    for (job, deferred) in survivor.tags().iter().cloned().filter_map(decode) {
        if Lease::recorded(&job, &survivor.records()).token <= deferred.token {
            let catalog = catalogs.entry(job.clone()).or_insert_with(|| Catalog::empty(job));
            add_newest(catalog, &deferred.upload);
        }
    }
    catalogs
}

/// Adds `upload` to `catalog`, unless it was committed after all.
fn add_newest(catalog: &mut Catalog, upload: &Upload) {
    let content = Content::of(&upload.blob);
    let newest_round = catalog.newest().map_or(0, |newest| newest.round);
    let round = upload.round.unwrap_or(newest_round + 1);

    if round > newest_round && catalog.newest().is_none_or(|newest| newest.content != content) {
        let stored = Stored {
            round,
            epoch: Epoch::default(),
            content,
            metric: upload.metric,
            pinned: false,
            replicas: Vec::new(),
        };
        catalog.checkpoints.insert(0, stored);
    }
}

impl Jobs {
    /// Takes over the checkpoints that an earlier daemon has deferred. This must precede the first report to the
    /// leader, which would otherwise end their leases.
    pub(super) fn load_deferred(&mut self) {
        let tags = self.store().blobs().tags();
        for (job, deferred) in tags.into_iter().filter_map(decode) {
            tracing::info!(%job, "found a deferred checkpoint; storing it once there is a quorum");
            self.tagged.get_mut().insert(job.clone());
            self.claims.adopt(job, deferred);
        }
    }

    /// Makes the deferred checkpoint of `job` durable, or the fact that it has none. Every put under a lease calls
    /// this before it answers, so that no restart brings back a checkpoint that an acknowledged one has replaced.
    pub(super) async fn persist_deferred(&self, job: &JobName) -> Result<(), Error> {
        let blobs = self.store().blobs();
        let name = job.to_string();
        let mut tagged = self.tagged.lock().await;

        if let Some(deferred) = self.claims.deferred_of(job) {
            tagged.insert(job.clone());
            blobs.tag(&name, &deferred.upload.blob, encode(&deferred)).map_err(StoreError::from)?;
            blobs.flush().await.map_err(StoreError::from)?;
        } else if tagged.contains(job) {
            blobs.untag(&name);
            blobs.flush().await.map_err(StoreError::from)?;
            tagged.remove(job);
        }
        Ok(())
    }

    /// Calls [`persist_deferred`](Self::persist_deferred) for every job. Returns the jobs that now have a deferred
    /// checkpoint on disk.
    pub(crate) async fn persist_all_deferred(&self) -> Vec<JobName> {
        let mut jobs = self.tagged.lock().await.clone();
        jobs.extend(self.claims.pending().into_iter().map(|(job, _)| job));

        let mut persisted = Vec::new();
        for job in jobs {
            // The monitor reports the problems of the disk.
            if self.persist_deferred(&job).await.is_ok() && self.claims.deferred_of(&job).is_some() {
                persisted.push(job);
            }
        }
        persisted
    }

    /// Runs forever. Covers the puts that get no answer before the host is killed, and the leases that are lost.
    pub(super) async fn keep_persisting_deferred(&self) -> Infallible {
        loop {
            sleep(PERSIST_INTERVAL).await;
            self.persist_all_deferred().await;
        }
    }
}
