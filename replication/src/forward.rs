//! Forwards a write from a worker to the aggregator.
//!
//! In payload mode `digest` the bytes are sent only if the aggregator lacks them: workers often write what
//! the aggregator sent them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::acknowledged::Record;
use crate::blob::Blobs;
use crate::checkpoint::{Checkpoint, Epoch, NodeId};
use crate::error::StoreError;
use crate::event::{Observer, StoreEvent};
use crate::store::Receipt;
use crate::timers::Timers;
use crate::transport::{Class, Frame, Refusal, Transport, TransportError};
use crate::wire;

/// Pause before a request to a peer is retried whose connections are not both established.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    record: Record,
    /// Whether the body carries the bytes.
    carried: bool,
}

/// The result of the write; `None` asks for the bytes.
type Answer = Option<Result<Receipt, StoreError>>;

/// Sends a write to the aggregator of the checkpoint's epoch. Waits for a connection to it; the caller sets
/// the timeout.
pub(crate) async fn put(
    transport: &dyn Transport,
    tag: u8,
    checkpoint: &Checkpoint,
    mut carried: bool,
) -> Result<Receipt, StoreError> {
    let to = checkpoint.id().epoch.node;
    let unavailable = |reason: String| StoreError::Unavailable { reason };
    loop {
        let head = Head { record: Record::from(checkpoint), carried };
        let mut frame = Frame::new(tag, wire::encode(&head));
        if carried {
            frame = frame.with_segment(checkpoint.parameters().clone());
        }
        let class = if carried { Class::Blob } else { Class::Digest };
        let response = request_once_connected(transport, to, class, frame).await;
        let response = response.map_err(|error| unavailable(error.to_string()))?;
        match wire::decode::<Answer>(&response.head).map_err(|refusal| unavailable(refusal.0))? {
            Some(outcome) => return outcome,
            None if carried => {
                return Err(unavailable(format!("node {to} does not take the bytes it was sent")));
            }
            None => carried = true,
        }
    }
}

/// As [`put`], until it makes no progress for `timeout` or the aggregator loses its leadership.
pub(crate) async fn put_within(
    (timers, timeout): (&Timers, Duration),
    (transport, tag): (&dyn Transport, u8),
    mut aggregator: watch::Receiver<Option<Epoch>>,
    checkpoint: &Checkpoint,
    carried: bool,
) -> Result<Receipt, StoreError> {
    let (epoch, to) = (checkpoint.id().epoch, checkpoint.id().epoch.node);
    let unavailable = |reason: String| Err(StoreError::Unavailable { reason });
    tokio::select! {
        biased;
        receipt = put(transport, tag, checkpoint, carried) => receipt,
        _ = aggregator.wait_for(|now| *now != Some(epoch)) => {
            unavailable(format!("node {to} lost its leadership during the write"))
        }
        () = timers.stalled(None, timeout) => unavailable(format!("node {to} did not answer within {timeout:?}")),
    }
}

/// A node may learn of an aggregator before both connections to it are established.
async fn request_once_connected(
    transport: &dyn Transport,
    to: NodeId,
    class: Class,
    frame: Frame,
) -> Result<Frame, TransportError> {
    let mut connected = transport.connected();
    loop {
        let there = connected.wait_for(|peers| peers.contains(&to)).await.is_ok();
        match transport.request(to, class, frame.clone()).await {
            Err(TransportError::Unreachable { .. }) if there => tokio::time::sleep(RETRY_PAUSE).await,
            answer => return answer,
        }
    }
}

/// Answers a request that [`put`] sent from `from`; `write` performs the write.
///
/// # Errors
/// A malformed request.
pub(crate) async fn answer(
    from: NodeId,
    request: Frame,
    blobs: &Blobs,
    observer: &dyn Observer,
    write: impl AsyncFnOnce(Checkpoint) -> Result<Receipt, StoreError>,
) -> Result<Frame, Refusal> {
    let Head { record, carried } = wire::decode(&request.head)?;
    let Record { id, digest, metadata, .. } = record;
    let checkpoint = if carried {
        Some(Checkpoint::verified(id, digest, request.into_body(), metadata, from))
    } else {
        let here = blobs.get(digest);
        here.map(|bytes| Ok(Checkpoint::already_verified(id, digest, bytes, metadata)))
    };
    let answer: Answer = match checkpoint {
        Some(Ok(checkpoint)) => Some(write(checkpoint).await),
        Some(Err(error)) => {
            observer.observe(StoreEvent::CorruptBlob { from, digest });
            Some(Err(error))
        }
        None => None,
    };
    Ok(Frame::new(0, wire::encode(&answer)))
}
