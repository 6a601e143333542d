//! Tests how much data each backend sends to replicate checkpoints that span many chunks.

use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::jobs::Fence;
use checkpoint_store::jobs::{JobName, Stored};
use replication::testkit::conformance::{parameters, simulate};
use replication::{CheckpointStoreExt as _, NodeId};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, STORES, job, latest, value};

const SIZE: usize = 8_000_000;

/// In bytes per second.
const EIGHT_MBIT_PER_S: u64 = 1_000_000;

/// Runs `test` on a running cluster of each backend. Skips `raft-inline`, which sends whole checkpoints in
/// log entries instead of chunks.
fn on_every_store(test: impl AsyncFn(Cluster)) {
    for store in STORES.into_iter().filter(|store| *store != "raft-inline") {
        simulate(1, async { test(Cluster::running(store).await).await });
    }
}

/// Waits until the checkpoint `stored` has been replicated to `node`, without triggering a fetch by reading
/// it.
async fn arrives(cluster: &Cluster, node: NodeId, stored: &Stored) {
    let holds = async || cluster.jobs(node)?.store().holds(stored.content.digest).then_some(());
    cluster.until(&format!("round {} on node {node}", stored.round), holds).await;
}

/// Stores `bytes` as the checkpoint of `round`. Returns the average number of bytes that were sent to each
/// replica.
async fn cost(cluster: &Cluster, round: u64, bytes: &Bytes) -> usize {
    cost_of(cluster, cluster.try_put(round, bytes.clone()), bytes).await
}

/// Like [`cost`], for any `put` of a checkpoint with the content `bytes`.
async fn cost_of(cluster: &Cluster, put: impl Future<Output = Result<Stored, Error>>, bytes: &[u8]) -> usize {
    let before = cluster.bulk_bytes();
    let stored = put.await.unwrap();
    sleep(Duration::from_secs(60)).await;
    let sent = cluster.bulk_bytes() - before;
    let holds = |node: &NodeId| cluster.jobs(*node).unwrap().store().holds(stored.content.digest);
    let replicas: Vec<NodeId> = cluster.others(stored.epoch.node).into_iter().filter(holds).collect();
    assert!(cluster.latest(replicas[0], &job()).await.unwrap().1 == bytes);
    sent as usize / replicas.len()
}

#[test]
fn only_changed_chunks_are_sent() {
    on_every_store(async |cluster| {
        let first = parameters(1, SIZE);
        let all = cost(&cluster, 2, &first).await;
        assert!((SIZE..SIZE + SIZE / 10).contains(&all), "{all}");
        // Insert bytes in the middle of the checkpoint, which shifts the offsets of all later bytes.
        let second = [&first[..SIZE / 2], &parameters(2, 1001), &first[SIZE / 2..]].concat().into();
        let changed = cost(&cluster, 3, &second).await;
        assert!(changed < SIZE / 20, "{changed}");
        let same = cost(&cluster, 4, &second).await;
        assert!(same < SIZE / 1000, "{same}");
    });
}

#[test]
fn a_put_takes_about_one_copy_on_any_host() {
    for (hosts, to_leader) in [(3, true), (3, false), (7, true), (7, false)] {
        simulate(1, async {
            let mut cluster = Cluster::new("raft", hosts, 1);
            cluster.settings.common.ignore_links = true;
            cluster.start_all();
            cluster.put(1).await;
            cluster.all_have(1).await;
            cluster.set_link(2, Some(EIGHT_MBIT_PER_S));

            let bytes = parameters(1, 2 * SIZE);
            let leader = cluster.leader().await;
            let jobs = cluster.ready(if to_leader { leader } else { cluster.others(leader)[1] }).await;
            let mut upload = jobs.store().blobs().upload_file();
            upload.write(&bytes).await.unwrap();
            let blob = upload.finish().await.unwrap();

            let begun = Instant::now();
            jobs.commit(&job(), None, Fence::Unleased, &blob, None).await.unwrap();
            let copies = begun.elapsed().as_secs_f64() * EIGHT_MBIT_PER_S as f64 / bytes.len() as f64;
            assert!(copies < 1.3, "{hosts} hosts, to the leader: {to_leader}: {copies}");
        });
    }
}

/// Returns model weights in which every weight differs from the previous round only in its lowest byte.
fn weights(round: u64) -> Bytes {
    let header = format!(r#"{{"w":{{"dtype":"F32","shape":[{}],"data_offsets":[0,{SIZE}]}}}}"#, SIZE / 4);
    let mut values = parameters(0, SIZE).to_vec();
    values.iter_mut().step_by(4).zip(parameters(round, SIZE / 4)).for_each(|(byte, new)| *byte = new);
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &values].concat().into()
}

#[test]
fn differences_are_compressed_on_slow_links_only() {
    on_every_store(async |cluster| {
        cluster.set_link(2, Some(1000 * EIGHT_MBIT_PER_S));
        cost(&cluster, 2, &weights(2)).await;
        let fast = cost(&cluster, 3, &weights(3)).await;
        assert!(fast > SIZE * 3 / 4, "{fast}");
        cluster.set_link(2, Some(EIGHT_MBIT_PER_S));
        cost(&cluster, 4, &weights(4)).await;
        let slow = cost(&cluster, 5, &weights(5)).await;
        assert!(slow < SIZE * 3 / 10, "{slow}");
    });
}

/// Returns a shard as torch.distributed.checkpoint writes it: one zip archive per tensor, with the same names.
/// Its weights differ from those of another step only in their lowest byte.
fn shard(number: u64, step: u64) -> Vec<u8> {
    const TENSOR_BYTES: usize = 200_000;
    let archive = |tensor| {
        let mut values = parameters(10 * number + tensor, TENSOR_BYTES).to_vec();
        let changes = parameters(step + 10 * number + tensor, TENSOR_BYTES / 4);
        values.iter_mut().step_by(4).zip(changes).for_each(|(byte, new)| *byte = new);
        let header = [&b"PK\x03\x04\0\0\x08"[..], &[0; 19], &[6, 0, 0, 0], b"data/0"].concat();
        let size = (TENSOR_BYTES as u32).to_le_bytes();
        let descriptor = [*b"PK\x07\x08", [0; 4], size, size].concat();
        [&header[..], &values, &descriptor, b"PK\x01\x02", &[0; 42], b"PK\x05\x06", &[0; 18]].concat()
    };
    (0..3).flat_map(archive).collect()
}

#[test]
fn differences_are_found_across_step_numbers_in_paths() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        cluster.set_link(2, Some(EIGHT_MBIT_PER_S));
        // The put goes to a follower, so that the leader's pull is covered too.
        let jobs = cluster.ready(cluster.others(cluster.leader().await)[0]).await;
        let save = async |steps: &[u64]| {
            let mut upload = jobs.store().blobs().upload_folder();
            let mut bytes = Vec::new();
            for (step, number) in steps.iter().flat_map(|step| [(*step, 0), (*step, 1)]) {
                let content = shard(number, step);
                upload.next_file(&format!("checkpoint-{step}/__{number}_0.distcp")).await.unwrap();
                upload.write(&content).await.unwrap();
                bytes.extend(content);
            }
            let blob = upload.finish().await.unwrap();
            cost_of(&cluster, jobs.commit(&job(), None, Fence::Unleased, &blob, None), &bytes).await
        };
        let all = save(&[800]).await;
        for steps in [&[900][..], &[900, 1000], &[900, 1000, 1100]] {
            let sent = save(steps).await;
            // A quarter of the bytes have changed. A single tensor without its base would add an eighth.
            assert!(sent < all / 3, "{steps:?}: {sent} of {all}");
        }
    });
}

#[test]
fn a_replica_that_returns_gets_the_newest_checkpoint_first_and_resumes_after_a_crash() {
    on_every_store(async |cluster| {
        let away = cluster.others(cluster.leader().await)[0];
        cluster.kill(away);
        let older = cluster.try_put(2, parameters(2, 4 * SIZE)).await.unwrap();
        let newest = cluster.try_put(3, parameters(3, 4 * SIZE)).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        cluster.set_link(2, Some(EIGHT_MBIT_PER_S));
        let before = cluster.bulk_bytes();
        let sent = || cluster.bulk_bytes().saturating_sub(before) as usize;
        cluster.start(away);
        cluster.until("three quarters", async || (sent() > 3 * SIZE).then_some(())).await;
        cluster.kill(away);
        cluster.start(away);
        arrives(&cluster, away, &newest).await;
        assert!(!cluster.ready(away).await.store().holds(older.content.digest));
        assert!(sent() < 6 * SIZE, "{} bytes for {}", sent(), 4 * SIZE);
    });
}

#[test]
fn a_hundred_jobs_survive_a_failover_and_a_wiped_disk() {
    on_every_store(async |cluster| {
        let names: Vec<JobName> =
            (0..100).map(|number| format!("job-{number:03}").parse().unwrap()).collect();
        let epoch = cluster.epoch().unwrap();
        for (name, round) in names.iter().zip(1..) {
            cluster
                .ready(epoch.node)
                .await
                .put(name, round, Fence::Epoch(epoch), value(round))
                .await
                .unwrap();
        }
        cluster.wipe(epoch.node);
        cluster.start(epoch.node);
        cluster.put(2).await;
        for node in [cluster.leader().await, epoch.node] {
            let jobs = cluster.ready(node).await;
            cluster.until("all jobs", async || jobs.list().await.ok().filter(|all| all.len() == 101)).await;
            for (name, round) in names.iter().zip(1..) {
                assert_eq!(
                    latest(&jobs, name).await.unwrap().unwrap().1,
                    value(round),
                    "{name} on node {node}"
                );
            }
        }
    });
}

#[test]
fn a_write_that_is_still_running_is_not_served() {
    on_every_store(async |cluster| {
        let leader = cluster.leader().await;
        let jobs = cluster.ready(leader).await;
        cluster.others(leader).into_iter().for_each(|node| cluster.kill(node));
        let read = async {
            sleep(Duration::from_millis(100)).await;
            timeout(Duration::from_secs(1), latest(&jobs, &job())).await
        };
        let (written, read) = tokio::join!(cluster.try_put(2, value(2)), read);
        assert!(written.is_err());
        if let Ok(Ok(read)) = read {
            assert_eq!(read.unwrap().0.round, 1);
        }
    });
}
