//! Runs every backend under seeded schedules of faults, and checks the history of its results.
//!
//! A run is a function of its seed: virtual time, one thread, and a seeded runtime. A failing seed prints the
//! command that repeats it. Properties that a backend does not guarantee are not checked; their violations
//! are counted and printed (`--nocapture`).

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod check;
mod cluster;
mod disk;
mod history;
mod schedule;

use std::ops::Range;

use replication::backup::Backup;
use replication::gossip::{Detector, Gossip};
use replication::raft::Subset;
use replication::{
    DEFAULT_RETAINED, ElectionTimeout, Guarantees, NodeId, Payload, Scheme, Settings, StoreConfig,
    conformance,
};

use self::check::Score;
use self::cluster::Subject;
use self::history::History;
use self::schedule::Kinds;

const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 400, to_ms: 800 };
const HEARTBEAT_MS: u64 = 100;
const PUT_TIMEOUT_MS: u64 = 3000;

/// `raft-subset` with three voters. The grace period is short enough that a failed voter is replaced before a
/// fault schedule ends.
const THREE_VOTERS: Scheme = Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 3_000_000_000 });

fn nodes() -> std::collections::BTreeSet<NodeId> {
    (1..=5).map(NodeId).collect()
}

fn in_memory(backend: StoreConfig) -> Subject {
    Subject { backend, on_disk: false, liveness: false }
}

fn on_disk(backend: StoreConfig) -> Subject {
    Subject { backend, on_disk: true, liveness: false }
}

/// Adds liveness connections, some of which report crashes that did not happen.
fn with_liveness(subject: Subject) -> Subject {
    Subject { liveness: true, ..subject }
}

fn gossip(replicas: u32, seed: u64) -> StoreConfig {
    let settings = Settings::new(Scheme::Gossip(Gossip {
        replicas,
        fan_out: 2,
        suspicion_milli: 6000,
        detector: Detector::Swim,
    }))
    .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
}

fn raft(scheme: Scheme, payload: Payload, seed: u64) -> StoreConfig {
    let settings = Settings::new(scheme)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
}

fn backup(backups: u32, seed: u64) -> StoreConfig {
    let settings = Settings::new(Scheme::Backup(Backup { backups }))
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
}

fn ledger(seed: u64) -> StoreConfig {
    let settings =
        Settings::new(Scheme::Ledger).with_election_timeout(ELECTION_TIMEOUT).with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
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
            eprintln!(
                "repeat with: SIM_SEED={seed} cargo test -p checkpoint-store-replication --test simulation {test} -- --nocapture"
            );
        }
    }
}

/// Runs one simulation, which is a function of `seed`.
fn simulate(seed: u64, subject: &Subject, kinds: Kinds) -> (History, Guarantees) {
    conformance::simulate(seed, cluster::run(seed, subject, kinds))
}

/// Returns the seeds of the fault schedules to run for a backend: the first tenth of `schedules` by default,
/// as in CI, or all of them if `SIM_ALL` is set, as by `scripts/verify soak`.
fn gated(schedules: u64) -> Range<u64> {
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

fn check(history: &History, guarantees: Guarantees, kinds: Kinds, retained: u64) {
    check::reads_are_monotonic(history);
    check::nothing_is_corrupt(history, guarantees.linear);
    check::epochs_grow(history);
    check::all_agree(history);
    // Even a backend without the `linear` guarantee must keep acknowledged checkpoints if the only faults are
    // crashes, because the schedule crashes no more nodes than the backend tolerates.
    if guarantees.linear || kinds == Kinds::Crashes {
        check::acknowledged_survives(history, retained);
        check::no_round_is_repeated(history);
        check::one_aggregator_per_counter(history);
    }
}

fn schedules(test: &'static str, kinds: Kinds, range: Range<u64>, subject: impl Fn(u64) -> Subject) {
    let (mut total, mut deaths, mut tolerated) = (Score::default(), 0, 0);
    let range = seeds(range);
    for seed in range.clone() {
        let _replay = Replay { test, seed };
        let subject = subject(seed);
        let (history, guarantees) = simulate(seed, &subject, kinds);
        check(&history, guarantees, kinds, subject.retained());
        tolerated = guarantees.tolerated_losses;
        let score = check::score(&history, subject.retained());
        assert!(score.acknowledged > 0, "nothing was ever acknowledged");
        total += score;
        deaths += history.deaths.len();
    }
    let crashed = deaths > 0 || kinds != Kinds::Crashes || range.clone().count() == 1;
    assert!(crashed || tolerated == 0, "no node crashed in seeds {range:?}");
    println!("{test}, seeds {range:?}: {total}");
}

fn repeats(test: &'static str, subject: impl Fn(u64) -> Subject) {
    for seed in seeds(0..5) {
        let _replay = Replay { test, seed };
        let (first, second) =
            (simulate(seed, &subject(seed), Kinds::Any).0, simulate(seed, &subject(seed), Kinds::Any).0);
        for (one, other) in first.writes.iter().zip(&second.writes) {
            assert_eq!(one, other, "the first writes that differ");
        }
        for (one, other) in first.learned.iter().zip(&second.learned) {
            assert_eq!(one, other, "the first changes of aggregator that differ");
        }
        assert!(first == second, "two runs of one seed differ");
    }
}

/// Tests that nodes can join and leave under faults.
macro_rules! simulated_members {
    ($name:ident, $backend:expr) => {
        #[test]
        fn $name() {
            let test = stringify!($name);
            schedules(test, Kinds::Members, 0..15, $backend);
        }
    };
}

/// Defines the simulation tests of one backend. `$backend` is a function from the seed to the backend under
/// test.
macro_rules! simulated {
    ($name:ident, $backend:expr) => {
        mod $name {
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

simulated!(raft_inline, |seed| in_memory(raft(Scheme::Raft, Payload::Inline, seed)));
simulated!(raft_digest, |seed| in_memory(raft(Scheme::Raft, Payload::Digest, seed)));
// This variant retains only one checkpoint per slot, as a job with large checkpoints does to save memory.
simulated!(raft_digest_that_keeps_one, |seed| in_memory(
    raft(Scheme::Raft, Payload::Digest, seed).retaining(1)
));
simulated!(raft_inline_on_disk, |seed| on_disk(raft(Scheme::Raft, Payload::Inline, seed)));
simulated!(raft_digest_on_disk, |seed| on_disk(raft(Scheme::Raft, Payload::Digest, seed)));
simulated!(raft_subset, |seed| in_memory(raft(THREE_VOTERS, Payload::Inline, seed)));
simulated!(raft_subset_on_disk, |seed| on_disk(raft(THREE_VOTERS, Payload::Digest, seed)));
simulated!(gossip_3, |seed| in_memory(gossip(3, seed)));
simulated!(gossip_1, |seed| in_memory(gossip(1, seed)));
// These variants keep two replicas. That is a minority of the five nodes, but enough to survive one crash.
simulated!(gossip_2, |seed| in_memory(gossip(2, seed)));
simulated!(gossip_2_on_disk, |seed| on_disk(gossip(2, seed)));
simulated!(gossip_3_that_keeps_one, |seed| in_memory(gossip(3, seed).retaining(1)));
simulated!(gossip_2_that_keeps_one, |seed| in_memory(gossip(2, seed).retaining(1)));
// Of five nodes, an aggregator and two backups are a majority, so only one side of a partition can
// acknowledge writes. With one backup, both sides can.
simulated!(backup_1, |seed| in_memory(backup(1, seed)));
simulated!(backup_2, |seed| in_memory(backup(2, seed)));
simulated!(backup_2_that_keeps_one, |seed| in_memory(backup(2, seed).retaining(1)));
simulated!(raft_liveness, |seed| with_liveness(in_memory(raft(Scheme::Raft, Payload::Inline, seed))));
simulated!(raft_liveness_on_disk, |seed| with_liveness(on_disk(raft(Scheme::Raft, Payload::Inline, seed))));
simulated!(raft_subset_liveness, |seed| with_liveness(in_memory(raft(THREE_VOTERS, Payload::Inline, seed))));
simulated!(gossip_3_liveness, |seed| with_liveness(in_memory(gossip(3, seed))));
simulated!(backup_2_liveness, |seed| with_liveness(in_memory(backup(2, seed))));
simulated!(gossip_3_on_disk, |seed| on_disk(gossip(3, seed)));
simulated!(backup_1_on_disk, |seed| on_disk(backup(1, seed)));
simulated!(backup_2_on_disk, |seed| on_disk(backup(2, seed)));
simulated!(ledger_in_memory, |seed| in_memory(ledger(seed)));
simulated!(ledger_that_keeps_one, |seed| in_memory(ledger(seed).retaining(1)));
simulated!(ledger_on_disk, |seed| on_disk(ledger(seed)));
simulated!(ledger_liveness, |seed| with_liveness(in_memory(ledger(seed))));
simulated_members!(members_of_ledger, |seed| in_memory(ledger(seed)));
simulated_members!(members_of_ledger_on_disk, |seed| on_disk(ledger(seed)));
simulated_members!(members_of_gossip_3, |seed| in_memory(gossip(3, seed)));
simulated_members!(members_of_gossip_3_on_disk, |seed| on_disk(gossip(3, seed)));
simulated_members!(members_of_gossip_3_that_keep_one, |seed| in_memory(gossip(3, seed).retaining(1)));
simulated_members!(members_of_gossip_1, |seed| in_memory(gossip(1, seed)));
simulated_members!(members_of_backup_2, |seed| in_memory(backup(2, seed)));

/// Defines one backend's tests for the faults that the standard schedules leave out: flipped bits, omission
/// faults, and Byzantine nodes.
macro_rules! simulated_failures {
    ($name:ident, $backend:expr) => {
        mod $name {
            use super::*;

            #[test]
            fn stores_and_serves_nothing_corrupt() {
                let test = concat!(stringify!($name), "::stores_and_serves_nothing_corrupt");
                schedules(test, Kinds::Corruption, 0..15, $backend);
            }

            #[test]
            fn keeps_its_guarantees_under_omissions() {
                let test = concat!(stringify!($name), "::keeps_its_guarantees_under_omissions");
                schedules(test, Kinds::Omissions, 0..15, $backend);
            }

            #[test]
            fn is_not_safe_from_a_byzantine_node() {
                let test = concat!(stringify!($name), "::is_not_safe_from_a_byzantine_node");
                shows_violation(test, Kinds::Byzantine, 0..40, $backend);
            }
        }
    };
}

#[test]
fn a_ledger_stores_and_serves_nothing_corrupt() {
    let test = "a_ledger_stores_and_serves_nothing_corrupt";
    schedules(test, Kinds::Corruption, 0..15, |seed| in_memory(ledger(seed)));
}

#[test]
fn a_ledger_keeps_its_guarantees_under_omissions() {
    let test = "a_ledger_keeps_its_guarantees_under_omissions";
    schedules(test, Kinds::Omissions, 0..15, |seed| in_memory(ledger(seed)));
}

/// One member of five signs conflicting votes, proposes a different block to each node and serves wrong
/// bytes, while other nodes fail.
#[test]
fn a_ledger_is_safe_from_a_byzantine_node() {
    let test = "a_ledger_is_safe_from_a_byzantine_node";
    schedules(test, Kinds::Byzantine, gated(200), |seed| in_memory(ledger(seed)));
}

/// Two members of seven sign conflicting votes, propose a different block to each node and serve wrong bytes,
/// while other nodes fail.
#[test]
fn a_ledger_is_safe_from_two_byzantine_nodes_of_seven() {
    let test = "a_ledger_is_safe_from_two_byzantine_nodes_of_seven";
    let seven = |seed| StoreConfig { nodes: (1..=7).map(NodeId).collect(), ..ledger(seed) };
    schedules(test, Kinds::Byzantine, gated(200), |seed| in_memory(seven(seed)));
}

/// Environment variable that passes the seed to a child process that runs one schedule.
const SINGLE_SEED: &str = "SIM_ALONE";

/// Asserts that at least one fault schedule violates a property that the backend does not guarantee. Each
/// schedule runs in its own process, because a falsified frame may abort the process.
fn shows_violation(test: &'static str, kinds: Kinds, range: Range<u64>, subject: impl Fn(u64) -> Subject) {
    if let Ok(seed) = std::env::var(SINGLE_SEED) {
        let seed = seed.parse().expect("a seed is a number");
        let (history, guarantees) = simulate(seed, &subject(seed), kinds);
        return check(&history, guarantees, kinds, DEFAULT_RETAINED as u64);
    }
    for seed in seeds(range.clone()) {
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = alone.args(["--exact", test]).env(SINGLE_SEED, seed.to_string()).output().unwrap();
        if !ended.status.success() {
            println!("{test}: seed {seed} shows a violation");
            return;
        }
        let said = String::from_utf8_lossy(&ended.stdout);
        assert!(said.contains("1 passed"), "{test} was not run: {said}");
    }
    panic!("{test}: no violation in seeds {range:?}; the guarantees may be too weak");
}

simulated_failures!(failures_of_raft_inline, |seed| in_memory(raft(Scheme::Raft, Payload::Inline, seed)));
simulated_failures!(failures_of_raft_digest, |seed| in_memory(raft(Scheme::Raft, Payload::Digest, seed)));
simulated_failures!(failures_of_raft_subset, |seed| in_memory(raft(THREE_VOTERS, Payload::Inline, seed)));
simulated_failures!(failures_of_gossip_3, |seed| in_memory(gossip(3, seed)));
simulated_failures!(failures_of_backup_2, |seed| in_memory(backup(2, seed)));

/// With fewer replicas than a majority, a partition loses acknowledged checkpoints.
#[test]
fn one_replica_is_too_few_for_a_partition() {
    let test = "one_replica_is_too_few_for_a_partition";
    shows_loss(test, Kinds::Any, |seed| in_memory(gossip(1, seed)));
}

#[test]
fn one_replica_is_too_few_for_omission_faults() {
    let test = "one_replica_is_too_few_for_omission_faults";
    shows_loss(test, Kinds::Omissions, |seed| in_memory(gossip(1, seed)));
}

#[test]
fn one_backup_is_too_few_for_a_partition() {
    let test = "one_backup_is_too_few_for_a_partition";
    shows_loss(test, Kinds::Any, |seed| in_memory(backup(1, seed)));
}

/// Shows that acknowledged checkpoints are lost or written again in at least one schedule.
fn shows_loss(test: &'static str, kinds: Kinds, subject: impl Fn(u64) -> Subject) {
    let worst = seeds(0..30).map(|seed| {
        let (history, _) = simulate(seed, &subject(seed), kinds);
        check::score(&history, DEFAULT_RETAINED as u64)
    });
    let found = worst.into_iter().find(|score| score.lost + score.repeated > 0);
    println!("{test}: {}", found.expect("no loss or repeated round; the guarantees may be too weak"));
}
