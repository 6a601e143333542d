//! The API's JSON error response, and axum extractors that report invalid requests in that format.

use std::sync::Arc;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use common::user::{User, is_own_or_root};
use replication::Epoch;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{JSON, Readiness};
use crate::Error;
use crate::jobs::Jobs;

/// A machine-readable error code. A request that failed with `unavailable` may still have taken effect, and
/// is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Code {
    BadRequest,
    Forbidden,
    NotFound,
    NoCheckpoint,
    CheckpointLost,
    NotLeader,
    LeaseLost,
    Leased,
    OldRound,
    Refused,
    TooLarge,
    NotReady,
    Unavailable,
    DiskFull,
}

/// The cluster's current leader. `epoch` and `node` are null while there is no leader.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct LeaderInfo {
    /// The leader's epoch (its term under Raft), as `counter@node`. For example, `2@3` is epoch 2, led by
    /// node 3.
    epoch: Option<String>,
    node: Option<u64>,
    /// Whether the node that answers this request is the leader.
    here: bool,
}

impl LeaderInfo {
    pub(super) fn new(jobs: &Jobs, epoch: Option<Epoch>) -> Self {
        Self {
            epoch: epoch.map(|epoch| epoch.to_string()),
            node: epoch.map(|epoch| epoch.node.0),
            here: jobs.leads_in(epoch),
        }
    }
}

/// Why a request failed.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Problem {
    pub(crate) error: Code,
    /// What is wrong, and what to do about it.
    pub(crate) reason: String,
    /// The current leader. Present only if the error is `not_leader`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leader: Option<LeaderInfo>,
    /// The job's newest round. Present only if the error is `old_round`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    newest: Option<u64>,
}

impl Problem {
    pub(crate) fn new(error: Code, reason: impl ToString) -> Self {
        Self { error, reason: reason.to_string(), leader: None, newest: None }
    }

    pub(super) fn bad(reason: impl ToString) -> Self {
        Self::new(Code::BadRequest, reason)
    }

    /// Converts `error` as `From` does, and adds the current leader if the error is `NotLeader`.
    pub(super) fn of(jobs: &Jobs, error: Error) -> Self {
        match error {
            Error::NotLeader { current } => {
                Self { leader: Some(LeaderInfo::new(jobs, current)), ..error.into() }
            }
            _ => error.into(),
        }
    }

    pub(super) fn with_status(self, status: StatusCode) -> Response {
        // The extension is for the log of administrative changes.
        (status, Extension(self.clone()), Json(self)).into_response()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::OldRound { newest } => {
                return Self { newest: Some(newest), ..Self::new(Code::OldRound, error) };
            }
            Error::NotLeader { .. } => Code::NotLeader,
            Error::LeaseLost => Code::LeaseLost,
            Error::Leased { .. } => Code::Leased,
            Error::NoCheckpoint(_) => Code::NoCheckpoint,
            Error::Lost(_) => Code::CheckpointLost,
            Error::Invalid(_) => Code::BadRequest,
            Error::Refused(_) => Code::Refused,
            Error::TooLarge { .. } => Code::TooLarge,
            Error::DiskFull(_) => Code::DiskFull,
            Error::NotReady(_) => Code::NotReady,
            Error::Unavailable(_) => Code::Unavailable,
        };
        Self::new(code, error)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = match self.error {
            Code::BadRequest => StatusCode::BAD_REQUEST,
            Code::Forbidden => StatusCode::FORBIDDEN,
            Code::NotFound | Code::NoCheckpoint => StatusCode::NOT_FOUND,
            Code::NotLeader | Code::LeaseLost | Code::Leased | Code::OldRound | Code::Refused => {
                StatusCode::CONFLICT
            }
            Code::CheckpointLost => StatusCode::GONE,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::NotReady | Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        };
        self.with_status(status)
    }
}

pub(super) fn has_content_type(headers: &HeaderMap, wanted: &str) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case(wanted))
}

/// An extractor that provides the node's `Jobs`. It rejects the request if the store is not open yet.
pub(super) struct Ready(pub(super) Arc<Jobs>);

impl FromRequestParts<Readiness> for Ready {
    type Rejection = Problem;

    async fn from_request_parts(_: &mut Parts, readiness: &Readiness) -> Result<Self, Problem> {
        Ok(Self(readiness.get()?))
    }
}

/// An extractor that admits only the daemon's user and root, for requests that can lead to code being run.
pub(super) struct OwnerOnly;

impl<S: Send + Sync> FromRequestParts<S> for OwnerOnly {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        match parts.extensions.get::<User>() {
            Some(user) if is_own_or_root(user.uid) => Ok(Self),
            _ => Err(Problem::new(Code::Forbidden, "only the daemon's user and root may do this")),
        }
    }
}

pub(super) struct Path<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path = axum::extract::Path::from_request_parts(parts, state).await;
        path.map(|path| Self(path.0)).map_err(|rejection| Problem::bad(rejection.body_text()))
    }
}

pub(super) struct Query<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let query = axum::extract::Query::try_from_uri(&parts.uri);
        query.map(|query| Self(query.0)).map_err(|rejection| Problem::bad(rejection.body_text()))
    }
}

/// A JSON request or response body. Requests must have the JSON content type. This keeps websites from
/// sending them, because a browser then needs a CORS preflight, which the daemon does not approve.
pub(super) struct Json<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        if !has_content_type(request.headers(), JSON) {
            return Err(Problem::bad(
                "the body has to be JSON: send content-type: application/json, and for example {}",
            ));
        }
        let body = Bytes::from_request(request, state)
            .await
            .map_err(|rejection| Problem::bad(rejection.body_text()))?;
        serde_json::from_slice(&body)
            .map(Self)
            .map_err(|error| Problem::bad(format_args!("cannot parse the body: {error}")))
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let Ok(body) = serde_json::to_vec(&self.0) else { unreachable!("plain data encodes") };
        ([(header::CONTENT_TYPE, JSON)], body).into_response()
    }
}

/// An empty JSON object, `{}`, as the body of a request that has no parameters.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Empty {}
