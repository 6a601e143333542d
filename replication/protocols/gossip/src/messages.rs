//! The messages of the protocol. Each is encoded as the head of a frame.

use replication::protocol::members::{Members, Place};
use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId};
use serde::{Deserialize, Serialize};
use support::limit::Limit;

use super::announce::{Announcement, Key};
use super::detector::{Fingerprint, Incarnations};
use super::election::{Leadership, Profile};

/// Maximum size of the checkpoint metadata in a [`Rumour`], in bytes. Receivers request larger metadata
/// separately.
pub(super) const MAX_RUMOUR_METADATA_BYTES: Limit<usize> = Limit::new("rumour metadata", 1024, 16);

/// A probe that checks that the receiver is alive. It carries short hashes (fingerprints) of the sender's
/// state, from which the receiver can tell whether the two nodes need to exchange updates.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Ping {
    /// Fingerprint of the state that anti-entropy compares.
    pub(super) state: Fingerprint,
    /// Fingerprint of its table of suspicions.
    pub(super) suspicions: Fingerprint,
    /// Which nodes the sender suspects or has suspected. To keep pings small, this is empty unless the table
    /// has changed recently or is known to differ from the receiver's.
    pub(super) incarnations: Incarnations,
}

/// The response to a [`Ping`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Ack {
    /// The fingerprint of the responding node's state, if it differs from the one in the ping.
    pub(super) state: Option<Fingerprint>,
    /// The responding node's table of suspicions, if its fingerprint differs from the one in the ping.
    pub(super) incarnations: Option<Incarnations>,
    /// The time between the responder's probes.
    pub(super) interval_ms: u64,
}

/// What a node has, so that a peer can send it the rest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) leadership: Leadership,
    /// Fingerprint of the sender's table of profiles.
    pub(super) profiles: Fingerprint,
    /// The checkpoints that the sender holds.
    pub(super) holds: Vec<Key>,
    /// Whether the receiver should send its own summary in turn if it lacks something.
    pub(super) reciprocate: bool,
}

/// The response to a [`Summary`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Update {
    pub(super) leadership: Leadership,
    /// The responding node's table of profiles. Empty if it has the fingerprint in the summary.
    pub(super) profiles: Vec<(NodeId, Profile)>,
    /// The checkpoints that the responding node holds and the summary does not list.
    pub(super) holds: Vec<Rumour>,
}

/// Announces a new checkpoint. Each node that hears of the checkpoint for the first time passes the rumour on
/// to a few random peers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Rumour {
    pub(super) announced: Announcement,
    /// The checkpoint's metadata, if it is small. Otherwise the receiver requests it separately.
    pub(super) metadata: Option<Metadata>,
}

/// The response to a [`Rumour`]. `fenced_by` is set if the receiver rejects the checkpoint because it has
/// promised a later epoch, and names that epoch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RumourResponse {
    pub(super) fenced_by: Option<Epoch>,
}

/// A replica's acknowledgement to the writer: the sender holds this checkpoint and has promised no later
/// epoch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Have {
    pub(super) id: CheckpointId,
    pub(super) digest: Digest,
    /// Epoch and version of the sender's membership configuration.
    pub(super) members: Place,
}

/// A candidate's request for a vote. By granting it, the receiver promises to accept no writes of epochs
/// before `epoch`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PromiseRequest {
    pub(super) epoch: Epoch,
    /// The current epoch, if its aggregator asked for this election, as in a leadership transfer. Peers then
    /// vote even though that aggregator is alive.
    pub(super) transfer: Option<Epoch>,
    /// The candidate's membership configuration. A receiver that knows a newer one refuses.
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

/// The aggregator's message that tells a peer the current membership configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MembersUpdate {
    pub(super) epoch: Epoch,
    pub(super) members: Members,
    /// Whether the response has to list the checkpoints that the receiver holds.
    pub(super) with_holdings: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum MembersResponse {
    /// The receiver has processed the update. Contains the epoch and version of its newest configuration and,
    /// if requested, the checkpoints that it holds. If the receiver has a disk, it has flushed both.
    Accepted { members: Place, holds: Vec<Announcement> },
    /// The receiver has promised a later epoch.
    Refused { promised: Epoch },
}
