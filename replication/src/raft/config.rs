//! Parameters of the Raft backend, their validation, and their translation to openraft.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::SnapshotPolicy;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::Payload;
use crate::config::{ConfigError, DEFAULT_HEARTBEAT_MS, Window};
use crate::settings::PUT_TIMEOUT_MS;

/// Entries that stay in the log after compaction, so that a node that lags slightly needs no snapshot.
pub(super) const ENTRIES_KEPT: u64 = 4;

/// The lease that openraft is configured with, in milliseconds. It only has to exceed two round trips; see
/// [`super::lease`].
const OPENRAFT_LEASE_MS: u64 = 30_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftConfig {
    /// The initial nodes. For a node that joins later: the nodes that it knows, itself included. Later
    /// changes of membership are in the log.
    pub nodes: BTreeSet<NodeId>,
    pub electorate: Electorate,
    /// Whether the log carries the bytes or their digest.
    pub payload: Payload,
    /// The election timeout.
    pub window: Window,
    pub heartbeat_ms: u64,
    /// How long a `put` may make no progress, in milliseconds: a large checkpoint is given more time. Reads wait as long.
    pub min_put_timeout_ms: u64,
    /// Checkpoints kept per slot.
    pub retained: usize,
    /// Seed of the election timers. Each node adds its id.
    pub seed: u64,
}

/// Which nodes vote and store checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Electorate {
    Everyone,
    /// The most suitable nodes ([`crate::suitability`]). The others are not members of the Raft group, not
    /// even learners: they store nothing, and the leader informs them about the group.
    MostSuitable {
        voters: u32,
        /// A voter that is unreachable for longer is replaced by the next most suitable node, in
        /// milliseconds.
        grace_ms: u64,
    },
}

impl RaftConfig {
    /// Raft among `nodes`, with an election timeout of one to two seconds. Each node stores every checkpoint.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            nodes: nodes.into_iter().collect(),
            electorate: Electorate::Everyone,
            payload: Payload::Digest,
            window: Window::default(),
            heartbeat_ms: DEFAULT_HEARTBEAT_MS,
            min_put_timeout_ms: PUT_TIMEOUT_MS,
            retained: DEFAULT_RETAINED,
            seed: 0,
        }
    }

    /// Checks the timers and the number of voters.
    ///
    /// # Errors
    /// The settings that contradict each other.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.window.validate(self.heartbeat_ms)?;
        let nodes = self.nodes.len() as u32;
        match self.electorate {
            Electorate::MostSuitable { voters, .. } if !(1..=nodes).contains(&voters) => {
                Err(ConfigError::OutOfRange { what: "voters", count: voters, nodes })
            }
            _ => Ok(()),
        }
    }

    /// Number of voters after the bootstrap.
    pub(super) fn initial_voters(&self) -> u32 {
        match self.electorate {
            Electorate::Everyone => self.nodes.len() as u32,
            Electorate::MostSuitable { voters, .. } => voters,
        }
    }

    /// How long a follower rejects candidates after the last contact with its leader. It ends before the election
    /// timeout begins, or the first candidate would be rejected.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(self.window.from_ms * 3 / 4)
    }

    pub(super) fn openraft(&self, durable: bool) -> Result<Arc<openraft::Config>, ConfigError> {
        let lease_ms = OPENRAFT_LEASE_MS.max(self.window.to_ms);
        let config = openraft::Config {
            cluster_name: "checkpoints".into(),
            // Only the timeout of a heartbeat, since `send_heartbeats` triggers them.
            heartbeat_interval: lease_ms - 2,
            enable_heartbeat: false,
            // Only the timeout of a vote request, since openraft's own elections are disabled.
            election_timeout_min: lease_ms - 1,
            election_timeout_max: lease_ms,
            enable_elect: false,
            // A restarted aggregator must begin a new epoch.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true),
            // A follower that was refilled from its peers may have a shorter log than before.
            // Without storage there is no refill.
            allow_log_reversion: Some(durable),
            // An unreachable node is retried at every heartbeat.
            backoff: format!("{0}ms {0}ms {0}ms", self.heartbeat_ms),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: ENTRIES_KEPT,
            ..Default::default()
        };
        config.validate().map(Arc::new).map_err(|error| ConfigError::Openraft(error.to_string()))
    }
}
