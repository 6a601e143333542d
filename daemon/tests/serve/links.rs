//! Tests that the default options work on links with long round-trip times or low bandwidth.

use std::time::Duration;

use checkpoint_store::jobs::Fence;
use replication::CheckpointStoreExt as _;
use replication::testkit::conformance::{parameters, simulate};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, STORES, job, value};
use crate::leases::Trainer;

/// In bytes per second.
const QUARTER_MBIT_PER_S: u64 = 31_250;

/// Time between two checkpoints. It is longer than any lease, so a lease that is not renewed expires in
/// between.
const TRAINING: Duration = Duration::from_secs(40);

/// Checks that longer round-trip times cause neither a failed write nor an election, even if a reply takes
/// longer than the heartbeat interval.
#[test]
fn changing_round_trips_cost_neither_a_write_nor_the_leader() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let epoch = cluster.epoch().unwrap();
            for (round, round_trip_ms) in (2..).zip([120, 200, 600, 2, 800, 800]) {
                cluster.set_link(round_trip_ms, None);
                sleep(TRAINING).await;
                assert_eq!(cluster.try_put(round, value(round)).await.unwrap().epoch, epoch);
            }
        });
    }
}

/// The default election timeout covers the shorter round trip even without growing.
#[test]
fn distant_hosts_start_transfer_leadership_and_fail_over() {
    for (store, round_trip_ms) in STORES.into_iter().flat_map(|store| [(store, 800), (store, 2000)]) {
        simulate(1, async {
            println!("with {store} and {round_trip_ms} ms");
            let cluster = Cluster::new(store, 3, 1);
            cluster.set_link(round_trip_ms, None);
            cluster.start_all();
            let follower = cluster.others(cluster.put(1).await.epoch.node)[0];
            cluster.ready(follower).await.lead().await.unwrap();
            assert_eq!(cluster.put(2).await.epoch.node, follower);
            cluster.kill(follower);
            cluster.put(3).await;
        });
    }
}

#[test]
fn a_put_over_a_slow_link_succeeds_at_once_and_sends_nothing_twice() {
    for (store, size) in STORES.into_iter().flat_map(|store| [(store, 400_000), (store, 5_000_000)]) {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            cluster.set_link(40, Some(QUARTER_MBIT_PER_S));
            cluster.try_put(2, parameters(2, size)).await.unwrap();
            // Give the replicas that were not needed for the quorum time to finish receiving the checkpoint.
            sleep(Duration::from_secs(600)).await;
            let needed = size * cluster.ready(cluster.leader().await).await.store().status().receivers.len();
            let copies = cluster.bulk_bytes() as f64 / needed as f64;
            assert!((1.0..1.05).contains(&copies), "{store} sent {size} bytes {copies} times");
        });
    }
}

/// The trainer's host and the leader are a quorum, so only the leader's download is slow.
#[test]
fn a_slow_leader_gives_way_when_the_trainer_is_on_a_follower() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let epoch = cluster.epoch().unwrap();
        let mut trainer = Trainer::on(&cluster, cluster.others(epoch.node)[0]).await;
        let fence = Fence::Lease(trainer.token().await);
        cluster.network(|plane| plane.set_bandwidth(epoch.node, 4 * QUARTER_MBIT_PER_S));
        sleep(TRAINING).await;

        trainer.jobs.put(&job(), 2, fence, parameters(2, 1_200_000)).await.unwrap();
        sleep(3 * TRAINING).await;
        assert_ne!(cluster.leader().await, epoch.node);
    });
}

#[test]
fn one_slow_host_does_not_hold_up_a_fast_quorum() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let slow = cluster.others(cluster.leader().await)[0];
            cluster.network(|plane| plane.set_bandwidth(slow, QUARTER_MBIT_PER_S));
            for round in 2..=4 {
                // The slow host needs 64 s to receive each checkpoint, so an acknowledgement within 10 s
                // cannot have waited for that host.
                let put = cluster.try_put(round, parameters(round, 2_000_000));
                timeout(Duration::from_secs(10), put).await.unwrap().unwrap();
            }
        });
    }
}

#[test]
fn a_voter_is_not_removed_before_a_slow_one_has_the_bytes_of_every_put() {
    // Vary the timing, so that the write is sometimes acknowledged before the removal starts and sometimes
    // still in progress.
    for head_start_ms in [0, 20, 50, 100, 200, 2000] {
        simulate(1, async {
            let cluster = Cluster::running("raft").await;
            let leader = cluster.leader().await;
            let [fast, slow] = cluster.others(leader)[..] else { unreachable!() };
            cluster.set_link(2, Some(20_000_000));
            cluster.network(|plane| plane.set_bandwidth(slow, 200_000));
            let remove = async {
                sleep(Duration::from_millis(head_start_ms)).await;
                cluster.ready(leader).await.store().remove(fast).await.unwrap();
            };
            let (stored, ()) = tokio::join!(cluster.try_put(2, parameters(2, 2_000_000)), remove);
            assert!(
                cluster.ready(slow).await.store().holds(stored.unwrap().content.digest),
                "{head_start_ms} ms"
            );
        });
    }
}
