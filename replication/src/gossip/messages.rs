//! The messages that nodes send directly rather than through chitchat. Each is encoded as the head of a
//! frame.

use serde::{Deserialize, Serialize};

use super::announce::Announcement;
use super::detector::Incarnations;
use crate::checkpoint::{CheckpointId, Digest, Epoch, Metadata};
use crate::members::{Members, Place};

/// Maximum size of the metadata sent with a rumour, in bytes.
pub(super) const MAX_RUMOUR_METADATA_BYTES: usize = 1024;

/// Maximum number of replicas listed in a response.
pub(super) const MAX_REFERRALS: usize = 16;

/// A probe that checks that the receiver is alive. Its fingerprints let the receiver detect whether the two
/// nodes' states differ.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Ping {
    /// Fingerprint of the sender's gossip state.
    pub(super) state: [u8; 4],
    /// Fingerprint of its table of suspicions.
    pub(super) suspicions: [u8; 4],
    /// The sender's table of suspicions. Empty unless the receiver probably lacks part of it.
    pub(super) incarnations: Incarnations,
}

/// The response to a [`Ping`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Ack {
    pub(super) state_differs: bool,
    /// The receiver's table of suspicions, if it differs.
    pub(super) incarnations: Option<Incarnations>,
}

/// Announces a new checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Rumour {
    pub(super) announced: Announcement,
    /// The checkpoint's metadata, if it is small. Otherwise the receiver requests it separately.
    pub(super) metadata: Option<Metadata>,
    /// Whether the caller of `put` delivers the bytes to all nodes. If so, the receiver waits before it
    /// fetches them.
    pub(super) carried: bool,
}

/// The response to a rumour. If the receiver refuses the epoch, it names the higher epoch that it has
/// promised.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RumourResponse {
    pub(super) fenced_by: Option<Epoch>,
    /// A counter that changes while the receiver is downloading bytes. It shows the checkpoint's writer that
    /// transfers between other nodes are making progress.
    pub(super) pulled: u8,
}

/// A replica's acknowledgement to the writer: the sender holds this checkpoint and has promised no later
/// epoch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Have {
    pub(super) id: CheckpointId,
    pub(super) digest: Digest,
    /// The configuration of the sender.
    pub(super) members: Place,
}

/// A candidate requests a promise of its epoch.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PromiseRequest {
    pub(super) epoch: Epoch,
    /// Epoch of the aggregator that requested this election.
    pub(super) transfer: Option<Epoch>,
    /// Configuration in which the election takes place.
    pub(super) members: Members,
}

/// A leadership transfer: the aggregator of an epoch asks the receiver to start an election.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LeadershipTransfer {
    pub(super) epoch: Epoch,
    /// The current members. The receiver needs them because peers refuse a candidate with an outdated
    /// configuration.
    pub(super) members: Members,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum PromiseResponse {
    /// The peer promises the candidate's epoch, and lists the checkpoints that it holds.
    Granted { holds: Vec<Announcement> },
    /// The peer refuses, and reports the epoch that it has promised, the epoch that it follows and its
    /// members.
    Refused { promised: Epoch, current: Option<Epoch>, members: Members },
}

/// The aggregator of an epoch sends the current members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MembersUpdate {
    pub(super) epoch: Epoch,
    pub(super) members: Members,
    /// Whether the response has to list the checkpoints that the receiver holds.
    pub(super) with_holdings: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum MembersResponse {
    /// The newest configuration of the receiver and, if requested, the checkpoints that it holds. Both are
    /// durable if it has a disk.
    Accepted { members: Place, holds: Vec<Announcement> },
    /// The receiver has promised a later epoch.
    Refused { promised: Epoch },
}

/// Reports that two nodes were aggregators at the same time. Sent by the aggregator that steps down.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Yield {
    pub(super) stays: Epoch,
    pub(super) yields: Epoch,
}
