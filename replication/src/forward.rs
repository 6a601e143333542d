//! Requests to a node that stores what this one does not: a worker's write, and the list of checkpoints.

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

/// Pause before a request to a peer is retried whose connections are not both established.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a peer may take to list its checkpoints.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

fn unavailable(reason: impl ToString) -> StoreError {
    StoreError::Unavailable { reason: reason.to_string() }
}

/// Sends a write to the aggregator of the checkpoint's epoch. Waits for a connection to it; the caller sets
/// the timeout.
///
/// With `attach`, small bytes go along. Otherwise the aggregator pulls them if it has to: workers often write what it
/// has sent them.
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

/// As [`put`], until it makes no progress for `timeout` or the aggregator loses its leadership.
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
    let to = epoch.ok_or_else(|| unavailable("no node leads"))?.node;
    let request = transport.request(to, Class::Blob, Frame::new(wire::RECORDS, Vec::new()));
    let response = timers.transfer(Some(to), LIST_TIMEOUT, request).await.map_err(unavailable)?;
    wire::decode(&response.map_err(unavailable)?.into_body()).map_err(unavailable)
}

/// The response to [`records`]. The list may be too long for a head.
pub(crate) fn list(records: &[Record]) -> Frame {
    Frame::default().with_segment(wire::encode(&records))
}
