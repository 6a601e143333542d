//! Runs all nodes of a run in this process, over a simulated network, in virtual time.
//!
//! ```text
//!   block_on          a seeded single-threaded runtime whose clock jumps to the next timer
//!   node::simulated   the network between the nodes, and its faults
//!   place::simulated  nodes as tasks, each with its control streams
//! ```
//!
//! The stores, workloads and controller are the same as in a real run. The result depends only on the plan.
//!
//! CPU time and memory are not simulated: computation takes no time. A stopped node neither sends nor
//! receives, but its timers keep running.

use anyhow::Context as _;
use tokio::runtime::{Builder, RngSeed};
use tokio::task::LocalSet;

use crate::clock;
use crate::randomness::Seeded;

/// Runs `future` and the tasks that it spawns in virtual time. The execution depends only on `seed`.
///
/// # Errors
/// If `future` fails.
pub fn block_on<T>(seed: u64, future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .context("cannot start the runtime")?;
    let _seeded = Seeded::new(seed)?;
    LocalSet::new().block_on(&runtime, clock::in_virtual_time(future))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use schema::example;
    use schema::plan::PlacementKind;
    use tokio::time::Instant;
    use tracing::subscriber::Interest;
    use tracing::{Event, Metadata, Subscriber, span};
    use workloads::federated::EngineKind;

    use super::*;
    use crate::progress::Progress;
    use crate::record::Outcome;
    use crate::run::Setup;

    /// A `tracing` subscriber that causes a panic inside openraft. It panics once, when one of the leader's
    /// heartbeat tasks first logs after the given time.
    struct Saboteur(Instant, AtomicBool);

    impl Subscriber for Saboteur {
        fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
            Interest::sometimes()
        }
        fn enabled(&self, metadata: &Metadata) -> bool {
            let due = metadata.target() == "openraft::core::heartbeat::worker" && Instant::now() >= self.0;
            assert!(!due || self.1.swap(true, Ordering::Relaxed), "a harmless panic");
            false
        }
        fn new_span(&self, _: &span::Attributes) -> span::Id {
            span::Id::from_u64(1)
        }
        fn record(&self, _: &span::Id, _: &span::Record) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn event(&self, _: &Event) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[test]
    fn a_panic_in_a_library_ends_one_node_and_the_run_has_an_outcome() {
        let out = tempfile::tempdir().unwrap();
        let mut trial = example::trial(example::plan(5));
        (trial.out, trial.plan.placement) = (out.path().into(), PlacementKind::Simulated);
        let job = example::job(&mut trial.plan);
        (job.engine, job.fit_ms, job.rounds, job.min_fit_clients) = (EngineKind::None, 1000, 5, 1);
        let (_stop, stops) = tokio::sync::mpsc::channel(1);
        let running = async {
            let saboteur = Saboteur(Instant::now() + Duration::from_secs(2), AtomicBool::new(false));
            let _installed = tracing::subscriber::set_default(saboteur);
            crate::workload::run(Setup::new(trial, String::new()), None, Progress::silent(), stops).await
        };
        let summary = block_on(1, running).unwrap();
        let run = summary.run();
        assert_eq!(run.outcome, Outcome::Completed, "{}", run.message);
        let log = std::fs::read_to_string(run.results.join("nodes/1.log")).unwrap();
        assert_eq!(log, "a task of openraft panicked: a harmless panic\n");
    }
}
