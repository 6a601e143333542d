//! Jobs of other frameworks, above all Flower's: beside its store every node serves the HTTP interface of [`checkpoint_store::jobs`], and
//! runs what a Flower app needs to survive its server.
//!
//! ```text
//!   host of a SuperNode                                     host that leads
//!   SuperNode -- HTTP, loopback --> relay -- learning plane --> relay -- HTTP, loopback --> SuperLink, ServerApp
//!                                                                                            | checkpoints
//!                                                               store <-- HTTP, loopback ----+
//! ```
//!
//! Every host has a SuperLink and a ServerApp that waits until its host leads. SuperNodes know one address, that of the relay on their
//! own host, which holds their requests while nobody leads. Nothing of Flower is reached from another host but through the relays,
//! whose connections both ends authenticate.
//!
//! The controller sees a federated job like any other.
//!
//! ```text
//!   service    what a host runs for the app            relay      requests of SuperNodes, to whoever leads
//!   processes  the programs of Flower                 course     what happens, as events of a federated job
//!   node       jobs and the app under a controller; `harness serve` runs the app beside a daemon
//! ```

mod course;
pub(super) mod node;
mod processes;
pub mod relay;
pub mod service;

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
    let run = prepare(setup, processes, progress, stops).await?;
    Box::pin(run::carry_out(run, Federated::new(flower.job))).await
}
