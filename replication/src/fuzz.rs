//! Exposes this crate's private decoders to the fuzz targets in `tests/fuzz/` (feature `fuzz`).
//!
//! Each function decodes bytes as a receiving node does. If the input is accepted, the function re-encodes it
//! and panics unless the result is no longer than the input, is accepted again, and encodes to the same
//! bytes.

pub use transport::quic::greeting;
use transport::{Frame, Refusal};

use crate::acknowledged::Query;
use crate::blobs::Promise;
pub use crate::blobs::fuzz_layout as layout;
use crate::blobs::transfer::protocol::{Await, OrderHead, Outcome, Pull, Pulled, UnderWay};
use crate::checkpoint::{Manifest, Record};
use crate::checkpoint_store::Receipt;
use crate::error::StoreError;
use crate::net::wire;
pub use crate::net::wire::{again, stable};
use crate::node::admission;
use crate::protocol::members;
use crate::store::autopilot::survey::{LinkRequest, Report};
use crate::store::holders::{holder, plan};

/// Decodes a manifest without verifying its digest, which a fuzzer could not guess. Checks that the chunks of
/// an accepted manifest cover the blob exactly.
fn manifest(encoded: bytes::Bytes) {
    let Some(manifest) = Manifest::decode(encoded) else { return };
    for index in 0..manifest.chunks().len() as u32 {
        let range = manifest.range(index);
        assert_eq!((manifest.index_at(range.start), manifest.index_at(range.end)), (index, index + 1));
    }
}

/// Decodes a request that every protocol shares, according to its tag.
///
/// # Errors
/// Returns the reason why a node would refuse the request.
pub fn request(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::FORWARD_PUT | wire::HANDOVER => stable(frame, again::<Record>),
        wire::BLOB_ORDER => {
            manifest(frame.clone().into_body());
            stable(frame, again::<OrderHead>)
        }
        wire::BLOB_AWAIT => stable(frame, again::<Await>),
        wire::BLOB_PULL => stable(frame, again::<Pull>),
        wire::BLOB_ABANDONED => stable(frame, again::<Vec<Promise>>),
        wire::BLOB_UNDER_WAY => stable(frame, again::<(crate::Digest, crate::NodeId)>),
        wire::READ => stable(frame, again::<Query>),

        wire::MEMBERSHIP => stable(frame, again::<members::Request>),
        wire::LINKS => stable(frame, again::<LinkRequest>),
        wire::HOLDER => stable(frame, again::<holder::Request>),
        24..=25 => admission::decode(frame, true),
        unknown => Err(Refusal(format!("unknown message {unknown}"))),
    }
}

/// Decodes the response to a request with the tag of `frame`.
///
/// # Errors
/// Returns the reason why a node would refuse the response.
pub fn response(frame: &Frame) -> Result<(), Refusal> {
    match frame.tag {
        wire::FORWARD_PUT => stable(frame, again::<Result<Receipt, StoreError>>),
        wire::READ => stable(frame, again::<Option<Record>>),
        wire::RECORDS => wire::decode::<Vec<Record>>(&frame.clone().into_body()).map(drop),
        wire::BLOB_ORDER => stable(frame, again::<Outcome>),
        wire::BLOB_UNDER_WAY => stable(frame, again::<UnderWay>),
        wire::BLOB_PULL => stable(frame, again::<Pulled>),
        wire::BLOB_ABANDONED => stable(frame, again::<Vec<bool>>),
        wire::MEMBERSHIP | wire::EVACUATE => stable(frame, again::<members::Answer>),
        wire::LINKS => stable(frame, again::<Report>).or_else(|_| stable(frame, again::<Option<u64>>)),
        wire::PROBE => stable(frame, again::<u64>),
        wire::HOLDER => stable(frame, again::<plan::Inventory>),
        24..=25 => admission::decode(frame, false),
        unknown => Err(Refusal(format!("responses to message {unknown} are not decoded"))),
    }
}
