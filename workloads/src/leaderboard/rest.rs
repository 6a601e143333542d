//! The HTTP API: routes, request limits and error responses. `openapi.json` documents it, and the tests check
//! that the two agree.
//!
//! This module opens no socket; the caller serves [`router`].

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::{Value, json};

use super::board::Invalid;
use super::service::{Counted, VoteError, VoteService};

/// Maximum size of a request body in bytes.
pub const MAX_BODY_BYTES: usize = 4096;
/// Maximum number of ranking entries that one request may ask for.
pub const MAX_TOP: i64 = 1000;
/// Number of ranking entries returned if the request does not set `n`.
const DEFAULT_TOP: i64 = 10;
/// The header with a vote's idempotency key.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Value of the `Retry-After` header of a 503 response, in seconds.
const RETRY_AFTER_S: u16 = 1;

const OPENAPI: &str = include_str!("openapi.json");
const PAGE: &str = include_str!("page.html");

/// Returns the routes of the HTTP API and the web page, backed by `service`.
pub fn router(service: Arc<VoteService>) -> Router {
    Router::new()
        .route("/add_vote", post(add_vote))
        .route("/top_n_scores", get(top_n_scores))
        .route("/player_rankings", get(player_rankings))
        .route("/healthz", get(healthz))
        .route("/openapi.json", get(|| async { ([(header::CONTENT_TYPE, "application/json")], OPENAPI) }))
        .route("/", get(page))
        .fallback(|| async { refuse(StatusCode::NOT_FOUND, "not found; see /openapi.json") })
        .method_not_allowed_fallback(|| async {
            refuse(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; see /openapi.json")
        })
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(service)
}

/// Serves the web page. Its content security policy allows only inline code and requests to this service.
async fn page() -> Response {
    let policy =
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'";
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, PAGE).into_response()
}

fn answer(status: StatusCode, value: &Value) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    (status, headers, value.to_string()).into_response()
}

fn refuse(status: StatusCode, reason: impl std::fmt::Display) -> Response {
    answer(status, &json!({ "reason": reason.to_string() }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Vote {
    player: String,
}

async fn add_vote(
    State(service): State<Arc<VoteService>>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let body = match body {
        Ok(body) => body,
        Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => {
            let reason = format!("the body has more than {MAX_BODY_BYTES} bytes");
            return refuse(StatusCode::PAYLOAD_TOO_LARGE, reason);
        }
        Err(rejection) => return refuse(StatusCode::BAD_REQUEST, rejection.body_text()),
    };

    let Vote { player } = match serde_json::from_slice(&body) {
        Ok(vote) => vote,
        Err(error) => {
            return refuse(StatusCode::BAD_REQUEST, format_args!("the body is not a vote: {error}"));
        }
    };

    let key = match headers.get(IDEMPOTENCY_KEY).map(HeaderValue::to_str).transpose() {
        Ok(key) => key.map(str::to_owned),
        Err(_) => return refuse(StatusCode::BAD_REQUEST, Invalid::Key),
    };

    match service.vote(&player, key).await {
        Ok(Counted { votes, key }) => {
            answer(StatusCode::OK, &json!({ "player": player, "votes": votes, "idempotency_key": key }))
        }
        Err(error) => not_counted(&error),
    }
}

fn not_counted(error: &VoteError) -> Response {
    let mut body = json!({ "reason": error.to_string() });
    let status = match error {
        VoteError::Invalid(_) => StatusCode::BAD_REQUEST,
        VoteError::KeyReused | VoteError::Uncountable(_) | VoteError::BoardFull => {
            StatusCode::UNPROCESSABLE_ENTITY
        }
        VoteError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        VoteError::NoLeader { key, .. } => {
            body["idempotency_key"] = key.as_str().into();
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    let mut response = answer(status, &body);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_S.into());
    }
    response
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Top {
    n: Option<i64>,
}

async fn top_n_scores(
    State(service): State<Arc<VoteService>>,
    query: Result<Query<Top>, QueryRejection>,
) -> Response {
    let n = match query {
        Ok(Query(Top { n })) => n.unwrap_or(DEFAULT_TOP),
        Err(rejection) => return refuse(StatusCode::BAD_REQUEST, rejection.body_text()),
    };
    if !(1..=MAX_TOP).contains(&n) {
        return refuse(StatusCode::BAD_REQUEST, format_args!("n must be from 1 to {MAX_TOP}, not {n}"));
    }
    let mut ranking = service.ranking();
    ranking.truncate(usize::try_from(n).unwrap_or(usize::MAX));
    answer(StatusCode::OK, &json!({ "standings": ranking }))
}

async fn player_rankings(State(service): State<Arc<VoteService>>) -> Response {
    answer(StatusCode::OK, &json!({ "standings": service.ranking() }))
}

async fn healthz(State(service): State<Arc<VoteService>>) -> Response {
    let status = service.status();
    let role = if status.leads { "leader" } else { "follower" };
    let leader = status.epoch.map(|epoch| epoch.node);
    let health = json!({ "node": status.node, "role": role, "leader": leader, "applied": status.index });
    answer(StatusCode::OK, &health)
}

#[cfg(test)]
mod tests;
