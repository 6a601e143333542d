//! Configuration of the primary-backup backend and its validation.

use super::Backup;
use crate::config::{ConfigError, Resolved};

/// The backend's configuration, with all defaults filled in. Nodes succeed the aggregator in ascending order
/// of id. The configured election timeout applies to the first successor; later successors wait longer.
pub(super) type BackupConfig = Resolved<Backup>;

impl BackupConfig {
    /// Returns how many records a node keeps per slot. At least two: the aggregator needs the last
    /// acknowledged checkpoint while it writes the next.
    pub(super) fn known(&self) -> usize {
        self.retained.max(2)
    }

    /// Checks the number of backups and the timers.
    ///
    /// # Errors
    /// `backups` is 0 or not less than the number of nodes, or the timers are inconsistent.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let nodes = self.nodes.len() as u32;
        if self.backups == 0 || self.backups >= nodes {
            return Err(ConfigError::OutOfRange { what: "backups", count: self.backups, nodes });
        }
        self.election_timeout.validate(self.heartbeat_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_aggregator_does_not_count_as_a_backup() {
        let with = |backups| BackupConfig::example(Backup { backups }, 3);
        assert!(with(1).validate().is_ok() && with(2).validate().is_ok());
        for count in [0, 3] {
            let refused = with(count).validate();
            assert!(matches!(refused, Err(ConfigError::OutOfRange { nodes: 3, .. })), "{count}: {refused:?}");
        }
    }
}
