//! Options, defaults and quorum rules of the primary-backup backend.

use std::sync::Arc;

use replication::store::config::{Config, Opening};
use replication::store::refill::Refill;
use replication::store::settings::Flag;
use replication::store::settings::{
    CommonOptions, Conditions, Description, InvalidSetting, Membership, Quorum, QuorumRule, Rules,
};
use replication::{Context, Options, Protocol};
use serde::{Deserialize, Serialize};

use super::BackupProtocol;
use super::config::BackupConfig;

/// The options of primary-backup replication.
///
/// The aggregator copies each checkpoint to the next `backups` connected nodes in order of id. A cluster of
/// `n` nodes tolerates `min(backups, n - 1 - backups)` failures: one replica must survive, and the new
/// aggregator needs `backups` live peers. Unless `backups + 1` is a majority, both sides of a partition can
/// acknowledge writes, and the writes of one side are lost. The backend requires digest payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Number of nodes besides the aggregator that must store a checkpoint before it is acknowledged
    /// (`--backups`), from 1 to `n - 1`. Defaults to `--survive`, capped at `n - 1`.
    pub backups: u32,
}

replication::register!(Backup);

impl Options for Backup {
    const DESCRIPTION: Description = Description {
        flags: &[Flag {
            name: "backups",
            value: "K",
            about: "Number of nodes besides the aggregator that store a checkpoint before it is acknowledged [default: the value of --survive].",
        }],
        position: 5,
        changes_members: true,
        ..Description::new(
            "backup",
            "Primary-backup: copies each checkpoint to a few backups, without consensus.",
        )
    };

    fn defaults(_common: &CommonOptions, conditions: &Conditions) -> Self {
        Self { backups: conditions.losses.min(conditions.nodes.saturating_sub(1)) as u32 }
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(BackupProtocol::start(*self, context))
    }

    fn refill(&self, common: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(BackupConfig { backups: self.backups, common }))
    }
}

impl Rules for Backup {
    fn is_partition_safe(&self, _nodes: u64) -> bool {
        false
    }

    fn check(&self, _common: &CommonOptions, nodes: u64) -> Result<(), InvalidSetting> {
        let none = "no checkpoint would survive the loss of the aggregator";
        InvalidSetting::check_count("backups", self.backups, nodes - 1, nodes, none)
    }

    fn describe(&self, common: &CommonOptions) -> String {
        let s = if self.backups == 1 { "" } else { "s" };
        format!("{} backup{s}; {} for the first successor", self.backups, common.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.backups as usize + 1;
        Quorum { of: &membership.members, what: "nodes", needed, why: QuorumRule::Replicas }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_aggregator_does_not_count_as_a_backup() {
        let check = |backups| replication::Settings::new(Backup { backups }).check(3);
        assert!(check(1).is_ok() && check(2).is_ok());
        for count in [0, 3] {
            assert_eq!(check(count).map_err(|invalid| invalid.option), Err("backups"), "{count}");
        }
    }
}
