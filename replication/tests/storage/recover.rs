//! Tests starting a new cluster from the storage of a single surviving node, for the backends other than
//! Raft.

use replication::{Storage, StoreConfig, Survivor};

use super::nodes::{Group, assert_resumes, fresh_disks, gossip, ledger, local};

/// Writes rounds, loses all nodes but the aggregator, and starts a new cluster from its storage.
async fn resumes_from_one(backend: StoreConfig) {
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
    let mut fresh = fresh_disks(&backend);
    for (node, disk) in &fresh {
        let storage = Storage::inline_on(disk.clone()).unwrap();
        survivor.seed(&storage, *node).await.unwrap();
        let again = survivor.seed(&storage, *node).await.unwrap_err();
        assert!(again.to_string().contains("should be empty"), "{again}");
        storage.close().await;
    }
    for life in 2..5 {
        let group = Group::start(&backend, life, fresh).await;
        let later = group.epoch().await.unwrap();
        assert!(later.counter > epoch.counter, "{later} after {epoch}");
        assert_resumes(&group, acknowledged, "from one survivor").await;
        acknowledged += 1;
        fresh = group.power_off(life).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_resumes_from_one_replica() {
    for backend in [local(), gossip(), ledger()] {
        resumes_from_one(backend).await;
    }
}

#[tokio::test]
async fn an_empty_storage_has_nothing_to_recover() {
    let storage = Storage::inline_on(super::disk::Disk::default()).unwrap();
    assert!(Survivor::read(&storage).await.unwrap().is_none());
}
