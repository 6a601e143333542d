//! Requests of SuperNodes, passed on to the SuperLink of whoever leads. While nobody does they are held: a SuperNode that gets no answer
//! asks again after pauses that grow to 16 seconds (flwr 1.42).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use replication::transport::{Class, Frame, Refusal, Transport, head};
use replication::{AnyStore, Epoch, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::course::Course;
use crate::http::client;

/// The tag of a SuperNode's request, on the learning plane.
pub(super) const RELAYED: u8 = 0x72;
/// The interface of a SuperLink for SuperNodes. Nothing else is passed on.
const FLEET: &str = "/v1/fleet/";
const PULL: &str = "/v1/fleet/pull-messages";
/// Longest body of a request.
const MAX_BODY_BYTES: usize = 32 * 1024 * 1024;
/// How long a request is held while nobody answers it; a SuperNode waits for 30 s.
const HOLD_TIMEOUT: Duration = Duration::from_secs(25);
/// Pause after a leader whose SuperLink does not answer yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a SuperLink may take for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a SuperNode that asks for messages waits for one. It would ask again after 3 s.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the SuperLink is asked for messages, by all nodes together.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(250);

/// Headers, without those that are a connection's own.
type Headers = Vec<(String, Vec<u8>)>;

/// The head of a request on its way; its body is the frame's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Asked {
    path: String,
    headers: Headers,
}

/// The head of its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Answered {
    status: u16,
    headers: Headers,
}

fn pack(headers: &HeaderMap) -> Headers {
    let own = [CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING];
    let passed = headers.iter().filter(|(name, _)| !own.contains(name));
    passed.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect()
}

fn unpack(headers: &Headers) -> anyhow::Result<HeaderMap> {
    let read = |(name, value): &(String, Vec<u8>)| -> anyhow::Result<_> {
        Ok((HeaderName::try_from(name)?, HeaderValue::from_bytes(value)?))
    };
    headers.iter().map(read).collect()
}

/// Whether an answer to [`PULL`] has a message to train. Protocol Buffers write the type of a message as it is.
fn is_to_train(body: &[u8]) -> bool {
    body.windows(6).any(|window| window == b"\x05train")
}

pub(super) struct Relay {
    node: NodeId,
    store: AnyStore,
    transport: Arc<dyn Transport>,
    /// This node's own.
    superlink: SocketAddr,
    /// How often it is asked for messages for one node.
    message_interval: Duration,
    /// Changes with every message. A ServerApp sends to all nodes at once: what one of them gets, the others wait for.
    message: watch::Sender<()>,
    course: Option<Arc<Course>>,
}

impl Relay {
    pub(super) fn new(
        node: NodeId,
        nodes: u32,
        store: AnyStore,
        transport: Arc<dyn Transport>,
        superlink: SocketAddr,
        course: Option<Arc<Course>>,
    ) -> Self {
        let message = watch::Sender::new(());
        let message_interval = MESSAGE_INTERVAL * nodes;
        Self { node, store, transport, superlink, message_interval, message, course }
    }

    /// What SuperNodes of this host are given as their SuperLink.
    pub(super) fn router(self: Arc<Self>) -> Router {
        Router::new().fallback(pass_on).layer(DefaultBodyLimit::max(MAX_BODY_BYTES)).with_state(self)
    }

    /// Passes a request on until somebody who leads answers it.
    async fn pass_on(&self, request: &Frame) -> Option<(Epoch, Frame)> {
        let mut aggregator = self.store.aggregator();
        let answered = async {
            loop {
                let epoch = *aggregator.borrow_and_update();
                if let Some(epoch) = epoch {
                    tokio::select! {
                        answer = self.ask(epoch, request.clone()) => match answer {
                            Ok(answer) => return (epoch, answer),
                            Err(reason) => tracing::debug!("not answered by {epoch}: {reason:#}"),
                        },
                        // Whoever leads now is asked instead.
                        Ok(()) = aggregator.changed() => continue,
                    }
                }
                let _ = timeout(RETRY_INTERVAL, aggregator.changed()).await;
            }
        };
        timeout(HOLD_TIMEOUT, answered).await.ok()
    }

    async fn ask(&self, epoch: Epoch, request: Frame) -> anyhow::Result<Frame> {
        if epoch.node == self.node {
            return self.answer(self.node, request).await.map_err(Into::into);
        }
        Ok(self.transport.request(epoch.node, Class::LearningBulk, request).await?)
    }

    /// Answers a SuperNode of node `from`, by this node's SuperLink.
    ///
    /// # Errors
    /// If this node does not lead, or its SuperLink does not answer.
    pub(super) async fn answer(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let current = *self.store.aggregator().borrow();
        let Some(epoch) = current.filter(|epoch| epoch.node == self.node) else {
            return Err(Refusal("this node does not lead".into()));
        };
        let asked: Asked = head::decode(&request.head)?;
        let answer = self.ask_superlink(&asked, request.into_body()).await;
        let answer = answer.map_err(|error| Refusal(format!("no answer of the SuperLink: {error:#}")))?;
        let trains = asked.path == PULL && is_to_train(&answer.body);
        if let Some(course) = &self.course {
            course.served(epoch, from, trains);
        }
        let answered = Answered { status: answer.status.as_u16(), headers: pack(&answer.headers) };
        Ok(Frame::new(RELAYED, head::encode(&answered)).with_segment(answer.body))
    }

    async fn ask_superlink(&self, asked: &Asked, body: Bytes) -> anyhow::Result<client::Answer> {
        anyhow::ensure!(asked.path.starts_with(FLEET), "{} is not for SuperNodes", asked.path);
        let begun = Instant::now();
        let mut message = self.message.subscribe();
        loop {
            message.mark_unchanged();
            let mut request = http::Request::post(&asked.path).body(Full::new(body.clone()))?;
            *request.headers_mut() = unpack(&asked.headers)?;
            request.headers_mut().insert(HOST, HeaderValue::try_from(self.superlink.to_string())?);
            let answer = client::ask(self.superlink, request, ANSWER_TIMEOUT).await?;
            if asked.path != PULL || !answer.status.is_success() {
                return Ok(answer);
            }
            if !answer.body.is_empty() {
                self.message.send_replace(());
                return Ok(answer);
            }
            if begun.elapsed() > MESSAGE_TIMEOUT {
                return Ok(answer);
            }
            let _ = timeout(self.message_interval, message.changed()).await;
        }
    }
}

async fn pass_on(State(relay): State<Arc<Relay>>, request: Request) -> Response<Body> {
    let refuse = |status: StatusCode, reason: &str| {
        let mut response = Response::new(Body::from(reason.to_owned()));
        *response.status_mut() = status;
        response
    };
    let path = request.uri().path().to_owned();
    if !path.starts_with(FLEET) {
        return refuse(StatusCode::NOT_FOUND, "this address is for SuperNodes only");
    }
    let headers = pack(request.headers());
    let Ok(body) = axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES).await else {
        return refuse(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large");
    };
    let pulls = path == PULL;
    let frame = Frame::new(RELAYED, head::encode(&Asked { path, headers })).with_segment(body);
    let Some((epoch, answer)) = relay.pass_on(&frame).await else {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, "no node leads");
    };
    match response(answer) {
        Ok((response, body)) => {
            if let Some(course) = &relay.course
                && pulls
                && is_to_train(&body)
            {
                course.trains(epoch);
            }
            response.map(|()| Body::from(body))
        }
        Err(error) => refuse(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
    }
}

fn response(answer: Frame) -> anyhow::Result<(Response<()>, Bytes)> {
    let answered: Answered = head::decode(&answer.head)?;
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::from_u16(answered.status).context("not a status")?;
    *response.headers_mut() = unpack(&answered.headers)?;
    Ok((response, answer.into_body()))
}

/// Reads any bytes as the head of a request and as that of an answer; says whether one of them was accepted.
#[doc(hidden)]
#[must_use]
pub fn reads(bytes: &[u8]) -> bool {
    let asked = head::decode::<Asked>(bytes).is_ok_and(|asked| unpack(&asked.headers).is_ok());
    asked || response(Frame::new(RELAYED, Bytes::copy_from_slice(bytes))).is_ok()
}
