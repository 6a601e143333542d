//! The routes that show and transfer leadership.

use axum::Extension;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use replication::NodeId;
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Answer;
use super::stream::{HEARTBEAT_INTERVAL, Streams, json_lines};
use crate::http::extract::{Empty, Json, LeaderInfo, Problem, Query, Ready};
use crate::jobs::Readiness;

pub(super) fn routes() -> OpenApiRouter<Readiness> {
    OpenApiRouter::default()
        .routes(routes!(leader))
        .routes(routes!(claim_leadership))
        .routes(routes!(step_down))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Follow {
    /// Keep the response open, and send a line whenever the leader changes and at least every 5 s.
    #[serde(default)]
    follow: bool,
}

/// Get the cluster's current leader.
#[utoipa::path(get, path = "/v1/leader", params(Follow), responses((status = 200, body = LeaderInfo)))]
async fn leader(
    Ready(jobs): Ready,
    Extension(streams): Extension<Streams>,
    Query(Follow { follow }): Query<Follow>,
) -> Result<Response, Problem> {
    if !follow {
        return Ok(Json(LeaderInfo::new(&jobs, jobs.leader())).into_response());
    }
    let mut epochs = jobs.store().aggregator();
    let connected = jobs.connected();
    epochs.mark_changed();
    Ok(json_lines(
        streams.reserve()?,
        stream::unfold((jobs, epochs, connected), |(jobs, mut epochs, mut connected)| async {
            let changed = async {
                tokio::select! {
                    changed = epochs.changed() => changed,
                    Ok(()) = connected.changed() => Ok(()),
                }
            };
            // The stream ends when the store is closed.
            timeout(HEARTBEAT_INTERVAL, changed).await.unwrap_or(Ok(())).ok()?;
            Some((LeaderInfo::new(&jobs, jobs.leader()), (jobs, epochs, connected)))
        }),
    ))
}

/// Make this node the leader.
#[utoipa::path(post, path = "/v1/leader/claim", request_body = Empty, responses((status = 200, body = LeaderInfo)))]
async fn claim_leadership(Ready(jobs): Ready, _: Json<Empty>) -> Answer<LeaderInfo> {
    Ok(Json(LeaderInfo::new(&jobs, Some(jobs.lead().await?))))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StepDown {
    /// The node that should become the leader. By default the store chooses one.
    to: Option<u64>,
}

/// Transfer leadership to another node. Send this request to the current leader.
#[utoipa::path(post, path = "/v1/leader/step-down", request_body = StepDown, responses((status = 200, body = LeaderInfo)))]
async fn step_down(Ready(jobs): Ready, Json(StepDown { to }): Json<StepDown>) -> Answer<LeaderInfo> {
    let epoch = jobs.step_down(to.map(NodeId)).await.map_err(|error| Problem::of(&jobs, error))?;
    Ok(Json(LeaderInfo::new(&jobs, Some(epoch))))
}
