//! Runs a backend under seeded schedules of faults, and checks the history of its results.
//!
//! A run is a function of its seed: virtual time, one thread, and a seeded runtime. A failing seed prints the
//! command that repeats it. Properties that a backend does not guarantee are not checked; their violations
//! are counted and printed (`--nocapture`).

mod check;
mod history;
mod run;
mod schedule;

use std::cell::OnceCell;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::check::{Score, Violation};
use self::history::{History, Recorder};
pub use self::run::Subject;
pub use self::schedule::Kinds;
use super::conformance;
use crate::checkpoint::DEFAULT_RETAINED;
use crate::config::Delivery;
use crate::{Guarantees, StoreConfig};

/// Runs `backend` on nodes without disks.
pub fn in_memory(backend: StoreConfig) -> Subject {
    Subject { backend, on_disk: false }
}

/// Runs `backend` on nodes with disks, which also restart. Their crashes are power cuts.
pub fn on_disk(backend: StoreConfig) -> Subject {
    Subject { backend, on_disk: true }
}

/// Adds liveness connections, some of which report crashes that did not happen.
pub fn with_liveness(mut subject: Subject) -> Subject {
    subject.backend.settings.common.fast_failover = true;
    subject
}

/// Prints how to repeat a seed whose run panics.
struct Replay {
    test: &'static str,
    seed: u64,
}

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Self { test, seed } = self;
            eprintln!("repeat with: SIM_SEED={seed} cargo test --workspace {test} -- --nocapture");
        }
    }
}

/// Returns the delivery with which the schedule of `seed` runs. Any three consecutive seeds cover all kinds.
#[must_use]
pub fn delivery_of(seed: u64) -> Delivery {
    Delivery::ALL[seed as usize % Delivery::ALL.len()]
}

/// Runs one simulation, which is a function of `seed`.
fn simulate(seed: u64, subject: &Subject, kinds: Kinds) -> (History, Guarantees) {
    let mut subject = subject.clone();
    subject.backend.settings.common.delivery = delivery_of(seed);
    conformance::simulate_with_libraries(seed, async || {
        run::run(seed, &subject, kinds, Recorder::new()).await
    })
}

/// Like [`simulate`], but if the run panics, returns the history up to that point.
fn simulate_until_panic(seed: u64, subject: &Subject, kinds: Kinds) -> History {
    // The recorder must be created inside the simulation, whose clock it reads.
    let recorder = OnceCell::new();
    let run = async { run::run(seed, subject, kinds, recorder.get_or_init(Recorder::new).clone()).await };
    match catch_unwind(AssertUnwindSafe(|| conformance::simulate(seed, run))) {
        Ok((history, _)) => history,
        Err(_) => std::mem::take(&mut *recorder.get().expect("the run has begun").history()),
    }
}

/// Returns the seeds of the fault schedules to run for a backend: the first tenth of `schedules` by default,
/// as in CI, or all of them if `SIM_ALL` is set, as by `scripts/verify soak`.
pub fn gated(schedules: u64) -> Range<u64> {
    if std::env::var_os("SIM_ALL").is_some() { 0..schedules } else { 0..schedules.div_ceil(10) }
}

/// Returns the seeds to run: all of `seeds`, or only the one in the environment variable `SIM_SEED` if it is
/// set.
fn seeds(seeds: Range<u64>) -> Range<u64> {
    match std::env::var("SIM_SEED") {
        Ok(seed) => {
            let seed: u64 = seed.parse().expect("SIM_SEED is a number");
            seed..seed + 1
        }
        Err(_) => seeds,
    }
}

fn check(history: &History, guarantees: Guarantees, kinds: Kinds, retained: u64) -> Result<(), Violation> {
    check::reads_are_monotonic(history)?;
    check::nothing_is_corrupt(history, guarantees.linear)?;
    check::epochs_grow(history)?;
    check::all_agree(history)?;
    // Even a backend without the `linear` guarantee must keep acknowledged checkpoints if the only faults are
    // crashes, because the schedule crashes no more nodes than the backend tolerates.
    if guarantees.linear || matches!(kinds, Kinds::Crashes | Kinds::Blackouts) {
        check::acknowledged_survives(history, retained)?;
        check::no_round_is_repeated(history)?;
        check::one_aggregator_per_counter(history)?;
    }
    Ok(())
}

/// Runs one schedule of faults for each seed in `range`, and panics if the store breaks a guarantee that it claims.
pub fn schedules(test: &'static str, kinds: Kinds, range: Range<u64>, subject: impl Fn(u64) -> Subject) {
    let mut total = Score::default();
    let mut deaths = 0;
    let mut votes_lost = 0;
    let mut transfers = 0;
    let mut tolerated = 0;
    let range = seeds(range);
    for seed in range.clone() {
        let _replay = Replay { test, seed };
        let subject = subject(seed);
        let (history, guarantees) = simulate(seed, &subject, kinds);
        if let Err(violation) = check(&history, guarantees, kinds, subject.retained()) {
            panic!("{violation}");
        }

        tolerated = guarantees.tolerated_losses;
        let score = check::score(&history, subject.retained());
        assert!(score.acknowledged > 0, "nothing was ever acknowledged");
        total += score;
        deaths += history.deaths.len();
        votes_lost += history.votes_lost;
        transfers += history.transfers;
    }

    let crashed = deaths > 0 || kinds != Kinds::Crashes || range.clone().count() == 1;
    assert!(crashed || tolerated == 0, "no node crashed in seeds {range:?}");
    let demoted = votes_lost > 0 || kinds != Kinds::Shrinking || range.clone().count() == 1;
    assert!(demoted, "no voter was demoted in seeds {range:?}");
    let transferred = transfers > 0 || kinds != Kinds::SlowLinks || range.clone().count() == 1;
    assert!(transferred, "no slow leader gave way in seeds {range:?}");
    println!("{test}, seeds {range:?}: {total}, {votes_lost} votes lost, {transfers} slow leaders gave way");
}

/// Runs [`schedules`] in which nodes join and leave, unless the backend's description says that its members are fixed.
pub fn member_schedules(test: &'static str, subject: impl Fn(u64) -> Subject) {
    if subject(0).backend.settings.description().changes_members {
        schedules(test, Kinds::Members, 0..15, subject);
    }
}

/// Checks that a seed always gives the same history.
pub fn repeats(test: &'static str, subject: impl Fn(u64) -> Subject) {
    for seed in seeds(0..5) {
        let _replay = Replay { test, seed };
        let (first, _) = simulate(seed, &subject(seed), Kinds::Any);
        let (second, _) = simulate(seed, &subject(seed), Kinds::Any);

        for (one, other) in first.writes.iter().zip(&second.writes) {
            assert_eq!(one, other, "the first writes that differ");
        }
        for (one, other) in first.learned.iter().zip(&second.learned) {
            assert_eq!(one, other, "the first changes of aggregator that differ");
        }
        assert!(first == second, "two runs of one seed differ");
    }
}

/// Asserts that in at least one fault schedule a node serves a checkpoint that was never written.
///
/// Only a recorded read counts. A falsified frame can also trip an assertion or stall the cluster, but so can any
/// bug, so a panic only ends its run.
pub fn shows_violation(
    test: &'static str,
    kinds: Kinds,
    range: Range<u64>,
    subject: impl Fn(u64) -> Subject,
) {
    let range = seeds(range);
    for seed in range.clone() {
        let history = simulate_until_panic(seed, &subject(seed), kinds);
        if let Err(violation) = check::nothing_is_corrupt(&history, false) {
            println!("{test}: seed {seed} shows a violation: {violation}");
            return;
        }
    }
    panic!("{test}: no violation in seeds {range:?}");
}

/// Shows that acknowledged checkpoints are lost or written again in at least one schedule.
pub fn shows_loss(test: &'static str, kinds: Kinds, subject: impl Fn(u64) -> Subject) {
    let worst = seeds(0..30).map(|seed| {
        let (history, _) = simulate(seed, &subject(seed), kinds);
        check::score(&history, DEFAULT_RETAINED as u64)
    });
    let found = worst.into_iter().find(|score| score.lost + score.repeated > 0);
    println!("{test}: {}", found.expect("no loss or repeated round; the guarantees may be too weak"));
}

/// Defines the simulation tests of one backend. `$backend` is a function from the seed to the backend under
/// test.
#[macro_export]
macro_rules! fault_schedules {
    ($name:ident, $backend:expr) => {
        mod $name {
            use $crate::testkit::faults::{Kinds, gated, repeats, schedules};

            #[allow(unused_imports, reason = "only some backends name items of the caller")]
            use super::*;

            #[test]
            fn keeps_its_guarantees_under_faults() {
                let test = concat!(stringify!($name), "::keeps_its_guarantees_under_faults");
                schedules(test, Kinds::Any, gated(200), $backend);
            }

            #[test]
            fn keeps_what_it_acknowledged_when_nodes_crash() {
                let test = concat!(stringify!($name), "::keeps_what_it_acknowledged_when_nodes_crash");
                schedules(test, Kinds::Crashes, gated(50), $backend);
            }

            #[test]
            fn a_seed_repeats_its_history() {
                repeats(concat!(stringify!($name), "::a_seed_repeats_its_history"), $backend);
            }
        }
    };
}
