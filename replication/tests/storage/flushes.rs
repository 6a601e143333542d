//! Tests what candidates and leaders must have on disk. This needs real peers.

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Raft};
use replication::backend::AnyOptions;
use replication::config::Payload;
use replication::store::Survivor;
use replication::testkit::cluster::{TestCluster, five_nodes};
use replication::testkit::conformance::{parameters, simulate, simulate_with_libraries};
use replication::testkit::solo::{MOMENT, assert_waits_for_disk};
use replication::{CheckpointStoreExt as _, Epoch, StoreError};
use storage::{DiskFault, SimulatedDisk};
use tokio::time::{sleep, timeout};

const GOSSIP: Gossip = Gossip { write_quorum: 3, suspicion: Thousandths(6000) };

/// Starts a cluster in which all nodes hold round 1.
async fn running(options: impl Into<AnyOptions>) -> (TestCluster, Epoch) {
    let mut config = five_nodes(options, 1);
    config.settings = config.settings.with_payload(Payload::Digest);
    let cluster = TestCluster::new(config).with_disks().start().await;

    let epoch = cluster.agreed(None).await;
    let receipt = cluster.put(epoch, 1, parameters(1, 100)).await.unwrap();
    cluster.all_hold(receipt.digest).await;
    (cluster, epoch)
}

/// Writes round 2 with the bytes of round 1, so that only its record needs the disk.
async fn put_again(cluster: &TestCluster, epoch: Epoch) -> Result<(), StoreError> {
    cluster.put(epoch, 2, parameters(1, 100)).await.map(drop)
}

async fn durable_round(disk: &SimulatedDisk) -> Option<u64> {
    let survivor = Survivor::read(&disk.image().open().unwrap()).await.unwrap()?;
    Some(survivor.newest()?.id.round)
}

#[test]
fn a_node_that_cannot_save_its_epoch_is_not_elected() {
    for options in [AnyOptions::from(Raft), GOSSIP.into(), Chitchat { write_quorum: 3 }.into()] {
        for follower in 0..4 {
            simulate_with_libraries(1, async || {
                let (mut cluster, epoch) = running(options.clone()).await;
                let hung = cluster.others(epoch.node)[follower];
                cluster.disks[&hung].set_fault(Some(DiskFault::Hung));
                cluster.crash(epoch.node).await;

                assert_ne!(cluster.await_epoch(Some(epoch)).await.node, hung, "{options:?}");
            });
        }
    }
}

#[test]
fn a_leader_that_cannot_save_the_bytes_refuses_the_write_at_once() {
    for options in [AnyOptions::from(Raft), Ledger.into()] {
        simulate(1, async {
            let (cluster, epoch) = running(options.clone()).await;
            cluster.disks[&epoch.node].full_from(0);

            let outcome = timeout(MOMENT, put_again(&cluster, epoch)).await;
            assert!(matches!(outcome, Ok(Err(StoreError::DiskFull { .. }))), "{options:?}: {outcome:?}");
        });
    }
}

#[test]
fn a_gossip_leader_flushes_before_it_changes_the_members() {
    simulate(1, async {
        let (cluster, epoch) = running(GOSSIP).await;
        let removal = cluster.store(epoch.node).remove(cluster.others(epoch.node)[0]);
        assert_waits_for_disk(&cluster.disks[&epoch.node], removal).await.unwrap();
    });
}

#[test]
fn a_ledger_member_flushes_its_log_before_it_votes() {
    simulate(1, async {
        let (cluster, epoch) = running(Ledger).await;
        // The block that transfers leadership has no bytes, whose flush would hide that of the log.
        let transfer = cluster.store(epoch.node).step_down(None);
        assert_waits_for_disk(&cluster.disks[&epoch.node], transfer).await.unwrap();
    });
}

#[test]
fn a_ledger_leader_has_the_block_on_disk_when_it_acknowledges() {
    simulate(1, async {
        for cut in 0.. {
            let (mut cluster, epoch) = running(Ledger).await;
            let disk = cluster.disks[&epoch.node].clone();
            disk.cut_power_at(disk.operations() + cut);

            if put_again(&cluster, epoch).await.is_ok() {
                assert_eq!(durable_round(&disk).await, Some(2), "cut {cut}");
                break;
            }
            assert!(disk.has_lost_power());
            cluster.crash_all().await;
        }
    });
}

#[test]
fn a_ledger_member_saves_a_decided_block_at_once() {
    simulate(1, async {
        let (cluster, epoch) = running(Ledger).await;
        put_again(&cluster, epoch).await.unwrap();
        sleep(MOMENT).await;
        for disk in cluster.disks.values() {
            assert_eq!(durable_round(disk).await, Some(2));
        }
    });
}

#[test]
fn a_chitchat_successor_fetches_the_write_that_it_missed_before_it_leads() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = running(Chitchat { write_quorum: 3 }).await;
        let successor = cluster.others(epoch.node)[0];
        cluster.network.set_bandwidth(successor, 40_000);
        let receipt = cluster.put(epoch, 2, parameters(2, 400_000)).await.unwrap();
        cluster.crash(epoch.node).await;

        assert_eq!(cluster.await_epoch(Some(epoch)).await.node, successor);
        assert!(cluster.replicas(receipt.digest).contains(&successor));
    });
}

#[test]
fn a_check_of_the_disk_flushes() {
    simulate(1, async {
        let (cluster, epoch) = running(Raft).await;
        assert_waits_for_disk(&cluster.disks[&epoch.node], cluster.node(epoch.node).check_disk())
            .await
            .unwrap();
    });
}
