//! The available workloads and their options.

mod federated;
mod flower;
mod kv;

use clap::{Args, ValueEnum};
use replication::store::settings::Description;
use schema::exit::Usage;
use schema::plan::WorkloadPlan;

pub use self::flower::FlowerArgs;
pub use self::kv::{DeliveryArg, ServiceArgs};
use super::RunArgs;

/// The workload that runs on the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum WorkloadArg {
    /// Federated learning: few large checkpoints.
    #[default]
    Federated,
    /// An app of the federated-learning framework Flower. Flower runs on every node, so the app survives the
    /// failure of its server.
    Flower,
    /// A replicated key-value store under a load of small operations.
    Kv,
    /// A leaderboard that takes votes over HTTP, behind a load balancer. Takes some of the kv options, such
    /// as --rate and --duration.
    Leaderboard,
}

impl WorkloadArg {
    /// Returns whether the workload writes many small values instead of checkpoints.
    #[must_use]
    pub fn has_small_values(self) -> bool {
        matches!(self, Self::Kv | Self::Leaderboard)
    }
}

/// The workload and its specific options.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct WorkloadArgs {
    /// Workload to run on the store. kv and leaderboard ignore the options of the federated job; flower uses
    /// only --rounds and --parameter-bytes.
    #[arg(long = "workload", value_enum, default_value_t = WorkloadArg::Federated, help_heading = "Job")]
    pub kind: WorkloadArg,
    /// Options for `--workload flower`.
    #[command(flatten)]
    pub flower: FlowerArgs,
    /// Options for `--workload kv` and `--workload leaderboard`.
    #[command(flatten)]
    pub kv: ServiceArgs,
}

impl RunArgs {
    /// Converts the options of the selected workload to the workload section of the run's plan.
    ///
    /// # Errors
    /// Fails if an option does not apply to the workload or is out of range.
    pub(super) fn workload(&self, backend: &Description, seed: u64) -> Result<WorkloadPlan, Usage> {
        let WorkloadArgs { kind, flower, kv } = &self.workload;
        kv.check_use(*kind)?;
        flower.check_use(*kind)?;
        Ok(match kind {
            WorkloadArg::Flower => WorkloadPlan::Flower(self.flower(seed)?),
            WorkloadArg::Federated => WorkloadPlan::Federated(self.job(seed)),
            WorkloadArg::Kv | WorkloadArg::Leaderboard => {
                WorkloadPlan::Service(kv.to_plan(*kind, backend, seed))
            }
        })
    }
}
