//! The message types of the replication plane. Every frame carries one of these tags.

pub(crate) use crate::transport::head::{decode, encode};
#[cfg(feature = "fuzz")]
use crate::transport::{Frame, Refusal};

pub(crate) const RAFT_PRE_VOTE: u8 = 1;
pub(crate) const RAFT_VOTE: u8 = 2;
pub(crate) const RAFT_APPEND: u8 = 3;
pub(crate) const RAFT_SNAPSHOT: u8 = 4;
pub(crate) const RAFT_TRANSFER: u8 = 5;
/// A follower's write, forwarded to the leader.
pub(crate) const FORWARD_PUT: u8 = 6;
/// Asks a Raft node for its hardware resources and its replication progress.
pub(crate) const REPORT: u8 = 7;
/// Asks one of the nodes that were chosen as voters to initialise the Raft group with those voters.
pub(crate) const BOOTSTRAP: u8 = 8;
/// Announces the current leader and voters to the nodes outside the Raft group.
pub(crate) const NOTICE: u8 = 9;
/// A read request from a node outside the Raft group.
pub(crate) const READ: u8 = 10;
/// A request to join or leave the cluster, to the aggregator.
pub(crate) const MEMBERSHIP: u8 = 11;
/// Asks for the list of retained checkpoints.
pub(crate) const RECORDS: u8 = 12;
/// A deposed aggregator offers its successor a checkpoint that it acknowledged.
pub(crate) const HANDOVER: u8 = 13;

// The messages of the blob transfer protocol; see `transfer::protocol`.
pub(crate) const BLOB_OFFER: u8 = 16;
pub(crate) const BLOB_PULL: u8 = 17;
pub(crate) const BLOB_AWAIT: u8 = 18;
pub(crate) const BLOB_PIECE: u8 = 19;
pub(crate) const BLOB_MISSING: u8 = 20;
pub(crate) const BLOB_ABANDONED: u8 = 21;
pub(crate) const BLOB_AHEAD: u8 = 22;

/// A starting node asks whether the receiver's store is empty or belongs to a cluster. It also asks for the
/// latest state of its own store that the receiver has seen, to find out whether that store was restored from
/// an old copy.
pub(crate) const ADMISSION_SURVEY: u8 = 24;
/// Asks for a copy of the receiver's database tables, from which the sender rebuilds its lost store.
pub(crate) const ADMISSION_TABLES: u8 = 25;
/// A message of the gossip library, chitchat. The response carries chitchat's reply, if there is one.
pub(crate) const GOSSIP_MESSAGE: u8 = 32;
/// Announces a new checkpoint by its record, without the bytes.
pub(crate) const GOSSIP_RUMOUR: u8 = 33;
/// Acknowledges a checkpoint: the sender has stored its bytes and accepted its record.
pub(crate) const GOSSIP_HAVE: u8 = 34;
/// Asks for the metadata of a checkpoint that the sender knows only from an announcement.
pub(crate) const GOSSIP_DESCRIBE: u8 = 36;
/// A candidate asks the receiver to promise support for its epoch, similar to a vote request in Raft.
pub(crate) const GOSSIP_PROMISE: u8 = 37;
/// Announces that the sender has become the aggregator.
pub(crate) const GOSSIP_CLAIM: u8 = 38;
/// Leadership transfer: the aggregator asks the receiver to take over.
pub(crate) const GOSSIP_TRANSFER_LEADERSHIP: u8 = 39;
/// Announces that the sender steps down, because it found that another node was the aggregator at the same
/// time.
pub(crate) const GOSSIP_YIELD: u8 = 40;
/// The cluster's members, from the aggregator.
pub(crate) const GOSSIP_MEMBERS: u8 = 41;
/// Checks that the receiver is alive (a direct probe of the SWIM failure detector).
pub(crate) const GOSSIP_PING: u8 = 42;
/// Asks the receiver to check that another node is alive (an indirect probe of the SWIM failure detector).
pub(crate) const GOSSIP_PING_FOR: u8 = 43;
/// The aggregator's heartbeat.
pub(crate) const BACKUP_HEARTBEAT: u8 = 48;
/// A checkpoint, from the aggregator to one of its backups.
pub(crate) const BACKUP_STORE: u8 = 49;
/// Before a failover, the would-be aggregator asks a peer for its epoch, members and checkpoints.
pub(crate) const BACKUP_ENQUIRE: u8 = 50;
/// Leadership transfer, from the aggregator to its successor.
pub(crate) const BACKUP_TRANSFER_LEADERSHIP: u8 = 51;
/// Reads the newest checkpoint, or one by id, from the aggregator.
pub(crate) const BACKUP_READ: u8 = 52;
/// The cluster's members, from the aggregator.
pub(crate) const BACKUP_MEMBERS: u8 = 57;
/// The fixed aggregator of a backend without replication announces its epoch.
pub(crate) const LOCAL_EPOCH: u8 = 54;
/// A read request to the fixed aggregator of a backend without replication.
pub(crate) const LOCAL_READ: u8 = 55;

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
