//! openraft's type configuration: log entries and the results of applying them.

use std::fmt;

use openraft::raft::{AppendError, AppendResult};
use replication::protocol::Admission;
use replication::{Blob, Record};
use serde::{Deserialize, Serialize};

use super::runtime::Supervised;

openraft::declare_raft_types!(
    /// The types that openraft is instantiated with. They select standard Raft, which has at most one leader
    /// per term, so that a term can serve as an epoch.
    pub(crate) TypeConfig:
        D = Command,
        R = Answer,
        NodeId = u64,
        Node = openraft::impls::EmptyNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Supervised,
);

pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A follower's response to `AppendEntries`: the serializable form of openraft's [`AppendResult`].
///
/// It has no log positions, because they follow from the request. That keeps heartbeats small, and a follower
/// cannot acknowledge entries that were never sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has stored all entries.
    Success,
    /// The follower lacks the entry that precedes them.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// The payload of a log entry: a checkpoint, which counts as acknowledged once the entry is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) record: Record,
    /// Whether the entry carries the checkpoint's bytes (payload mode `inline`) or only their digest.
    pub(crate) inline: bool,
    /// The checkpoint's bytes, if `inline` is set. To avoid copying them, they are not serialized with the
    /// entry, but sent and stored next to it.
    #[serde(skip)]
    pub(crate) parameters: Option<Blob>,
}

impl Command {
    /// Returns how many checkpoint bytes the entry carries; 0 if it has only the digest.
    pub(crate) fn inline_bytes(&self) -> usize {
        self.parameters.as_ref().map_or(0, |blob| blob.bytes().len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "put {}", self.record.id)
    }
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// A blank or membership entry.
    Nothing,
    /// The entry holds a checkpoint. The field says whether the checkpoint was accepted, is a repeat, or was
    /// refused because its slot already has one that is at least as new.
    Admitted(Admission),
    /// The checkpoint was rejected, because its epoch differs from the term in which the entry was proposed.
    Fenced,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
