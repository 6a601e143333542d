//! Runs all nodes of a run in this process, over a simulated network, in virtual time.
//!
//! ```text
//!   block_on          a seeded single-threaded runtime whose clock jumps to the next timer
//!   node::simulated   the network between the nodes, and its faults
//! ```
//!
//! The stores, workloads and controller are the same as in a real run. The result depends only on the plan.
//!
//! CPU time and memory are not simulated: computation takes no time. A stopped node neither sends nor
//! receives, but its timers keep running.

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::{Builder, RngSeed};
use tokio::task::LocalSet;

use crate::clock;
use crate::randomness::Seeded;

/// Runs `future` and the tasks that it spawns in virtual time. The execution depends only on `seed`.
///
/// # Errors
/// If `future` fails.
pub fn block_on<T>(seed: u64, future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut output = None;
    schedule(seed, Box::pin(async { output = Some(future.await) }))?;
    output.expect("the future has finished")
}

/// Runs the scheduler. It is not generic, so that it is optimised even if the caller is not.
fn schedule(seed: u64, future: LocalBoxFuture<'_, ()>) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .context("cannot start the runtime")?;
    let _seeded = Seeded::new(seed)?;
    LocalSet::new().block_on(&runtime, clock::in_virtual_time(future));
    Ok(())
}
