//! The node side of each workload. The controller side is in the crate `controller`.

mod elections;
mod federated;
#[cfg(feature = "flower")]
pub mod flower;
mod kv;
mod leaderboard;

use futures_util::future::LocalBoxFuture;
use schema::exit::Usage;
use schema::plan::WorkloadPlan;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::mpsc;

use crate::control::Start;
use crate::control::node_end::{self, Command, Outbox};
use crate::driver;

/// How to get a program that has the feature `flower`.
pub const FLOWER_REMEDY: &str = "build it with `cargo build --release --features flower`";

/// Returns the error of a program that lacks the feature `flower` and is asked to run a Flower app.
#[must_use]
pub fn without_flower() -> Usage {
    Usage::option("--workload", "flower", "not in this binary", FLOWER_REMEDY)
}

/// Runs a node that is controlled over standard input and output.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub fn serve_controller() -> LocalBoxFuture<'static, anyhow::Result<()>> {
    serve_over(Box::new(tokio::io::stdin()), Box::new(tokio::io::stdout()))
}

/// Runs a node that is controlled over the given streams.
///
/// # Errors
/// As [`serve_controller`].
pub fn serve_over(
    stdin: Box<dyn AsyncRead + Unpin>,
    stdout: Box<dyn AsyncWrite + Unpin + Send>,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(node_end::serve(BufReader::new(stdin), stdout, run_node))
}

/// Runs a node until it is told to finish or its command channel closes.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
async fn run_node(start: Start, outbox: Outbox, commands: mpsc::Receiver<Command>) -> anyhow::Result<()> {
    let capture = driver::capture(&start, &outbox)?;
    let outcome = match start.plan.workload {
        WorkloadPlan::Federated(_) => Box::pin(federated::run(start, outbox, commands)).await,
        #[cfg(not(feature = "flower"))]
        WorkloadPlan::Flower(_) => Err(without_flower().into()),
        #[cfg(feature = "flower")]
        WorkloadPlan::Flower(_) => flower::run(start, outbox, commands).await,
        WorkloadPlan::Service(_) => kv::run(start, outbox, commands).await,
        WorkloadPlan::Elections(_) => elections::run(start, outbox, commands).await,
    };
    if let Some(capture) = capture {
        tokio::task::spawn_blocking(move || capture.finish()).await?;
    }
    outcome
}
