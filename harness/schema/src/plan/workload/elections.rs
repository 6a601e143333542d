//! Settings of the election benchmark, which repeatedly injects a fault into the aggregator of an idle
//! cluster.

use std::fmt;

use replication::protocol::Membership;
use serde::{Deserialize, Serialize};
use support::options::word;

use super::{LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::plan::{Durability, PlacementKind, Trial, estimate};

/// Smallest cluster that can elect a new aggregator after losing one node.
const MIN_ELECTING_NODES: u64 = 3;
const MAX_ELECTIONS: u64 = 1_000_000;

/// Settings of the election benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elections {
    /// Seed for the timers and the injection times.
    pub seed: u64,
    /// Number of elections.
    pub trials: u64,
    pub fault: ElectionFault,
    pub logs: Logs,
}

/// The fault injected into the aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ElectionFault {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGSTOP, until the other nodes agree on a new aggregator.
    Stop,
    /// A network partition, until the other nodes agree on a new aggregator.
    Partition,
}

impl fmt::Display for ElectionFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

/// Whether all other nodes have the aggregator's last log entry when the aggregator fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Logs {
    /// All survivors have the last entry.
    Equal,
    /// Only the quorum that acknowledged the last entry has it; the other nodes cannot be elected.
    Unequal,
}

impl WorkloadSettings for Elections {
    fn name(&self) -> &'static str {
        "election"
    }

    fn seed(&self) -> u64 {
        self.seed
    }

    fn set_seed(&mut self, seed: u64) {
        self.seed = seed;
    }

    /// Checks that a new aggregator can be elected after the current one fails.
    fn validate(&self, trial: &Trial) -> Result<(), Usage> {
        let nodes = trial.plan.initial_members;
        let backend = trial.plan.backend.description();
        if nodes < MIN_ELECTING_NODES {
            let problem = "too few to elect a new aggregator after one fails";
            return Err(Usage::option(
                "--nodes",
                nodes,
                problem,
                format!("use {MIN_ELECTING_NODES} or more"),
            ));
        }
        if !(1..=MAX_ELECTIONS).contains(&self.trials) {
            let problem = "out of range";
            return Err(Usage::option("--trials", self.trials, problem, format!("use 1 to {MAX_ELECTIONS}")));
        }

        if !backend.elects {
            return Err(Usage::option(
                "--backend",
                backend.name,
                "it has no elections",
                "use for example raft",
            ));
        }
        if self.logs == Logs::Unequal && !backend.has_log {
            let problem = format!("--backend {} has no log", backend.name);
            return Err(Usage::option("--logs", "unequal", problem, "use --logs equal, or --backend raft"));
        }

        // Simulated elections restart no node, so they need no disks.
        let simulated = trial.plan.placement == PlacementKind::Simulated;
        let remembers = simulated || trial.durability != Durability::Memory;
        let alone = trial.faults.is_empty() && trial.changes.is_empty();
        if !remembers || !alone || trial.plan.members.len() as u64 != nodes {
            let problem = "elections need stores on disk, and allow no other faults or membership changes";
            return Err(Usage::option(
                "--plan",
                "with elections",
                problem,
                "start from a manifest of `harness election`",
            ));
        }

        let members = trial.plan.nodes();
        let alive = members[1..].to_vec();
        let voters = trial.plan.backend.rules().electorate(&members).to_vec();
        let membership = Membership { initial_members: members.len(), alive, members, voters };
        if let Some(shortfall) = trial.plan.backend.shortfall(&membership) {
            let problem = format!("after one node fails, {shortfall}");
            return Err(Usage::option(
                "--nodes",
                nodes,
                problem,
                "use more --nodes or --voters, or a lower --write-quorum",
            ));
        }
        Ok(())
    }

    fn validate_simulated(&self) -> Result<(), Usage> {
        if self.fault != ElectionFault::Kill {
            return Ok(());
        }
        let problem = "a killed node restarts from its disk, but simulated elections have no disks";
        Err(Usage::option("--fault", "kill", problem, "use --fault partition or stop"))
    }

    /// Connects no peers or clients for training traffic, because the election benchmark runs no job.
    fn learning_plane(&self) -> LearningPlane {
        LearningPlane { peers: false, clients: false, max_body_bytes: 0, detects_failures: true }
    }

    fn estimate_ns(&self, trial: &Trial, _cores: usize) -> u64 {
        // Count the detection time twice per trial, because restarting the killed node takes about as long as
        // the election.
        estimate::around_ns(&trial.plan) + self.trials * 2 * trial.plan.backend.detection_ns().1
    }
}
