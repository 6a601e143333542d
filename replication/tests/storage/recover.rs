//! Tests reading the storage of a single surviving node, for the backends other than Raft.

use replication::{Storage, StoreConfig, Survivor};

use super::nodes::{Group, fresh_disks, gossip, ledger, local};

/// Writes rounds, loses all nodes but the aggregator, and reads its storage.
async fn reads_survivor(backend: StoreConfig) {
    let group = Group::start(&backend, 1, fresh_disks(&backend)).await;
    let mut acknowledged = 0;
    for _ in 0..6 {
        acknowledged = group.write_next().await.unwrap().unwrap().id.round;
    }
    let epoch = group.epoch().await.unwrap();
    let mut disks = group.power_off(1).await;
    let storage = Storage::inline_on(disks.remove(&epoch.node).unwrap()).unwrap();
    let survivor = Survivor::read(&storage).await.unwrap().unwrap();
    assert_eq!(survivor.newest().unwrap().id.round, acknowledged);
    assert_eq!(survivor.position(), (epoch.counter, acknowledged));
    assert!(survivor.lacking().is_empty() && survivor.log().is_none());
}

#[tokio::test(start_paused = true)]
async fn one_replica_has_the_acknowledged_checkpoints() {
    for backend in [local(), gossip(), ledger()] {
        reads_survivor(backend).await;
    }
}

#[tokio::test]
async fn an_empty_storage_has_nothing_to_recover() {
    let storage = Storage::inline_on(replication::blobs::storage::SimulatedDisk::default()).unwrap();
    assert!(Survivor::read(&storage).await.unwrap().is_none());
}
