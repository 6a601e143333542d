//! Exposes the Raft backend's message decoders to the fuzz tests in `tests/fuzz/`.

use std::collections::BTreeSet;

use openraft::raft::{
    SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use replication::NodeId;
use replication::net::wire::{again, stable};
use transport::{Frame, Refusal};

use super::bootstrap::Report;
use super::group::Notice;
use super::network::{
    decode_append, decode_heartbeat, decode_snapshot, decode_vote, encode_append, encode_heartbeat,
    encode_snapshot, encode_vote,
};
use super::pledge::{Pledge, Proposal};
use super::tag;
use super::types::{AppendResponse, TypeConfig};

pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::APPEND => stable(frame, |frame| decode_append(frame).map(|rpc| encode_append(&rpc))),
        tag::HEARTBEAT => stable(frame, |frame| {
            let (append, interval) = decode_heartbeat(frame)?;
            Ok(encode_heartbeat(encode_append(&decode_append(append)?).head, interval))
        }),
        tag::SNAPSHOT => stable(frame, |frame| {
            decode_snapshot(frame)
                .map(|(vote, snapshot)| encode_snapshot(&vote, &snapshot.meta, &snapshot.snapshot))
        }),
        tag::VOTE => {
            stable(frame, |frame| decode_vote(frame).map(|(rpc, first)| encode_vote(&rpc, first.as_ref())))
        }
        tag::PRE_VOTE => stable(frame, again::<VoteRequest<TypeConfig>>),
        tag::FIRST_VOTERS => stable(frame, again::<Proposal>),
        tag::TRANSFER => stable(frame, again::<TransferLeaderRequest<TypeConfig>>),
        tag::BOOTSTRAP => stable(frame, again::<BTreeSet<NodeId>>),
        tag::NOTICE => stable(frame, again::<Notice>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        tag::APPEND | tag::HEARTBEAT => stable(frame, again::<AppendResponse>),
        tag::SNAPSHOT => stable(frame, again::<SnapshotResponse<TypeConfig>>),
        tag::VOTE | tag::PRE_VOTE => stable(frame, again::<VoteResponse<TypeConfig>>),
        tag::TRANSFER => stable(frame, again::<TransferLeaderResponse<TypeConfig>>),
        tag::FIRST_VOTERS => stable(frame, again::<Pledge>),
        tag::REPORT => stable(frame, again::<Report>),
        unknown => Err(Refusal(format!("no decoder for the response to message {unknown}"))),
    }
}
