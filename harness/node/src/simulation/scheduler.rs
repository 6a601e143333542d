//! A seeded single-threaded runtime whose clock jumps to the next timer.

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use randomness::Seeded;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

use super::Simulation;
use crate::clock;

/// Whether this build can repeat a simulation from its seed.
///
/// tokio draws the first branch of a `select!`, and the order in which a `watch` wakes its receivers. Only with
/// `--cfg tokio_unstable` can we seed that generator. Otherwise its seed is a hash of a private counter of the process,
/// so no other means gives the same draws.
pub const IS_REPEATABLE: bool = cfg!(tokio_unstable);

/// Runs `future` and the tasks that it spawns in virtual time. The execution depends only on `seed`, if this
/// thread has not created a hash map yet and the build [`IS_REPEATABLE`].
/// The tasks cannot use sockets, processes or signals.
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
    // First, because building a runtime draws the keys of this thread's hash maps.
    let _seeded = Seeded::new(seed);
    // No I/O driver: it would cost a system call for each step of the clock, and another for many timers.
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.build().context("cannot start the runtime")?;

    LocalSet::new().block_on(&runtime, clock::in_virtual_time(future));
    Simulation::end();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    /// Returns the number of write system calls that this thread has made.
    fn writes() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscw: ")).unwrap().parse().unwrap()
    }

    #[test]
    fn virtual_time_passes_without_system_calls() {
        let sleeping = async {
            let before = writes();
            for _ in 0..100 {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Ok(writes() - before)
        };
        assert_eq!(super::block_on(1, sleeping).unwrap(), 0);
    }
}
