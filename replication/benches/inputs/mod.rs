//! Inputs of the benches, with the same sizes and contents in every run.

#![allow(dead_code, reason = "each benchmark uses only some of this module")]

use bytes::Bytes;
use protocols::gossip::bench::Neighbourhood;
use protocols::raft::bench::Proposal;
use replication::testkit::conformance::parameters;
use replication::{Checkpoint, CheckpointId, Epoch, Metadata, NodeId, Phase, Slot};
use transport::frame::{self, Status};
use transport::{Class, Frame};

/// Size in bytes of the CIFAR-10 model that the federated job trains, and thus of a typical checkpoint.
pub(crate) const CHECKPOINT_BYTES: usize = 248_024;

/// Limit on the body that a bench decodes, in bytes.
pub(crate) const MAX_BODY_BYTES: u64 = 16 * 1024 * 1024;

/// Size of the buffers in which the QUIC library, quinn, delivers a stream. Each holds the stream data of one
/// full datagram of 1,452 bytes.
const PIECE_BYTES: usize = 1_414;

/// Returns `CHECKPOINT_BYTES` pseudorandom bytes, to be used as the content of a checkpoint.
pub(crate) fn model() -> Bytes {
    parameters(1, CHECKPOINT_BYTES)
}

/// Returns `count` consecutive checkpoints of `bytes` bytes each.
pub(crate) fn checkpoints(count: u64, bytes: usize) -> Vec<Checkpoint> {
    (1..=count).map(|round| Checkpoint::new(id(round), parameters(round, bytes), metadata(round))).collect()
}

pub(crate) fn id(round: u64) -> CheckpointId {
    let epoch = Epoch { counter: 1, node: NodeId(1) };
    CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
}

fn metadata(round: u64) -> Metadata {
    Metadata::from([("round".to_owned(), round.to_string()), ("train_loss".to_owned(), "1.25".to_owned())])
}

/// Returns a frame with a head of 64 bytes and a body of `body_bytes` bytes.
pub(crate) fn framed(body_bytes: usize) -> Frame {
    let frame = Frame::new(3, parameters(2, 64));
    if body_bytes == 0 { frame } else { frame.with_segment(parameters(3, body_bytes)) }
}

/// Returns the encoding of [`framed`], split into the pieces in which it is received.
pub(crate) fn pieces(body_bytes: usize) -> Vec<Bytes> {
    let buffers = frame::encode(Status::Request, Class::Log, &framed(body_bytes), MAX_BODY_BYTES);
    let whole = Bytes::from(buffers.expect("within limits").concat());
    (0..whole.len())
        .step_by(PIECE_BYTES)
        .map(|at| whole.slice(at..whole.len().min(at + PIECE_BYTES)))
        .collect()
}

/// Returns the message that replicates one checkpoint of `CHECKPOINT_BYTES` bytes, including its bytes.
pub(crate) fn inline() -> Proposal {
    Proposal::of(&checkpoints(1, CHECKPOINT_BYTES), true)
}

/// Returns the message that replicates the records of 64 checkpoints, without their bytes.
pub(crate) fn digests() -> Proposal {
    Proposal::of(&checkpoints(64, 8), false)
}

/// Returns one node's view of a gossip cluster of `nodes` nodes, in which all other nodes announce the same
/// checkpoints.
pub(crate) fn neighbourhood(nodes: u64) -> Neighbourhood {
    Neighbourhood::new(nodes, CHECKPOINT_BYTES as u64)
}

/// Like [`neighbourhood`], with the announcements already processed.
pub(crate) fn noted(nodes: u64) -> Neighbourhood {
    neighbourhood(nodes).with_announcements()
}
