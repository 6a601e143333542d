//! A Flower app on the runtime of [`checkpoint_store::flower`] or, with a backend that has no failover, on stock Flower.
//! The controller sees a federated job like any other.
//!
//! ```text
//!   node    the app beside a node's store     course   what happens, as events of a federated job
//!   stock   the programs of stock Flower
//! ```

mod course;
pub(super) mod node;
mod stock;

use schema::plan::workload::flower::Flower;
use tokio::sync::mpsc;

use super::federated::Federated;
use crate::launch::prepare;
use crate::place::process::Processes;
use crate::progress::Progress;
use crate::record::Summary;
use crate::run::{self, Setup, Stop};

/// Runs the job of a trial, to its end.
///
/// # Errors
/// If it cannot be begun, or its results cannot be written.
pub(super) async fn run(
    setup: Setup,
    flower: Flower,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    // Flower unpacks apps there, and a killed node does not tidy up.
    let scratch = tempfile::tempdir()?;
    let processes = Processes::of_this_program()?.with("TMPDIR", scratch.path().into());
    // Nodes that share cores must not each have a spinning thread per core.
    let processes =
        processes.with("OMP_NUM_THREADS", std::env::var_os("OMP_NUM_THREADS").unwrap_or_else(|| "1".into()));
    let run = prepare(setup, processes, progress, stops).await?;
    Box::pin(run::carry_out(run, Federated::new(flower.job))).await
}
