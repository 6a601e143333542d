//! Configuration of the Raft backend: validation and translation to openraft.

use std::sync::Arc;
use std::time::Duration;

use openraft::SnapshotPolicy;
use replication::config::{Config, ConfigError};
use support::limit::Limit;

/// Entries that stay in the log after compaction, so that a node that lags slightly needs no snapshot.
pub(super) const ENTRIES_KEPT: Limit<u64> = Limit::new("entries kept", 4, 1);

/// Length of openraft's leader lease, in milliseconds. It is long because a leader accepts writes only if the
/// lease exceeds two round trips. A long lease does not delay a failover, because [`super::lease`] ends it
/// early when the leader falls silent.
const OPENRAFT_LEASE_MS: u64 = 30_000;

#[derive(Debug, Clone)]
pub(crate) struct RaftConfig {
    pub(crate) electorate: Electorate,
    pub(crate) common: Config,
}

/// Which nodes vote and store checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Electorate {
    AllNodes,
    /// Only the nodes with the best resources vote ([`replication::store::suitability`]). The other nodes are not members
    /// of the Raft group, not even learners. They store nothing, and the leader tells them who leads and who
    /// votes.
    MostSuitable {
        voters: u32,
    },
}

impl RaftConfig {
    /// Returns the number of voters after the bootstrap.
    pub(super) fn initial_voters(&self) -> u32 {
        match self.electorate {
            Electorate::AllNodes => self.common.nodes.len() as u32,
            Electorate::MostSuitable { voters } => voters,
        }
    }

    /// Returns how long a follower rejects candidates after the last contact with its leader. This must be
    /// shorter than the minimum election timeout, or the first node to time out would get no votes.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(self.common.election_timeout.from_ms * 3 / 4)
    }

    pub(super) fn openraft(&self, durable: bool) -> Result<Arc<openraft::Config>, ConfigError> {
        let lease_ms = OPENRAFT_LEASE_MS.max(self.common.election_timeout.to_ms);
        let config = openraft::Config {
            cluster_name: "checkpoints".into(),
            // `send_heartbeats` triggers the heartbeats, and `network` enforces the deadlines of all requests.
            // This value only decides when openraft logs a reply as late.
            heartbeat_interval: lease_ms - 2,
            enable_heartbeat: false,
            // openraft's own elections are disabled. The range has a single value, so that its unseeded random
            // generator cannot affect a simulation.
            election_timeout_min: lease_ms - 1,
            election_timeout_max: lease_ms,
            enable_elect: false,
            // A restarted aggregator must start a new epoch.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true),
            // Allow a follower's log to shrink, which can happen when the follower loses its store and
            // rebuilds it from its peers. Only stores on disk are rebuilt.
            allow_log_reversion: Some(durable),
            backoff: Some(format!("{0}ms {0}ms {0}ms", self.common.retry_pause().as_millis())),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: ENTRIES_KEPT.get(),
            ..Default::default()
        };

        config
            .validate()
            .map(Arc::new)
            .map_err(|error| ConfigError::Library { library: "openraft", reason: error.to_string() })
    }
}
