//! Where a backup gets its checkpoints: a running cluster, or the store of a stopped host.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use replication::store::Survivor;
use storage::StorageError;

use super::directory::{Checkpoint, Job};
use crate::BadInput;
use crate::client::{Client, Download, RETRY_TIMEOUT, code_of};
use crate::http::{CatalogInfo, CheckpointInfo, Code};
use crate::jobs::{
    Catalog, Identity, JobName, JobState, JobStatus, Lag, recorded_leases, surviving_catalogs,
};

pub(super) enum Origin {
    Cluster {
        client: Client,
        jobs: BTreeMap<JobName, JobStatus>,
        /// The jobs as they were when the backup began, until they are described or too old.
        listed: BTreeMap<JobName, Job>,
    },
    Store {
        survivor: Box<Survivor>,
        catalogs: BTreeMap<JobName, Catalog>,
        /// The state and the latest fencing token of each of those jobs.
        leases: BTreeMap<JobName, (JobState, u64)>,
        /// What is wrong with the database, if it is beyond repair.
        damage: Option<String>,
    },
}

/// Returns the status of every job. Fails unless a leader with a quorum answers, so the result is not stale.
pub(super) async fn statuses(client: &Client) -> anyhow::Result<BTreeMap<JobName, JobStatus>> {
    Ok(client.jobs().await?.into_iter().map(|status| (status.job.clone(), status)).collect())
}

/// Describes every job that has a checkpoint, or `only` that one. The `statuses` must have been read before, so that a
/// finished job has its last round.
pub(super) async fn describe_jobs(
    client: &Client,
    only: Option<&JobName>,
    statuses: &BTreeMap<JobName, JobStatus>,
) -> anyhow::Result<BTreeMap<JobName, Job>> {
    let filter = only.map(|job| format!("?job={job}")).unwrap_or_default();
    let catalogs: Vec<CatalogInfo> =
        client.retrying(RETRY_TIMEOUT).get(&format!("/v1/catalogs{filter}")).await?;

    let describe = |CatalogInfo { job, identity, retention, checkpoints }| {
        let status = statuses.get(&job);
        let described = Job {
            identity,
            state: status.map_or(JobState::Waiting, JobStatus::lasting_state),
            retention,
            good_rounds: status.map(|status| status.good_rounds).unwrap_or_default(),
            checkpoints: checkpoints.into_iter().map(Checkpoint::from).collect(),
        };
        (job, described)
    };
    Ok(catalogs.into_iter().map(describe).collect())
}

impl Origin {
    pub(super) async fn cluster(client: Client) -> anyhow::Result<Self> {
        let statuses = statuses(&client).await.map_err(|error| match code_of(&error) {
            Some(_) => error
                .context("a backup needs a leader; to copy only what this host has, stop it and use --store"),
            None => error,
        })?;
        let listed = describe_jobs(&client, None, &statuses).await?;
        Ok(Self::Cluster { client, jobs: statuses, listed })
    }

    /// Reads the store in the folder `path`, or the one whose database is the file `path`, without changing it.
    pub(super) async fn store(path: &Path) -> anyhow::Result<Self> {
        let refuse = |problem: &str| BadInput(format!("--store {}: {problem}", path.display()));
        let found = path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<PathBuf> = found.chain(path.is_file().then(|| path.into())).collect();
        let set_aside = files
            .iter()
            .find(|file| file.extension().is_some_and(|extension| extension == "damaged"))
            .cloned();
        files.retain(|file| file.extension().is_some_and(|extension| extension == "redb"));

        let mut damage = None;
        let survivor = match &files[..] {
            [] => bail!(refuse("there is no node-N.redb; name a host's store folder")),
            [file] => match Survivor::inspect(file).await {
                Err(StorageError::InUse { .. }) => {
                    bail!(refuse("its daemon is running; stop it, or leave out --store"))
                }
                Err(StorageError::Damaged { file: name, reason }) => {
                    let problem = format!("{name} is damaged ({reason})");
                    let Ok(Some(survivor)) = Survivor::salvage(file).await else {
                        bail!("{problem}, and its checkpoints cannot be found; use the store of another host")
                    };
                    damage = Some(problem);
                    Some(survivor)
                }
                opened => opened?,
            },
            _ => bail!(refuse("there are several stores; name one of the files node-N.redb")),
        };
        let survivor = survivor.ok_or_else(|| match set_aside {
            Some(folder) => {
                refuse(&format!("the store is empty; name one of the folders in {}", folder.display()))
            }
            None => refuse("the store is empty; use that of another host"),
        })?;

        // Include the records without data, so that the rounds that this store lacks are reported. If a newest
        // checkpoint is missing, its catalog may no longer list the older one that the store has kept instead.
        let mut catalogs = surviving_catalogs(&survivor);
        for lacking in Catalog::all(survivor.lacking()) {
            let catalog = catalogs.entry(lacking.job.clone()).or_insert_with(|| lacking.clone());
            if lacking.version > catalog.version {
                let newest = catalog.newest().map(|stored| stored.round);
                let newer = lacking.checkpoints.into_iter().filter(|stored| Some(stored.round) > newest);
                catalog.checkpoints.splice(..0, newer);
            }
        }

        let leases = recorded_leases(catalogs.keys(), &survivor.records());
        Ok(Self::Store { survivor: Box::new(survivor), catalogs, leases, damage })
    }

    pub(super) fn jobs(&self) -> Vec<JobName> {
        match self {
            Self::Cluster { jobs, .. } => jobs.keys().cloned().collect(),
            Self::Store { catalogs, .. } => catalogs.keys().cloned().collect(),
        }
    }

    pub(super) fn has_checkpoints(&self) -> bool {
        match self {
            Self::Cluster { jobs, .. } => jobs.values().any(|status| status.round.is_some()),
            Self::Store { catalogs, .. } => !catalogs.is_empty(),
        }
    }

    /// Returns the jobs whose newest saves were only on their training program's host when the backup began.
    pub(super) fn lagging(&self) -> Vec<(&JobName, Lag)> {
        match self {
            Self::Cluster { jobs, .. } => {
                jobs.iter().filter_map(|(job, status)| Some((job, status.lag?))).collect()
            }
            Self::Store { .. } => Vec::new(),
        }
    }

    /// Makes [`describe`](Self::describe) ask for each further job, because running jobs may have moved on.
    pub(super) fn expire_listing(&mut self) {
        if let Self::Cluster { listed, .. } = self {
            listed.clear();
        }
    }

    /// Describes `job`, if it has a checkpoint. A repeated call describes it as it is then.
    pub(super) async fn describe(&mut self, job: &JobName) -> anyhow::Result<Option<Job>> {
        match self {
            Self::Cluster { client, listed, .. } => {
                if let Some(described) = listed.remove(job) {
                    return Ok(Some(described));
                }
                let status = client.retrying(RETRY_TIMEOUT).find_job(job).await?;
                let statuses = status.into_iter().map(|status| (job.clone(), status)).collect();
                Ok(describe_jobs(client, Some(job), &statuses).await?.remove(job))
            }
            Self::Store { catalogs, leases, .. } => {
                let Some(catalog) = catalogs.get(job).filter(|catalog| catalog.newest().is_some()) else {
                    return Ok(None);
                };
                let (state, token) = leases[job];
                Ok(Some(Job {
                    identity: Identity { lineage: catalog.lineage, token },
                    state,
                    good_rounds: catalog.good_rounds(),
                    retention: catalog.retention,
                    checkpoints: CheckpointInfo::all(catalog).into_iter().map(Checkpoint::from).collect(),
                }))
            }
        }
    }

    /// Starts to download `checkpoint`. Returns `None` if the job has dropped it since it was listed.
    pub(super) async fn open(
        &self,
        job: &JobName,
        checkpoint: &Checkpoint,
    ) -> anyhow::Result<Option<Download>> {
        match self {
            Self::Cluster { client, .. } => {
                match client.retrying(RETRY_TIMEOUT).open(job, Some(checkpoint.round), None, true).await {
                    Err(error) if code_of(&error) == Some(Code::NoCheckpoint) => Ok(None),
                    opened => Ok(Some(opened?).filter(|download| download.digest == checkpoint.digest)),
                }
            }
            Self::Store { survivor, catalogs, .. } => {
                let mut stored = catalogs.get(job).into_iter().flat_map(|catalog| &catalog.checkpoints);
                let stored = stored.find(|stored| stored.round == checkpoint.round);
                let blob = stored.and_then(|stored| survivor.bytes(stored.content.digest));
                let blob =
                    blob.ok_or_else(|| anyhow!("this store has no intact copy; try that of another host"))?;
                Ok(Some(Download::of_blob(checkpoint.round, blob)))
            }
        }
    }
}
