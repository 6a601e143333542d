//! Keeps deferred checkpoints on this host's disk, so that they survive a restart of the daemon.
//!
//! Each is a tag in the chunk store, named after its job and round. After a restart, the host claims the same lease
//! again on behalf of its former holder. The lease's token then decides, as for any write, whether they are stored.

use std::collections::BTreeMap;
use std::time::Duration;

use replication::StoreError;
use replication::blobs::Tagged;
use replication::store::Survivor;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::backlog::Upload;
use super::claims::Deferred;
use super::lease::Lease;
use super::{Catalog, JobName, Jobs, PutOptions, Release};
use crate::Error;

/// How often the tags are brought up to date.
const PERSIST_INTERVAL: Duration = Duration::from_millis(500);

/// Separates the job from the round in the name of a tag.
const SEPARATOR: char = '@';

/// The metadata of a tag.
#[derive(Debug, Serialize, Deserialize)]
struct Metadata {
    claim: u64,
    token: u64,
    release: Option<Release>,
    options: PutOptions,
    since_unix_s: u64,
}

fn encode(job: &JobName, Deferred { claim, token, release, uploads }: Deferred) -> Vec<Tagged> {
    let tag = |Upload { blob, options, since_unix_s }| {
        let metadata = Metadata { claim, token, release: release.clone(), options, since_unix_s };
        let Ok(metadata) = serde_json::to_string(&metadata) else { unreachable!("plain data encodes") };
        Tagged { name: format!("{job}{SEPARATOR}{}", options.round.unwrap_or(0)), blob, metadata }
    };
    uploads.into_iter().map(tag).collect()
}

fn job_of(tagged: &Tagged) -> Option<JobName> {
    tagged.name.split(SEPARATOR).next()?.parse().ok()
}

/// Returns the deferred checkpoints of the newest lease of each job.
fn decode(tags: &[Tagged]) -> BTreeMap<JobName, Deferred> {
    let parse = |tagged: &Tagged| {
        let metadata: Metadata = serde_json::from_str(&tagged.metadata).ok()?;
        Some((job_of(tagged)?, metadata, tagged.blob.clone()))
    };
    let mut tags: Vec<_> = tags.iter().filter_map(parse).collect();
    tags.sort_by_key(|(_, metadata, _)| (metadata.token, metadata.options.round));

    let mut jobs = BTreeMap::<JobName, Deferred>::new();
    for (job, Metadata { claim, token, release, options, since_unix_s }, blob) in tags {
        let earlier = jobs.remove(&job).filter(|earlier| earlier.token == token);
        let mut uploads = earlier.map(|earlier| earlier.uploads).unwrap_or_default();
        uploads.push(Upload { blob, options, since_unix_s });
        jobs.insert(job, Deferred { claim, token, release, uploads });
    }
    jobs
}

/// Returns the checkpoints of each job in the store of a stopped host. The deferred ones are the newest of their job,
/// unless their lease has ended.
pub(crate) fn surviving_catalogs(survivor: &Survivor) -> BTreeMap<JobName, Catalog> {
    let committed = Catalog::all(survivor.records());
    let mut catalogs: BTreeMap<_, _> =
        committed.into_iter().map(|catalog| (catalog.job.clone(), catalog)).collect();

    for (job, deferred) in decode(survivor.tags()) {
        if Lease::recorded(&job, &survivor.records()).token <= deferred.token {
            let catalog = catalogs.entry(job.clone()).or_insert_with(|| Catalog::empty(job));
            deferred.uploads.iter().for_each(|upload| add_newest(catalog, upload));
        }
    }
    catalogs
}

/// Adds `upload` to `catalog`, unless it was committed after all. A rescue keeps all older checkpoints too.
fn add_newest(catalog: &mut Catalog, upload: &Upload) {
    if upload.options.round > catalog.newest_round()
        && let Ok(mut next) = upload.added_to(catalog)
    {
        catalog.checkpoints.insert(0, next.checkpoints.remove(0));
    }
}

impl Jobs {
    /// Takes over the checkpoints that an earlier daemon has deferred. This must precede the first report to the
    /// leader, which would otherwise end their leases.
    pub(super) fn load_deferred(&self) {
        let tags = self.store().blobs().tags();
        self.tagged.lock().extend(tags.iter().filter_map(job_of));
        for (job, deferred) in decode(&tags) {
            tracing::info!(%job, "found a deferred checkpoint; storing it once there is a quorum");
            self.claims.adopt(job, deferred, self.unix_s());
        }
    }

    /// Makes the deferred checkpoints of `job` durable.
    pub(super) async fn persist_deferred(&self, job: &JobName) -> Result<(), Error> {
        if self.update_tags(job)? {
            self.store().blobs().flush().await.map_err(StoreError::from)?;
        }
        Ok(())
    }

    /// Tags exactly the deferred checkpoints of `job`, and returns whether there are any. The removal of a tag needs
    /// no flush: if a restart brings it back, the leader refuses its old round or its old token.
    pub(super) fn update_tags(&self, job: &JobName) -> Result<bool, StoreError> {
        let blobs = self.store().blobs();
        let mut jobs = self.tagged.lock();
        let wanted = self.claims.deferred_of(job).map(|deferred| encode(job, deferred)).unwrap_or_default();

        jobs.insert(job.clone());
        for Tagged { name, blob, metadata } in &wanted {
            blobs.tag(name, blob, metadata.clone())?;
        }
        for old in blobs.tags().iter().filter(|old| job_of(old).as_ref() == Some(job)) {
            if wanted.iter().all(|new| new.name != old.name) {
                blobs.untag(&old.name);
            }
        }

        if wanted.is_empty() {
            jobs.remove(job);
        }
        Ok(!wanted.is_empty())
    }

    /// Calls [`persist_deferred`](Self::persist_deferred) for every job. Returns the jobs that now have a deferred
    /// checkpoint on disk.
    pub(crate) async fn persist_all_deferred(&self) -> Vec<JobName> {
        let jobs = self.tagged.lock().clone();
        let mut persisted = Vec::new();
        for job in jobs {
            // The monitor reports the problems of the disk.
            if self.persist_deferred(&job).await.is_ok() && self.claims.deferred_of(&job).is_some() {
                persisted.push(job);
            }
        }
        persisted
    }

    /// Runs forever. Covers the releases that get no answer before the host is killed, and the leases that are lost.
    pub(super) async fn keep_persisting_deferred(&self) -> ! {
        loop {
            sleep(PERSIST_INTERVAL).await;
            self.persist_all_deferred().await;
        }
    }
}
