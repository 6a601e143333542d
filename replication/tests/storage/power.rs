//! Tests recovery from a power loss at every disk operation in turn: each write, each change of file length
//! and each flush.

use std::collections::BTreeMap;

use bytes::Bytes;
use replication::blobs::storage::{Batch, SimulatedDisk};
use replication::testkit::conformance::parameters;
use replication::{CheckpointStore, CheckpointStoreExt, NodeId, Payload, Storage, StorageError, StoreConfig};

use super::nodes::{Group, assert_resumes, chitchat, fresh_disks, gossip, ledger, local};
use super::restart::{Member, put};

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

/// Writes rounds until one fails; returns the last successful one.
async fn rounds(member: &Member, from: u64) -> u64 {
    let Ok(Ok(epoch)) = tokio::time::timeout(TIMEOUT, member.store.await_aggregator()).await else {
        return 0;
    };
    let mut acknowledged = 0;
    for round in from..from + 6 {
        match tokio::time::timeout(TIMEOUT, put(member, epoch, round)).await {
            Ok(Ok(_)) => acknowledged = round,
            _ => break,
        }
    }
    acknowledged
}

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_node_keeps_what_it_acknowledged_wherever_power_fails() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut points = 0;
        for cut in 0.. {
            let disk = SimulatedDisk::default();
            disk.cut_power_at(cut);
            let acknowledged = match Member::start_alone(payload, disk.clone()).await {
                Ok(member) => {
                    let acknowledged = rounds(&member, 1).await;
                    member.store.close().await;
                    acknowledged
                }
                Err(_) => 0,
            };
            if disk.operations() <= cut {
                break;
            }
            points += 1;
            for seed in 0..SEEDS {
                let case = format!("{payload}, cut {cut}, seed {seed}");
                let member = match Member::start_alone(payload, disk.after_power_loss(seed)).await {
                    Ok(member) => member,
                    Err(error) => {
                        assert_eq!(acknowledged, 0, "{case}: {error}");
                        continue;
                    }
                };
                let epoch = member.store.await_aggregator().await.unwrap();
                let latest = member.store.latest().await.unwrap();
                let round = latest.as_ref().map_or(0, |latest| latest.id().round);
                // The write that the power loss interrupted may have taken effect, so the newest round may be
                // one beyond the last acknowledged round.
                assert!(
                    (acknowledged..=acknowledged + 1).contains(&round),
                    "{case}: {round}, {acknowledged}"
                );
                if let Some(latest) = latest {
                    assert!(latest.id().epoch < epoch, "{case}");
                    assert_eq!(*latest.parameters(), super::restart::bytes(round), "{case}");
                }
                assert_eq!(put(&member, epoch, round + 1).await.unwrap().id.round, round + 1, "{case}");
                member.store.close().await;
            }
        }
        assert!(points > 60, "{points} points");
    }
}

/// Repeats one scenario for every operation of `victim`'s disk: cuts the victim's power at that operation
/// while rounds are written, lets the other nodes continue, then cuts the power of all nodes and restarts
/// them. Returns the number of operations tested.
pub(crate) async fn cut_everywhere_with(
    backend: StoreConfig,
    victim: NodeId,
    rounds: u64,
    value: fn(u64) -> Bytes,
) -> u64 {
    for cut in 0.. {
        let seed = cut % SEEDS;
        let case = format!("power of node {victim} cut at {cut}, seed {seed}");
        let disks = fresh_disks(&backend);
        let victims = disks[&victim].clone();
        victims.cut_power_at(cut);
        let mut group = Group::start(&backend, cut, disks).await;
        group.value = value;
        let made = group.members.contains_key(&victim);
        let mut acknowledged = 0;
        for _ in 0..2 * rounds {
            if acknowledged == rounds || group.members.is_empty() {
                break;
            }
            match group.write_next().await {
                Some(Ok(receipt)) => acknowledged = receipt.id.round,
                _ if victims.has_lost_power() => group.crash(victim).await,
                failed => panic!("{case}: {failed:?}"),
            }
        }
        if !victims.has_lost_power() {
            assert_eq!(acknowledged, rounds, "{case}");
            return cut;
        }
        let mut disks = group.power_off(seed).await;
        if !made {
            // Give the victim an empty disk. On a real disk it would have no store file yet, because
            // `Storage::open` gives a new file its final name only when the file is complete.
            disks.insert(victim, SimulatedDisk::default());
        }
        let nodes = disks.len();
        let mut group = Group::start(&backend, cut + 1, disks).await;
        group.value = value;
        assert_eq!(group.members.len(), nodes, "{case}: some nodes did not restart");
        assert_resumes(&group, acknowledged, &case).await;
        group.power_off(seed).await;
    }
    unreachable!("the number of disk operations is finite")
}

async fn cut_everywhere(backend: StoreConfig, victim: NodeId) -> u64 {
    cut_everywhere_with(backend, victim, 3, super::restart::bytes).await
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
