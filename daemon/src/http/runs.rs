//! The routes for submitted Flower apps.

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::extract::{Code, Json, OwnerOnly, Path, Problem, Query, Ready, has_content_type};
use super::jobs::OfJob;
use super::{JSON, Readiness, TAR, archive};
use crate::jobs::{MAX_APP_BYTES, Standing};

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(submit))
        .routes(routes!(standings))
        .routes(routes!(inputs, accept_changes))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Submission {
    /// A random number. A repeated request with the same number has no further effect.
    id: u64,
    /// Whether the job may exist. It then continues from its newest checkpoint with this app.
    #[serde(default)]
    replaces: bool,
}

/// Queue a Flower app, as an uncompressed tar archive of its folder.
///
/// This executes code, so only root and the daemon's user may do it.
#[utoipa::path(put, path = "/v1/jobs/{job}/app", params(OfJob, Submission), request_body(content(("application/x-tar"))),
    responses((status = 204)))]
async fn submit(
    ready: Result<Ready, Problem>,
    Path(OfJob { job }): Path<OfJob>,
    Query(Submission { id, replaces }): Query<Submission>,
    owner: Result<OwnerOnly, Problem>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    // Twice the app's limit leaves room for the archive's headers.
    let mut left_bytes = 2 * MAX_APP_BYTES;
    let mut body = body.into_data_stream().map_err(|error| error.to_string()).map(|piece| {
        let rest = left_bytes.checked_sub(piece.as_ref().map_or(0, |bytes| bytes.len() as u64));
        left_bytes = rest.ok_or("it is too large")?;
        piece
    });

    let answer = async {
        owner?;
        if !has_content_type(&headers, TAR) {
            return Err(Problem::bad("the body has to be a folder: send content-type: application/x-tar"));
        }

        let Ready(jobs) = ready?;
        let app = archive::read(&mut body, jobs.store().blobs().upload_folder()).await?;
        if app.size() > MAX_APP_BYTES {
            return Err(Problem::new(Code::TooLarge, format!("the app exceeds {MAX_APP_BYTES} bytes")));
        }

        jobs.submit(&job, id, &app, replaces).await?;
        Ok(StatusCode::NO_CONTENT)
    };

    let answer = answer.await;
    // Many clients read the response only after they have sent the whole request.
    while let Some(Ok(_)) = body.next().await {}
    answer
}

/// List the reachable hosts, and whether they run submitted apps.
#[utoipa::path(get, path = "/v1/runs/hosts", responses((status = 200, body = [Standing])))]
async fn standings(Ready(jobs): Ready) -> Json<Vec<Standing>> {
    Json(jobs.standings().await)
}

/// Get the run config and the fingerprints of the files with which a Flower job was started, or null.
#[utoipa::path(get, path = "/v1/jobs/{job}/inputs", params(OfJob), responses((status = 200, content(("application/json")))))]
async fn inputs(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Result<impl IntoResponse, Problem> {
    Ok(([(header::CONTENT_TYPE, JSON)], jobs.inputs(&job).await?.unwrap_or_else(|| "null".into())))
}

/// Let a Flower job that is not running resume with another run config or other files, and despite the
/// unfaithful replay for which it has stopped.
#[utoipa::path(delete, path = "/v1/jobs/{job}/inputs", params(OfJob), responses((status = 204)))]
async fn accept_changes(Ready(jobs): Ready, Path(OfJob { job }): Path<OfJob>) -> Result<StatusCode, Problem> {
    jobs.accept_changes(&job).await?;
    Ok(StatusCode::NO_CONTENT)
}
