//! Parameters of the primary-backup backend, and which of them can work together.

use super::Backup;
use crate::config::{ConfigError, Resolved};

/// Nodes take over from each other in ascending order. The window is the election timeout of the first successor.
pub(super) type BackupConfig = Resolved<Backup>;

impl BackupConfig {
    /// How many checkpoints of a slot a node may know: the aggregator has the last one that was acknowledged beside the one that
    /// it writes.
    pub(super) fn known(&self) -> usize {
        self.retained.max(2)
    }

    /// Checks that the parameters can work together.
    ///
    /// # Errors
    /// The contradiction.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let nodes = self.nodes.len() as u32;
        if self.backups == 0 || self.backups >= nodes {
            return Err(ConfigError::OutOfRange { what: "backups", count: self.backups, nodes });
        }
        self.window.validate(self.heartbeat_ms)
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
