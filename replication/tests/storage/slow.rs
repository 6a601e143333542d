//! Tests clusters in which one node's disk is slow or stops responding.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use replication::blobs::storage::SimulatedDisk;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::testkit::conformance::until;
use replication::{
    AnyStore, Checkpoint, CheckpointStoreExt as _, Epoch, Metadata, NodeId, Observer, Payload, Site, Storage,
    StoreConfig, StoreEvent, open,
};

use super::nodes::{chitchat, fresh_disks, gossip, ledger, raft};
use super::restart::{bytes, id};

const PUT_TIMEOUT_MS: u64 = 60_000;

/// How long the test keeps the aggregator's disk stalled after the other replicas have stored a write, so
/// that their acknowledgements arrive first. Too short a wait weakens the test, but cannot make it fail.
const ACKNOWLEDGED_AFTER: Duration = Duration::from_millis(500);

/// A wait of several times the longest election timeout, so that any timeout would have expired by its end.
const BEYOND_ANY_TIMEOUT: Duration = Duration::from_millis(1500);

/// The events of all stores, with their nodes.
#[derive(Debug, Clone, Default)]
struct Events(Arc<Mutex<Vec<(NodeId, StoreEvent)>>>);

struct NodeObserver(NodeId, Events);

impl Observer for NodeObserver {
    fn observe(&self, event: StoreEvent) {
        self.1.0.lock().unwrap().push((self.0, event));
    }
}

impl Events {
    fn by(&self, node: NodeId) -> Vec<StoreEvent> {
        let events = self.0.lock().unwrap();
        events.iter().filter(|(of, _)| *of == node).map(|(_, event)| event.clone()).collect()
    }
}

/// A test cluster whose disks can be stalled. It runs in real time, not virtual time.
struct SlowCluster {
    disks: BTreeMap<NodeId, SimulatedDisk>,
    stores: BTreeMap<NodeId, AnyStore>,
    events: Events,
}

impl SlowCluster {
    async fn start(backend: &StoreConfig) -> Self {
        let disks = fresh_disks(backend);
        let events = Events::default();
        let mut stores = BTreeMap::new();
        let network = ChannelNetwork::new(1, LinkSpec::default(), disks.keys().copied());
        for (node, disk) in &disks {
            let storage = Some(Storage::on(disk.clone()).unwrap());
            let observer = Arc::new(NodeObserver(*node, events.clone()));
            let site = Site { storage, ..Site::new(network.join(*node), observer) };
            stores.insert(*node, open(backend.clone(), site).await.unwrap());
        }
        Self { disks, stores, events }
    }

    /// Waits for an epoch after `before` whose node knows that it leads.
    async fn epoch_after(&self, before: Option<Epoch>) -> Epoch {
        let newest = || {
            let own = |(node, store): (&NodeId, &AnyStore)| {
                (*store.aggregator().borrow()).filter(|epoch| epoch.node == *node)
            };
            self.stores.iter().filter_map(own).max().filter(|epoch| Some(*epoch) > before)
        };
        until("an aggregator", || newest().is_some()).await;
        newest().unwrap()
    }

    /// Stalls the disk of `node` until the returned guard is dropped.
    fn stall(&self, node: NodeId) -> Stalled {
        let (stalls, stalled) = mpsc::channel();
        let (resume, wait) = mpsc::channel::<()>();
        let disk = self.disks[&node].clone();
        let staller = thread::spawn(move || {
            let _guard = disk.stall();
            stalls.send(()).unwrap();
            // An error means that the guard was dropped.
            let _ = wait.recv();
        });
        stalled.recv().unwrap();
        Stalled(Some((resume, staller)))
    }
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
    let slow = SlowCluster::start(&StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, ..gossip() }).await;
    let epoch = slow.epoch_after(None).await;
    let stalled = slow.stall(epoch.node);
    let writing = slow.stores[&epoch.node].put(checkpoint(epoch, 1));
    let others_are_done = async {
        let holds = |(node, store): (&NodeId, &AnyStore)| {
            *node == epoch.node || store.held().is_some_and(|held| held.id == id(epoch, 1))
        };
        until("the others to hold it", || slow.stores.iter().all(holds)).await;
        tokio::time::sleep(ACKNOWLEDGED_AFTER).await;
        drop(stalled);
    };
    let (receipt, ()) = tokio::join!(writing, others_are_done);
    let receipt = receipt.unwrap();
    assert!(receipt.replicas.contains(&epoch.node), "{receipt:?}");
}

#[tokio::test]
async fn a_follower_that_waits_for_its_disk_does_not_suspect_its_leader() {
    let slow = SlowCluster::start(&raft(Payload::Inline)).await;
    let epoch = slow.epoch_after(None).await;
    let follower = *slow.stores.keys().find(|node| **node != epoch.node).unwrap();
    let follows = || *slow.stores[&follower].aggregator().borrow() == Some(epoch);
    until("it to follow", follows).await;
    let stalled = slow.stall(follower);
    let before = slow.events.by(follower).len();
    slow.stores[&epoch.node].put(checkpoint(epoch, 1)).await.unwrap();
    tokio::time::sleep(BEYOND_ANY_TIMEOUT).await;
    let events = slow.events.by(follower).split_off(before);
    assert!(!events.iter().any(|event| matches!(event, StoreEvent::Suspected { .. })), "{events:?}");
    drop(stalled);
}

/// Checks that a failover follows when the aggregator's disk stalls, that the successor can write, and that
/// the disk's failure and recovery are reported.
async fn is_succeeded(backend: StoreConfig) {
    let slow = SlowCluster::start(&backend).await;
    let epoch = slow.epoch_after(None).await;
    slow.stores[&epoch.node].put(checkpoint(epoch, 1)).await.unwrap();
    let stalled = slow.stall(epoch.node);
    let store = slow.stores[&epoch.node].clone();
    let writing = tokio::spawn(async move { store.put(checkpoint(epoch, 2)).await });
    let later = slow.epoch_after(Some(epoch)).await;
    assert_ne!(later.node, epoch.node);
    let store = &slow.stores[&later.node];
    let latest = store.latest().await.unwrap().unwrap().id().round;
    assert!(latest >= 1);
    store.put(checkpoint(later, latest + 1)).await.unwrap();
    let disk = |healthy: bool| {
        let events = slow.events.by(epoch.node);
        events
            .iter()
            .any(|event| matches!(event, StoreEvent::Disk { trouble } if trouble.is_none() == healthy))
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
