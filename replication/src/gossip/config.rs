//! Parameters of the gossip backend.

use std::fmt;
use std::time::Duration;

use super::Gossip;
use super::detector::Detector;
use crate::checkpoint::NodeId;
use crate::config::{ConfigError, Resolved};

/// Longest probe interval: an hour.
const MAX_INTERVAL_MS: u64 = 3_600_000;

/// The resolved configuration of the gossip backend. Its heartbeat interval is used as the probe interval.
pub(super) type GossipConfig = Resolved<Gossip>;

/// Returns how many replicas a write needs in a cluster that now has `members` nodes.
///
/// Normally this is the configured number, `replicas`. But if `replicas` was a majority of the
/// `initial_members`, the result grows with the cluster so that it remains a majority.
#[must_use]
pub fn replicas_among(replicas: u32, initial_members: usize, members: usize) -> u32 {
    if replicas as usize > initial_members / 2 { replicas.max(members as u32 / 2 + 1) } else { replicas }
}

impl GossipConfig {
    /// Checks that the settings can work together on node `local`.
    ///
    /// # Errors
    /// Returns the first setting that is out of range.
    pub(super) fn validate(&self, local: NodeId) -> Result<(), ConfigError> {
        let nodes = self.nodes.len() as u32;
        if !self.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if self.replicas == 0 || self.replicas > nodes {
            return Err(ConfigError::OutOfRange { what: "replicas", count: self.replicas, nodes });
        }
        if self.heartbeat_ms == 0 || self.heartbeat_ms > MAX_INTERVAL_MS {
            return Err(ConfigError::OutOfBounds {
                what: "the gossip interval in ms",
                least: 1,
                most: MAX_INTERVAL_MS,
            });
        }
        if self.fan_out == 0 {
            let most = u64::from(nodes);
            return Err(ConfigError::OutOfBounds { what: "the gossip fan-out", least: 1, most });
        }
        if self.suspicion_milli <= 1000 {
            let most = u64::from(u32::MAX);
            return Err(ConfigError::OutOfBounds {
                what: "the suspicion timeout in thousandths of an interval",
                least: 1001,
                most,
            });
        }
        Ok(())
    }

    /// The mean time from a crash until the node is declared dead, in milliseconds.
    #[must_use]
    pub(super) fn effective_timeout_ms(&self) -> u64 {
        u64::from(self.suspicion_milli).saturating_mul(self.heartbeat_ms) / 1000
    }

    /// Returns whether a write needs a majority of the nodes. If so, any two write or
    /// election quorums have a node in common.
    #[must_use]
    pub(super) fn linear(&self) -> bool {
        self.replicas as usize > self.nodes.len() / 2
    }

    /// Returns the replicas that a write needs among `members` nodes: never fewer than configured, and a
    /// majority if the configured number was a majority of the initial members.
    #[must_use]
    pub(super) fn replicas_among(&self, members: usize) -> u32 {
        replicas_among(self.replicas, self.nodes.len(), members)
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    pub(super) fn effective_timeout(&self) -> Duration {
        Duration::from_millis(self.effective_timeout_ms())
    }
}

impl fmt::Display for GossipConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Gossip { replicas, detector, .. }, interval_ms) = (self.own, self.heartbeat_ms);
        let (of, after_ms) = (self.nodes.len(), self.effective_timeout_ms());
        write!(
            f,
            "gossip ({replicas} of {of} replicas, every {interval_ms} ms, suspected after about {after_ms} ms{})",
            match detector {
                Detector::Swim => "",
                Detector::EventuallyPerfect => ", later after each false suspicion",
            }
        )
    }
}
