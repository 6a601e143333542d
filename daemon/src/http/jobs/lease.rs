//! The routes of a training program that waits for a lease or holds it.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::stream;
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::stream::{HEARTBEAT_INTERVAL, Streams, json_lines};
use super::{Answer, CheckpointInfo, LeaseQuery, OfJob};
use crate::http::extract::{Empty, Json, Path, Problem, Query, Ready};
use crate::jobs::{Control, Fence, LeaseClaim, LeaseState, Readiness, Release, Terms};

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(lease))
        .routes(routes!(progress))
        .routes(routes!(flush))
        .routes(routes!(finish))
        .routes(routes!(release))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LeaseRequest {
    /// End the lease if its holder neither stores a checkpoint, reads one nor reports progress for this many
    /// seconds. A slow request counts as progress while it moves bytes; one that hangs or keeps failing does not.
    progress_timeout_s: Option<f64>,
    /// Give the lease to a standby only after this host has been silent for this many seconds. The minimum is
    /// the upper election timeout. That is also the default, unless the host has saves that are not replicated yet.
    lease_timeout_s: Option<f64>,
    /// Refuse checkpoints under this lease that are not folders, or that have no data.
    #[serde(default)]
    folders_only: bool,
}

fn duration(field: &str, seconds: Option<f64>) -> Result<Option<Duration>, Problem> {
    let positive = |seconds| Duration::try_from_secs_f64(seconds).ok().filter(|limit| !limit.is_zero());
    let invalid = || Problem::bad(format_args!("{field} must be above 0 and below 1e19"));
    seconds.map(|seconds| positive(seconds).ok_or_else(invalid)).transpose()
}

/// Wait for a job's lease, and hold it while the connection stays open.
///
/// The response is a stream of JSON lines with the lease's state: one for every change, and at least one
/// every 5 s. The stream ends after the state `lost` or `finished`.
///
/// A host serves at most 256 such streams, and answers further requests with the error `refused`.
#[utoipa::path(post, path = "/v1/jobs/{job}/lease", params(OfJob), request_body = LeaseRequest,
    responses((status = 200, body = LeaseState, content_type = "application/x-ndjson")))]
async fn lease(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Extension(streams): Extension<Streams>,
    Json(request): Json<LeaseRequest>,
) -> Result<Response, Problem> {
    let terms = Terms {
        progress_timeout: duration("progress_timeout_s", request.progress_timeout_s)?,
        lease_timeout: duration("lease_timeout_s", request.lease_timeout_s)?,
        folders_only: request.folders_only,
    };
    let place = streams.reserve()?;
    let mut claim = jobs.claim(job, terms);
    claim.state.mark_changed();
    Ok(json_lines(
        place,
        stream::unfold(Some(claim), |claim: Option<LeaseClaim>| async {
            let mut claim = claim?;
            let _ = timeout(HEARTBEAT_INTERVAL, claim.state.changed()).await;
            let state = claim.state.borrow_and_update().clone();
            let next = (!state.is_final()).then_some(claim);
            Some((state, next))
        }),
    ))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ProgressReport {
    /// Replaces the lease's progress timeout.
    progress_timeout_s: Option<f64>,
    /// Why a save has failed. Such a report is not progress, and the job cannot be finished until a later save
    /// succeeds.
    error: Option<String>,
}

/// Report that the lease holder is making progress, which restarts the lease's progress timeout, or that it
/// could not save.
#[utoipa::path(post, path = "/v1/jobs/{job}/progress", params(OfJob, LeaseQuery), request_body = ProgressReport, responses((status = 204)))]
async fn progress(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(report): Json<ProgressReport>,
) -> Result<StatusCode, Problem> {
    let limit = duration("progress_timeout_s", report.progress_timeout_s)?;
    match report.error {
        Some(error) => jobs.report_error(&job, lease, &error)?,
        None => jobs.begin(&job, Fence::Lease(lease))?.succeeded(),
    }
    if let Some(limit) = limit {
        jobs.set_progress_timeout(&job, lease, limit)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Wait until the lease holder's last deferred checkpoint is replicated.
#[utoipa::path(post, path = "/v1/jobs/{job}/flush", params(OfJob, LeaseQuery), request_body = Empty,
    responses((status = 200, description = "The newest checkpoint that the holder has stored.", body = Option<CheckpointInfo>)))]
async fn flush(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    _: Json<Empty>,
) -> Answer<Option<CheckpointInfo>> {
    let stored = jobs.flush(&job, lease).await?;
    Ok(Json(stored.map(|stored| CheckpointInfo::new(&job, &stored))))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Finisher {
    /// The fencing token of the job's lease. Only a stopped job can be finished without one.
    lease: Option<u64>,
}

/// Mark a job as finished. It gets no new lease until it is resumed, rolled back or deleted.
///
/// The error is `refused` if the last save has failed.
#[utoipa::path(post, path = "/v1/jobs/{job}/finish", params(OfJob, Finisher), request_body = Empty, responses((status = 204)))]
async fn finish(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(Finisher { lease }): Query<Finisher>,
    _: Json<Empty>,
) -> Result<StatusCode, Problem> {
    match lease {
        Some(token) => jobs.release(&job, token, Release::Finished).await?,
        None => jobs.control(&job, Control::Finish).await?,
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReleaseRequest {
    /// Why the training program has failed. Without it, the program was stopped on purpose.
    error: Option<String>,
}

/// End a lease without finishing the job, so that a standby can continue.
///
/// A training program that only closes its connection counts as failed.
#[utoipa::path(post, path = "/v1/jobs/{job}/release", params(OfJob, LeaseQuery), request_body = ReleaseRequest, responses((status = 204)))]
async fn release(
    Ready(jobs): Ready,
    Path(OfJob { job }): Path<OfJob>,
    Query(LeaseQuery { lease }): Query<LeaseQuery>,
    Json(ReleaseRequest { error }): Json<ReleaseRequest>,
) -> Result<StatusCode, Problem> {
    jobs.release(&job, lease, error.map_or(Release::Stopped, Release::Failed)).await?;
    Ok(StatusCode::NO_CONTENT)
}
