//! Tests reading the storage of a single surviving node, for the backends other than Raft.

use replication::StoreConfig;
use replication::store::Survivor;
use storage::Storage;

use super::nodes::{gossip, ledger, local, on_disks, write_next};
use super::restart::bytes;

/// Writes rounds, loses all nodes but the aggregator, and reads its storage.
async fn reads_survivor(backend: StoreConfig) {
    let mut cluster = on_disks(&backend).start().await;
    let mut acknowledged = 0;
    for _ in 0..6 {
        acknowledged = write_next(&cluster, bytes).await.unwrap().unwrap().id.round;
    }
    let epoch = cluster.await_epoch(None).await;
    cluster.crash_all().await;
    let storage = cluster.disks[&epoch.node].after_power_loss(1).open().unwrap();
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
    let storage = Storage::inline_on(storage::SimulatedDisk::default()).unwrap();
    assert!(Survivor::read(&storage).await.unwrap().is_none());
}
