//! Descriptions and rules of the backends without replication.

use crate::config::Payload;
use crate::settings::{Description, Membership, Quorum, QuorumRule, Replicas, Rules, Shared, StorageMedium};

/// The `none` backend (self-recovery level 0): a fixed aggregator that keeps checkpoints in memory.
pub const NONE: Description = Description {
    name: "none",
    about: "No replication (level 0): checkpoints are only in the aggregator's memory, and lost with it.",
    options: &[],
    payload: Payload::Inline,
    heartbeat_ns: 100_000_000,
    elects: false,
    medium: StorageMedium::Memory,
    has_log: false,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// The `local` backend (self-recovery level 1): a fixed aggregator that keeps checkpoints on its own disk.
pub const LOCAL: Description = Description {
    name: "local",
    about: "No replication (level 1): the aggregator resumes from disk (`--fault restart@aggregator,...`).",
    medium: StorageMedium::Disk,
    ..NONE
};

/// The rules of both backends: only the lowest node stores checkpoints. They differ only in whether the store
/// has storage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Alone;

impl Rules for Alone {
    fn detection_ns(&self, _shared: &Shared) -> (u64, u64) {
        (0, 0)
    }

    fn describe(&self, _shared: &Shared) -> String {
        "the lowest node is the aggregator; no failover".into()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        Quorum { of: membership.lowest(), what: "nodes", needed: 1, why: QuorumRule::Aggregator }
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        membership.living(membership.lowest())
    }
}
