//! Handles the requests of other nodes.

use std::sync::Arc;

use replication::NodeId;
use replication::net::wire;
use transport::{Frame, Refusal};

use super::message::{BLOCKS, CONSENSUS, HEARTBEAT, Message, SNAPSHOT};
use super::node::{Event, Node};

/// Size limit of a consensus message, in bytes. The largest messages are proposals, which contain a block
/// with the metadata of its checkpoints.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

pub(super) struct Inbox<'a>(pub(super) &'a Arc<Node>);

impl Inbox<'_> {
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
        Ok(wire::response(&own))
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
        let named = wire::response(&snapshot.map(|snapshot| (snapshot.height, snapshot.digest)));
        Ok(match snapshot {
            Some(snapshot) if whole => named.with_segment(snapshot.state.clone()),
            _ => named,
        })
    }

    pub(super) async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            CONSENSUS => self.consensus(from, request).await,
            HEARTBEAT => self.0.on_heartbeat(from, &request).map(|answer| wire::response(&answer)),
            BLOCKS => self.blocks(&request),
            SNAPSHOT => self.snapshot(&request),
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }
}
