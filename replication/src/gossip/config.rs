//! Parameters of the gossip backend.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::detector::Detector;
use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::ConfigError;
use crate::settings::{PUT_TIMEOUT_MS, majority_of};

/// Longest interval between two rounds of gossip: an hour.
const MAX_INTERVAL_MS: u64 = 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipConfig {
    /// The nodes that found the cluster.
    pub nodes: BTreeSet<NodeId>,
    /// Number of nodes, the writer included, that hold the bytes of a checkpoint before `put` returns.
    pub holders: u32,
    /// Interval between two rounds of gossip, in milliseconds.
    pub interval_ms: u64,
    /// Number of peers per round of gossip.
    pub fan_out: u32,
    /// Phi in thousandths: a node is suspected when its silence exceeds phi times the mean interval between
    /// its heartbeats.
    pub phi_milli: u32,
    /// The failure detector. The timeouts of [`Detector::EventuallyPerfect`] begin with phi times the
    /// interval.
    pub detector: Detector,
    /// How long a `put` may make no progress, in milliseconds: a large checkpoint is given more time.
    pub min_put_timeout_ms: u64,
    /// Checkpoints kept per slot.
    pub retained: usize,
    /// Seed of every random choice of this node.
    pub seed: u64,
}

/// Number of holders that a write needs among `members` nodes, where `holders` of `founders` were configured.
#[must_use]
pub fn holders_among(holders: u32, founders: usize, members: usize) -> u32 {
    if holders as usize > founders / 2 { holders.max(members as u32 / 2 + 1) } else { holders }
}

impl GossipConfig {
    /// Gossip four times a second among `nodes`, of which a majority holds a checkpoint before `put` returns. A node is suspected
    /// after a silence of about a second and a half.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
        Self {
            holders: majority_of(nodes.len()) as u32,
            nodes,
            interval_ms: 250,
            fan_out: 2,
            phi_milli: 6000,
            detector: Detector::default(),
            min_put_timeout_ms: PUT_TIMEOUT_MS,
            retained: DEFAULT_RETAINED,
            seed: 0,
        }
    }

    /// Checks that the settings can work together on node `local`.
    ///
    /// # Errors
    /// What is out of range.
    pub fn validate(&self, local: NodeId) -> Result<(), ConfigError> {
        let nodes = self.nodes.len() as u32;
        if !self.nodes.contains(&local) {
            return Err(ConfigError::NotANode(local));
        }
        if self.holders == 0 || self.holders > nodes {
            return Err(ConfigError::OutOfRange { what: "holders", count: self.holders, nodes });
        }
        if self.interval_ms == 0 || self.interval_ms > MAX_INTERVAL_MS {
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
    pub fn effective_timeout_ms(&self) -> u64 {
        u64::from(self.phi_milli).saturating_mul(self.interval_ms) / 1000
    }

    /// Whether any two sets of holders, or of promises, have a node in common.
    #[must_use]
    pub fn linear(&self) -> bool {
        self.holders as usize > self.nodes.len() / 2
    }

    /// Number of holders that a write needs among `members` nodes: never fewer than configured, and a
    /// majority if it was one among the founders.
    #[must_use]
    pub fn holders_among(&self, members: usize) -> u32 {
        holders_among(self.holders, self.nodes.len(), members)
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }

    pub(super) fn effective_timeout(&self) -> Duration {
        Duration::from_millis(self.effective_timeout_ms())
    }
}

impl fmt::Display for GossipConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { holders, interval_ms, detector, .. } = self;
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
