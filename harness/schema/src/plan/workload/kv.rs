//! Settings of a key-value run.

use replication::protocol::Membership;
use serde::{Deserialize, Serialize};
use workloads::keyvalue::idempotency::MAX_IDEMPOTENCY_KEYS;
use workloads::keyvalue::load::Load;
use workloads::keyvalue::message::MAX_MESSAGE_BYTES;

use super::{LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::fault::{Kind, When};
use crate::plan::{PlacementKind, Trial, estimate};
use crate::units::exact_ms;

/// Estimated time for the clients to connect before the load, and for the nodes to reach the same state after
/// it.
const CONNECT_NS: u64 = 1_000_000_000;
/// Estimated time per key to write the key once before the load and read it back after the load.
const ENTRY_NS: u64 = 200_000;

/// The load balancer in front of a leaderboard's nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Balancer {
    /// HAProxy from the PATH, with the configuration in scripts/haproxy.
    Haproxy,
    /// No load balancer; clients try the nodes in turn.
    None,
}

/// Settings of the leaderboard workload, in which each key of the key-value store is a player.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoardPlan {
    pub balancer: Balancer,
}

/// Settings of the key-value and leaderboard workloads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KvPlan {
    pub load: Load,
    /// Set if nodes serve a leaderboard over HTTP.
    pub board: Option<BoardPlan>,
    /// How out of date a non-linearizable read may be before the run's consistency check fails.
    pub staleness_ns: u64,
}

impl KvPlan {
    /// Returns the number of votes that the leaderboard's clients cast.
    #[must_use]
    pub fn votes(&self) -> f64 {
        self.load.rate.unwrap_or(0.0) * self.load.duration_ns as f64 / 1e9
    }

    /// Checks that the run casts no more leaderboard votes than the nodes can keep idempotency keys for.
    /// Otherwise a retried vote could be counted twice.
    fn validate_votes(&self) -> Result<(), Usage> {
        if self.load.clients == 0 || self.votes() <= MAX_IDEMPOTENCY_KEYS as f64 {
            return Ok(());
        }
        let problem = format!(
            "{:.0} votes; nodes remember only {MAX_IDEMPOTENCY_KEYS}, so a retried vote could count twice",
            self.votes()
        );
        Err(Usage::option(
            "--duration",
            exact_ms(self.load.duration_ns),
            problem,
            "use a shorter duration, or a lower --rate",
        ))
    }

    /// Checks that clients can reach the nodes.
    fn check_placement(&self, placement: PlacementKind) -> Result<(), Usage> {
        if placement == PlacementKind::Netns && self.load.clients == 0 {
            let problem = "external clients cannot reach nodes in network namespaces";
            return Err(Usage::option(
                "--clients",
                0,
                problem,
                "use --placement process, or 1 client or more",
            ));
        }
        Ok(())
    }

    /// Checks that the settings are consistent with each other.
    fn check(&self) -> Result<(), Usage> {
        self.load.validate().map_err(|error| {
            let problem = format!("must be {}", error.range);
            Usage::option(&format!("--{}", error.what), error.given, problem, "use a value in that range")
        })?;
        if self.board.is_some() {
            self.validate_votes()?;
        }
        Ok(())
    }
}

impl WorkloadSettings for KvPlan {
    fn name(&self) -> &'static str {
        if self.board.is_some() { "leaderboard" } else { "kv" }
    }

    fn seed(&self) -> u64 {
        self.load.seed
    }

    fn set_seed(&mut self, seed: u64) {
        self.load.seed = seed;
    }

    /// This workload runs for a fixed duration and has no rounds. So faults must be triggered by time, and
    /// membership changes are rejected.
    fn validate(&self, trial: &Trial) -> Result<(), Usage> {
        self.check()?;
        self.check_placement(trial.plan.placement)?;
        if let Some(change) = trial.changes.first() {
            let problem = "not supported by this workload, which has no rounds";
            return Err(Usage::option("--member", change, problem, "leave it out"));
        }
        for fault in &trial.faults {
            let (When::Time(begins_ns) | When::Every(begins_ns) | When::Poisson(begins_ns)) = fault.when
            else {
                let problem = format!("{} has no rounds", self.name());
                return Err(Usage::option("--fault", fault, problem, "use time:T or every:T"));
            };
            if begins_ns >= self.load.duration_ns && self.load.clients > 0 {
                let problem = "the load ends before that time";
                return Err(Usage::option(
                    "--fault",
                    fault,
                    problem,
                    "use an earlier time or a longer --duration",
                ));
            }
        }
        check_survivors(trial)
    }

    /// Clients connect over the learning plane. Nodes use it among themselves only to forward leaderboard
    /// votes to the leader.
    fn learning_plane(&self) -> LearningPlane {
        LearningPlane {
            peers: self.board.is_some(),
            clients: true,
            max_body_bytes: MAX_MESSAGE_BYTES,
            detects_failures: true,
        }
    }

    fn estimate_ns(&self, trial: &Trial, _cores: usize) -> u64 {
        let filled_ns = u64::from(self.load.entries) * ENTRY_NS;
        estimate::around_ns(&trial.plan) + CONNECT_NS + self.load.duration_ns + filled_ns
    }
}

/// Checks that the nodes that survive all faults can still serve.
fn check_survivors(trial: &Trial) -> Result<(), Usage> {
    let members = trial.plan.initial_members();
    let mut alive = members.clone();
    for fault in trial.faults.iter().filter(|fault| matches!(fault.kind, Kind::Kill | Kind::PowerOff)) {
        let killed = match fault.when {
            When::Every(_) | When::Poisson(_) => alive.len(),
            _ => fault.who.most_of(alive.len()),
        };
        alive.truncate(alive.len() - killed.min(alive.len()));
        let membership = Membership {
            initial_members: members.len(),
            members: members.clone(),
            alive: alive.clone(),
            voters: Vec::new(),
        };
        let quorum = trial.plan.backend.rules().quorum(&membership);
        if let Some(shortfall) = quorum.shortfall(&membership) {
            let remedy = "kill fewer nodes, or use restart, or more --nodes";
            return Err(Usage::option("--fault", fault, shortfall, remedy));
        }
    }
    Ok(())
}
