//! Parameters of the gossip backend.

use std::fmt;
use std::time::Duration;

use replication::config::Config;
use replication::protocol::majority_of;

use super::Gossip;

/// The options, and the configuration of the store. The heartbeat interval is used as the probe interval.
#[derive(Debug, Clone)]
pub(crate) struct GossipConfig {
    pub(crate) options: Gossip,
    pub(crate) common: Config,
}

/// Returns how many replicas a write needs in a cluster that now has `members` nodes.
///
/// If `replicas` is the smallest majority of the `initial_members`, the result is the smallest majority of the
/// current members, but never a single copy in place of several. A larger `replicas` only grows, to remain a
/// majority.
#[must_use]
pub(super) fn replicas_among(replicas: u32, initial_members: usize, members: usize) -> u32 {
    let majority = majority_of(members) as u32;
    let least = if replicas as usize > majority_of(initial_members) { replicas } else { replicas.min(2) };
    majority.max(least)
}

impl GossipConfig {
    /// The mean time from a crash until the node is declared dead, in milliseconds.
    #[must_use]
    pub(super) fn effective_timeout_ms(&self) -> u64 {
        u64::from(self.options.suspicion.0).saturating_mul(self.common.heartbeat_ms()) / 1000
    }

    /// Returns the [replicas that a write needs](replicas_among) among `members` nodes.
    #[must_use]
    pub(super) fn replicas_among(&self, members: usize) -> u32 {
        replicas_among(self.options.write_quorum, self.common.nodes.len(), members)
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.common.heartbeat_ms())
    }

    pub(super) fn effective_timeout(&self) -> Duration {
        Duration::from_millis(self.effective_timeout_ms())
    }
}

impl fmt::Display for GossipConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replicas = self.options.write_quorum;
        let interval_ms = self.common.heartbeat_ms();
        let of = self.common.nodes.len();
        let after_ms = self.effective_timeout_ms();
        write!(
            f,
            "gossip ({replicas} of {of} replicas, every {interval_ms} ms, suspected after about {after_ms} ms)"
        )
    }
}
