//! Counts the instructions of this crate's hot paths with Callgrind. `scripts/bench-gate` runs these benches
//! and compares them with the baseline.
//!
//! The benches do not depend on time, threads or randomness, so the counts are reproducible.

mod counted;
mod inputs;

use std::hint::black_box;

use bytes::Bytes;
use counted::count;
use inputs::{CHECKPOINT_BYTES, MAX_BODY_BYTES, id};
use protocols::gossip::bench::Neighbourhood;
use protocols::raft::bench::Proposal;
use replication::{Checkpoint, Metadata};
use transport::frame::{self, Decoder, Status};
use transport::{Class, Frame};

fn checkpoint_digest(bytes: Bytes) -> Checkpoint {
    black_box(Checkpoint::new(id(1), black_box(bytes), Metadata::new()))
}

fn frame_encode(frame: Frame) -> (Frame, Vec<Bytes>) {
    let encoded = frame::encode(Status::Request, Class::Log, black_box(&frame), MAX_BODY_BYTES);
    (frame, black_box(encoded.unwrap_or_default()))
}

fn frame_decode(pieces: Vec<Bytes>) -> (Vec<Bytes>, Option<Frame>) {
    let mut decoder = Decoder::new(MAX_BODY_BYTES);
    let taken = black_box(&pieces).iter().try_for_each(|piece| decoder.push(piece));
    let frame = taken.and_then(|()| decoder.finish());
    (pieces, black_box(frame.ok().map(|(_, frame)| frame)))
}

fn raft_proposal_encode(proposal: Proposal) -> (Proposal, Frame) {
    let frame = black_box(&proposal).encode();
    (proposal, black_box(frame))
}

fn sent(proposal: Proposal) -> Frame {
    proposal.encode()
}

fn raft_proposal_decode(frame: Frame) -> Option<Proposal> {
    black_box(Proposal::decode(black_box(frame)).ok())
}

fn raft_log_rows(proposal: Proposal) -> (Proposal, usize) {
    let bytes = black_box(&proposal).row_bytes();
    (proposal, black_box(bytes))
}

fn gossip_anti_entropy(node: Neighbourhood) -> (Neighbourhood, usize) {
    let missing = black_box(&node).read_announcements();
    (node, black_box(missing))
}

fn gossip_fetch_plan(node: Neighbourhood) -> (Neighbourhood, usize) {
    let chunks = black_box(&node).plan();
    (node, black_box(chunks))
}

fn main() {
    counted::main(&[
        ("checkpoint_digest/of_248024_b", || count(inputs::model(), checkpoint_digest)),
        ("frame_encode/head", || count(inputs::framed(0), frame_encode)),
        ("frame_encode/body_of_248024_b", || count(inputs::framed(CHECKPOINT_BYTES), frame_encode)),
        ("frame_decode/head", || count(inputs::pieces(0), frame_decode)),
        ("frame_decode/body_of_248024_b", || count(inputs::pieces(CHECKPOINT_BYTES), frame_decode)),
        ("raft_proposal_encode/inline_248024_b", || count(inputs::inline(), raft_proposal_encode)),
        ("raft_proposal_encode/digests_of_64", || count(inputs::digests(), raft_proposal_encode)),
        ("raft_proposal_decode/inline_248024_b", || count(sent(inputs::inline()), raft_proposal_decode)),
        ("raft_proposal_decode/digests_of_64", || count(sent(inputs::digests()), raft_proposal_decode)),
        ("raft_log_rows/digests_of_64", || count(inputs::digests(), raft_log_rows)),
        ("gossip_anti_entropy/nodes_10", || count(inputs::neighbourhood(10), gossip_anti_entropy)),
        ("gossip_anti_entropy/nodes_100", || count(inputs::neighbourhood(100), gossip_anti_entropy)),
        ("gossip_anti_entropy/nodes_1000", || count(inputs::neighbourhood(1_000), gossip_anti_entropy)),
        ("gossip_fetch_plan/nodes_10", || count(inputs::noted(10), gossip_fetch_plan)),
        ("gossip_fetch_plan/nodes_100", || count(inputs::noted(100), gossip_fetch_plan)),
        ("gossip_fetch_plan/nodes_1000", || count(inputs::noted(1_000), gossip_fetch_plan)),
    ]);
}
