//! The list of workloads. Each has its settings in its own file and implements [`WorkloadSettings`].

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

/// The workload of a run, with its settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub enum WorkloadPlan {
    Federated(Config),
    /// A Flower app.
    Flower(Flower),
    /// Clients of a key-value store or of a leaderboard.
    Service(KvPlan),
    /// Repeated elections in an idle cluster.
    Elections(Elections),
}

/// The serialized form of `WorkloadPlan`; one field is set.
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
        // List every field, so that a new workload is a compile error until it is handled here.
        let Stored { job, kv, elections, flower } = stored;
        let other = elections.map(Self::Elections).or(flower.map(Self::Flower)).or(kv.map(Self::Service));
        other.or(job.map(Self::Federated)).ok_or("it has no job, and no other workload")
    }
}

/// A column of an experiment's table that describes a setting of the trial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Factor {
    pub column: &'static str,
    /// The option whose value the column shows.
    pub option: &'static str,
    pub value: String,
}

impl Factor {
    pub(super) fn new(column: &'static str, option: &'static str, value: impl ToString) -> Self {
        Self { column, option, value: value.to_string() }
    }
}

/// The interface that the settings of every workload implement.
pub trait WorkloadSettings {
    /// Returns the workload's name, as written in results.
    fn name(&self) -> &'static str;

    /// Returns the seed of all random choices in the run.
    fn seed(&self) -> u64;

    fn set_seed(&mut self, seed: u64);

    /// Returns the federated job, if the workload has one.
    fn job(&self) -> Option<&Config> {
        None
    }

    /// Checks the settings, and their compatibility with `trial`.
    ///
    /// # Errors
    /// Returns the first invalid setting, with its option and a remedy.
    fn validate(&self, trial: &Trial) -> Result<(), Usage>;

    /// Checks that the workload can be simulated, which requires that it has no threads, processes or sockets
    /// of its own.
    ///
    /// # Errors
    /// Returns the reason and a remedy if it cannot.
    fn validate_simulated(&self) -> Result<(), Usage> {
        let problem = format!("the workload {} cannot be simulated", self.name());
        Err(Usage::option("--placement", "simulated", problem, "use --placement process"))
    }

    fn learning_plane(&self) -> LearningPlane;

    fn takes_newcomers(&self) -> bool {
        false
    }

    /// Returns whether the run's final checkpoint is a complete trained model, which can be saved to a file.
    fn learns_model(&self, _trial: &Trial) -> bool {
        false
    }

    /// Returns the columns that distinguish trials in an experiment's table, in order. The set of columns
    /// does not depend on the settings.
    fn factors(&self, trial: &Trial) -> Vec<Factor>;

    /// Adds the command-line options that reproduce the settings.
    fn add_options(&self, options: &mut Options);

    /// Estimates the duration of `trial` on a machine with `cores` cores.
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
    fn the_extra_job_in_an_older_plan_is_ignored() {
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
