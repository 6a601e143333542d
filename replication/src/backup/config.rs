//! Parameters of the primary-backup backend, and which of them can work together.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::{ConfigError, DEFAULT_HEARTBEAT_MS, Window};
use crate::settings::PUT_TIMEOUT_MS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupConfig {
    /// The nodes that found the cluster. They take over from each other in ascending order.
    pub nodes: BTreeSet<NodeId>,
    /// Number of nodes beside the aggregator that hold the bytes of a checkpoint before `put` returns.
    pub backups: u32,
    /// Range of the election timeout of the first successor.
    pub window: Window,
    /// Interval between heartbeats of the aggregator, in milliseconds.
    pub heartbeat_ms: u64,
    /// How long a `put` may make no progress, in milliseconds: a large checkpoint is given more time.
    pub min_put_timeout_ms: u64,
    /// Checkpoints kept per slot.
    pub retained: usize,
    /// Seed of this node's timers.
    pub seed: u64,
}

impl BackupConfig {
    /// Primary and one backup, with an election timeout of one to two seconds.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            nodes: nodes.into_iter().collect(),
            backups: 1,
            window: Window::default(),
            heartbeat_ms: DEFAULT_HEARTBEAT_MS,
            min_put_timeout_ms: PUT_TIMEOUT_MS,
            retained: DEFAULT_RETAINED,
            seed: 0,
        }
    }

    /// How many checkpoints of a slot a node may know: the aggregator has the last one that was acknowledged beside the one that
    /// it writes.
    pub(super) fn known(&self) -> usize {
        self.retained.max(2)
    }

    /// Checks that the parameters can work together.
    ///
    /// # Errors
    /// The contradiction.
    pub fn validate(&self) -> Result<(), ConfigError> {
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
        let with = |backups| BackupConfig {
            nodes: (1..=3).map(NodeId).collect(),
            backups,
            window: Window { from_ms: 300, to_ms: 600 },
            heartbeat_ms: 60,
            min_put_timeout_ms: 3000,
            retained: 8,
            seed: 1,
        };
        assert!(with(1).validate().is_ok() && with(2).validate().is_ok());
        for count in [0, 3] {
            let refused = with(count).validate();
            assert!(matches!(refused, Err(ConfigError::OutOfRange { nodes: 3, .. })), "{count}: {refused:?}");
        }
    }
}
