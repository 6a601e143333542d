//! Tests that acknowledged checkpoints keep their copies through long outages and on slow hosts, and that a
//! job stays usable when one of its rounds is lost. All limits and timers have their default values.

use std::time::Duration;

use bytes::Bytes;
use checkpoint_store::Error;
use checkpoint_store::jobs::{Catalog, Change, Jobs};
use replication::checkpoint::RETAIN_KEY;
use replication::node::Bootstrap;
use replication::store::Survivor;
use replication::testkit::conformance::{parameters, simulate};
use replication::{Checkpoint, CheckpointId, CheckpointStoreExt as _, Digest, Metadata, NodeId, StoreError};
use storage::DiskFault;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, STORES, job, latest, read, value};

/// The backends that send a checkpoint's bytes apart from its record, so that a host can have one without the
/// other.
const WITH_LOG: [&str; 3] = ["raft", "raft-subset", "ledger"];

fn large(round: u64) -> Bytes {
    parameters(round, 2_000_000)
}

fn holds(cluster: &Cluster, node: NodeId, digest: Digest) -> bool {
    cluster.jobs(node).is_some_and(|jobs| jobs.store().holds(digest))
}

fn knows(cluster: &Cluster, node: NodeId, digest: Digest) -> bool {
    cluster.jobs(node).is_some_and(|jobs| jobs.store().known().iter().any(|record| record.digest == digest))
}

async fn rounds(jobs: &Jobs) -> Vec<u64> {
    jobs.catalog(&job(), None).await.unwrap().checkpoints.iter().map(|stored| stored.round).collect()
}

#[test]
fn hosts_that_wait_hours_for_a_quorum_keep_the_newest_checkpoint() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let stored = cluster.put(2).await;
            cluster.restart_isolated();
            sleep(Duration::from_secs(700)).await;
            tokio::time::advance(Duration::from_secs(48 * 3600)).await;
            sleep(Duration::from_secs(60)).await;
            for node in &stored.replicas {
                assert!(holds(&cluster, *node, stored.content.digest), "node {node}");
            }
            cluster.network(|plane| plane.repair());
            cluster.all_have(2).await;
        });
    }
}

/// The survivor's store stays closed while it waits, so none of its records has been loaded.
#[test]
fn a_survivor_that_waits_hours_for_the_other_hosts_keeps_its_checkpoints() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let survivor = cluster.leader().await;
            cluster.put(2).await;
            cluster.others(survivor).into_iter().for_each(|node| cluster.wipe(node));
            cluster.kill(survivor);
            cluster.start_with(survivor, Bootstrap::Recover);
            sleep(Duration::from_secs(3600)).await;
            assert!(cluster.jobs(survivor).is_none(), "the trigger");
            cluster.start_all();
            cluster.all_have(2).await;
            assert_eq!(
                read(&*cluster.ready(survivor).await, &job(), Some(1), None).await.unwrap().unwrap().1,
                value(1)
            );
        });
    }
}

#[test]
fn a_follower_keeps_acknowledged_bytes_when_the_next_checkpoint_arrives_before_their_record() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let leader = cluster.leader().await;
        let second = parameters(2, 35_000_000);
        let [stalled, slow] = cluster.others(leader).try_into().unwrap();
        cluster.set_link(20, None);
        cluster.network(|plane| plane.set_bandwidth(slow, 125_000));
        let digest = Cluster::digest_of(&second).await;
        let stall = async {
            while !holds(&cluster, stalled, digest) {
                sleep(Duration::from_millis(1)).await;
            }
            cluster.withhold_log(stalled, true);
        };
        let (stored, ()) = tokio::join!(cluster.try_put(2, second.clone()), stall);
        assert!(stored.unwrap().replicas.contains(&stalled));

        let _ = timeout(Duration::from_secs(1), cluster.try_put(3, parameters(3, 35_000_000))).await;
        assert_eq!(
            (knows(&cluster, stalled, digest), holds(&cluster, slow, digest)),
            (false, false),
            "the trigger"
        );
        cluster.kill(leader);
        cluster.withhold_log(stalled, false);
        let resumed = async || cluster.latest(stalled, &job()).await.filter(|(stored, _)| stored.round == 2);
        assert!(cluster.until("round 2", resumed).await.1 == second);
    });
}

/// Returns a cluster and one of its hosts. The host has the data of round 2, and knows `newer` later rounds
/// whose data has not reached it. All other hosts are wiped, and the host is down.
async fn survivor_behind(store: &str, newer: u64) -> (Cluster, NodeId) {
    let cluster = Cluster::running(store).await;
    let slow = *cluster.others(cluster.leader().await).last().unwrap();
    let second = cluster.try_put(2, large(2)).await.unwrap().content.digest;
    cluster.until("round 2", async || holds(&cluster, slow, second).then_some(())).await;
    cluster.network(|plane| plane.set_bandwidth(slow, 25_000));
    let mut digests = Vec::new();
    for round in 3..3 + newer {
        digests.push(cluster.try_put(round, large(round)).await.unwrap().content.digest);
    }
    let newest = *digests.last().unwrap();
    cluster.until("the newest record", async || knows(&cluster, slow, newest).then_some(())).await;
    assert!(!digests.iter().any(|digest| holds(&cluster, slow, *digest)), "the trigger");

    // The host restarts and waits alone, so it must have written down what it keeps.
    cluster.others(slow).into_iter().for_each(|node| cluster.wipe(node));
    cluster.ready(slow).await.store().close().await;
    cluster.kill(slow);
    cluster.start(slow);
    sleep(Duration::from_secs(700)).await;
    cluster.kill(slow);
    cluster.network(|plane| plane.set_bandwidth(slow, 1 << 40));
    (cluster, slow)
}

#[test]
fn a_slow_host_keeps_its_newest_complete_checkpoint_for_a_recovery() {
    for (store, newer) in WITH_LOG.into_iter().flat_map(|store| [(store, 1), (store, 3)]) {
        simulate(1, async {
            let (cluster, slow) = survivor_behind(store, newer).await;
            let storage = cluster.host(slow).disk.image().open().unwrap();
            let offline = Survivor::read(&storage).await;
            let newest = offline.unwrap().unwrap().records().last().map(|record| record.digest);
            assert_eq!(newest, Some(Cluster::digest_of(&large(2)).await));

            cluster.start_with(slow, Bootstrap::Recover);
            cluster.start_all();
            for node in &cluster.nodes {
                let (stored, bytes) =
                    cluster.until("a read", async || cluster.latest(*node, &job()).await).await;
                assert!(stored.round == 2 && bytes == large(2), "{stored:?}");
            }
            cluster.put(3).await;
            cluster.all_have(3).await;
        });
    }
}

#[test]
fn a_host_that_has_caught_up_drops_its_fallback() {
    for store in WITH_LOG {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let slow = *cluster.others(cluster.leader().await).last().unwrap();
            cluster.network(|plane| plane.set_bandwidth(slow, 125_000));
            for round in 2..=6 {
                cluster.try_put(round, large(round)).await.unwrap();
            }
            let stored_bytes = async || Some(cluster.jobs(slow)?.store().blobs().total_bytes());
            sleep(Duration::from_secs(700)).await;
            assert_eq!(stored_bytes().await, Some(4_000_000), "rounds 5 and 6");
        });
    }
}

/// Returns a cluster whose job has an intact round 1, and a pinned round 2 that is damaged on every host.
async fn with_damaged_round(store: &str) -> Cluster {
    let cluster = Cluster::running(store).await;
    cluster.try_put(2, large(2)).await.unwrap();
    let jobs = cluster.ready(cluster.leader().await).await;
    jobs.change(&job(), Change::Pin { round: 2, pinned: true }).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    cluster.nodes.iter().for_each(|node| cluster.host(*node).disk.damage(&large(2)[1_000_000..][..32]));
    // The first read finds the damage. A new leader then has to load the job's catalog.
    latest(&jobs, &job()).await.unwrap_err();
    cluster.nodes.iter().for_each(|node| cluster.kill(*node));
    cluster.start_all();
    for node in &cluster.nodes {
        cluster.ready(*node).await;
    }
    cluster.leader().await;
    cluster
}

#[test]
fn a_job_with_a_lost_round_says_what_it_has_and_stays_usable() {
    type Remedy = (Change, &'static [u64]);
    let remedies: [Remedy; 2] = [(Change::Rollback { round: 1 }, &[1]), (Change::Delete, &[])];
    // With `raft-inline`, the log has another copy in memory.
    for store in STORES.into_iter().filter(|store| *store != "raft-inline") {
        for (remedy, left) in remedies {
            simulate(1, async {
                let cluster = with_damaged_round(store).await;
                let jobs = cluster.ready(cluster.others(cluster.leader().await)[0]).await;
                let lost = async || {
                    latest(&jobs, &job()).await.err().filter(|error| matches!(error, Error::Lost(_)))
                };
                let message = cluster.until("the loss to be reported", lost).await.to_string();
                assert!(message.contains("round 2 of job plates is lost"), "{message}");
                assert!(message.contains("`checkpoint-store rollback 1 --job plates`"), "{message}");
                let copies = jobs.copies().await.unwrap();
                let counts: Vec<_> =
                    copies.iter().map(|copies| (copies.round, copies.hosts.len().min(2))).collect();
                assert_eq!(counts, [(2, 0), (1, 2)]);

                assert_eq!(read(&jobs, &job(), Some(1), None).await.unwrap().unwrap().1, value(1));
                jobs.change(&job(), Change::Pin { round: 2, pinned: false }).await.unwrap();
                jobs.change(&job(), remedy).await.unwrap();
                assert_eq!(rounds(&jobs).await, left);
                cluster.put(2).await;
                cluster.all_have(2).await;
            });
        }
    }
}

#[test]
fn a_later_round_can_follow_a_lost_one() {
    for store in STORES.into_iter().filter(|store| *store != "raft-inline") {
        simulate(1, async {
            let cluster = with_damaged_round(store).await;
            cluster.put(3).await;
            cluster.all_have(3).await;
        });
    }
}

#[test]
fn a_read_error_on_every_host_deletes_nothing() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let digest = cluster.try_put(2, large(2)).await.unwrap().content.digest;
        let jobs = cluster.ready(cluster.leader().await).await;
        let copies = async || Some(jobs.copies().await?[0].hosts.len());
        cluster.until("three copies", async || copies().await.filter(|count| *count == 3)).await;

        cluster.nodes.iter().for_each(|node| cluster.host(*node).disk.fail_chunk_reads(true));
        latest(&jobs, &job()).await.unwrap_err();
        assert!(holds(&cluster, cluster.leader().await, digest) && copies().await == Some(0), "the trigger");
        sleep(Duration::from_secs(60)).await;

        cluster.nodes.iter().for_each(|node| cluster.host(*node).disk.fail_chunk_reads(false));
        cluster.until("three copies", async || copies().await.filter(|count| *count == 3)).await;
        assert!(latest(&jobs, &job()).await.unwrap().unwrap().1 == large(2));
    });
}

#[test]
fn a_recovery_does_not_bring_back_a_round_that_was_rolled_back() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let leader = cluster.leader().await;
        let jobs = cluster.ready(leader).await;
        let slow = cluster.others(leader)[1];
        jobs.change(&job(), Change::Pin { round: 1, pinned: true }).await.unwrap();
        cluster.network(|plane| plane.set_bandwidth(slow, 25_000));
        let second = cluster.try_put(2, large(2)).await.unwrap().content.digest;
        // Give the slow host the bytes of round 3 directly, as a trainer on that host would.
        let mut upload = cluster.ready(slow).await.store().blobs().upload_file();
        upload.write(&value(3)).await.unwrap();
        let third = upload.finish().await.unwrap();
        cluster.put(3).await;
        cluster.until("round 3", async || knows(&cluster, slow, third.digest()).then_some(())).await;
        jobs.change(&job(), Change::Rollback { round: 2 }).await.unwrap();
        cluster.until("the rollback", async || (!knows(&cluster, slow, third.digest())).then_some(())).await;
        drop(third);
        assert!(!holds(&cluster, slow, second), "the trigger");

        cluster.ready(slow).await.store().close().await;
        cluster.kill(slow);
        let storage = cluster.host(slow).disk.open().unwrap();
        let survivor = Survivor::read(&storage).await.unwrap().unwrap();
        let catalogs = Catalog::all(survivor.records());
        assert_eq!(catalogs[0].newest().map(|stored| stored.round), Some(1));
    });
}

#[test]
fn a_receipt_names_no_host_that_has_lost_the_same_bytes_since() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let wiped = cluster.others(cluster.leader().await)[0];
        cluster.wipe(wiped);
        let stored = cluster.try_put(2, value(1)).await.unwrap();
        assert!(!stored.replicas.contains(&wiped), "{stored:?}");
    });
}

#[test]
fn a_leader_whose_disk_hangs_acknowledges_nothing() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let leader = cluster.leader().await;
            cluster.host(leader).disk.set_fault(Some(DiskFault::Hung));
            let stored = timeout(Duration::from_secs(60), cluster.try_put(2, value(2))).await;
            assert!(!matches!(stored, Ok(Ok(_))), "{stored:?}");
        });
    }
}

#[test]
fn a_fetched_checkpoint_survives_a_power_cut() {
    for store in ["raft", "ledger"] {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let late = *cluster.others(cluster.leader().await).last().unwrap();
            cluster.kill(late);
            let digest = cluster.try_put(2, large(2)).await.unwrap().content.digest;
            // A new leader pushes no old checkpoint, so the late host has to fetch it.
            cluster.nodes.iter().for_each(|node| cluster.kill(*node));
            cluster.network(|plane| plane.set_bandwidth(late, 500_000));
            cluster.start_all();
            cluster.until("round 2", async || holds(&cluster, late, digest).then_some(())).await;
            cluster.kill(late);
            let storage = cluster.host(late).disk.open().unwrap();
            let survivor = Survivor::read(&storage).await.unwrap().unwrap();
            assert_eq!(survivor.records().last().map(|record| record.digest), Some(digest));
        });
    }
}

#[test]
fn a_verified_recovery_counts_a_damaged_round_as_lost() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let leader = cluster.leader().await;
        cluster.try_put(2, large(2)).await.unwrap();
        cluster.ready(leader).await.store().close().await;
        cluster.kill(leader);
        let disk = cluster.host(leader).disk.clone();
        disk.damage(&large(2)[1_000_000..][..32]);
        let newest = |survivor: Option<Survivor>| {
            Catalog::all(survivor.unwrap().records())[0].newest().map(|stored| stored.round)
        };
        assert_eq!(newest(Survivor::read(&disk.image().open().unwrap()).await.unwrap()), Some(2));
        assert_eq!(newest(Survivor::read_verified(&disk.image().open().unwrap()).await.unwrap()), Some(1));
    });
}

/// Other traffic keeps resetting the timeout of the overtaken write, so the write must not rely on it.
#[test]
fn a_gossip_write_ends_when_a_newer_one_evicts_it() {
    simulate(1, async {
        let cluster = Cluster::running("gossip").await;
        let epoch = cluster.epoch().unwrap();
        cluster.network(|plane| plane.set_bandwidth(epoch.node, 125_000));
        let store = cluster.ready(epoch.node).await.store().clone();
        let checkpoint = |round, bytes| {
            let retains_nothing = [(RETAIN_KEY.into(), String::new())].into();
            Checkpoint::new(CheckpointId::of_round(round, epoch), bytes, retains_nothing)
        };
        let first = checkpoint(1, large(1));
        let digest = first.record().digest;
        let overtake = async {
            cluster
                .until("the first write", async || holds(&cluster, epoch.node, digest).then_some(()))
                .await;
            for round in 2..60 {
                store.put(checkpoint(round, value(round))).await.unwrap();
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            written = store.put(first) => {
                assert!(matches!(written, Err(StoreError::Unavailable { .. })), "{written:?}");
            }
            () = overtake => panic!("the first write has not ended"),
        }
    });
}

#[test]
fn a_put_that_does_not_fit_leaves_no_disk_full() {
    for store in ["raft", "ledger"] {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let followers = cluster.others(cluster.leader().await);
            followers.iter().for_each(|node| cluster.host(*node).disk.limit_chunk_file(Some(1_000_000)));
            let stored_bytes = async |node| cluster.ready(node).await.store().blobs().total_bytes();
            let before = stored_bytes(followers[0]).await;
            cluster.try_put(2, large(2)).await.unwrap_err();
            for node in followers {
                cluster
                    .until("free space", async || (stored_bytes(node).await == before).then_some(()))
                    .await;
            }
        });
    }
}

/// A simulated disk is like a quota: its free space is unknown until a write fails.
#[test]
fn a_follower_frees_an_acknowledged_checkpoint_that_does_not_fit_and_fetches_it_later() {
    for store in WITH_LOG {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let small = cluster.others(cluster.leader().await)[0];
            let blobs = cluster.ready(small).await.store().blobs().clone();
            let before = blobs.total_bytes();
            cluster.host(small).disk.limit_chunk_file(Some(1_000_000));

            let digest = cluster.try_put(2, large(2)).await.unwrap().content.digest;
            let is_freed = || blobs.is_too_large(digest) && blobs.total_bytes() == before;
            cluster.until("free space", async || is_freed().then_some(())).await;
            assert!(blobs.must_fetch(digest));

            cluster.host(small).disk.limit_chunk_file(None);
            cluster.until("the copy", async || blobs.is_intact(digest).then_some(())).await;
        });
    }
}

#[test]
fn a_host_stops_waiting_for_a_round_only_while_a_majority_lacks_it() {
    for store in WITH_LOG {
        simulate(1, async {
            let cluster = with_damaged_round(store).await;
            let digest = Cluster::digest_of(&large(2)).await;
            let new = cluster.others(cluster.leader().await)[0];
            cluster.wipe(new);
            cluster.start(new);

            let blobs = cluster.ready(new).await.store().blobs().clone();
            cluster.until("the loss", async || (!blobs.must_fetch(digest)).then_some(())).await;
            cluster.network(|plane| plane.isolate(new));
            cluster.until("doubt", async || blobs.must_fetch(digest).then_some(())).await;
        });
    }
}

/// The writes reach one follower but no quorum. That follower must neither keep all of them, nor refuse the
/// next write once it is needed for the quorum.
#[test]
fn abandoned_writes_do_not_pile_up_on_a_follower() {
    simulate(1, async {
        let cluster = Cluster::new("raft", 5, 1);
        cluster.start_all();
        cluster.put(1).await;
        let epoch = cluster.epoch().unwrap();
        let [follower, full @ ..]: [NodeId; 4] = cluster.others(epoch.node).try_into().unwrap();
        full.iter().for_each(|node| cluster.host(*node).disk.limit_chunk_file(Some(0)));
        let store = cluster.ready(epoch.node).await.store().clone();
        let put = |round, bytes| {
            let id = CheckpointId::of_round(round, epoch);
            store.put(Checkpoint::new(id, parameters(round, bytes), Metadata::new()))
        };
        for round in 1..=4 {
            put(round, 25_000_000).await.unwrap_err();
        }
        let stored_bytes = cluster.ready(follower).await.store().blobs().total_bytes();
        assert!((25_000_000..67_000_000).contains(&stored_bytes), "{stored_bytes}");

        cluster.host(full[0]).disk.limit_chunk_file(None);
        assert!(put(5, 25_000_000).await.unwrap().replicas.contains(&follower));
    });
}
