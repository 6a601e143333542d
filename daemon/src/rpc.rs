//! Requests between daemons, on the learning plane. They are encoded as JSON, so that a new release can add
//! fields and still talk to hosts that run the previous release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use replication::net::Timers;
use replication::{Epoch, Node, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, timeout};
use transport::{Class, Frame, Refusal, Transport};

use crate::Error;

/// How long a request waits for a reachable leader. This is longer than an election normally takes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connected host may take to answer a request that needs no other host.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a request is sent to the same leader again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The response to a request, before the caller deserializes it.
pub(crate) type Reply = Result<Value, Error>;

pub(crate) fn reply(value: impl Serialize) -> Reply {
    serde_json::to_value(value).map_err(|error| Error::Unavailable(error.to_string()))
}

pub(crate) fn typed<T: DeserializeOwned>(reply: Reply) -> Result<T, Error> {
    serde_json::from_value(reply?)
        .map_err(|error| Error::Unavailable(format!("a malformed response: {error}")))
}

pub(crate) fn encode(tag: u8, message: &impl Serialize) -> Frame {
    let Ok(json) = serde_json::to_vec(message) else { unreachable!("plain data encodes") };
    Frame::new(tag, Bytes::new()).with_segment(json.into())
}

pub(crate) fn decode<T: DeserializeOwned>(frame: Frame) -> Result<T, Refusal> {
    // Discard the parser's error message, because it could quote a secret from the request.
    serde_json::from_slice(&frame.into_body())
        .map_err(|_| Refusal("cannot parse the message; run the same version on all hosts".into()))
}

/// Sends one request to another daemon. The outer error means that no valid response arrived. The inner error
/// is one that the other daemon returned.
pub(crate) async fn send(transport: &dyn Transport, to: NodeId, request: Frame) -> Result<Reply, Error> {
    let response = transport.request(to, Class::LearningControl, request).await;
    let response = response.map_err(|error| Error::Unavailable(error.to_string()))?;
    decode(response).map_err(|Refusal(reason)| Error::Unavailable(reason))
}

/// Like [`send`], but fails if there is no response within `limit`. The limit is extended on links with long
/// round trips.
pub(crate) async fn ask(
    transport: &Arc<dyn Transport>,
    to: NodeId,
    request: Frame,
    limit: Duration,
) -> Reply {
    let response = Timers::new(transport.clone()).reply(limit, send(&**transport, to, request)).await;
    response.map_err(|_| Error::Unavailable(format!("node {to} does not answer")))??
}

/// Sends `request` to the leader. Retries after a failover, so the request must be idempotent. Calls `local`
/// if this node is the leader.
pub(crate) async fn call_leader<F: Future<Output = Reply>>(
    node: &Node,
    request: Frame,
    local: impl Fn() -> F,
) -> Reply {
    let mut epochs = node.store.aggregator();
    let mut deadline = None;
    loop {
        let epoch = *epochs.borrow_and_update();
        let attempt = async {
            match epoch {
                Some(Epoch { node: leader, .. }) if leader == node.id() => Ok(local().await),
                Some(Epoch { node: leader, .. }) => {
                    send(&*node.planes.learning, leader, request.clone()).await
                }
                None => Err(Error::Unavailable("there is no leader; see `checkpoint-store status`".into())),
            }
        };

        let outcome = tokio::select! {
            biased;
            outcome = attempt => outcome,
            Ok(_) = epochs.wait_for(|now| *now != epoch) => Err(Error::Unavailable("the leader has changed".into())),
        };

        let error = match outcome {
            Ok(Err(Error::NotLeader { .. })) => Error::Unavailable("the leader has changed".into()),
            Ok(Err(error @ Error::NotReady(_))) | Err(error) => error,
            Ok(Err(error @ Error::Unavailable(_))) if *epochs.borrow() != epoch => error,
            Ok(reply) => return reply,
        };
        if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + LEADER_TIMEOUT) {
            return Err(error);
        }

        let changed = async {
            if epochs.wait_for(|now| *now != epoch).await.is_err() {
                // The store is closed, so the leader will never change.
                std::future::pending::<()>().await;
            }
        };
        let _ = timeout(RETRY_INTERVAL, changed).await;
    }
}
