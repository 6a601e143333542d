//! The routes for a job's state, log, metrics and identity.

use axum::http::StatusCode;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{Answer, JobFilter, LeaseQuery, OfJob};
use crate::http::extract::{Empty, Json, Path, Problem, Query, Ready};
use crate::jobs::{Control, Identity, JobStatus, LogPart, Metrics, Readiness};

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(statuses))
        .routes(routes!(log, log_failed_output))
        .routes(routes!(job_metrics))
        .routes(routes!(stop))
        .routes(routes!(resume))
        .routes(routes!(job_identity, restore_identity))
}

/// List the state of every job, or of one.
#[utoipa::path(get, path = "/v1/status/jobs", params(JobFilter), responses((status = 200, body = [JobStatus])))]
async fn statuses(Ready(jobs): Ready, Query(JobFilter { job }): Query<JobFilter>) -> Answer<Vec<JobStatus>> {
    Ok(Json(match job {
        Some(job) => Vec::from_iter(jobs.status(&job).await?),
        None => jobs.statuses().await?,
    }))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogQuery {
    /// The field `next` of an earlier response. By default, the log is read from its start.
    #[serde(default)]
    from: u64,
}

/// Read a job's log: its events, the last output of failed commands, and the output of a Flower ServerApp.
#[utoipa::path(get, path = "/v1/jobs/{job}/log", params(OfJob, LogQuery), responses((status = 200, body = LogPart)))]
async fn log(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LogQuery { from }): Query<LogQuery>,
) -> Answer<LogPart> {
    Ok(Json(jobs.log(&job, from).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FailedOutput {
    /// What the command has printed last. The log keeps 50 lines.
    output: String,
}

/// Add the last output of a failed training program to its job's log. Its lease may have ended already.
#[utoipa::path(post, path = "/v1/jobs/{job}/log", params(OfJob, LeaseQuery), request_body = FailedOutput, responses((status = 204)))]
async fn log_failed_output(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(FailedOutput { output }): Json<FailedOutput>,
) -> Result<StatusCode, Problem> {
    jobs.log_failed_output(&job, lease, output).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Read the metrics of a job's Flower app, as the status page plots them. Long series are thinned.
#[utoipa::path(get, path = "/v1/jobs/{job}/metrics", params(OfJob), responses((status = 200, body = Object)))]
async fn job_metrics(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Metrics> {
    Ok(Json(jobs.metrics(&job).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StopRequest {
    /// End the lease at once, so that its holder cannot save.
    #[serde(default)]
    force: bool,
}

/// Stop a job: ask its training program to save and release the lease, and grant no new lease until the job is resumed.
#[utoipa::path(post, path = "/v1/jobs/{job}/stop", params(OfJob), request_body = StopRequest, responses((status = 204)))]
async fn stop(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(StopRequest { force }): Json<StopRequest>,
) -> Result<StatusCode, Problem> {
    jobs.control(&job, Control::Stop { force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Let a stopped, failed or finished job run again, from its newest checkpoint.
#[utoipa::path(post, path = "/v1/jobs/{job}/resume", params(OfJob), request_body = Empty, responses((status = 204)))]
async fn resume(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    _: Json<Empty>,
) -> Result<StatusCode, Problem> {
    jobs.control(&job, Control::Resume).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get what tells a job from others of the same name, for a backup.
#[utoipa::path(get, path = "/v1/jobs/{job}/identity", params(OfJob), responses((status = 200, body = Identity)))]
async fn job_identity(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Answer<Identity> {
    Ok(Json(jobs.identity(&job).await?))
}

/// Give a job the identity that a backup has recorded, before its checkpoints are restored.
#[utoipa::path(put, path = "/v1/jobs/{job}/identity", params(OfJob), request_body = Identity, responses((status = 204)))]
async fn restore_identity(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Json(identity): Json<Identity>,
) -> Result<StatusCode, Problem> {
    jobs.restore_identity(&job, identity).await?;
    Ok(StatusCode::NO_CONTENT)
}
