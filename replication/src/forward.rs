//! Requests that a node forwards to the aggregator: a worker's writes, and listing the checkpoints.

use std::time::Duration;

use tokio::sync::watch;

use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, Epoch, NodeId, Record};
use crate::error::StoreError;
use crate::store::Receipt;
use crate::timers::Timers;
use crate::transfer::Transfers;
use crate::transport::{Class, Frame, Refusal, Transport, TransportError};
use crate::wire;

/// Delay before retrying a request to a peer that is only partly connected. Each peer has a control and a
/// bulk connection, and the one that the request needs may not be established yet.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a peer may take to list its checkpoints.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

fn unavailable(reason: impl ToString) -> StoreError {
    StoreError::Unavailable { reason: reason.to_string() }
}

/// Forwards a write to the aggregator of the checkpoint's epoch, as soon as that node is connected. This
/// function never times out.
///
/// If `attach` is true and the blob is small, its bytes are included in the request. Otherwise the aggregator
/// fetches the bytes from this node if it does not already have them. It often does have them, because
/// workers often checkpoint the parameters that the aggregator sent them.
pub(crate) async fn put(
    transport: &dyn Transport,
    checkpoint: &Checkpoint<PinnedBlob>,
    attach: bool,
) -> Result<Receipt, StoreError> {
    let mut frame = Frame::new(wire::FORWARD_PUT, wire::encode(checkpoint.record()));
    if attach {
        frame = Transfers::attach(frame, checkpoint.blob());
    }
    let class = if frame.body.is_empty() { Class::Digest } else { Class::Blob };
    let response = request_once_connected(transport, checkpoint.id().epoch.node, class, frame).await;
    wire::decode(&response.map_err(unavailable)?.head).map_err(unavailable)?
}

/// Like [`put`], but fails if there is no progress for `timeout` or the aggregator loses its leadership.
pub(crate) async fn put_within(
    (timers, timeout): (&Timers, Duration),
    transport: &dyn Transport,
    mut aggregator: watch::Receiver<Option<Epoch>>,
    checkpoint: &Checkpoint<PinnedBlob>,
    attach: bool,
) -> Result<Receipt, StoreError> {
    let (epoch, to) = (checkpoint.id().epoch, checkpoint.id().epoch.node);
    tokio::select! {
        biased;
        receipt = put(transport, checkpoint, attach) => receipt,
        _ = aggregator.wait_for(|now| *now != Some(epoch)) => {
            Err(unavailable(format!("node {to} lost its leadership during the write")))
        }
        () = timers.stalled(None, timeout) => Err(unavailable(format!("node {to} did not answer within {timeout:?}"))),
    }
}

/// Waits until `to` is connected, then sends the request. The wait is needed because a node can learn who the
/// aggregator is before its control and bulk connections to the aggregator are established.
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

/// Answers a write that node `from` forwarded with [`put`]: obtains the checkpoint's bytes, calls `write`,
/// and returns the result as the response.
///
/// # Errors
/// Fails if the request is malformed.
pub(crate) async fn answer(
    from: NodeId,
    request: Frame,
    transfers: &Transfers,
    write: impl AsyncFnOnce(Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError>,
) -> Result<Frame, Refusal> {
    let record: Record = wire::decode(&request.head)?;
    let outcome = match transfers.obtain(from, &record, request).await {
        Ok(blob) => write(Checkpoint::of_record(record, blob)).await,
        Err(error @ StoreError::Missing { .. }) => Err(unavailable(error)),
        Err(error) => Err(error),
    };
    Ok(Frame::new(0, wire::encode(&outcome)))
}

/// Asks the aggregator of `epoch` for its retained checkpoints.
pub(crate) async fn records(
    (timers, transport): (&Timers, &dyn Transport),
    epoch: Option<Epoch>,
) -> Result<Vec<Record>, StoreError> {
    let to = epoch.ok_or_else(|| unavailable("there is no leader"))?.node;
    let request = transport.request(to, Class::Blob, Frame::new(wire::RECORDS, Vec::new()));
    let response = timers.transfer(Some(to), LIST_TIMEOUT, request).await.map_err(unavailable)?;
    wire::decode(&response.map_err(unavailable)?.into_body()).map_err(unavailable)
}

/// Builds the response to [`records`]. The list goes into the frame's body, because it may exceed the size
/// limit of the frame's head.
pub(crate) fn list(records: &[Record]) -> Frame {
    Frame::default().with_segment(wire::encode(&records))
}
