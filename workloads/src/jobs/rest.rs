//! The HTTP interface: routes, limits, and a reason with every refusal. `openapi.json` describes it, and the tests compare the two.
//!
//! It is for processes of the same host. A page in a browser there may not use it: requests that name another host than this one are
//! refused (DNS rebinding), and those that change something have a method or content type for which a browser asks first.
//!
//! This module knows no socket: the caller serves [`router`].

use std::convert::Infallible;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::{StreamExt, stream};
use replication::{Epoch, NodeId, PinnedBlob};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{JobError, JobName, Jobs, Stored, archive};

/// Rounds are numbers that every JSON reader keeps.
const MAX_ROUND: u64 = 1 << 53;
/// How often whoever follows the leader hears of it, even if nothing changes.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);
/// How long the body of a request may make no progress.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const OPENAPI: &str = include_str!("openapi.json");
const JSON: &str = "application/json";
const TAR: &str = "application/x-tar";

pub fn router(jobs: Arc<Jobs>) -> Router {
    Router::new()
        .route("/v1/leader", get(leader))
        .route("/v1/leader/claim", post(claim))
        .route("/v1/leader/step-down", post(step_down))
        .route("/v1/progress", get(progress))
        .route("/v1/jobs", get(list))
        .route("/v1/jobs/{job}", axum::routing::delete(forget))
        .route("/v1/jobs/{job}/checkpoints", get(history))
        .route("/v1/jobs/{job}/checkpoints/{round}", get(download).put(store))
        .route("/v1/jobs/{job}/checkpoints/{round}/files", get(files))
        .route("/v1/jobs/{job}/checkpoints/{round}/files/{*path}", get(download))
        .route("/v1/openapi.json", get(|| async { ([(header::CONTENT_TYPE, JSON)], OPENAPI) }))
        .fallback(|| async {
            refuse(StatusCode::NOT_FOUND, "not_found", "there is nothing here; see /v1/openapi.json")
        })
        .method_not_allowed_fallback(|| async {
            let reason = "not with this method; see /v1/openapi.json";
            refuse(StatusCode::METHOD_NOT_ALLOWED, "not_found", reason)
        })
        .layer(map_request(limit_body_silence))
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
        JobError::Invalid { .. } => (StatusCode::BAD_REQUEST, "bad_request"),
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

fn checkpoint_in_words(stored: &Stored) -> Value {
    let Stored { job, round, epoch, digest, bytes, is_folder, holders, .. } = stored;
    json!({
        "job": job,
        "round": round,
        "epoch": epoch.to_string(),
        "digest": digest.to_hex(),
        "bytes": bytes,
        "folder": is_folder,
        "holders": holders,
    })
}

fn listing(jobs: &Jobs, listed: Result<Vec<Stored>, JobError>) -> Response {
    match listed {
        Ok(all) => answer(StatusCode::OK, &all.iter().map(checkpoint_in_words).collect()),
        Err(error) => refused(jobs, &error),
    }
}

fn has_content_type(headers: &HeaderMap, wanted: &str) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case(wanted))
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
    if !has_content_type(headers, JSON) {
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
    listing(&jobs, jobs.list().await)
}

async fn history(State(jobs): State<Arc<Jobs>>, job: Result<Path<JobName>, PathRejection>) -> Response {
    match job {
        Ok(Path(job)) => listing(&jobs, jobs.history(&job).await),
        Err(rejection) => bad(rejection.body_text()),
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

/// A checkpoint, or one file of it.
#[derive(Deserialize)]
struct Selection {
    job: JobName,
    /// A number, or `latest`.
    round: String,
    path: Option<String>,
}

/// The selected checkpoint, or the response that refuses the request.
async fn open(
    jobs: &Jobs,
    selection: &Result<Path<Selection>, PathRejection>,
) -> Result<(Stored, PinnedBlob), Box<Response>> {
    let Path(Selection { job, round, .. }) =
        selection.as_ref().map_err(|rejection| bad(rejection.body_text()))?;
    let number = (round != "latest").then(|| round.parse()).transpose();
    let number = number.map_err(|_| bad(format_args!("round {round}: use a number, or latest")))?;
    let found = jobs.open(job, number).await.map_err(|error| refused(jobs, &error))?;
    let missing = || match number {
        Some(round) => format!("job {job} has no retained checkpoint of round {round}"),
        None => format!("job {job} has no checkpoint yet"),
    };
    found.ok_or_else(|| refuse(StatusCode::NOT_FOUND, "no_checkpoint", missing()).into())
}

async fn files(State(jobs): State<Arc<Jobs>>, selection: Result<Path<Selection>, PathRejection>) -> Response {
    match open(&jobs, &selection).await {
        Ok((_, blob)) => match blob.files() {
            Some(files) => answer(StatusCode::OK, &json!(files)),
            None => refuse(StatusCode::NOT_FOUND, "not_found", "the checkpoint is a file, not a folder"),
        },
        Err(refusal) => *refusal,
    }
}

async fn download(
    State(jobs): State<Arc<Jobs>>,
    selection: Result<Path<Selection>, PathRejection>,
    request: HeaderMap,
) -> Response {
    let (Stored { round, epoch, digest, .. }, blob) = match open(&jobs, &selection).await {
        Ok(found) => found,
        Err(refusal) => return *refusal,
    };
    let content = match selection.ok().and_then(|selection| selection.0.path) {
        Some(path) => match blob.range_of(&path) {
            Some(file) => file_content(&blob, file, &request),
            None => {
                return refuse(
                    StatusCode::NOT_FOUND,
                    "not_found",
                    format_args!("the checkpoint has no file {path:?}"),
                );
            }
        },
        None if blob.files().is_some() => {
            let (length, tar) = archive::write(&blob);
            (
                [("content-type", TAR.to_owned()), ("content-length", length.to_string())],
                Body::from_stream(tar),
            )
                .into_response()
        }
        None => file_content(&blob, 0..blob.size(), &request),
    };
    let headers = [
        ("cache-control", "no-store".to_owned()),
        ("checkpoint-round", round.to_string()),
        ("checkpoint-epoch", epoch.to_string()),
        ("checkpoint-digest", digest.to_hex()),
    ];
    (headers, content).into_response()
}

/// Streams the bytes `file` of `blob`, or the part of them that `request` asks for.
fn file_content(blob: &PinnedBlob, file: Range<u64>, request: &HeaderMap) -> Response {
    let size = file.end - file.start;
    // No validator is ever sent, so none can match.
    let asked = request.get(header::RANGE).filter(|_| !request.contains_key(header::IF_RANGE));
    let asked = asked.and_then(|range| parse_range(range.to_str().ok()?, size));
    let part = asked.clone().unwrap_or(0..size);
    let headers = [
        ("content-type", "application/octet-stream".to_owned()),
        ("content-length", part.end.saturating_sub(part.start).to_string()),
        ("accept-ranges", "bytes".to_owned()),
    ];
    let content = |part: &Range<u64>| {
        (headers, Body::from_stream(blob.read(file.start + part.start..file.start + part.end)))
    };
    match asked {
        None => content(&part).into_response(),
        Some(part) if part.is_empty() => {
            let refusal = refuse(
                StatusCode::RANGE_NOT_SATISFIABLE,
                "bad_request",
                format_args!("the file has {size} bytes"),
            );
            ([(header::CONTENT_RANGE, format!("bytes */{size}"))], refusal).into_response()
        }
        Some(part) => {
            let range = [(header::CONTENT_RANGE, format!("bytes {}-{}/{size}", part.start, part.end - 1))];
            (StatusCode::PARTIAL_CONTENT, range, content(&part)).into_response()
        }
    }
}

/// The part of `size` bytes that a `Range` header asks for. Anything but one valid range is ignored (RFC 9110, 14.2).
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", last) => Some(size.saturating_sub(last.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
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
    headers: HeaderMap,
    body: Body,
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
    let mut body = body.into_data_stream();
    let stored = async {
        jobs.check_epoch(epoch)?;
        let blob = if has_content_type(&headers, TAR) {
            archive::read(&mut body, jobs.store().blobs().upload_folder()).await?
        } else {
            let mut upload = jobs.store().blobs().upload_file();
            while let Some(bytes) = body.next().await {
                upload.write(&bytes.map_err(archive::incomplete)?).await?;
            }
            upload.finish().await?
        };
        jobs.commit(&job, round, epoch, blob).await
    };
    match stored.await {
        Ok(stored) => answer(StatusCode::OK, &checkpoint_in_words(&stored)),
        Err(error) => {
            // Many clients read the response only after they have sent everything.
            while !matches!(error, JobError::TooLarge { .. }) && matches!(body.next().await, Some(Ok(_))) {}
            refused(&jobs, &error)
        }
    }
}

#[cfg(test)]
#[path = "rest_tests.rs"]
mod tests;
