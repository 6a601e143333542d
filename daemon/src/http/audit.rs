//! Logs who has asked for each administrative change, and its outcome.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use common::user::User;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;

use super::JSON;
use super::extract::{Code, Problem, has_content_type};
use crate::cluster::Log;
use crate::error::error_line;

const MAX_BODY_BYTES: usize = 300;

/// A change that is logged on drop, so that a client cannot avoid the log by disconnecting.
struct Change {
    log: Log,
    user: User,
    /// The method and the path.
    request: String,
    /// The start of the JSON body, without white space.
    body: Arc<Mutex<Vec<u8>>>,
    /// `None` if there is nothing to log.
    outcome: Option<String>,
}

impl Drop for Change {
    fn drop(&mut self) {
        let Some(outcome) = &self.outcome else { return };
        let request = format!("{} {}", self.request, String::from_utf8_lossy(&self.body.lock()));
        (self.log)(format!("user {}: {}: {}", self.user, error_line(&request), error_line(outcome)));
    }
}

pub(super) async fn log_changes(
    State(log): State<Log>,
    Extension(user): Extension<User>,
    mut request: Request,
    next: Next,
) -> Response {
    if !is_administrative(&request) {
        return next.run(request).await;
    }

    let mut change = Change {
        log,
        user,
        request: format!("{} {}", request.method(), request.uri().path()),
        body: Arc::default(),
        outcome: Some("interrupted, and may have taken effect".into()),
    };
    if has_content_type(request.headers(), JSON) {
        request = request.map(|body| copy_start(body, change.body.clone()));
    }

    let is_leased = request.uri().query().is_some_and(|query| query.starts_with("lease="));
    let response = next.run(request).await;
    // A trainer that has completed repeats its request for as long as an outage lasts.
    let is_repeated = change.request.ends_with("/finish")
        && is_leased
        && response.status() == StatusCode::SERVICE_UNAVAILABLE;
    change.outcome = outcome(&response).filter(|_| !is_repeated);
    response
}

/// Returns whether `request` can change something, and is not one of those that trainers send all the time.
fn is_administrative(request: &Request) -> bool {
    let segments: Vec<&str> = request.uri().path().split('/').collect();
    match segments[..] {
        ["", "v1", "jobs", _, "checkpoints", _]
        | ["", "v1", "jobs", _, "lease" | "progress" | "flush" | "release"] => false,
        _ => !request.method().is_safe(),
    }
}

fn copy_start(body: Body, start: Arc<Mutex<Vec<u8>>>) -> Body {
    Body::from_stream(body.into_data_stream().inspect_ok(move |piece| {
        let mut start = start.lock();
        let left_bytes = MAX_BODY_BYTES - start.len();
        start.extend(piece.iter().filter(|byte| !byte.is_ascii_whitespace()).take(left_bytes));
    }))
}

fn outcome(response: &Response) -> Option<String> {
    Some(match response.extensions().get::<Problem>() {
        // Nothing was attempted, and clients repeat such a request several times a second.
        Some(Problem { error: Code::NotReady, .. }) => return None,
        Some(Problem { error: Code::Unavailable, reason, .. }) => format!("may have taken effect ({reason})"),
        Some(problem) => format!("refused ({problem})"),
        None if response.status().is_success() => "done".into(),
        None => format!("refused ({})", response.status()),
    })
}
