//! What primary-backup replication says of itself.

use serde::{Deserialize, Serialize};

use crate::config::Payload;
use crate::settings::{
    Conditions, Description, Given, Holders, Kind, Medium, Membership, Messages, Quorum, Refusal, Rules,
    Setting, Shared, Why, first_suspicion_ns,
};

pub const BACKUP: Description = Description {
    name: "backup",
    about: "Primary-backup: bytes go to a few backups, without consensus.",
    options: &[Setting {
        name: "backups",
        value: "K",
        about: "How many nodes beside the aggregator hold a checkpoint before it is acknowledged [default: as many as --survive].",
        kind: Kind::Count,
        elsewhere: "it has no backups",
    }],
    payload: Payload::Digest,
    heartbeat_ns: 100_000_000,
    idle_memory_bytes: 37_000_000,
    put_round_trips: 2.5,
    elects: true,
    medium: Medium::Either,
    has_log: false,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// Settings of primary-backup replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Nodes beside the aggregator that hold a checkpoint before it is acknowledged.
    pub backups: u32,
}

impl Backup {
    /// With the options that were given. Unless asked for otherwise, one of the holders survives the losses.
    pub(crate) fn with(given: &Given, conditions: &Conditions) -> Self {
        Self { backups: given.count("backups", conditions.losses, conditions.nodes - 1) }
    }
}

impl Rules for Backup {
    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![("backups", self.backups.into())]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), Refusal> {
        let none = "nothing would survive the aggregator";
        Refusal::unless_possible("backups", self.backups, (nodes - 1, nodes), none)?;
        Refusal::unless_by_digest(
            shared.payload,
            &BACKUP,
            "its messages name checkpoints, backups take the bytes apart",
        )
    }

    fn describe(&self, shared: &Shared) -> String {
        let s = if self.backups == 1 { "" } else { "s" };
        format!("{} backup{s}; {} for the first successor", self.backups, shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.backups as usize + 1;
        Quorum { of: &membership.members, what: "nodes", needed, why: Why::Holders }
    }

    fn holders(&self, membership: &Membership) -> Holders {
        Holders::AnyOf((self.backups as usize + 1).min(membership.alive.len()))
    }

    fn messages(&self, shared: &Shared, nodes: u64) -> Messages {
        let heartbeats = Messages::of_heartbeats(shared, nodes as f64 - 1.0, 27.0);
        Messages { per_checkpoint: 2.0 * f64::from(self.backups), checkpoint_bytes: 50.0, ..heartbeats }
    }

    /// The others have to be enough backups for the successor.
    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let backups = u64::from(self.backups);
        backups.min(nodes.saturating_sub(1 + backups))
    }

    /// The first successor alone draws a moment of the window.
    fn succession_ns(&self, shared: &Shared, _nodes: u64) -> Option<u64> {
        Some(first_suspicion_ns(shared, 1.0))
    }

    fn least_members(&self, _founders: u64) -> u64 {
        u64::from(self.backups) + 1
    }
}
