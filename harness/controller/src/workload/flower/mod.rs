//! Runs an app of the Flower federated-learning framework on this project's runtime,
//! [`checkpoint_store::flower`]. If the backend has no failover, the app runs on stock (unmodified) Flower
//! instead. In both cases the controller sees an ordinary federated job.

mod trainers;

use std::ffi::OsString;

use schema::plan::workload::flower::Flower;
use tokio::sync::mpsc;

use super::federated::Federated;
use crate::place::process::Processes;
use crate::progress::Progress;
use crate::record::Summary;
use crate::run::launch::prepare;
use crate::run::{self, Setup, Stop};

/// If `harness` is started under this name, it acts as the daemon.
pub const DAEMON_NAME: &str = "checkpoint-store";

/// Limits the threads per node. Otherwise every node on this machine would start one busy-waiting thread per
/// core.
fn threads() -> OsString {
    std::env::var_os("OMP_NUM_THREADS").unwrap_or_else(|| "1".into())
}

/// Runs the job of a trial to completion.
///
/// # Errors
/// If the run cannot be started or its results cannot be written.
pub(super) async fn run(
    setup: Setup,
    flower: Flower,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    // Give the nodes a TMPDIR that is removed after the run. Flower unpacks apps there, and a killed node
    // does not clean up.
    let scratch = tempfile::tempdir()?;
    let processes = Processes::of_this_program()?.with("TMPDIR", scratch.path().into());
    let processes = processes.with("OMP_NUM_THREADS", threads());
    let run = prepare(setup, processes, progress, stops).await?;
    let _trainers = trainers::start(&run, &flower, scratch.path())?;
    Box::pin(run::carry_out(run, Federated::new(flower.job))).await
}
