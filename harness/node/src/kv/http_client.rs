//! A one-shot HTTP client that opens a new connection for each request.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum size of a response body.
const MAX_ANSWER_BYTES: usize = 16 * 1024 * 1024;

/// An HTTP response with its complete body.
#[derive(Debug, Clone)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// Builds a GET request for `path`.
///
/// # Errors
/// If the path is invalid.
pub(super) fn get(to: SocketAddr, path: &str) -> anyhow::Result<Request<Full<Bytes>>> {
    Ok(Request::get(path).header(http::header::HOST, to.to_string()).body(Full::default())?)
}

/// Sends `request` to `to` and waits up to `within` for the complete response.
///
/// # Errors
/// If the connection fails, the request times out or the response cannot be read.
pub(super) async fn ask(
    to: SocketAddr,
    request: Request<Full<Bytes>>,
    within: Duration,
) -> anyhow::Result<Answer> {
    let answered = timeout(within, async {
        let stream = TcpStream::connect(to).await.context("cannot connect")?;
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
        // Dropping the set aborts the connection task, however the request ends.
        let mut driving = JoinSet::new();
        driving.spawn(connection);
        let answer = sender.send_request(request).await.context("not answered")?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?;
        Ok(Answer { status: head.status, headers: head.headers, body: body.to_bytes() })
    });
    answered.await.context("no answer in time")?
}
