//! Access to this crate's private decoders for fuzz targets (feature `fuzz`; the targets are in `fuzz/`).
//!
//! Each function decodes bytes as the receiving node does, and checks what must hold for accepted input: its
//! encoding is not longer, is accepted again, and encodes to the same bytes. A failed check panics.

use crate::acknowledged::{Query, Record};
use crate::checkpoint::{Digest, Epoch};
use crate::error::StoreError;
use crate::store::Receipt;
use crate::transport::{Frame, Refusal};
use crate::{admission, backup, forward, gossip, ledger, members, raft, swarm, wire};

pub use crate::gossip::fuzz::{gossip_message, gossip_value};
pub use crate::transport::quic::greeting;
pub use crate::wire::{again, stable};

/// Decodes a request of the replication plane, by its tag.
///
/// # Errors
/// Why it is refused.
pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::FORWARD_PUT | wire::BACKUP_FORWARD => stable(frame, again::<forward::Head>),
        wire::BLOB_PUSH | wire::BLOB_PULL => stable(frame, again::<Digest>),
        wire::BLOB_AWAIT => stable(frame, again::<(Digest, u64)>),
        wire::SWARM_PIECE => stable(frame, again::<swarm::Piece>),
        wire::SWARM_MISSING => stable(frame, again::<swarm::Missing>),
        wire::LOCAL_EPOCH => stable(frame, again::<Epoch>),
        wire::LOCAL_READ => stable(frame, again::<Query>),
        wire::LOCAL_FORWARD => stable(frame, again::<Record>),
        wire::MEMBERSHIP => stable(frame, again::<members::Request>).or_else(|_| raft::fuzz::request(frame)),
        1..=10 => raft::fuzz::request(frame),
        24..=26 => admission::decode(frame, true),
        32..=41 => gossip::fuzz::request(frame),
        48..=57 => backup::fuzz::request(frame),
        64..=67 => ledger::fuzz::request(frame),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

/// Decodes the response to a request with the tag of `frame`.
///
/// # Errors
/// Why it is refused.
pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::FORWARD_PUT | wire::BACKUP_FORWARD => {
            stable(frame, again::<Option<Result<Receipt, StoreError>>>)
        }
        wire::LOCAL_READ | wire::READ | wire::BACKUP_READ => stable(frame, again::<Option<Record>>),
        wire::LOCAL_FORWARD => stable(frame, again::<Result<Receipt, StoreError>>),
        wire::SWARM_MISSING => stable(frame, again::<Vec<u32>>),
        wire::MEMBERSHIP => stable(frame, again::<members::Answer>).or_else(|_| raft::fuzz::response(frame)),
        1..=10 => raft::fuzz::response(frame),
        24..=26 => admission::decode(frame, false),
        32..=41 => gossip::fuzz::response(frame),
        48..=57 => backup::fuzz::response(frame),
        64..=67 => ledger::fuzz::response(frame),
        unknown => Err(Refusal(format!("nothing is read of an answer to message {unknown}"))),
    }
}
