//! The HTTP interface: routes, limits, and a reason with every refusal. `openapi.json` describes it, and the tests compare the two.
//!
//! It is for processes of the same host. A page in a browser there may not use it: requests that name another host than this one are
//! refused (DNS rebinding), and those that change something have a method or content type for which a browser asks first.
//!
//! This module knows no socket: the caller serves [`router`].

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use futures_util::{StreamExt, stream};
use replication::MAX_PARAMETER_BYTES;
use replication::{Epoch, NodeId};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{JobError, JobName, Jobs, Stored};

/// Rounds are numbers that every JSON reader keeps.
const MAX_ROUND: u64 = 1 << 53;
/// How often whoever follows the leader hears of it, even if nothing changes.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);
/// How long the body of a request may make no progress.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const OPENAPI: &str = include_str!("openapi.json");
const JSON: &str = "application/json";

pub fn router(jobs: Arc<Jobs>) -> Router {
    Router::new()
        .route("/v1/leader", get(leader))
        .route("/v1/leader/claim", post(claim))
        .route("/v1/leader/step-down", post(step_down))
        .route("/v1/progress", get(progress))
        .route("/v1/jobs", get(list))
        .route("/v1/jobs/{job}", axum::routing::delete(forget))
        .route("/v1/jobs/{job}/checkpoints/latest", get(latest))
        .route("/v1/jobs/{job}/checkpoints/{round}", put(store))
        .route("/v1/openapi.json", get(|| async { ([(header::CONTENT_TYPE, JSON)], OPENAPI) }))
        .fallback(|| async {
            refuse(StatusCode::NOT_FOUND, "not_found", "there is nothing here; see /v1/openapi.json")
        })
        .method_not_allowed_fallback(|| async {
            let reason = "not with this method; see /v1/openapi.json";
            refuse(StatusCode::METHOD_NOT_ALLOWED, "not_found", reason)
        })
        .layer(map_request(limit_body_silence))
        .layer(DefaultBodyLimit::max(MAX_PARAMETER_BYTES as usize))
        .layer(from_fn(from_this_host))
        .with_state(jobs)
}

/// The interface of a node whose store is not open yet: every request gets status 503 and the current `reason`.
pub fn unavailable(reason: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    let respond = move || std::future::ready(refuse(StatusCode::SERVICE_UNAVAILABLE, "not_ready", reason()));
    Router::new().fallback(respond).layer(from_fn(from_this_host))
}

/// Whether `host`, as a request names it, is this host.
fn is_this_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Fails a body that stops arriving, so that its client does not hold a connection for ever.
async fn limit_body_silence(request: Request) -> Request {
    let next = |mut chunks: BodyDataStream| async {
        let chunk = timeout(BODY_TIMEOUT, chunks.next())
            .await
            .unwrap_or_else(|late| Some(Err(axum::Error::new(late))));
        chunk.map(|chunk| (chunk, chunks))
    };
    request.map(|body| Body::from_stream(stream::unfold(body.into_data_stream(), next).fuse()))
}

async fn from_this_host(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    if host.is_some_and(is_this_host) {
        return next.run(request).await;
    }
    refuse(StatusCode::FORBIDDEN, "forbidden", "only for processes of this host; use http://127.0.0.1")
}

fn answer(status: StatusCode, value: &Value) -> Response {
    let headers = [(header::CONTENT_TYPE, JSON), (header::CACHE_CONTROL, "no-store")];
    (status, headers, value.to_string()).into_response()
}

fn refuse(status: StatusCode, code: &str, reason: impl ToString) -> Response {
    answer(status, &json!({ "error": code, "reason": reason.to_string() }))
}

fn bad(reason: impl ToString) -> Response {
    refuse(StatusCode::BAD_REQUEST, "bad_request", reason)
}

fn leader_in_words(jobs: &Jobs, epoch: Option<Epoch>) -> Value {
    json!({
        "epoch": epoch.map(|epoch| epoch.to_string()),
        "node": epoch.map(|epoch| epoch.node.0),
        "here": jobs.leads_in(epoch),
    })
}

fn current_leader(jobs: &Jobs) -> Value {
    leader_in_words(jobs, jobs.leader())
}

fn refused(jobs: &Jobs, error: &JobError) -> Response {
    let (status, code) = match error {
        JobError::NotLeader { .. } => (StatusCode::CONFLICT, "not_leader"),
        JobError::OldRound { .. } => (StatusCode::CONFLICT, "old_round"),
        JobError::TooManyJobs => (StatusCode::CONFLICT, "too_many_jobs"),
        JobError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
        JobError::DiskFull { .. } => (StatusCode::INSUFFICIENT_STORAGE, "disk_full"),
        JobError::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
    };
    let mut body = json!({ "error": code, "reason": error.to_string() });
    match error {
        JobError::NotLeader { current } => body["leader"] = leader_in_words(jobs, *current),
        JobError::OldRound { newest } => body["newest"] = (*newest).into(),
        _ => {}
    }
    answer(status, &body)
}

fn checkpoint_in_words(job: &JobName, stored: &Stored) -> Value {
    let Stored { round, epoch, digest, bytes, holders } = stored;
    let (epoch, digest) = (epoch.to_string(), digest.to_hex());
    json!({ "job": job, "round": round, "epoch": epoch, "digest": digest, "bytes": bytes, "holders": holders })
}

/// An epoch as it is written: `2@3`.
fn parse_epoch(text: &str) -> Option<Epoch> {
    let (counter, node) = text.split_once('@')?;
    Some(Epoch { counter: counter.parse().ok()?, node: NodeId(node.parse().ok()?) })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Follow {
    #[serde(default)]
    follow: bool,
}

async fn leader(State(jobs): State<Arc<Jobs>>, query: Result<Query<Follow>, QueryRejection>) -> Response {
    match query {
        Err(rejection) => bad(rejection.body_text()),
        Ok(Query(Follow { follow: false })) => answer(StatusCode::OK, &current_leader(&jobs)),
        Ok(Query(Follow { follow: true })) => {
            let (mut aggregator, connected) = (jobs.store().aggregator(), jobs.connected.clone());
            aggregator.mark_changed();
            let followed = (jobs, aggregator, connected);
            let lines = stream::unfold(followed, |(jobs, mut aggregator, mut connected)| async {
                let changed = async {
                    tokio::select! {
                        changed = aggregator.changed() => changed,
                        Ok(()) = connected.changed() => Ok(()),
                    }
                };
                // Ends with the store.
                if let Ok(Err(_)) = timeout(SIGN_OF_LIFE, changed).await {
                    return None;
                }
                let line = format!("{}\n", current_leader(&jobs));
                Some((Ok::<_, Infallible>(line), (jobs, aggregator, connected)))
            });
            let headers =
                [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
            (headers, Body::from_stream(lines)).into_response()
        }
    }
}

/// Reads a body that a page in a browser cannot send without asking.
fn instruction<T: for<'de> Deserialize<'de>>(headers: &HeaderMap, body: &[u8]) -> Result<T, String> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if kind.split(';').next() != Some(JSON) {
        return Err("the body has to be JSON: send content-type: application/json, and for example {}".into());
    }
    serde_json::from_slice(body).map_err(|error| format!("the body is not understood: {error}"))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Claim {}

async fn claim(State(jobs): State<Arc<Jobs>>, headers: HeaderMap, body: Bytes) -> Response {
    if let Err(reason) = instruction::<Claim>(&headers, &body) {
        return bad(reason);
    }
    match jobs.lead().await {
        Ok(epoch) => answer(StatusCode::OK, &leader_in_words(&jobs, Some(epoch))),
        Err(error) => refused(&jobs, &error),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StepDown {
    #[serde(default)]
    to: Option<NodeId>,
}

async fn step_down(State(jobs): State<Arc<Jobs>>, headers: HeaderMap, body: Bytes) -> Response {
    let to = match instruction::<StepDown>(&headers, &body) {
        Ok(StepDown { to }) => to,
        Err(reason) => return bad(reason),
    };
    match jobs.step_down(to).await {
        Ok(epoch) => answer(StatusCode::OK, &leader_in_words(&jobs, Some(epoch))),
        Err(error) => refused(&jobs, &error),
    }
}

async fn progress(State(jobs): State<Arc<Jobs>>) -> Response {
    answer(StatusCode::OK, &json!({ "progress": jobs.store().progress() }))
}

async fn list(State(jobs): State<Arc<Jobs>>) -> Response {
    match jobs.list().await {
        Ok(all) => {
            let all: Vec<Value> = all.iter().map(|(job, stored)| checkpoint_in_words(job, stored)).collect();
            answer(StatusCode::OK, &all.into())
        }
        Err(error) => refused(&jobs, &error),
    }
}

async fn forget(State(jobs): State<Arc<Jobs>>, job: Result<Path<JobName>, PathRejection>) -> Response {
    let job = match job {
        Ok(Path(job)) => job,
        Err(rejection) => return bad(rejection.body_text()),
    };
    match jobs.forget(&job).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => refused(&jobs, &error),
    }
}

async fn latest(State(jobs): State<Arc<Jobs>>, job: Result<Path<JobName>, PathRejection>) -> Response {
    let job = match job {
        Ok(Path(job)) => job,
        Err(rejection) => return bad(rejection.body_text()),
    };
    match jobs.latest(&job).await {
        Ok(Some((Stored { round, epoch, digest, .. }, bytes))) => {
            let headers = [
                ("content-type", "application/octet-stream".to_owned()),
                ("cache-control", "no-store".to_owned()),
                ("checkpoint-round", round.to_string()),
                ("checkpoint-epoch", epoch.to_string()),
                ("checkpoint-digest", digest.to_hex()),
            ];
            (headers, bytes).into_response()
        }
        Ok(None) => {
            let reason = format!("job {job} has no checkpoint yet");
            refuse(StatusCode::NOT_FOUND, "no_checkpoint", reason)
        }
        Err(error) => refused(&jobs, &error),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InEpoch {
    epoch: String,
}

async fn store(
    State(jobs): State<Arc<Jobs>>,
    path: Result<Path<(JobName, u64)>, PathRejection>,
    query: Result<Query<InEpoch>, QueryRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let (job, round) = match path {
        Ok(Path((job, round))) if (1..=MAX_ROUND).contains(&round) => (job, round),
        Ok(Path((_, round))) => {
            return bad(format_args!("round {round}: rounds count from 1 to {MAX_ROUND}"));
        }
        Err(rejection) => return bad(rejection.body_text()),
    };
    let Some(epoch) = query.as_ref().ok().and_then(|query| parse_epoch(&query.epoch)) else {
        return bad("the epoch is missing, in which the job leads: add ?epoch= with what /v1/leader says");
    };
    let bytes = match body {
        Ok(bytes) => bytes,
        Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => {
            return refused(&jobs, &JobError::TooLarge { limit: MAX_PARAMETER_BYTES });
        }
        Err(rejection) => return bad(rejection.body_text()),
    };
    match jobs.put(&job, round, epoch, bytes).await {
        Ok(stored) => answer(StatusCode::OK, &checkpoint_in_words(&job, &stored)),
        Err(error) => refused(&jobs, &error),
    }
}

#[cfg(test)]
#[path = "rest_tests.rs"]
mod tests;
