//! Handles the requests of other nodes.

use std::sync::Arc;

use async_trait::async_trait;
use serde::Serialize;

use super::message::{BLOCKS, CONSENSUS, HEARTBEAT, Message, SNAPSHOT};
use super::node::{Event, Node};
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, NodeId};
use crate::forward;
use crate::store::Carrier;
use crate::transfer::Transfers;
use crate::transport::{Frame, Handler, Refusal};
use crate::wire;

/// Size limit of a consensus message, in bytes. The largest messages are proposals, which contain a block
/// with the metadata of its checkpoints.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

pub(super) struct Inbox(pub(super) Arc<Node>);

fn answer<T: Serialize>(answer: &T) -> Frame {
    Frame::new(0, wire::encode(answer))
}

impl Inbox {
    async fn consensus(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let body = request.into_body();
        if body.len() > MAX_MESSAGE_BYTES {
            return Err(Refusal(format!("a message of {} bytes is too large", body.len())));
        }
        let message: Message = wire::decode(&body)?;
        if !message.is_sound() {
            return Err(Refusal("the message has an invalid round".into()));
        }
        let own = self.0.state().chain.height();
        if message.height() > own {
            self.0.hear_of(from, message.height() - 1);
            let sent = self.0.events.send(Event::Message(message)).await;
            sent.map_err(|_| Refusal("the store is closed".into()))?;
        }
        Ok(answer(&own))
    }

    fn blocks(&self, request: &Frame) -> Result<Frame, Refusal> {
        let height: u64 = wire::decode(&request.head)?;
        let blocks = self.0.state().history.after(height);
        Ok(Frame::default().with_segment(wire::encode(&blocks)))
    }

    fn snapshot(&self, request: &Frame) -> Result<Frame, Refusal> {
        let whole: bool = wire::decode(&request.head)?;
        let state = self.0.state();
        let snapshot = state.history.snapshot();
        let named = answer(&snapshot.map(|snapshot| (snapshot.height, snapshot.digest)));
        Ok(match snapshot {
            Some(snapshot) if whole => named.with_segment(snapshot.state.clone()),
            _ => named,
        })
    }
}

#[async_trait]
impl Handler for Inbox {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        let node = &self.0;
        if node.state().closed {
            return Err(Refusal("the store is closed".into()));
        }
        match request.tag {
            CONSENSUS => self.consensus(from, request).await,
            HEARTBEAT => node.on_heartbeat(from, &request).map(|given| answer(&given)),
            BLOCKS => self.blocks(&request),
            SNAPSHOT => self.snapshot(&request),
            wire::FORWARD_PUT => {
                let write = async |checkpoint: Checkpoint<PinnedBlob>| {
                    node.put(checkpoint, from, Carrier::Store).await
                };
                forward::answer(from, request, &node.transfers, write).await
            }
            wire::MEMBERSHIP => Ok(answer(&node.on_membership(from, wire::decode(&request.head)?).await)),
            tag if Transfers::takes(tag) => node.transfers.handle(from, request).await,
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}
