//! Tests how many bytes the hosts write to their disks, which wears out SD cards.

use std::time::Duration;

use checkpoint_store::jobs::{Change, Fence, MAX_RETAINED, Mode, Retention};
use replication::testkit::conformance::{parameters, simulate};
use tokio::time::sleep;

use crate::cluster::{Cluster, STORES, job, read};
use crate::leases::Trainer;

const PAGE_BYTES: u64 = 4096;

/// Returns how many bytes each host writes during `work`, in the order of the nodes.
async fn written(cluster: &Cluster, work: impl Future<Output = ()>) -> Vec<u64> {
    let totals = || cluster.nodes.iter().map(|node| cluster.host(*node).disk.written_bytes());
    let before: Vec<u64> = totals().collect();
    work.await;
    totals().zip(before).map(|(after, before)| after - before).collect()
}

#[test]
fn a_small_put_writes_little_whatever_the_retention() {
    // Enough to fill the write-ahead log, and for two snapshots of the ledger.
    const PUTS: u64 = 128;
    const MOST: u64 = MAX_RETAINED as u64;
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let leader = cluster.leader().await;
            let jobs = cluster.ready(leader).await;
            let put = async |round: u64| {
                let mut upload = jobs.store().blobs().upload_file();
                upload.write(&parameters(round, 2000)).await.unwrap();
                // The best rounds are those after the pinned ones.
                let metric = (round as f64).sqrt() + if round <= MOST { 100.0 } else { 0.0 };
                let blob = upload.finish().await.unwrap();
                jobs.commit(&job(), Some(round), Fence::Unleased, &blob, Some(metric)).await.unwrap();
                // Let every host write this put in commits of its own.
                sleep(Duration::from_millis(50)).await;
            };
            let retention =
                Retention { last: MAX_RETAINED, best: MAX_RETAINED, mode: Mode::Min, every_round: false };
            jobs.change(&job(), Change::Retain(retention)).await.unwrap();
            for round in 2..=3 * MOST {
                put(round).await;
                if round <= MOST + 1 {
                    jobs.change(&job(), Change::Pin { round: round - 1, pinned: true }).await.unwrap();
                }
            }
            let puts = async {
                for round in 1..=PUTS {
                    put(3 * MOST + round).await;
                }
            };
            let bytes = written(&cluster, puts).await;
            println!("{bytes:?} bytes for {PUTS} puts");
            assert!(bytes.iter().all(|bytes| bytes / PUTS <= 100_000), "{bytes:?} for {PUTS} puts");

            let before = jobs.catalog(&job(), None).await.unwrap();
            assert_eq!(before.checkpoints.len(), 3 * MAX_RETAINED);
            drop(jobs);
            cluster.nodes.iter().for_each(|node| cluster.kill(*node));
            cluster.start_all();
            let jobs = cluster.ready(cluster.leader().await).await;
            let after = cluster.until("the catalog", async || jobs.catalog(&job(), None).await.ok()).await;
            assert_eq!(after.checkpoints, before.checkpoints);
            for round in [2, MOST + 1, 2 * MOST + PUTS + 1] {
                let (_, bytes) = read(&jobs, &job(), Some(round), None).await.unwrap().unwrap();
                assert!(bytes == parameters(round, 2000), "round {round}");
            }
        });
    }
}

#[test]
fn an_idle_host_writes_only_the_test_pages_that_its_role_needs() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let leader = cluster.leader().await;
            let holder = cluster.others(leader)[0];
            let mut trainer = Trainer::on(&cluster, holder).await;
            trainer.token().await;
            sleep(Duration::from_secs(20)).await;
            let bytes = written(&cluster, sleep(Duration::from_secs(60))).await;
            let pages = cluster.nodes.iter().map(|node| match *node {
                node if node == holder => 30,
                node if node == leader => 10,
                _ => 1,
            });
            assert_eq!(bytes, Vec::from_iter(pages.map(|pages| pages * PAGE_BYTES)));
        });
    }
}
