//! Responses that stay open, and send JSON lines.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use http_server::MAX_CONNECTIONS;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Error;

/// How often a streaming response repeats its last line, so that the client can distinguish an idle daemon
/// from a hung daemon.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of streaming responses. The other connections remain for checkpoints and status requests.
const MAX_STREAMS: usize = MAX_CONNECTIONS / 2;

/// Limits the responses that stay open indefinitely, so that they cannot take all of the server's
/// connections.
#[derive(Clone)]
pub(super) struct Streams(Arc<Semaphore>);

impl Default for Streams {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_STREAMS)))
    }
}

impl Streams {
    pub(super) fn reserve(self) -> Result<OwnedSemaphorePermit, Error> {
        self.0.try_acquire_owned().map_err(|_| {
            Error::Refused(format!(
                "this host already serves its limit of {MAX_STREAMS} clients that hold a lease, wait for one or \
                 follow the leader; stop some of them, or run this job on another host"
            ))
        })
    }
}

/// Streams `lines`, and holds `place` until the response ends.
pub(super) fn json_lines<T: Serialize>(
    place: OwnedSemaphorePermit,
    lines: impl Stream<Item = T> + Send + 'static,
) -> Response {
    let line = move |value: T| {
        let _held = &place;
        Ok::<_, !>(serde_json::to_string(&value).unwrap_or_default() + "\n")
    };
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines.map(line))).into_response()
}
