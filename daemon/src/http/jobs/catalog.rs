//! The routes that list checkpoints, and decide which ones a job keeps.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{Answer, CheckpointInfo, JobFilter, OfJob};
use crate::http::extract::{Json, Path, Problem, Query, Ready};
use crate::jobs::{Catalog, Change, Identity, JobName, Readiness, Retention, RetentionChange};

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(list))
        .routes(routes!(catalogs))
        .routes(routes!(delete))
        .routes(routes!(retention, set_retention))
        .routes(routes!(rollback))
        .routes(routes!(history))
        .routes(routes!(pin, unpin))
}

/// List the newest checkpoint of every job.
#[utoipa::path(get, path = "/v1/jobs", responses((status = 200, body = [CheckpointInfo])))]
async fn list(Ready(jobs): Ready) -> Answer<Vec<CheckpointInfo>> {
    let newest = |catalog: &Catalog| Some(CheckpointInfo::new(&catalog.job, catalog.newest()?));
    let mut listed: Vec<CheckpointInfo> = jobs.list().await?.iter().filter_map(newest).collect();

    let held = jobs.held_bytes(listed.iter().map(|info| &info.job));
    for (info, bytes) in listed.iter_mut().zip(held) {
        info.held_bytes = Some(bytes);
    }
    Ok(Json(listed))
}

/// All that a backup needs to know of a job, besides its state.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct CatalogInfo {
    pub(crate) job: JobName,
    pub(crate) identity: Identity,
    pub(crate) retention: Retention,
    /// Newest first.
    pub(crate) checkpoints: Vec<CheckpointInfo>,
}

/// List the identity, the retention policy and all checkpoints of every job that has one.
#[utoipa::path(get, path = "/v1/catalogs", params(JobFilter), responses((status = 200, body = [CatalogInfo])))]
async fn catalogs(
    Ready(jobs): Ready,
    Query(JobFilter { job }): Query<JobFilter>,
) -> Answer<Vec<CatalogInfo>> {
    let info = |(catalog, identity): (Catalog, Identity)| CatalogInfo {
        identity,
        retention: catalog.retention,
        checkpoints: CheckpointInfo::all(&catalog),
        job: catalog.job,
    };
    Ok(Json(jobs.catalogs(job).await?.into_iter().map(info).collect()))
}

/// Delete a job's checkpoints and end its lease. The name may be used again.
#[utoipa::path(delete, path = "/v1/jobs/{job}", params(OfJob), responses((status = 204)))]
async fn delete(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Delete).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get a job's retention policy, which selects the checkpoints to keep.
#[utoipa::path(get, path = "/v1/jobs/{job}/retention", params(OfJob), responses((status = 200, body = Retention)))]
async fn retention(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Retention> {
    Ok(Json(jobs.catalog(&job, None).await?.retention))
}

/// Change the given settings of a job's retention policy. Checkpoints that the new policy does not keep are deleted at
/// once.
#[utoipa::path(put, path = "/v1/jobs/{job}/retention", params(OfJob), request_body = RetentionChange, responses((status = 200, body = Retention)))]
async fn set_retention(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(change): Json<RetentionChange>,
) -> Answer<Retention> {
    let retention = change.applied_to(jobs.catalog(&job, None).await?.retention);
    Ok(Json(jobs.change(&job, Change::Retain(retention)).await?.retention))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Rollback {
    /// The round to roll back to. The job must still have its checkpoint.
    round: u64,
}

/// Drop the checkpoints after a round, and end the lease, so that the job resumes from that round.
#[utoipa::path(post, path = "/v1/jobs/{job}/rollback", params(OfJob), request_body = Rollback,
    responses((status = 200, description = "The remaining checkpoints.", body = [CheckpointInfo])))]
async fn rollback(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(Rollback { round }): Json<Rollback>,
) -> Answer<Vec<CheckpointInfo>> {
    Ok(Json(CheckpointInfo::all(&jobs.change(&job, Change::Rollback { round }).await?)))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Lister {
    /// The fencing token of the job's lease, which its holder must pass to resume.
    lease: Option<u64>,
    /// Ask all hosts which checkpoints they have intact, and list those hosts in `replicas`.
    #[serde(default)]
    replicas: bool,
}

/// List the retained checkpoints of a job, newest first.
#[utoipa::path(get, path = "/v1/jobs/{job}/checkpoints", params(OfJob, Lister), responses((status = 200, body = [CheckpointInfo])))]
async fn history(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(Lister { lease, replicas }): Query<Lister>,
) -> Answer<Vec<CheckpointInfo>> {
    let catalog = if replicas {
        jobs.catalog_with_replicas(&job, lease).await
    } else {
        jobs.catalog(&job, lease).await
    };
    Ok(Json(CheckpointInfo::all(&catalog?)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct OfNumber {
    job: JobName,
    round: u64,
}

/// Pin a checkpoint, so that the job's retention policy does not delete it.
#[utoipa::path(put, path = "/v1/jobs/{job}/checkpoints/{round}/pin", params(OfNumber), responses((status = 204)))]
async fn pin(
    Ready(jobs): Ready,
    Path(OfNumber { job, round }): Path<OfNumber>,
) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Pin { round, pinned: true }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Unpin a checkpoint. It is deleted at once unless the job's retention policy keeps it.
#[utoipa::path(delete, path = "/v1/jobs/{job}/checkpoints/{round}/pin", params(OfNumber), responses((status = 204)))]
async fn unpin(
    Ready(jobs): Ready,
    Path(OfNumber { job, round }): Path<OfNumber>,
) -> Result<StatusCode, Problem> {
    jobs.change(&job, Change::Pin { round, pinned: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}
