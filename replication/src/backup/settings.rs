//! Options, defaults and quorum rules of the primary-backup backend.

use serde::{Deserialize, Serialize};

use crate::config::Payload;
use crate::settings::{
    Conditions, Description, GivenOptions, InvalidSetting, Membership, Quorum, QuorumRule, Replicas, Rules,
    Setting, Shared, StorageMedium, ValueKind,
};

/// Describes the `backup` backend: primary-backup replication without consensus. Configured by [`Backup`].
pub const BACKUP: Description = Description {
    name: "backup",
    about: "Primary-backup: copies each checkpoint to a few backups, without consensus.",
    options: &[Setting {
        name: "backups",
        value: "K",
        about: "Number of nodes besides the aggregator that store a checkpoint before it is acknowledged [default: the value of --survive].",
        kind: ValueKind::Count,
        elsewhere: "it has no backups",
    }],
    payload: Payload::Digest,
    heartbeat_ns: 100_000_000,
    elects: true,
    medium: StorageMedium::Either,
    has_log: false,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// Settings of primary-backup replication.
///
/// The aggregator copies each checkpoint to the next `backups` connected nodes in order of id. A cluster of
/// `n` nodes tolerates `min(backups, n - 1 - backups)` failures: one replica must survive, and the new
/// aggregator needs `backups` live peers. Unless `backups + 1` is a majority, both sides of a partition can
/// acknowledge writes, and the writes of one side are lost. The backend requires [`Payload::Digest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Number of nodes besides the aggregator that must store a checkpoint before it is acknowledged
    /// (`--backups`), from 1 to `n - 1`. Defaults to `--survive`, capped at `n - 1`.
    pub backups: u32,
}

impl Backup {
    /// Builds the settings from the given options. The number of backups defaults to the number of node
    /// losses to survive (`--survive`).
    pub(crate) fn with(given: &GivenOptions, conditions: &Conditions) -> Self {
        Self { backups: given.count("backups", conditions.losses, conditions.nodes - 1) }
    }
}

impl Rules for Backup {
    fn is_partition_safe(&self, _nodes: u64) -> bool {
        false
    }

    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![("backups", self.backups.into())]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), InvalidSetting> {
        let none = "no checkpoint would survive the loss of the aggregator";
        InvalidSetting::unless_possible("backups", self.backups, (nodes - 1, nodes), none)?;
        InvalidSetting::unless_by_digest(shared.payload, &BACKUP, "backups receive the bytes separately")
    }

    fn describe(&self, shared: &Shared) -> String {
        let s = if self.backups == 1 { "" } else { "s" };
        format!("{} backup{s}; {} for the first successor", self.backups, shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.backups as usize + 1;
        Quorum { of: &membership.members, what: "nodes", needed, why: QuorumRule::Replicas }
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::AnyOf((self.backups as usize + 1).min(membership.alive.len()))
    }

    /// Returns how many nodes may fail: one replica must survive, and the new aggregator needs `backups` live
    /// peers.
    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let backups = u64::from(self.backups);
        backups.min(nodes.saturating_sub(1 + backups))
    }

    fn least_members(&self, _initial_members: u64) -> u64 {
        u64::from(self.backups) + 1
    }
}
