//! Requests that a node forwards to the aggregator: a worker's writes, and listing the checkpoints.

use std::time::Duration;

use support::{Epoch, NodeId};
use transport::{Class, Frame, Transport, TransportError};

use crate::blobs::PinnedBlob;
use crate::blobs::transfer::Transfers;
use crate::checkpoint::{Checkpoint, Record};
use crate::checkpoint_store::Receipt;
use crate::error::StoreError;
use crate::net::wire;
use crate::protocol::Context;

/// Delay before retrying a request to a peer that is only partly connected. Each peer has a control and a
/// bulk connection, and the one that the request needs may not be established yet.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a peer may take to list its checkpoints.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Forwards a write to the aggregator of the checkpoint's epoch, as soon as that node is connected. This
/// function never times out.
///
/// If `attach` is true and the blob is small, its bytes are included in the request. Otherwise the aggregator
/// fetches the bytes from this node if it does not already have them. It often does have them, because
/// workers often checkpoint the parameters that the aggregator sent them.
pub(super) async fn put(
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
    wire::decode(&response.map_err(StoreError::unavailable)?.head).map_err(StoreError::unavailable)?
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

/// Asks the aggregator of `epoch` for its retained checkpoints.
pub(super) async fn records(context: &Context, epoch: Option<Epoch>) -> Result<Vec<Record>, StoreError> {
    let to = epoch.ok_or_else(|| StoreError::unavailable("there is no leader"))?.node;
    let request = context.transport.request(to, Class::Blob, Frame::new(wire::RECORDS, Vec::new()));
    let response =
        context.timers.transfer(Some(to), LIST_TIMEOUT, request).await.map_err(StoreError::unavailable)?;
    wire::decode(&response.map_err(StoreError::unavailable)?.into_body()).map_err(StoreError::unavailable)
}
