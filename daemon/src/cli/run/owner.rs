//! Decides whether `run` may replace the content of its folder with what the cluster has of the job.
//!
//! It may if the cluster knows all that has happened to the folder's job, if the cluster's job is the same job after
//! a restore or a recovery, or if the cluster has all the folder's files. Otherwise the folder may be the only copy
//! of a job that the cluster has lost.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use axum::http::Method;
use serde_json::json;
use tokio::time::sleep;

use super::workdir::{Lock, Owner, Workdir};
use super::{Runner, log};
use crate::client::{Client, NoAnswer, RETRY_INTERVAL, RETRY_TIMEOUT};
use crate::folder::{Checksums, Exclude};
use crate::http::{CheckpointInfo, ClusterInfo, FileInfo};
use crate::jobs::{Identity, JobName};

/// How often `run` asks for the job's lineage until the job has one.
const FIRST_LINEAGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it asks later. The lineage then changes only if the job is deleted.
const LINEAGE_INTERVAL: Duration = Duration::from_secs(30);

/// If `run` has used `folder` for a `job` that the cluster has since lost, makes the next put continue that job.
pub(in crate::cli) async fn restore_lineage(
    client: &Client,
    job: &JobName,
    folder: &Path,
) -> anyhow::Result<()> {
    let owner = Workdir::new(folder, Exclude::default()).and_then(|dir| dir.owner());
    let Some(owner) = owner.filter(|owner| owner.job == *job && owner.lineage.is_some()) else {
        return Ok(());
    };

    let client = client.retrying(RETRY_TIMEOUT);
    let current = client.identity(job).await?;
    let ClusterInfo { incarnation, .. } = client.get("/v1/cluster").await?;
    if current.lineage.is_some() || incarnation == Some(owner.incarnation) {
        return Ok(());
    }

    let identity = Identity { lineage: owner.lineage, ..current };
    client.call(Method::PUT, &format!("/v1/jobs/{job}/identity"), &identity).await
}

impl Runner {
    /// Checks that the folder may hold this job's checkpoints, and returns its rightful owner. `lock` is there if this
    /// `run` has been using the folder.
    pub(super) async fn check_owner(&self, lock: Option<&Lock>) -> anyhow::Result<Owner> {
        let mut owner = self.current_owner().await?;
        let files = || self.dir.files().map_err(|error| self.refuse(format_args!("cannot read it: {error}")));

        let Some(previous) = self.dir.owner().filter(|_| self.dir.path.exists()) else {
            return self.check_first_use(files()?).await.map(|()| owner);
        };
        if previous == (Owner { lineage: previous.lineage, ..owner.clone() }) {
            return Ok(previous);
        }

        let is_same_name = previous.job == owner.job;
        let rounds: Vec<CheckpointInfo> = self.call(Method::GET, "checkpoints", json!({})).await?;
        owner.lineage = self.client.retrying(Duration::MAX).identity(self.job()).await?.lineage;
        let is_same_job = match previous.lineage {
            Some(_) => is_same_name && owner.lineage == previous.lineage,
            // The job had no replicated round. The daemon stores its last save before it grants the next lease.
            None => lock.is_some() && owner.is_recovered_from(&previous),
        };
        if is_same_job {
            log(format_args!(
                "job {} was restored or recovered, so it may resume from an earlier round",
                owner.job
            ));
            return Ok(owner);
        }

        // A standby's folder is empty, but it must not start such a job from nothing either.
        let is_forgotten = is_same_name && previous.cluster == owner.cluster && rounds.is_empty();
        let files = files()?;
        if !is_forgotten && self.has_stored(&files).await? {
            return Ok(owner);
        }
        let problem = self.describe_change(&previous, &owner, is_forgotten);
        bail!(self.refuse_with_remedy(&problem, !files.is_empty()))
    }

    /// Returns the owner, without its lineage, of a folder that is used now. Waits until the daemon has joined.
    async fn current_owner(&self) -> anyhow::Result<Owner> {
        loop {
            let ClusterInfo { id, incarnation } =
                self.client.retrying(Duration::MAX).get("/v1/cluster").await?;
            if let Some(incarnation) = incarnation {
                return Ok(Owner { job: self.job().clone(), cluster: id, incarnation, lineage: None });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks that the newest checkpoint has `files` with these sizes. Their content may differ, because another
    /// host may have trained on from the same files.
    async fn check_first_use(&self, files: BTreeMap<PathBuf, u64>) -> anyhow::Result<()> {
        if files.is_empty() {
            return Ok(());
        }

        let listed = self.call::<Vec<FileInfo>>(Method::GET, "checkpoints/latest/files", json!({})).await;
        let stored: BTreeMap<PathBuf, u64> = match listed {
            Err(error) if error.is::<NoAnswer>() => return Err(error),
            listed => {
                listed.unwrap_or_default().into_iter().map(|file| (file.path.into(), file.bytes)).collect()
            }
        };

        if let Some((extra, _)) = files.iter().find(|(path, bytes)| stored.get(*path) != Some(bytes)) {
            let problem =
                format!("job {} has not stored its file {}; use a new folder", self.job(), extra.display());
            bail!(self.refuse_with_remedy(&problem, true));
        }
        Ok(())
    }

    /// Returns whether the newest checkpoint has the folder's `files` with the same content.
    async fn has_stored(&self, files: &BTreeMap<PathBuf, u64>) -> anyhow::Result<bool> {
        if files.is_empty() {
            return Ok(true);
        }
        match self.newest_checksums().await {
            Err(error) if error.is::<NoAnswer>() => Err(error),
            stored => {
                Ok(stored.is_ok_and(|stored| files.keys().all(|file| stored.includes(&self.dir.path, file))))
            }
        }
    }

    async fn newest_checksums(&self) -> anyhow::Result<Checksums> {
        let download = self.client.retrying(Duration::MAX).open(self.job(), None, None, true).await?;
        Ok(download.checksums().await?)
    }

    fn describe_change(&self, previous: &Owner, owner: &Owner, is_forgotten: bool) -> String {
        let job = &previous.job;
        if previous.cluster != owner.cluster {
            format!(
                "it belongs to cluster {}, but this host's daemon serves cluster {}; start `serve` in the folder \
                 that has the first cluster's cluster.toml",
                previous.cluster, owner.cluster
            )
        } else if *job != owner.job {
            format!("it belongs to job {job}; use a new folder")
        } else if is_forgotten {
            format!(
                "the cluster has lost its stores since job {job} used this folder. Restore a backup, or to start \
                 from nothing, empty the folder and delete {}",
                self.dir.owner_file.display()
            )
        } else {
            format!(
                "it holds job {job} from before the cluster lost its stores; to follow the new job {job}, use a new folder"
            )
        }
    }

    fn refuse_with_remedy(&self, problem: &str, has_files: bool) -> crate::BadInput {
        let origin =
            if has_files { "its content instead, first run" } else { "another host's folder, run there" };
        let job = self.job();
        let dir = self.args.dir.display();
        let exclude = self.args.exclude.as_options();
        self.refuse(format_args!(
            "{problem}. To continue from {origin} `checkpoint-store put --job {job}{exclude} {dir}`"
        ))
    }

    /// Runs forever, and keeps the lineage in the folder's record up to date.
    pub(super) async fn keep_recording_lineage(&self, lock: &Lock) -> ! {
        loop {
            let is_known = self.record_lineage(lock).await.is_some();
            sleep(if is_known { LINEAGE_INTERVAL } else { FIRST_LINEAGE_INTERVAL }).await;
        }
    }

    /// Records the job's lineage with the folder. Returns `None` if that is not possible now.
    pub(super) async fn record_lineage(&self, lock: &Lock) -> Option<()> {
        let lineage = self.client.identity(self.job()).await.ok()?.lineage?;

        // The answer may have come from another cluster than the one that the folder was checked against.
        let ClusterInfo { incarnation, .. } = self.client.get("/v1/cluster").await.ok()?;
        let owner = self.dir.owner().filter(|owner| Some(&owner.incarnation) == incarnation.as_ref())?;
        self.dir.set_owner(lock, &Owner { lineage: Some(lineage), ..owner }).ok()
    }
}
