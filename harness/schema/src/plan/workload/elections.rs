//! Elections as a part of a plan: what is done to the aggregator of an idle cluster, again and again.

use std::fmt;

use clap::ValueEnum;
use replication::settings::Membership;
use serde::{Deserialize, Serialize};

use super::{Factor, LearningPlane, WorkloadSettings};
use crate::exit::Usage;
use crate::plan::options::{Options, word};
use crate::plan::{Durability, PlacementKind, Trial, estimate};

/// Fewest nodes of which the others can elect a new aggregator.
const MIN_ELECTING_NODES: u64 = 3;
const MAX_ELECTIONS: u64 = 1_000_000;

/// What is done to the aggregator of an idle cluster, again and again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elections {
    /// Seed of the timers and of the moments of the faults.
    pub seed: u64,
    /// How many elections.
    pub trials: u64,
    pub fault: ElectionFault,
    pub logs: Logs,
}

/// What is done to the aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum ElectionFault {
    /// SIGKILL; the node is started again.
    Kill,
    /// SIGSTOP, until the others agree.
    Stop,
    /// Cut off from the others, until they agree.
    Partition,
}

impl fmt::Display for ElectionFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&word(self))
    }
}

/// Whether all survivors have the aggregator's last entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Logs {
    /// They do.
    Equal,
    /// Only as many as it takes to acknowledge it; the others cannot be elected.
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

    /// Whether another aggregator can be elected when one is gone.
    fn validate(&self, trial: &Trial) -> Result<(), Usage> {
        let (nodes, backend) = (trial.plan.founders, trial.plan.backend.description());
        if nodes < MIN_ELECTING_NODES {
            let wrong = "nobody could be elected when one of them is gone";
            return Err(Usage::option("--nodes", nodes, wrong, format!("use {MIN_ELECTING_NODES} or more")));
        }
        if !(1..=MAX_ELECTIONS).contains(&self.trials) {
            let wrong = "outside of what can be done";
            return Err(Usage::option("--trials", self.trials, wrong, format!("use 1 to {MAX_ELECTIONS}")));
        }
        if !backend.elects {
            return Err(Usage::option("--backend", backend.name, "it elects nobody", "use for example raft"));
        }
        if self.logs == Logs::Unequal && !backend.has_log {
            let wrong = format!("--backend {} has no log", backend.name);
            return Err(Usage::option("--logs", "unequal", wrong, "use --logs equal, or --backend raft"));
        }
        // Simulated elections restart no node, so they need no disks.
        let simulated = trial.plan.placement == PlacementKind::Simulated;
        let remembers = simulated || trial.durability != Durability::Memory;
        let alone = trial.faults.is_empty() && trial.changes.is_empty();
        if !remembers || !alone || trial.plan.members.len() as u64 != nodes {
            let wrong = "elections need stores on disk, and allow no fault and no member that comes or goes";
            return Err(Usage::option(
                "--plan",
                "with elections",
                wrong,
                "begin with a manifest of harness election",
            ));
        }
        let members = trial.plan.nodes();
        let alive = members[1..].to_vec();
        let voters = trial.plan.backend.rules().electorate(&members).to_vec();
        let membership = Membership { founders: members.len(), alive, members, voters };
        if let Some(shortfall) = trial.plan.backend.shortfall(&membership) {
            let wrong = format!("when one of them is gone {shortfall}");
            return Err(Usage::option(
                "--nodes",
                nodes,
                wrong,
                "use more of them or --voters, or fewer --backups or --holders",
            ));
        }
        Ok(())
    }

    fn validate_simulated(&self) -> Result<(), Usage> {
        if self.fault != ElectionFault::Kill {
            return Ok(());
        }
        let wrong = "who was killed comes back from its disk, and simulated elections use none";
        Err(Usage::option("--fault", "kill", wrong, "use --fault partition or stop"))
    }

    /// Nobody has anything to say there.
    fn learning_plane(&self) -> LearningPlane {
        LearningPlane { peers: false, clients: false, max_body_bytes: 0, detects_failures: true }
    }

    fn factors(&self, _trial: &Trial) -> Vec<Factor> {
        vec![Factor::new("elections", "trials", self.trials), Factor::new("logs", "logs", word(self.logs))]
    }

    fn add_options(&self, options: &mut Options) {
        options.add("trials", self.trials);
        options.add("fault", word(self.fault));
        options.add("logs", word(self.logs));
    }

    fn estimate_ns(&self, trial: &Trial, _cores: usize) -> u64 {
        // A node that was killed takes about as long to be back as the cluster to elect.
        estimate::around_ns(&trial.plan) + self.trials * 2 * trial.plan.backend.detection_ns().1
    }
}
