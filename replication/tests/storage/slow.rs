//! Tests clusters in which one node's disk is slow or stops responding.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use replication::config::Payload;
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::until;
use replication::{Checkpoint, CheckpointStoreExt as _, Epoch, Metadata, NodeId, StoreConfig};
use storage::CommitMode;

use super::nodes::{chitchat, gossip, ledger, on_disks, raft};
use super::restart::{bytes, id};

const PUT_TIMEOUT_MS: u64 = 60_000;

/// How long the test keeps the aggregator's disk stalled after the other replicas have stored a write, so
/// that their acknowledgements arrive first. Too short a wait weakens the test, but cannot make it fail.
const ACKNOWLEDGED_AFTER: Duration = Duration::from_millis(500);

/// A wait of several times the longest election timeout, so that any timeout would have expired by its end.
const BEYOND_ANY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Starts a cluster whose disks have writer threads, which can be stalled. It needs real time.
async fn start(backend: &StoreConfig) -> TestCluster {
    let cluster = on_disks(backend);
    cluster.disks.values().for_each(|disk| disk.set_commit_mode(CommitMode::Thread));
    cluster.start().await
}

/// Stalls the disk of `node` until the returned guard is dropped.
fn stall(cluster: &TestCluster, node: NodeId) -> Stalled {
    let (stalls, stalled) = mpsc::channel();
    let (resume, wait) = mpsc::channel::<()>();
    let disk = cluster.disks[&node].clone();
    let staller = thread::spawn(move || {
        let _guard = disk.stall();
        stalls.send(()).unwrap();
        // An error means that the guard was dropped.
        let _ = wait.recv();
    });
    stalled.recv().unwrap();
    Stalled(Some((resume, staller)))
}

struct Stalled(Option<(mpsc::Sender<()>, thread::JoinHandle<()>)>);

impl Drop for Stalled {
    fn drop(&mut self) {
        let (resume, staller) = self.0.take().unwrap();
        drop(resume);
        staller.join().unwrap();
    }
}

fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    Checkpoint::new(id(epoch, round), bytes(round), Metadata::new())
}

#[tokio::test]
async fn the_writer_is_a_replica_even_if_all_others_are_faster() {
    let cluster = start(&StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, ..gossip() }).await;
    let epoch = cluster.await_epoch(None).await;
    let stalled = stall(&cluster, epoch.node);
    let writing = cluster.store(epoch.node).put(checkpoint(epoch, 1));
    let others_are_done = async {
        let holds = |node| cluster.store(node).held().is_some_and(|held| held.id == id(epoch, 1));
        until("the others to hold it", || cluster.others(epoch.node).into_iter().all(holds)).await;
        tokio::time::sleep(ACKNOWLEDGED_AFTER).await;
        drop(stalled);
    };
    let (receipt, ()) = tokio::join!(writing, others_are_done);
    let receipt = receipt.unwrap();
    assert!(receipt.replicas.contains(&epoch.node), "{receipt:?}");
}

#[tokio::test]
async fn a_follower_that_waits_for_its_disk_does_not_suspect_its_leader() {
    let cluster = start(&raft(Payload::Inline)).await;
    let epoch = cluster.await_epoch(None).await;
    let follower = cluster.others(epoch.node)[0];
    let follows = || *cluster.store(follower).aggregator().borrow() == Some(epoch);
    until("it to follow", follows).await;
    let stalled = stall(&cluster, follower);
    let suspicions = || cluster.count_on(follower, |event| matches!(event, StoreEvent::Suspected { .. }));
    let before = suspicions();
    cluster.store(epoch.node).put(checkpoint(epoch, 1)).await.unwrap();
    tokio::time::sleep(BEYOND_ANY_TIMEOUT).await;
    assert_eq!(suspicions(), before);
    drop(stalled);
}

/// Checks that a failover follows when the aggregator's disk stalls, that the successor can write, and that
/// the disk's failure and recovery are reported.
async fn is_succeeded(backend: StoreConfig) {
    let cluster = start(&backend).await;
    let epoch = cluster.await_epoch(None).await;
    cluster.store(epoch.node).put(checkpoint(epoch, 1)).await.unwrap();
    let stalled = stall(&cluster, epoch.node);
    let store = cluster.store(epoch.node).clone();
    let writing = tokio::spawn(async move { store.put(checkpoint(epoch, 2)).await });
    let later = cluster.await_epoch(Some(epoch)).await;
    assert_ne!(later.node, epoch.node);
    let store = cluster.store(later.node);
    let latest = store.latest().await.unwrap().unwrap().id().round;
    assert!(latest >= 1);
    store.put(checkpoint(later, latest + 1)).await.unwrap();
    let disk = |healthy: bool| {
        let is_report = |event: &StoreEvent| matches!(event, StoreEvent::Disk { trouble } if trouble.is_none() == healthy);
        cluster.count_on(epoch.node, is_report) > 0
    };
    until("the report of the failure", || disk(false)).await;
    drop(stalled);
    until("the report of the recovery", || disk(true)).await;
    let _ = writing.await.unwrap();
}

#[tokio::test]
async fn a_stalled_aggregator_disk_causes_a_failover_under_chitchat() {
    is_succeeded(chitchat()).await;
}

#[tokio::test]
async fn a_stalled_aggregator_disk_causes_a_failover_under_gossip() {
    is_succeeded(gossip()).await;
}

#[tokio::test]
async fn a_stalled_aggregator_disk_causes_a_failover_under_raft() {
    is_succeeded(raft(Payload::Digest)).await;
}

#[tokio::test]
async fn a_stalled_aggregator_disk_causes_a_failover_under_ledger() {
    is_succeeded(ledger()).await;
}
