//! Messages between nodes that do not go through chitchat: the heads of their frames.

use serde::{Deserialize, Serialize};

use super::announce::Announcement;
use crate::checkpoint::{CheckpointId, Digest, Epoch, Metadata};
use crate::members::{Members, Place};

/// Largest metadata that is sent with a rumour, in bytes.
pub(super) const MAX_RUMOUR_METADATA_BYTES: usize = 1024;

/// Most holders named in a response.
pub(super) const MAX_REFERRALS: usize = 16;

/// Announces a new checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Rumour {
    pub(super) announced: Announcement,
    /// Sent only if it is small.
    pub(super) metadata: Option<Metadata>,
    /// The caller of `put` sends the bytes to all nodes.
    pub(super) carried: bool,
}

/// The response to a rumour. If the receiver refuses the epoch, it names the higher epoch that it has
/// promised.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RumourResponse {
    pub(super) fenced_by: Option<Epoch>,
    /// Changes while the receiver pulls bytes. Shows a writer the progress of transfers between other nodes.
    pub(super) pulled: u8,
}

/// The sender holds this checkpoint and has promised no later epoch.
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

/// The aggregator of an epoch asks the receiver to take over.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HandOver {
    pub(super) epoch: Epoch,
    /// The current members. Without them no peer would grant the receiver a promise.
    pub(super) members: Members,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum PromiseResponse {
    /// The promise is made. The receiver holds these checkpoints.
    Granted { holds: Vec<Announcement> },
    /// The promise is refused. The fields say what the receiver knows.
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

/// Two nodes were aggregators at the same time. The sender is the one that yields.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Yield {
    pub(super) stays: Epoch,
    pub(super) yields: Epoch,
}
