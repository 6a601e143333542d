//! The controller side of the workloads that run on top of the store. Their node side is in
//! [`node::workload`].
//!
//! ```text
//!   federated   rounds of federated learning
//!   flower      a Flower app
//!   kv          clients of a key-value store or a leaderboard
//!   elections   an idle cluster whose aggregator is repeatedly killed or stopped
//! ```

pub mod elections;
pub mod federated;
#[cfg(feature = "flower")]
pub mod flower;
pub mod kv;

use std::path::PathBuf;

use futures_util::future::LocalBoxFuture;
use schema::plan::PlacementKind;
use schema::plan::WorkloadPlan;
use tokio::sync::mpsc;

use crate::place::process::Processes;
use crate::place::simulated::Tasks;
use crate::progress::Progress;
use crate::record::AnySummary;
use crate::run::launch::prepare;
use crate::run::{Controller, Setup, Stop};

/// Runs a trial and writes its results. For a key-value store, writes the connection details for external
/// clients to the file `cluster`.
///
/// # Errors
/// If the run cannot be started or its results cannot be written. A run that fails is not an error; its
/// summary reports the failure.
pub fn run(
    setup: Setup,
    cluster: Option<PathBuf>,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> LocalBoxFuture<'static, anyhow::Result<Box<dyn AnySummary>>> {
    // Boxed, so that the future is compiled once here and not in every crate that awaits it.
    Box::pin(async move {
        let summary: Box<dyn AnySummary> = match setup.trial.plan.workload.clone() {
            WorkloadPlan::Federated(job) => {
                Box::new(Box::pin(federated::run(setup, job, progress, stops)).await?)
            }
            #[cfg(not(feature = "flower"))]
            WorkloadPlan::Flower(_) => return Err(node::workload::without_flower().into()),
            #[cfg(feature = "flower")]
            WorkloadPlan::Flower(flower) => Box::new(flower::run(setup, flower, progress, stops).await?),
            WorkloadPlan::Service(kv) => Box::new(kv::run::run(setup, kv, cluster, progress, stops).await?),
            WorkloadPlan::Elections(plan) => Box::new(elections::run(setup, plan, progress, stops).await?),
        };
        Ok(summary)
    })
}

/// Prepares the controller and the placement of a trial, without starting the nodes.
///
/// # Errors
/// If the placement cannot be prepared or the results folder cannot be created.
async fn nodes_of(
    setup: Setup,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Controller> {
    if setup.trial.plan.placement == PlacementKind::Simulated {
        let nodes = Tasks::new(&setup.trial.plan, setup.clients.clone())?;
        return Controller::prepare(setup, Box::new(nodes), progress, stops);
    }
    prepare(setup, Processes::of_this_program()?, progress, stops).await
}
