//! The options of the store that all hosts must share: the table `[store]` of the cluster file.

use std::fmt;

use replication::store::settings::{CommonOptions, Conditions};
use replication::{Autopilot, Compression, Exchange, Options as _, Payload, Settings};
use serde::{Deserialize, Serialize};

const NS_PER_MS: u64 = 1_000_000;
const DEFAULT_ELECTION_TIMEOUT_MS: [u32; 2] = [1000, 2000];
/// The fewest voters that tolerate a failure.
const DEFAULT_MIN_VOTERS: u32 = 3;

/// The `[store]` table of the cluster file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreOptions {
    /// The minimum and maximum election timeout. By default the range is 1 to 2 s, and grows with the
    /// measured round-trip times and after false suspicions.
    pub election_timeout_ms: Option<[u32; 2]>,
    /// The interval between the leader's heartbeats; by default a tenth of the minimum election timeout.
    pub heartbeat_ms: Option<u32>,
    /// Whether a changed chunk is sent as a compressed difference from its previous version. The default,
    /// `auto`, does so on slow links only.
    pub compression: Option<Compression>,
    /// Whether hosts keep a TCP connection to the leader, to detect a leader crash before the election
    /// timeout.
    pub fast_failover: Option<bool>,
    /// How long a host may be unreachable before it loses its vote, in seconds. By default it never does.
    pub voter_grace_s: Option<u32>,
    /// The number of voters below which dead hosts keep their vote; 3 by default.
    pub min_voters: Option<u32>,
}

impl StoreOptions {
    fn election_timeout_ms(&self) -> [u32; 2] {
        self.election_timeout_ms.unwrap_or(DEFAULT_ELECTION_TIMEOUT_MS)
    }

    fn heartbeat_ms(&self) -> u32 {
        self.heartbeat_ms.unwrap_or_else(|| {
            let timeout_ns = u64::from(self.election_timeout_ms()[0]) * NS_PER_MS;
            (CommonOptions::default_heartbeat_ns(
                &raft::Raft::DESCRIPTION,
                &Conditions::default(),
                timeout_ns,
            ) / NS_PER_MS) as u32
        })
    }

    /// Returns a message that names the first invalid option and says how to fix it.
    pub(super) fn check(&self) -> Result<(), String> {
        let ([low, high], heartbeat) = (self.election_timeout_ms(), self.heartbeat_ms());
        if low == 0 || low >= high {
            Err(format!(
                "election_timeout_ms = [{low}, {high}]: the first value must be above 0 and below the second; use \
                 for example [1000, 2000]"
            ))
        } else if heartbeat == 0 || heartbeat.saturating_mul(2) >= low {
            Err(format!(
                "heartbeat_ms = {heartbeat}: it must be above 0 and below half of the shortest election timeout \
                 ({low} ms), or one late heartbeat would start an election; change it or election_timeout_ms"
            ))
        } else if let Some(grace) = self.voter_grace_s.filter(|grace| grace.saturating_mul(1000) < high) {
            Err(format!(
                "voter_grace_s = {grace}: it must cover the longest election timeout ({high} ms); use for example 60"
            ))
        } else if self.min_voters == Some(0) {
            Err("min_voters = 0: no host would vote; use for example 3".into())
        } else if self.min_voters.is_some() && self.voter_grace_s.is_none() {
            Err("min_voters has no effect without voter_grace_s; set both or neither".into())
        } else {
            Ok(())
        }
    }

    /// Returns the settings of the daemon's Raft store.
    pub(crate) fn settings(&self) -> Settings {
        let ns = |ms: u32| u64::from(ms) * NS_PER_MS;
        let [election_timeout_lo_ns, election_timeout_hi_ns] = self.election_timeout_ms().map(ns);
        let common = CommonOptions {
            payload: Payload::Digest,
            exchange: Exchange::Swarm,
            compression: self.compression.unwrap_or(Compression::Auto),
            election_timeout_lo_ns,
            election_timeout_hi_ns,
            heartbeat_ns: ns(self.heartbeat_ms()),
            fast_failover: self.fast_failover.unwrap_or(false),
            adaptive: self.election_timeout_ms.is_none(),
            autopilot: self.voter_grace_s.map(|grace| Autopilot {
                voter_grace_ns: ns(grace) * 1000,
                min_voters: self.min_voters.unwrap_or(DEFAULT_MIN_VOTERS),
            }),
        };
        Settings { options: raft::Raft.into(), common }
    }
}

impl fmt::Display for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [low, high] = self.election_timeout_ms();
        write!(f, "election timeout {low}-{high} ms, heartbeat {} ms", self.heartbeat_ms())?;
        let Some(grace) = self.voter_grace_s else { return Ok(()) };
        write!(
            f,
            ", voter grace {grace} s, at least {} voters",
            self.min_voters.unwrap_or(DEFAULT_MIN_VOTERS)
        )
    }
}
