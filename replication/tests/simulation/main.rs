//! Runs every backend under seeded schedules of faults, and checks the history of its results.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Raft, RaftSubset};
use replication::config::{ElectionTimeout, Payload};
use replication::testkit::cluster::five_nodes;
use replication::testkit::faults::{
    Kinds, Subject, gated, in_memory, on_disk, schedules, shows_loss, shows_violation, with_liveness,
};
use replication::{NodeId, Settings, StoreConfig, fault_schedules, flush_tests, replacement_tests};

const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 400, to_ms: 800 };
const HEARTBEAT_MS: u64 = 100;
const PUT_TIMEOUT_MS: u64 = 3000;

fn nodes() -> std::collections::BTreeSet<NodeId> {
    (1..=5).map(NodeId).collect()
}

fn gossip(replicas: u32, seed: u64) -> StoreConfig {
    let settings = Settings::new(Gossip { write_quorum: replicas, suspicion: Thousandths(6000) })
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
}

fn chitchat(replicas: u32, seed: u64) -> StoreConfig {
    five_nodes(Chitchat { write_quorum: replicas }, seed)
}

fn raft(options: impl Into<replication::backend::AnyOptions>, payload: Payload, seed: u64) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
}

/// `raft-subset` with three voters. The grace period is short enough that a failed voter is replaced before a
/// fault schedule ends.
fn subset(payload: Payload, seed: u64) -> StoreConfig {
    with_grace(raft(RaftSubset { voters: 3 }, payload, seed), Duration::from_secs(3))
}

fn with_grace(config: StoreConfig, grace: Duration) -> StoreConfig {
    StoreConfig { settings: config.settings.with_voter_grace(grace), ..config }
}

/// Seven nodes, with a grace period that most faults outlast.
fn shrinking(config: StoreConfig) -> StoreConfig {
    with_grace(StoreConfig { nodes: (1..=7).map(NodeId).collect(), ..config }, Duration::from_secs(1))
}

fn ledger(seed: u64) -> StoreConfig {
    let settings =
        Settings::new(Ledger).with_election_timeout(ELECTION_TIMEOUT).with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed, ..StoreConfig::new(settings, nodes()) }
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

fault_schedules!(raft_inline, |seed| in_memory(raft(Raft, Payload::Inline, seed)));
fault_schedules!(raft_digest, |seed| in_memory(raft(Raft, Payload::Digest, seed)));
// This variant retains only one checkpoint per slot, as a job with large checkpoints does to save memory.
fault_schedules!(raft_digest_that_keeps_one, |seed| in_memory(
    raft(Raft, Payload::Digest, seed).retaining(1)
));
fault_schedules!(raft_inline_on_disk, |seed| on_disk(raft(Raft, Payload::Inline, seed)));
fault_schedules!(raft_digest_on_disk, |seed| on_disk(raft(Raft, Payload::Digest, seed)));
fault_schedules!(raft_subset, |seed| in_memory(subset(Payload::Inline, seed)));
fault_schedules!(raft_subset_on_disk, |seed| on_disk(subset(Payload::Digest, seed)));
fault_schedules!(gossip_3, |seed| in_memory(gossip(3, seed)));
fault_schedules!(chitchat_3_on_disk, |seed| on_disk(chitchat(3, seed)));
fault_schedules!(chitchat_1, |seed| in_memory(chitchat(1, seed)));
// These variants keep two replicas. That is a minority of the five nodes, but enough to survive one crash.
fault_schedules!(chitchat_2, |seed| in_memory(chitchat(2, seed)));
fault_schedules!(chitchat_2_on_disk, |seed| on_disk(chitchat(2, seed)));
fault_schedules!(gossip_3_that_keeps_one, |seed| in_memory(gossip(3, seed).retaining(1)));
fault_schedules!(chitchat_2_that_keeps_one, |seed| in_memory(chitchat(2, seed).retaining(1)));
fault_schedules!(raft_liveness, |seed| with_liveness(in_memory(raft(Raft, Payload::Inline, seed))));
fault_schedules!(raft_liveness_on_disk, |seed| with_liveness(on_disk(raft(Raft, Payload::Inline, seed))));
fault_schedules!(raft_subset_liveness, |seed| with_liveness(in_memory(subset(Payload::Inline, seed))));
fault_schedules!(gossip_3_liveness, |seed| with_liveness(in_memory(gossip(3, seed))));
fault_schedules!(gossip_3_on_disk, |seed| on_disk(gossip(3, seed)));
fault_schedules!(ledger_in_memory, |seed| in_memory(ledger(seed)));
fault_schedules!(ledger_that_keeps_one, |seed| in_memory(ledger(seed).retaining(1)));
fault_schedules!(ledger_on_disk, |seed| on_disk(ledger(seed)));
fault_schedules!(ledger_liveness, |seed| with_liveness(in_memory(ledger(seed))));

simulated_members!(members_of_raft, |seed| in_memory(raft(Raft, Payload::Inline, seed)));
simulated_members!(members_of_raft_on_disk, |seed| on_disk(raft(Raft, Payload::Digest, seed)));
simulated_members!(members_of_raft_subset, |seed| on_disk(subset(Payload::Digest, seed)));
simulated_members!(members_of_ledger, |seed| in_memory(ledger(seed)));
simulated_members!(members_of_ledger_on_disk, |seed| on_disk(ledger(seed)));
simulated_members!(members_of_gossip_3, |seed| in_memory(gossip(3, seed)));
simulated_members!(members_of_gossip_3_on_disk, |seed| on_disk(gossip(3, seed)));
simulated_members!(members_of_gossip_3_that_keep_one, |seed| in_memory(gossip(3, seed).retaining(1)));
simulated_members!(members_of_chitchat_2, |seed| on_disk(chitchat(2, seed)));

replacement_tests!(replacement_in_raft_inline, raft(Raft, Payload::Inline, 1));
replacement_tests!(replacement_in_raft_digest, raft(Raft, Payload::Digest, 1));
replacement_tests!(replacement_in_raft_subset, subset(Payload::Digest, 1));
replacement_tests!(replacement_in_gossip_3, gossip(3, 1));
replacement_tests!(replacement_in_chitchat_3, chitchat(3, 1));
replacement_tests!(replacement_in_ledger, ledger(1));

flush_tests!(flushes_of_raft_inline, raft(Raft, Payload::Inline, 1));
flush_tests!(flushes_of_raft_digest, raft(Raft, Payload::Digest, 1));
flush_tests!(flushes_of_raft_subset, subset(Payload::Digest, 1));
flush_tests!(flushes_of_gossip_3, gossip(3, 1));
flush_tests!(flushes_of_chitchat_3, chitchat(3, 1));
flush_tests!(flushes_of_ledger, ledger(1));

/// Tests that a backend has flushed whatever it acknowledges.
macro_rules! simulated_blackouts {
    ($name:ident, $backend:expr) => {
        #[test]
        fn $name() {
            schedules(stringify!($name), Kinds::Blackouts, gated(100), $backend);
        }
    };
}

simulated_blackouts!(blackouts_of_raft_inline, |seed| on_disk(raft(Raft, Payload::Inline, seed)));
simulated_blackouts!(blackouts_of_raft_digest, |seed| on_disk(raft(Raft, Payload::Digest, seed)));
simulated_blackouts!(blackouts_of_raft_subset, |seed| on_disk(subset(Payload::Digest, seed)));
simulated_blackouts!(blackouts_of_gossip, |seed| on_disk(gossip(3, seed)));
simulated_blackouts!(blackouts_of_chitchat, |seed| on_disk(chitchat(3, seed)));
simulated_blackouts!(blackouts_of_ledger, |seed| on_disk(ledger(seed)));

/// Tests that the autopilot is safe, and that it gives every vote back, when partitions and pauses look like deaths.
macro_rules! simulated_autopilot {
    ($name:ident, $backend:expr) => {
        #[test]
        fn $name() {
            schedules(stringify!($name), Kinds::Shrinking, gated(150), $backend);
        }
    };
}

simulated_autopilot!(autopilot_of_raft, |seed| in_memory(shrinking(raft(Raft, Payload::Inline, seed))));
simulated_autopilot!(autopilot_of_raft_on_disk, |seed| on_disk(shrinking(raft(Raft, Payload::Digest, seed))));
simulated_autopilot!(autopilot_of_raft_subset, |seed| {
    on_disk(shrinking(raft(RaftSubset { voters: 5 }, Payload::Digest, seed)))
});
simulated_autopilot!(autopilot_of_gossip, |seed| in_memory(shrinking(gossip(4, seed)).retaining(1)));
simulated_autopilot!(autopilot_of_gossip_on_disk, |seed| on_disk(shrinking(gossip(4, seed))));
simulated_autopilot!(autopilot_of_ledger, |seed| on_disk(shrinking(ledger(seed))));

/// Tests that moving leadership and votes away from slow nodes is safe under faults.
macro_rules! simulated_slow_links {
    ($name:ident, $backend:expr) => {
        #[test]
        fn $name() {
            schedules(stringify!($name), Kinds::SlowLinks, gated(60), $backend);
        }
    };
}

simulated_slow_links!(slow_links_of_raft, |seed| on_disk(raft(Raft, Payload::Digest, seed)));
simulated_slow_links!(slow_links_of_raft_subset, |seed| in_memory(subset(Payload::Digest, seed)));
simulated_slow_links!(slow_links_of_gossip, |seed| in_memory(gossip(3, seed)));
simulated_slow_links!(slow_links_of_ledger, |seed| in_memory(ledger(seed)));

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
                // The search ends at the first violation. If only digests are logged, one schedule in twenty has one.
                shows_violation(test, Kinds::ByzantineLeader, 0..400, $backend);
            }
        }
    };
}

#[test]
fn chitchat_stores_and_serves_nothing_corrupt() {
    let test = "chitchat_stores_and_serves_nothing_corrupt";
    schedules(test, Kinds::Corruption, gated(50), |seed| in_memory(chitchat(3, seed)));
}

#[test]
fn chitchat_converges_after_omissions() {
    let test = "chitchat_converges_after_omissions";
    schedules(test, Kinds::Omissions, gated(50), |seed| in_memory(chitchat(3, seed)));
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

/// The fault under which the other backends serve checkpoints that were never written.
#[test]
fn a_ledger_is_safe_from_a_byzantine_leader() {
    let test = "a_ledger_is_safe_from_a_byzantine_leader";
    schedules(test, Kinds::ByzantineLeader, 0..5, |seed| in_memory(ledger(seed)));
}

/// Two members of seven sign conflicting votes, propose a different block to each node and serve wrong bytes,
/// while other nodes fail.
#[test]
fn a_ledger_is_safe_from_two_byzantine_nodes_of_seven() {
    let test = "a_ledger_is_safe_from_two_byzantine_nodes_of_seven";
    let seven = |seed| StoreConfig { nodes: (1..=7).map(NodeId).collect(), ..ledger(seed) };
    schedules(test, Kinds::Byzantine, gated(200), |seed| in_memory(seven(seed)));
}

simulated_failures!(failures_of_raft_inline, |seed| in_memory(raft(Raft, Payload::Inline, seed)));
simulated_failures!(failures_of_raft_digest, |seed| in_memory(raft(Raft, Payload::Digest, seed)));
simulated_failures!(failures_of_raft_subset, |seed| in_memory(subset(Payload::Inline, seed)));
simulated_failures!(failures_of_gossip_3, |seed| in_memory(gossip(3, seed)));

/// With fewer replicas than a majority, a partition loses acknowledged checkpoints.
#[test]
fn one_replica_is_too_few_for_a_partition() {
    let test = "one_replica_is_too_few_for_a_partition";
    shows_loss(test, Kinds::Any, |seed| in_memory(chitchat(1, seed)));
}

#[test]
fn one_replica_is_too_few_for_omission_faults() {
    let test = "one_replica_is_too_few_for_omission_faults";
    shows_loss(test, Kinds::Omissions, |seed| in_memory(chitchat(1, seed)));
}

/// Runs the schedules on a backend that keeps `$replicas` copies. They also wipe a disk, and count the copies.
macro_rules! simulated_holders {
    ($name:ident, $kinds:expr, $replicas:expr, $backend:expr) => {
        #[test]
        fn $name() {
            schedules(stringify!($name), $kinds, gated(60), |seed| {
                let mut subject: Subject = $backend(seed);
                subject.backend.settings.common.replicas = Some($replicas);
                subject
            });
        }
    };
}

simulated_holders!(holders_of_raft, Kinds::Any, 3, |seed| in_memory(raft(Raft, Payload::Digest, seed)));
simulated_holders!(holders_of_raft_members, Kinds::Members, 2, |seed| on_disk(raft(
    Raft,
    Payload::Digest,
    seed
)));
simulated_holders!(holders_of_raft_shrinking, Kinds::Shrinking, 2, |seed| on_disk(shrinking(raft(
    Raft,
    Payload::Digest,
    seed
))));
simulated_holders!(holders_of_raft_blackouts, Kinds::Blackouts, 2, |seed| on_disk(raft(
    Raft,
    Payload::Digest,
    seed
)));
simulated_holders!(holders_of_raft_subset, Kinds::Members, 2, |seed| on_disk(subset(Payload::Digest, seed)));
simulated_holders!(holders_of_gossip, Kinds::Any, 2, |seed| in_memory(gossip(3, seed).retaining(1)));
simulated_holders!(holders_of_gossip_members, Kinds::Members, 2, |seed| on_disk(gossip(3, seed)));
simulated_holders!(holders_of_gossip_shrinking, Kinds::Shrinking, 2, |seed| on_disk(shrinking(gossip(
    4, seed
))));
simulated_holders!(holders_of_chitchat, Kinds::Crashes, 2, |seed| on_disk(chitchat(3, seed)));
