//! Tests retried writes, leadership transfers and panics in background tasks.

use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::Fence;
use replication::CheckpointStoreExt as _;
use replication::testkit::conformance::{parameters, simulate};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, STORES, job, latest, value};

#[test]
fn a_retry_is_not_acknowledged_without_replicas() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let node = cluster.others(cluster.leader().await)[0];
            let jobs = cluster.ready(node).await;
            let epoch = jobs.lead().await.unwrap();
            // Write once first, so that the leader has loaded the job's state in this epoch. Otherwise the
            // write below would fail while loading that state, before it reaches the store.
            jobs.put(&job(), 2, Fence::Epoch(epoch), value(2)).await.unwrap();
            cluster.others(node).into_iter().for_each(|other| cluster.kill(other));
            cluster.refuses(5).await;
            assert!(matches!(latest(&jobs, &job()).await, Err(Error::Unavailable { .. })));

            cluster.start_all();
            cluster.put(5).await;
            cluster.kill(node);
            cluster.has(cluster.leader().await, 5).await;
        });
    }
}

#[test]
fn a_retry_on_the_next_leader_is_replicated_again() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            cluster.kill(cluster.leader().await);
            let stored = cluster.put(1).await;
            assert_eq!(Some(stored.epoch), cluster.epoch());
            assert!(stored.replicas.len() >= 2, "{stored:?}");
        });
    }
}

#[test]
fn a_transfer_to_a_dead_host_does_not_disturb_the_job() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let epoch = cluster.epoch().unwrap();
            let dead = cluster.others(epoch.node)[0];
            cluster.kill(dead);
            cluster.ready(epoch.node).await.step_down(Some(dead)).await.unwrap_err();
            assert_eq!(cluster.try_put(2, value(2)).await.unwrap().epoch, epoch);
        });
    }
}

#[test]
fn an_abandoned_transfer_expires_whenever_its_target_dies() {
    for (store, after_ms) in STORES.into_iter().flat_map(|store| [10, 50, 70, 90].map(|ms| (store, ms))) {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            cluster.set_link(40, None);
            let leader = cluster.leader().await;
            let jobs = cluster.ready(leader).await;
            let target = cluster.others(leader)[0];
            let _ = timeout(Duration::from_millis(after_ms), jobs.step_down(Some(target))).await;
            cluster.kill(target);
            timeout(Duration::from_secs(15), cluster.put(2)).await.unwrap();
        });
    }
}

#[test]
fn an_inline_follower_catches_up_on_more_data_than_fits_in_a_frame() {
    simulate(1, async {
        let cluster = Cluster::running("raft-inline").await;
        let follower = cluster.others(cluster.leader().await)[0];
        cluster.kill(follower);
        sleep(Duration::from_secs(20)).await;
        for round in 2..=6 {
            cluster.put(round).await;
        }
        cluster.try_put(7, parameters(7, 130 << 20)).await.unwrap();
        let newest = cluster.try_put(8, parameters(8, 130 << 20)).await.unwrap();
        cluster.start(follower);
        let jobs = cluster.ready(follower).await;
        cluster.until("the bytes", async || jobs.store().holds(newest.content.digest).then_some(())).await;
    });
}

/// Checks that a node fails if a task of its consensus library panics. The test panics in the store's
/// observer callback, because that callback runs in such a task: openraft's state machine task with Raft, and
/// the task that drives Malachite with the ledger.
#[tokio::test(start_paused = true)]
async fn a_panic_in_a_library_task_fails_its_node() {
    for (store, library) in [("raft", "openraft"), ("ledger", "Malachite")] {
        let cluster = Cluster::running(store).await;
        let leader = cluster.leader().await;
        cluster.host(leader).panics = true;
        assert_ne!(cluster.put(2).await.epoch.node, leader);
        let failure = cluster.host(leader).failure.clone().unwrap();
        assert_eq!(failure, format!("a task of {library} panicked: a test of the supervisor"));
        assert_eq!(*cluster.ready(leader).await.store().aggregator().borrow(), None);
    }
}

#[test]
fn hosts_that_wait_for_a_refill_do_not_keep_a_write_from_timing_out() {
    for store in ["raft", "gossip", "ledger"] {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            cluster.others(cluster.leader().await).into_iter().for_each(|node| cluster.wipe(node));
            cluster.start_all();
            timeout(Duration::from_secs(20), cluster.try_put(2, value(2))).await.unwrap().unwrap_err();
        });
    }
}
