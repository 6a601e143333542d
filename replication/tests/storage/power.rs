//! Tests recovery from a power loss at every disk operation in turn: each write, each change of file length
//! and each flush.

use std::collections::BTreeMap;

use bytes::Bytes;
use replication::config::Payload;
use replication::node::Bootstrap;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use replication::{NodeId, StoreConfig};
use storage::{Batch, CommitMode, SimulatedDisk, Storage, StorageError};

use super::nodes::{
    Value, after_blackout, assert_resumes, chitchat, gossip, ledger, local, on_disks, write_next,
};
use super::restart::{ALONE, bytes, raft_on_disks};

const ROWS: &str = "rows";
const STEPS: u64 = 12;

/// Number of outcomes tried for the unflushed writes at each power loss: all lost, all written, and some
/// random mixtures.
const SEEDS: u64 = 5;

/// Returns the changes that step number `step` of the test makes to the database. Together, the steps
/// overwrite, add and remove rows.
fn step(step: u64) -> Vec<(Bytes, Option<Bytes>)> {
    let key = |row: u64| Bytes::from(vec![row as u8; 8]);
    let bytes = match step {
        // Too large for the write-ahead log, so later steps overwrite the log's earlier commits.
        7 => 140_000,
        _ if step.is_multiple_of(3) => 20_000,
        _ => 50,
    };
    let mut changes = vec![(key(step % 5), Some(parameters(step, bytes)))];
    if step % 4 == 3 {
        changes.push((key((step + 1) % 5), None));
    }
    changes
}

/// The expected rows after each step.
fn states() -> Vec<BTreeMap<Bytes, Bytes>> {
    let mut states = vec![BTreeMap::new()];
    for number in 0..STEPS {
        let mut next = states[number as usize].clone();
        for (key, value) in step(number) {
            match value {
                Some(value) => drop(next.insert(key, value)),
                None => drop(next.remove(&key)),
            }
        }
        states.push(next);
    }
    states
}

/// Performs the steps until one fails; `flushed` counts the successful ones.
async fn work(storage: &Storage, flushed: &mut u64) -> Result<(), StorageError> {
    for number in 0..STEPS {
        let mut batch = Batch::default();
        for (key, value) in step(number) {
            match value {
                Some(value) => batch.put(ROWS, key, value),
                None => batch.remove(ROWS, key),
            }
        }
        storage.write(batch);
        storage.flush().await?;
        *flushed += 1;
    }
    Ok(())
}

#[tokio::test]
async fn flushed_writes_survive_a_power_loss_at_any_point() {
    let states = states();
    let mut points = 0;
    for cut in 0.. {
        let disk = SimulatedDisk::default();
        disk.cut_power_at(cut);
        let mut flushed = 0;
        let storage = Storage::inline_on(disk.clone());
        let made = storage.is_ok();
        if let Ok(storage) = storage {
            // Ignore the result: whether and where the work fails depends on when the power is cut.
            let _ = work(&storage, &mut flushed).await;
            storage.close().await;
        }
        if disk.operations() <= cut {
            break;
        }
        points += 1;
        for seed in 0..SEEDS {
            match Storage::inline_on(disk.after_power_loss(seed)) {
                Ok(storage) => {
                    let found: BTreeMap<Bytes, Bytes> = storage.load(ROWS).unwrap().into_iter().collect();
                    // The current step is committed completely or not at all.
                    let under_way = states.get(flushed as usize + 1);
                    let expected = found == states[flushed as usize] || Some(&found) == under_way;
                    assert!(expected, "cut {cut}, seed {seed}: after {flushed} steps");
                }
                // Reopening may fail only if the power was cut before the storage was first created.
                Err(error) => assert!(!made, "cut {cut}, seed {seed}: {error}"),
            }
        }
    }
    assert!(points > 60, "{points} points");
}

/// Returns the disk operations at which to cut the power of a node.
///
/// They begin when the storage has been created, because a real file gets its final name only then. Eager commits show
/// every state that a power cut can leave, but hide a missing flush. A sample with ordinary commits finds that.
fn cuts(mode: CommitMode) -> impl Iterator<Item = u64> {
    let disk = SimulatedDisk::default();
    let _storage = disk.open().unwrap();
    (disk.operations()..).step_by(if mode == CommitMode::Eager { 1 } else { 3 })
}

/// Writes rounds until one fails; returns the last successful one.
async fn rounds(cluster: &TestCluster) -> u64 {
    let mut acknowledged = 0;
    for round in 1..=6 {
        match tokio::time::timeout(TIMEOUT, cluster.put_next(bytes(round))).await {
            Ok(Ok(_)) => acknowledged = round,
            _ => break,
        }
    }
    acknowledged
}

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_node_keeps_what_it_acknowledged_wherever_power_fails() {
    let modes = [CommitMode::Eager, CommitMode::Inline];
    for (payload, mode) in
        modes.into_iter().flat_map(|mode| [(Payload::Inline, mode), (Payload::Digest, mode)])
    {
        let mut points = 0;
        for cut in cuts(mode) {
            let mut crashed = raft_on_disks(1, payload);
            let disk = crashed.disks[&ALONE].clone();
            disk.set_commit_mode(mode);
            disk.cut_power_at(cut);
            let mut acknowledged = 0;
            if crashed.try_start_nodes([ALONE]).await.is_ok() {
                acknowledged = rounds(&crashed).await;
                crashed.stop(ALONE).await;
            }
            if disk.operations() <= cut {
                break;
            }
            points += 1;
            for seed in 0..SEEDS {
                let case = format!("{payload}, {mode:?}, cut {cut}, seed {seed}");
                let mut cluster = after_blackout(&mut crashed, seed).await;
                cluster.try_start_nodes([ALONE]).await.expect(&case);
                let epoch = cluster.agreed(None).await;
                let latest = cluster.latest().await;
                let round = latest.as_ref().map_or(0, |latest| latest.id().round);
                // The write that the power loss interrupted may have taken effect, so the newest round may be
                // one beyond the last acknowledged round.
                assert!(
                    (acknowledged..=acknowledged + 1).contains(&round),
                    "{case}: {round}, {acknowledged}"
                );
                if let Some(latest) = latest {
                    assert!(latest.id().epoch < epoch, "{case}");
                    assert_eq!(*latest.parameters(), bytes(round), "{case}");
                }
                assert_eq!(
                    cluster.put(epoch, round + 1, bytes(round + 1)).await.unwrap().id.round,
                    round + 1,
                    "{case}"
                );
                cluster.crash_all().await;
            }
        }
        assert!(points > if mode == CommitMode::Eager { 60 } else { 10 }, "{mode:?}: {points} points");
    }
}

/// Repeats one scenario for every operation of `victim`'s disk: cuts the victim's power at that operation
/// while rounds are written, lets the other nodes continue, then cuts the power of all nodes and restarts
/// them. Returns the number of operations.
pub(crate) async fn cut_everywhere_with(
    backend: StoreConfig,
    victim: NodeId,
    rounds: u64,
    value: Value,
) -> u64 {
    cut_in_mode(CommitMode::Inline, &backend, victim, rounds, value).await;
    cut_in_mode(CommitMode::Eager, &backend, victim, rounds, value).await
}

async fn cut_in_mode(
    mode: CommitMode,
    backend: &StoreConfig,
    victim: NodeId,
    rounds: u64,
    value: Value,
) -> u64 {
    for cut in cuts(mode) {
        let seed = cut % SEEDS;
        let case = format!("{mode:?}, power of node {victim} cut at {cut}, seed {seed}");
        // The others must form the cluster even if the victim fails before that.
        let mut cluster = on_disks(backend).adjusting(|_, config| config.bootstrap = Bootstrap::Majority);
        let victims = cluster.disks[&victim].clone();
        victims.set_commit_mode(mode);
        victims.cut_power_at(cut);
        let started = cluster.try_start_nodes(backend.nodes.clone()).await;
        assert!(started.is_ok() || victims.has_lost_power(), "{case}: {started:?}");

        let mut acknowledged = 0;
        for _ in 0..2 * rounds {
            if acknowledged == rounds || cluster.running().is_empty() {
                break;
            }
            match write_next(&cluster, value).await {
                Some(Ok(receipt)) => acknowledged = receipt.id.round,
                _ if victims.has_lost_power() => cluster.crash(victim).await,
                failed => panic!("{case}: {failed:?}"),
            }
        }
        if !victims.has_lost_power() {
            assert_eq!(acknowledged, rounds, "{case}");
            return cut;
        }

        let mut cluster = after_blackout(&mut cluster, seed).await;
        cluster.try_start_nodes(backend.nodes.clone()).await.expect(&case);
        assert_resumes(&cluster, value, acknowledged, &case).await;
        cluster.crash_all().await;
    }
    unreachable!("the number of disk operations is finite")
}

async fn cut_everywhere(backend: StoreConfig, victim: NodeId) -> u64 {
    cut_everywhere_with(backend, victim, 3, bytes).await
}

#[tokio::test(start_paused = true)]
async fn a_lone_aggregator_keeps_what_it_acknowledged_wherever_power_fails() {
    let points = cut_everywhere(local(), NodeId(1)).await;
    assert!(points > 30, "{points} points");
}

#[tokio::test(start_paused = true)]
async fn chitchat_keeps_what_was_acknowledged_wherever_power_fails() {
    for victim in [1, 2].map(NodeId) {
        let points = cut_everywhere(chitchat(), victim).await;
        assert!(points > 30, "{points} points");
    }
}

#[tokio::test(start_paused = true)]
async fn gossip_keeps_what_was_acknowledged_wherever_power_fails() {
    for victim in [1, 2].map(NodeId) {
        let points = cut_everywhere(gossip(), victim).await;
        assert!(points > 30, "{points} points");
    }
}

#[tokio::test(start_paused = true)]
async fn a_ledger_keeps_what_was_acknowledged_wherever_power_fails() {
    for victim in [1, 2].map(NodeId) {
        let points = cut_everywhere(ledger(), victim).await;
        assert!(points > 30, "{points} points");
    }
}
