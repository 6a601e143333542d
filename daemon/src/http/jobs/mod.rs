//! The routes for checkpoints, leases and leadership.

mod catalog;
mod leadership;
mod lease;
mod state;
mod stream;
mod transfer;

use axum::Extension;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

pub(crate) use self::catalog::CatalogInfo;
use self::stream::Streams;
pub(crate) use self::transfer::FileInfo;
use super::extract::{Json, Problem};
use crate::jobs::{Catalog, JobName, Readiness, Stored};

type Answer<T> = Result<Json<T>, Problem>;

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .merge(leadership::routes())
        .merge(lease::routes())
        .merge(state::routes())
        .merge(catalog::routes())
        .merge(transfer::routes())
        .layer(Extension(Streams::default()))
}

/// A retained checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct CheckpointInfo {
    pub(crate) job: JobName,
    pub(crate) round: u64,
    /// The epoch (the leader's term) in which the checkpoint was written.
    pub(crate) epoch: String,
    /// Identifies the checkpoint's content. For a file of up to 256 KiB, this is the file's BLAKE3 hash. For
    /// a larger file or a folder, it is the hash of the list of chunks.
    pub(crate) digest: String,
    /// Size of the file, or of all files of the folder.
    pub(crate) bytes: u64,
    pub(crate) folder: bool,
    pub(crate) metric: Option<f64>,
    pub(crate) pinned: bool,
    /// The nodes that are known to store the checkpoint. Filled in only in the response to an upload, and
    /// in a job's list of checkpoints with `replicas=true`.
    pub(crate) replicas: Vec<u64>,
    /// What the whole job takes in this host's store, with its older checkpoints, the rounds that a Flower job
    /// keeps for a replay, its app and its log. Filled in only in the list of jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) held_bytes: Option<u64>,
}

impl CheckpointInfo {
    fn new(job: &JobName, stored: &Stored) -> Self {
        let Stored { round, epoch, content, metric, pinned, ref replicas } = *stored;
        Self {
            job: job.clone(),
            round,
            epoch: epoch.to_string(),
            digest: content.digest.to_hex(),
            bytes: content.bytes,
            folder: content.is_folder,
            metric,
            pinned,
            replicas: replicas.iter().map(|node| node.0).collect(),
            held_bytes: None,
        }
    }

    pub(crate) fn all(catalog: &Catalog) -> Vec<Self> {
        catalog.checkpoints.iter().map(|stored| Self::new(&catalog.job, stored)).collect()
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct OfJob {
    pub(super) job: JobName,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct JobFilter {
    /// List only this job. The list is empty if there is no such job.
    job: Option<JobName>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LeaseQuery {
    /// The fencing token that was returned when the lease was granted.
    lease: u64,
}
