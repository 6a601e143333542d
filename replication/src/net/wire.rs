//! The encoding of messages, and the tags of those that every protocol shares. The tags 6 and 10 to 31 are
//! reserved for them; a protocol may use all others.

use transport::Frame;
#[cfg(feature = "fuzz")]
use transport::Refusal;
pub use transport::head::{decode, encode};

/// A follower's write, forwarded to the leader.
pub const FORWARD_PUT: u8 = 6;
/// A read request from a node that does not store the checkpoint.
pub const READ: u8 = 10;
/// A request to join or leave the cluster, to the aggregator.
pub(crate) const MEMBERSHIP: u8 = 11;
/// Asks for the list of retained checkpoints.
pub(crate) const RECORDS: u8 = 12;
/// A deposed aggregator offers its successor a checkpoint that it acknowledged.
pub const HANDOVER: u8 = 13;
/// A leaving node asks the aggregator to move its copies to other nodes.
pub(crate) const EVACUATE: u8 = 14;
/// A request to a holder of checkpoint bytes; see `store::holders`.
pub(crate) const HOLDER: u8 = 26;
/// A request with which the leader compares links; see `store::autopilot`.
pub(crate) const LINKS: u8 = 28;
/// Asks the receiver to send the body back, so that the sender can time the path.
pub const ECHO: u8 = 29;
/// Asks a suspected leader whether it has been running all along; see `store::probe`.
pub const PROBE: u8 = 30;

// The messages of the blob transfer protocol; see `transfer::protocol`.
pub const BLOB_UNDER_WAY: u8 = 15;
pub const BLOB_ORDER: u8 = 16;
pub const BLOB_PULL: u8 = 17;
pub const BLOB_AWAIT: u8 = 18;
pub(crate) const BLOB_ABANDONED: u8 = 19;

/// A starting node asks whether the receiver's store is empty or belongs to a cluster. It also asks for the
/// latest state of its own store that the receiver has seen, to find out whether that store was restored from
/// an old copy.
pub(crate) const ADMISSION_SURVEY: u8 = 24;
/// Asks for a copy of the receiver's database tables, from which the sender rebuilds its lost store.
pub(crate) const ADMISSION_TABLES: u8 = 25;

/// Returns a response whose head is `value`.
#[must_use]
pub fn response<T: serde::Serialize>(value: &T) -> Frame {
    Frame::new(0, encode(value))
}

/// Decodes the head of `frame` as a `T` and encodes it again, for the round-trip checks of the fuzz tests.
///
/// # Errors
/// The head is not a `T`.
#[cfg(feature = "fuzz")]
pub fn again<T: serde::Serialize + serde::de::DeserializeOwned>(frame: Frame) -> Result<Frame, Refusal> {
    let head: T = decode(&frame.head)?;
    Ok(Frame { head: encode(&head), ..frame })
}

/// Checks that encoding is stable. `read` decodes a frame and encodes it again; applying it a second time
/// must not change the result of the first.
///
/// # Errors
/// Returns the error of the first `read`.
///
/// # Panics
/// If the re-encoded frame is longer, is refused, or changes again.
#[cfg(feature = "fuzz")]
pub fn stable(frame: &Frame, read: impl Fn(Frame) -> Result<Frame, Refusal>) -> Result<(), Refusal> {
    let first = read(frame.clone())?;
    assert!(first.head.len() <= frame.head.len(), "a longer encoding: {frame:?} became {first:?}");
    let second = read(first.clone());
    let second = second.unwrap_or_else(|Refusal(reason)| panic!("{first:?} is refused: {reason}"));
    assert_eq!((first.head, first.body.concat()), (second.head, second.body.concat()));
    Ok(())
}
