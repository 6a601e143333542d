//! Descriptions and rules of the backends without replication.

use crate::config::Payload;
use crate::settings::{Description, Membership, Quorum, QuorumRule, Replicas, Rules, Shared, StorageMedium};

/// Describes the `none` backend: a fixed aggregator keeps checkpoints only in memory, so a crash loses them.
pub const NONE: Description = Description {
    name: "none",
    about: "No replication: checkpoints are only in the aggregator's memory, and lost with it.",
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

/// Describes the `local` backend: a fixed aggregator keeps checkpoints on its own disk, and resumes from them
/// after a restart.
pub const LOCAL: Description = Description {
    name: "local",
    about: "No replication: the aggregator resumes from disk (`--fault restart@aggregator,...`).",
    medium: StorageMedium::Disk,
    ..NONE
};

/// The quorum rules of the `none` and `local` backends, in which only the node with the lowest id stores
/// checkpoints. The two backends differ only in whether that node uses its disk.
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
