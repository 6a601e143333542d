//! Exposes the Raft backend's message decoders to the fuzz tests in [`crate::fuzz`].

use std::collections::BTreeSet;

use openraft::raft::{
    AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};

use super::bootstrap::Report;
use super::joining;
use super::network::{decode_append, decode_snapshot, encode_append, encode_snapshot};
use super::notice::Notice;
use super::types::TypeConfig;
use crate::acknowledged::Query;
use crate::checkpoint::NodeId;
use crate::transport::{Frame, Refusal};
use crate::wire::{self, again, stable};

pub(crate) fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::RAFT_APPEND => stable(frame, |frame| decode_append(frame).map(|rpc| encode_append(&rpc))),
        wire::RAFT_SNAPSHOT => stable(frame, |frame| {
            decode_snapshot(frame)
                .map(|(vote, snapshot)| encode_snapshot(&vote, &snapshot.meta, &snapshot.snapshot))
        }),
        wire::RAFT_VOTE | wire::RAFT_PRE_VOTE => stable(frame, again::<VoteRequest<TypeConfig>>),
        wire::RAFT_TRANSFER => stable(frame, again::<TransferLeaderRequest<TypeConfig>>),
        wire::BOOTSTRAP => stable(frame, again::<BTreeSet<NodeId>>),
        wire::NOTICE => stable(frame, again::<Notice>),
        wire::READ => stable(frame, again::<Query>),
        wire::MEMBERSHIP => stable(frame, again::<joining::Request>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

pub(crate) fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::RAFT_APPEND => stable(frame, again::<AppendEntriesResponse<TypeConfig>>),
        wire::RAFT_SNAPSHOT => stable(frame, again::<SnapshotResponse<TypeConfig>>),
        wire::RAFT_VOTE | wire::RAFT_PRE_VOTE => stable(frame, again::<VoteResponse<TypeConfig>>),
        wire::RAFT_TRANSFER => stable(frame, again::<TransferLeaderResponse<TypeConfig>>),
        wire::REPORT => stable(frame, again::<Report>),
        wire::MEMBERSHIP => stable(frame, again::<joining::Answer>),
        unknown => Err(Refusal(format!("no decoder for the response to message {unknown}"))),
    }
}
