//! openraft's type configuration: log entries and the results of applying them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::runtime::Supervised;
use crate::acknowledged::Admission;
use crate::checkpoint::{Blob, Record};

/// The Tokio runtime with a seeded random generator, which makes the timing of openraft's ticks reproducible.
/// openraft must be started inside `Seeded::scope`.
pub(crate) type Seeded = openraft_rt::deterministic_rng::DeterministicRng<Supervised>;

openraft::declare_raft_types!(
    /// Standard Raft: at most one leader per term, so a term is an epoch.
    pub(crate) TypeConfig:
        D = Command,
        R = Answer,
        NodeId = u64,
        Node = openraft::impls::EmptyNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Seeded,
);

pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// The command of a log entry: acknowledge this checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) record: Record,
    /// Whether the entry carries the bytes (payload mode `inline`).
    pub(crate) inline: bool,
    /// The bytes. They are sent and stored beside the encoded entry, without being copied into it.
    #[serde(skip)]
    pub(crate) parameters: Option<Blob>,
}

impl Command {
    /// Bytes of the checkpoint in the entry.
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
    /// The entry holds a checkpoint. Contains whether the checkpoint was accepted, given those already in its
    /// slot.
    Admitted(Admission),
    /// The checkpoint was rejected, because its epoch differs from the term in which the entry was proposed.
    Fenced,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
