//! Exposes the decoders of the gossip backend's messages to the fuzz tests in `tests/fuzz/`.

use replication::net::wire::{again, stable};
use replication::{CheckpointId, Epoch, Metadata, NodeId};
use transport::{Frame, Refusal};

use super::messages::{
    Ack, Have, LeadershipTransfer, MembersResponse, MembersUpdate, Ping, PromiseRequest, PromiseResponse,
    Rumour, RumourResponse, Summary, Update,
};
use super::tag;

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::SUMMARY => stable(frame, again::<Summary>),
        tag::PING => stable(frame, again::<Ping>),
        tag::PING_FOR => stable(frame, again::<NodeId>),
        tag::RUMOUR => stable(frame, again::<Rumour>),
        tag::HAVE => stable(frame, again::<Have>),
        tag::DESCRIBE => stable(frame, again::<CheckpointId>),
        tag::PROMISE => stable(frame, again::<PromiseRequest>),
        tag::CLAIM => stable(frame, again::<Epoch>),
        tag::TRANSFER_LEADERSHIP => stable(frame, again::<LeadershipTransfer>),
        tag::MEMBERS => stable(frame, again::<MembersUpdate>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::SUMMARY => stable(frame, again::<Update>),
        tag::PING => stable(frame, again::<Ack>),
        tag::PING_FOR => stable(frame, again::<bool>),
        tag::RUMOUR => stable(frame, again::<RumourResponse>),
        tag::DESCRIBE => stable(frame, again::<Option<Metadata>>),
        tag::PROMISE => stable(frame, again::<PromiseResponse>),
        tag::MEMBERS => stable(frame, again::<MembersResponse>),
        unknown => Err(Refusal(format!("message {unknown} has no response"))),
    }
}
