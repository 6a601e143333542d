//! The workloads that run on top of the store. Each has a folder with its controller side and its node side;
//! this file dispatches to them.
//!
//! ```text
//!   federated   rounds of federated learning
//!   flower      a Flower app
//!   kv          clients of a key-value store, a leaderboard, or an external system
//!   elections   an idle cluster whose aggregator is repeatedly killed or stopped
//! ```

pub mod elections;
pub mod federated;
pub(crate) mod flower;
pub mod kv;

use std::path::PathBuf;

use futures_util::future::LocalBoxFuture;
use schema::plan::PlacementKind;
use schema::plan::WorkloadPlan;
use tokio::io::{AsyncBufRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::control::Start;
use crate::control::node_end::{self, Command, Outbox};
use crate::flower_memory::FlowerMemory;
use crate::launch::prepare;
use crate::node;
use crate::place::process::Processes;
use crate::place::simulated::Tasks;
use crate::progress::Progress;
use crate::record::{AnySummary, Summary};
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
            WorkloadPlan::Federated(job) => Box::new(federated::run(setup, job, progress, stops).await?),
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
        let nodes = Tasks::new(&setup.trial.plan, |orders, told| serve_over(orders, told))?;
        return Controller::prepare(setup, Box::new(nodes), progress, stops);
    }
    prepare(setup, Processes::of_this_program()?, progress, stops).await
}

/// Runs a node that is controlled over standard input and output.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub fn serve_controller() -> LocalBoxFuture<'static, anyhow::Result<()>> {
    serve_over(tokio::io::BufReader::new(tokio::io::stdin()), tokio::io::stdout())
}

/// Runs a node that is controlled over the given streams.
///
/// # Errors
/// As [`serve_controller`].
fn serve_over(
    stdin: impl AsyncBufRead + Unpin + 'static,
    stdout: impl AsyncWrite + Unpin + Send + 'static,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(node_end::serve(stdin, stdout, take_part))
}

/// Runs a node until it is told to finish or its command channel closes.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
async fn take_part(start: Start, outbox: Outbox, commands: mpsc::Receiver<Command>) -> anyhow::Result<()> {
    if start.plan.peer().is_some() {
        return kv::etcd::exec_etcd(&start, &outbox).await;
    }
    let capture = node::capture(&start, &outbox)?;
    let outcome = match start.plan.workload {
        WorkloadPlan::Federated(_) => federated::node::run(start, outbox, commands).await,
        WorkloadPlan::Flower(_) => flower::node::run(start, outbox, commands).await,
        WorkloadPlan::Service(_) => kv::node::run(start, outbox, commands).await,
        WorkloadPlan::Elections(_) => elections::node::run(start, outbox, commands).await,
    };
    if let Some(capture) = capture {
        tokio::task::spawn_blocking(move || capture.finish()).await?;
    }
    outcome
}

/// Returns a dummy summary for `workload` in which every optional field is set. A table that compares many
/// runs takes its column names from this value.
#[must_use]
pub fn full_summary(workload: &WorkloadPlan) -> Box<dyn AnySummary> {
    match workload {
        WorkloadPlan::Federated(_) => Box::new(federated::full_summary()),
        WorkloadPlan::Flower(_) => {
            Box::new(Summary { flower: Some(FlowerMemory::default()), ..federated::full_summary() })
        }
        WorkloadPlan::Service(_) => Box::new(kv::record::Summary::full()),
        WorkloadPlan::Elections(_) => Box::new(elections::Summary::default()),
    }
}
