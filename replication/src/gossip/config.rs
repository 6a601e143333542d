//! Parameters of the gossip backend.

use std::fmt;
use std::time::Duration;

use super::Gossip;
use super::detector::Detector;
use crate::checkpoint::NodeId;
use crate::config::{ConfigError, Resolved};

/// Longest interval between two rounds of gossip: an hour.
const MAX_INTERVAL_MS: u64 = 3_600_000;

/// The heartbeat interval is the interval between two rounds of gossip.
pub(super) type GossipConfig = Resolved<Gossip>;

/// Number of holders that a write needs among `members` nodes, where `holders` of `founders` were configured.
#[must_use]
pub fn holders_among(holders: u32, founders: usize, members: usize) -> u32 {
    if holders as usize > founders / 2 { holders.max(members as u32 / 2 + 1) } else { holders }
}

impl GossipConfig {
    /// Checks that the settings can work together on node `local`.
    ///
    /// # Errors
    /// What is out of range.
    pub(super) fn validate(&self, local: NodeId) -> Result<(), ConfigError> {
        let nodes = self.nodes.len() as u32;
        if !self.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if self.holders == 0 || self.holders > nodes {
            return Err(ConfigError::OutOfRange { what: "holders", count: self.holders, nodes });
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
        if self.phi_milli <= 1000 {
            let most = u64::from(u32::MAX);
            return Err(ConfigError::OutOfBounds { what: "phi in thousandths", least: 1001, most });
        }
        Ok(())
    }

    /// How long a node is silent before it is suspected, in milliseconds: phi times the interval. The mean
    /// interval between heartbeats stays near the gossip interval, and liveness is checked once per interval.
    #[must_use]
    pub(super) fn effective_timeout_ms(&self) -> u64 {
        u64::from(self.phi_milli).saturating_mul(self.heartbeat_ms) / 1000
    }

    /// Whether any two sets of holders, or of promises, have a node in common.
    #[must_use]
    pub(super) fn linear(&self) -> bool {
        self.holders as usize > self.nodes.len() / 2
    }

    /// Number of holders that a write needs among `members` nodes: never fewer than configured, and a
    /// majority if it was one among the founders.
    #[must_use]
    pub(super) fn holders_among(&self, members: usize) -> u32 {
        holders_among(self.holders, self.nodes.len(), members)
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
        let (Gossip { holders, detector, .. }, interval_ms) = (self.own, self.heartbeat_ms);
        let (of, after_ms) = (self.nodes.len(), self.effective_timeout_ms());
        write!(
            f,
            "gossip ({holders} of {of} holders, every {interval_ms} ms, suspected after about {after_ms} ms{})",
            match detector {
                Detector::Phi => "",
                Detector::EventuallyPerfect => ", later after each false suspicion",
            }
        )
    }
}
