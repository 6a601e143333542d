//! Tests hosts that start with an empty disk, a wiped disk or a disk restored from an old backup.

use replication::event::AdmissionState::{Empty, NoQuorum, OtherCluster, Recovered, Refilling, RolledBack};
use replication::node::Bootstrap;
use replication::testkit::conformance::simulate;
use replication::{CheckpointStoreExt as _, NodeId};

use crate::cluster::{Cluster, STORES, job, latest};

#[test]
fn a_cluster_is_bootstrapped_by_all_hosts_or_on_request() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::new(store, 3, 1);
            let late = NodeId(1);
            cluster.others(late).into_iter().for_each(|node| cluster.start(node));
            cluster.refuses(1).await;
            assert_eq!(cluster.host(NodeId(2)).reported, [Empty { unreachable: vec![late] }]);

            // Skip the rest for backends that replace voters: `serve` does not let them bootstrap from only a
            // majority of the hosts.
            if cluster.settings.description().replaces_voters {
                return;
            }
            cluster.kill(NodeId(2));
            cluster.start_with(NodeId(2), Bootstrap::Majority);
            cluster.put(1).await;
            cluster.ready(NodeId(3)).await;
            cluster.start(late);
            cluster.put(2).await;
            cluster.all_have(2).await;
        });
    }
}

#[test]
fn a_wiped_follower_is_refilled_before_it_is_ready() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let stored = cluster.put(2).await;
            cluster.all_have(2).await;
            let follower = cluster.others(stored.epoch.node)[0];
            cluster.wipe(follower);
            cluster.start(follower);
            assert!(cluster.ready(follower).await.store().holds(stored.content.digest));
            assert_eq!(cluster.epoch(), Some(stored.epoch), "the leader stays");

            cluster.kill(stored.epoch.node);
            cluster.put(3).await;
        });
    }
}

#[test]
fn all_disks_can_be_replaced_in_turn() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            for node in cluster.nodes.repeat(2) {
                cluster.wipe(node);
                cluster.start(node);
                cluster.ready(node).await;
            }
            cluster.all_have(1).await;
            cluster.put(2).await;
        });
    }
}

#[test]
fn a_wiped_majority_refuses_writes_until_it_is_recovered() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let survivor = cluster.others(cluster.leader().await)[0];
            cluster.others(survivor).into_iter().for_each(|node| cluster.wipe(node));
            cluster.start_all();
            cluster.refuses(1).await;
            for node in &cluster.nodes {
                cluster
                    .reports(*node, |state| {
                        *state == NoQuorum { intact: vec![survivor], unreachable: vec![] }
                    })
                    .await;
            }

            cluster.kill(survivor);
            cluster.start_with(survivor, Bootstrap::Recover);
            cluster.all_have(1).await;
            cluster.put(2).await;

            cluster.kill(survivor);
            cluster.start_with(survivor, Bootstrap::Recover);
            cluster.has(survivor, 2).await;
            assert!(
                !cluster.host(survivor).reported.contains(&Recovered),
                "a healthy cluster is not recovered"
            );
        });
    }
}

/// Returns a cluster in which no running node has the newest checkpoint: node 1 has round 2 but is down, node
/// 2 is wiped, and node 3 has only round 1.
async fn without_the_newest_replica(store: &str) -> Cluster {
    let cluster = Cluster::running(store).await;
    cluster.kill(NodeId(3));
    cluster.put(2).await;
    cluster.kill(NodeId(1));
    cluster.wipe(NodeId(2));
    cluster.others(NodeId(1)).into_iter().for_each(|node| cluster.start(node));
    cluster
}

#[test]
fn a_wiped_host_and_a_stale_one_are_no_quorum() {
    for store in STORES {
        simulate(1, async {
            let cluster = without_the_newest_replica(store).await;
            cluster.refuses(2).await;
            assert_ne!(latest(&*cluster.ready(NodeId(3)).await, &job()).await, Ok(None));
            cluster.start(NodeId(1));
            cluster.all_have(2).await;
        });
    }
}

#[test]
fn a_recovery_fences_the_stores_that_missed_it() {
    for store in ["raft", "gossip"] {
        simulate(1, async {
            let cluster = without_the_newest_replica(store).await;
            cluster.kill(NodeId(3));
            cluster.start_with(NodeId(3), Bootstrap::Recover);
            cluster.has(NodeId(2), 1).await;
            cluster.start(NodeId(1));
            cluster.reports(NodeId(1), |state| matches!(state, OtherCluster { recovered: true, .. })).await;
            assert!(cluster.jobs(NodeId(1)).is_none());

            cluster.wipe(NodeId(1));
            cluster.start(NodeId(1));
            cluster.all_have(1).await;
        });
    }
}

#[test]
fn a_store_from_a_backup_is_detected_and_refilled() {
    for (store, peers_are_late) in STORES.into_iter().flat_map(|store| [(store, false), (store, true)]) {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let node = cluster.others(cluster.leader().await)[0];
            let backup = cluster.host(node).disk.image();
            for round in 2..=4 {
                cluster.put(round).await;
            }
            cluster.all_have(4).await;
            cluster.replace_disk(node, backup);
            if peers_are_late {
                cluster.network(|plane| plane.isolate(node));
                cluster.start(node);
                cluster.ready(node).await;
                cluster.network(|plane| plane.repair());
                let failure = cluster.until("its failure", async || cluster.host(node).failure.clone()).await;
                assert!(failure.starts_with(&RolledBack.to_string()), "{failure}");
            }
            cluster.start(node);
            cluster.reports(node, |state| matches!(state, Refilling { .. })).await;
            cluster.has(node, 4).await;
        });
    }
}

#[test]
fn a_running_host_that_a_recovery_left_behind_stops() {
    simulate(1, async {
        let cluster = Cluster::running("ledger").await;
        [1, 2].into_iter().for_each(|node| cluster.wipe(NodeId(node)));
        cluster.kill(NodeId(3));
        cluster.start_with(NodeId(3), Bootstrap::Recover);
        cluster.start_all();
        let failure = cluster.until("a failure", async || cluster.host(NodeId(4)).failure.clone()).await;
        assert!(failure.contains("fenced"), "{failure}");
        cluster.put(2).await;
    });
}

/// A host's disk is rolled back to an old copy while the only host that could notice is down, so the cluster
/// continues without the acknowledged rounds 2 and 3. When the host with the only copy of those rounds
/// returns, it must stop and report the divergence instead of discarding them.
#[test]
fn a_raft_store_that_diverged_through_an_unnoticed_rollback_stops() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let witness = cluster.leader().await;
        let [restored, stale] = cluster.others(witness).try_into().unwrap();
        let backup = cluster.host(restored).disk.image();
        cluster.kill(stale);
        cluster.put(2).await;
        cluster.put(3).await;
        cluster.kill(witness);
        cluster.replace_disk(restored, backup);
        [restored, stale].into_iter().for_each(|node| cluster.start(node));
        cluster.put(4).await;

        cluster.start(witness);
        let failure = cluster.until("a failure", async || cluster.host(witness).failure.clone()).await;
        assert!(failure.contains("diverged"), "{failure}");
    });
}

#[test]
fn a_recovery_keeps_what_the_survivor_served_before_it_lost_power() {
    for store in STORES {
        simulate(1, async {
            let cluster = Cluster::running(store).await;
            let survivor = cluster.others(cluster.leader().await)[0];
            cluster.kill(survivor);
            cluster.others(survivor).into_iter().for_each(|node| cluster.wipe(node));
            cluster.start_with(survivor, Bootstrap::Recover);
            cluster.start_all();
            cluster.all_have(1).await;
        });
    }
}
