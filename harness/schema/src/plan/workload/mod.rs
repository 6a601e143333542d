//! The list of workloads. Each has its settings in its own file and implements [`WorkloadSettings`].

pub mod elections;
pub mod federated;
pub mod flower;
pub mod kv;

use std::path::{Path, PathBuf};

use replication::node::LearningPlane;
use serde::{Deserialize, Serialize};
use workloads::federated::Config;

use self::elections::Elections;
use self::flower::Flower;
use self::kv::KvPlan;
use super::{PlacementKind, Trial};
use crate::exit::Usage;

/// The workload of a run, with its settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadPlan {
    /// The built-in federated job.
    #[serde(rename = "job")]
    Federated(Config),
    /// A Flower app.
    Flower(Flower),
    /// Clients of a key-value store or of a leaderboard.
    #[serde(rename = "kv")]
    Service(KvPlan),
    /// Repeated elections in an idle cluster.
    Elections(Elections),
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

    /// Returns whether the stores may receive secrets, and so must not stay among the results.
    fn stores_secrets(&self) -> bool {
        false
    }

    /// Returns whether the run's final checkpoint is a complete trained model, which can be saved to a file.
    fn learns_model(&self, _trial: &Trial) -> bool {
        false
    }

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

    /// Resolves relative paths against `folder`, except for those of data on remote hosts.
    pub fn resolve_paths(&mut self, folder: &Path, placement: PlacementKind) {
        let is_local = !placement.is_remote();
        match self {
            Self::Federated(Config { client: Some(client), .. }) => {
                client.file = folder.join(&client.file);
                if let Some(python) = &mut client.python {
                    resolve_program(python, folder);
                }
            }
            Self::Federated(Config { data: Some(data), .. }) if is_local => *data = folder.join(&*data),
            Self::Flower(Flower { app, .. }) => {
                if is_local && !app.is_built_in() {
                    app.dir = folder.join(&app.dir);
                }
                for file in
                    app.run_config.iter_mut().filter(|it| is_local && common::flower::is_config_file(it))
                {
                    *file = folder.join(&*file).display().to_string();
                }
                resolve_program(&mut app.python, folder);
            }
            _ => {}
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

/// Leaves a bare name such as `python3`, which each host looks up on its own PATH.
fn resolve_program(program: &mut PathBuf, folder: &Path) {
    if program.components().count() > 1 {
        *program = folder.join(&*program);
    }
}
