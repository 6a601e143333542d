//! What is done with the store. Each workload has its settings in a file of its own, with all that is asked of them by
//! [`WorkloadSettings`]. This file is the list.

pub mod elections;
mod federated;
pub mod flower;
pub mod kv;

use replication::node::LearningPlane;
use serde::{Deserialize, Serialize};
use workloads::federated::Config;

use self::elections::Elections;
use self::flower::Flower;
use self::kv::KvPlan;
use super::Trial;
use super::options::Options;
use crate::exit::Usage;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub enum WorkloadPlan {
    Federated(Config),
    /// Jobs of other frameworks.
    Flower(Flower),
    /// Clients of a key-value store or of a leaderboard.
    Service(KvPlan),
    /// Elections, again and again: nodes keep their stores and do nothing else.
    Elections(Elections),
}

/// The same in a file: one of these.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    job: Option<Config>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kv: Option<KvPlan>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    elections: Option<Elections>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    flower: Option<Flower>,
}

impl From<WorkloadPlan> for Stored {
    fn from(workload: WorkloadPlan) -> Self {
        let nothing = Self { job: None, kv: None, elections: None, flower: None };
        match workload {
            WorkloadPlan::Federated(job) => Self { job: Some(job), ..nothing },
            WorkloadPlan::Flower(flower) => Self { flower: Some(flower), ..nothing },
            WorkloadPlan::Service(kv) => Self { kv: Some(kv), ..nothing },
            WorkloadPlan::Elections(elections) => Self { elections: Some(elections), ..nothing },
        }
    }
}

impl TryFrom<Stored> for WorkloadPlan {
    type Error = &'static str;

    fn try_from(stored: Stored) -> Result<Self, Self::Error> {
        // Each is named, so that none is forgotten.
        let Stored { job, kv, elections, flower } = stored;
        let other = elections.map(Self::Elections).or(flower.map(Self::Flower)).or(kv.map(Self::Service));
        // Older plans have a job beside what replaces it.
        other.or(job.map(Self::Federated)).ok_or("it has no job, and no other workload")
    }
}

/// A column of an experiment's table that says what a trial was.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Factor {
    pub column: &'static str,
    /// The option that it shows.
    pub option: &'static str,
    pub value: String,
}

impl Factor {
    pub(super) fn new(column: &'static str, option: &'static str, value: impl ToString) -> Self {
        Self { column, option, value: value.to_string() }
    }
}

pub trait WorkloadSettings {
    /// The workload's name, as written in results.
    fn name(&self) -> &'static str;

    /// The seed of every choice of the run.
    fn seed(&self) -> u64;

    fn set_seed(&mut self, seed: u64);

    /// The federated job, if it has one.
    fn job(&self) -> Option<&Config> {
        None
    }

    /// Checks the settings, and what `trial` allows them.
    ///
    /// # Errors
    /// The first contradiction, by option, with its remedy.
    fn validate(&self, trial: &Trial) -> Result<(), Usage>;

    /// Checks that it can be simulated, which takes a workload without threads, processes and sockets of its own.
    ///
    /// # Errors
    /// Why not, with the remedy.
    fn validate_simulated(&self) -> Result<(), Usage> {
        let wrong = format!("the workload {} is not simulated", self.name());
        Err(Usage::option("--placement", "simulated", wrong, "use --placement process"))
    }

    fn learning_plane(&self) -> LearningPlane;

    fn takes_newcomers(&self) -> bool {
        false
    }

    /// Whether its newest checkpoint is a model that was learned, as a whole.
    fn learns_model(&self, _trial: &Trial) -> bool {
        false
    }

    /// What tells its trials apart in an experiment's table, in the order of the columns: the same ones whatever the settings.
    fn factors(&self, trial: &Trial) -> Vec<Factor>;

    /// Adds the options that repeat the settings.
    fn add_options(&self, options: &mut Options);

    /// Roughly how long `trial` will take on a machine of so many cores.
    fn estimate_ns(&self, trial: &Trial, cores: usize) -> u64;
}

impl WorkloadPlan {
    #[must_use]
    pub fn settings(&self) -> &dyn WorkloadSettings {
        match self {
            Self::Federated(job) => job,
            Self::Flower(flower) => flower,
            Self::Service(kv) => kv,
            Self::Elections(elections) => elections,
        }
    }

    pub fn set_seed(&mut self, seed: u64) {
        match self {
            Self::Federated(job) => job.set_seed(seed),
            Self::Flower(flower) => flower.set_seed(seed),
            Self::Service(kv) => kv.set_seed(seed),
            Self::Elections(elections) => elections.set_seed(seed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::plan;

    #[test]
    fn a_plan_of_an_older_version_has_a_job_beside_its_service() {
        let federated = serde_json::to_value(plan(3)).unwrap();
        assert!(federated["job"].is_object() && federated.get("kv").is_none(), "{federated}");
        let mut older = federated;
        older["elections"] = serde_json::json!({ "seed": 7, "trials": 3, "fault": "kill", "logs": "equal" });
        let read: super::super::Plan = serde_json::from_value(older.clone()).unwrap();
        assert!(matches!(read.workload, WorkloadPlan::Elections(Elections { trials: 3, .. })), "{read:?}");
        for field in ["job", "elections"] {
            older.as_object_mut().unwrap().remove(field);
        }
        let error = serde_json::from_value::<super::super::Plan>(older).unwrap_err().to_string();
        assert!(error.contains("it has no job"), "{error}");
    }
}
