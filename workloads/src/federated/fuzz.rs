//! Exposes the private decoders of the learning plane's messages to fuzz targets (feature `fuzz`). Each
//! function also applies the checks of [`replication::fuzz`] to the decoded message.

use std::ops::Range;

use replication::fuzz::{again, stable};
use replication::{Digest, Epoch, NodeId};
use transport::{Frame, Refusal};

use super::checkpoint;
use super::protocol::{self, Answer, FitResult, Instruction, Missing, SliceOrder};
use super::train::Evaluation;

/// Decodes a request according to its tag.
///
/// # Errors
/// Fails if the frame is invalid.
pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        protocol::JOIN => stable(frame, again::<Epoch>),
        protocol::FIT | protocol::EVALUATE => stable(frame, again::<Instruction>),
        protocol::TRANSFER_LEADERSHIP => stable(frame, again::<u64>),
        protocol::REACHABLE_PEERS => stable(frame, again::<Option<NodeId>>),
        protocol::FETCH_UPDATE => stable(frame, again::<(Digest, Range<u64>)>),
        protocol::AVERAGE => stable(frame, again::<SliceOrder>),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

/// Decodes the response to a request with the tag of `frame`.
///
/// # Errors
/// Fails if the frame is invalid.
pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        protocol::FIT => stable(frame, again::<Answer<FitResult>>),
        protocol::EVALUATE => stable(frame, again::<Answer<Evaluation>>),
        protocol::REACHABLE_PEERS => stable(frame, again::<Vec<NodeId>>),
        protocol::AVERAGE => stable(frame, again::<Vec<Missing>>),
        unknown => Err(Refusal(format!("the response to message {unknown} has no content"))),
    }
}

/// Decodes the head of `frame` as the list of tensor checkpoints that profile `prototype` writes.
///
/// # Errors
/// Fails if the frame is invalid.
pub fn index(frame: &Frame) -> Result<(), Refusal> {
    stable(frame, again::<checkpoint::Index>)
}
