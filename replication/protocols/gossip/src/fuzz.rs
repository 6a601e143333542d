//! Exposes the gossip backend's decoders, for messages and for values in gossip state, to the fuzz tests in
//! `fuzz/`.

use replication::checkpoint::{CheckpointId, Epoch, Metadata, NodeId};
use replication::net::transport::{Frame, Refusal};
use replication::net::wire::{again, stable};

use super::announce::{Announcement, MAX_VALUE_BYTES, epoch_to_text, parse_epoch};
use super::messages::{
    Ack, Have, LeadershipTransfer, MembersResponse, MembersUpdate, Ping, PromiseRequest, PromiseResponse,
    Rumour, RumourResponse, Yield,
};
use super::network::Addresses;
use super::tag;

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::MESSAGE => gossip_message(&frame.head),
        tag::PING => stable(frame, again::<Ping>),
        tag::PING_FOR => stable(frame, again::<NodeId>),
        tag::RUMOUR => stable(frame, again::<Rumour>),
        tag::HAVE => stable(frame, again::<Have>),
        tag::DESCRIBE => stable(frame, again::<CheckpointId>),
        tag::PROMISE => stable(frame, again::<PromiseRequest>),
        tag::CLAIM => stable(frame, again::<Epoch>),
        tag::TRANSFER_LEADERSHIP => stable(frame, again::<LeadershipTransfer>),
        tag::YIELD => stable(frame, again::<Yield>),
        tag::MEMBERS => stable(frame, again::<MembersUpdate>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::MESSAGE => gossip_message(&frame.head),
        tag::PING => stable(frame, again::<Ack>),
        tag::PING_FOR => stable(frame, again::<bool>),
        tag::RUMOUR => stable(frame, again::<RumourResponse>),
        tag::DESCRIBE => stable(frame, again::<Option<Metadata>>),
        tag::PROMISE => stable(frame, again::<PromiseResponse>),
        tag::MEMBERS => stable(frame, again::<MembersResponse>),
        unknown => Err(Refusal(format!("message {unknown} has no response"))),
    }
}

/// Decodes a chitchat message as a member of a cluster of nodes 1 to 4 would. Unlike the other decoders, it
/// does not encode the message again, because chitchat panics when it encodes a message that it did not
/// create.
///
/// # Errors
/// If the message is malformed or names an invalid node.
pub fn gossip_message(bytes: &[u8]) -> Result<(), Refusal> {
    Addresses::new(&(1..=4).map(NodeId).collect()).decode(bytes).map(drop)
}

/// Parses `text` both as a checkpoint announcement and as an epoch, and asserts that each result survives
/// encoding and parsing again. Returns whether either parse succeeded.
#[must_use]
pub fn gossip_value(text: &str) -> bool {
    let announced = Announcement::parse(text);
    if let Some(announced) = announced {
        let written = announced.to_text();
        assert!(written.len() <= MAX_VALUE_BYTES);
        assert_eq!(Announcement::parse(&written), Some(announced));
    }
    let epoch = parse_epoch(text);
    if let Some(epoch) = epoch {
        assert_eq!(parse_epoch(&epoch_to_text(Some(epoch))), Some(epoch));
    }
    announced.is_some() || epoch.is_some()
}
