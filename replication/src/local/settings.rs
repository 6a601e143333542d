//! What the backends without replication say of themselves.

use crate::config::Payload;
use crate::settings::{Description, Holders, Medium, Membership, Quorum, Rules, Shared, Why};

/// Level 0 of self-recovery.
pub const NONE: Description = Description {
    name: "none",
    about: "Level 0 of self-recovery: the lowest node aggregates and keeps everything in memory; the job ends with it.",
    options: &[],
    payload: Payload::Inline,
    heartbeat_ns: 100_000_000,
    idle_memory_bytes: 37_000_000,
    put_round_trips: 0.0,
    elects: false,
    medium: Medium::Memory,
    has_log: false,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// Level 1 of self-recovery.
pub const LOCAL: Description = Description {
    name: "local",
    about: "Level 1: the same, on its own disk; `--fault restart@aggregator,...` has it go on from there.",
    medium: Medium::Disk,
    ..NONE
};

/// The rules of both: all is with the lowest node. What makes the difference is whether the store is given a storage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Alone;

impl Rules for Alone {
    fn detection_ns(&self, _shared: &Shared) -> (u64, u64) {
        (0, 0)
    }

    fn describe(&self, _shared: &Shared) -> String {
        "the lowest node aggregates, and nobody takes over".into()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        Quorum { of: membership.lowest(), what: "nodes", needed: 1, why: Why::Aggregator }
    }

    fn holders(&self, membership: &Membership) -> Holders {
        membership.living(membership.lowest())
    }
}
