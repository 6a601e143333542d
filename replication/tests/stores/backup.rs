//! Tests specific to the primary-backup backend: what a partition can lose without consensus, the order in
//! which nodes succeed the aggregator, and checkpoint bytes that the caller delivers instead of the store.
//! They run on the simulated network in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protocols::Backup;
use replication::Store;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::net::transport::{Class, Transport};
use replication::testkit::conformance::{parameters, until};
use replication::{
    Blob, Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt as _, Courier, DEFAULT_RETAINED,
    ElectionTimeout, Epoch, Exchange, Guarantee, HeldCheckpoint, Metadata, NodeId, Observer, Phase,
    PinnedBlob, Receipt, Settings, Site, Slot, StoreConfig, StoreEvent,
};
use tokio::sync::watch;

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;

#[derive(Clone)]
struct EventLog(watch::Sender<Vec<StoreEvent>>);

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.0.send_modify(|events| events.push(event));
    }
}

struct Member {
    store: Arc<Store>,
    transport: Arc<dyn Transport>,
    events: EventLog,
}

struct Cluster {
    network: ChannelNetwork,
    members: BTreeMap<NodeId, Member>,
}

impl Cluster {
    async fn start(nodes: u64, backups: u32) -> Self {
        Self::retaining(DEFAULT_RETAINED, nodes, backups).await
    }

    async fn retaining(retained: usize, nodes: u64, backups: u32) -> Self {
        let ids: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
        let network = ChannelNetwork::new(3, LinkSpec::default(), ids.iter().copied());
        let mut members = BTreeMap::new();
        for node in &ids {
            let settings = Settings::new(Backup { backups })
                .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
                .with_heartbeat_ms(60);
            let config = StoreConfig {
                min_put_timeout_ms: 3000,
                retained,
                seed: 3,
                ..StoreConfig::new(settings, ids.clone())
            };
            let transport = network.join(*node);
            let events = EventLog(watch::Sender::new(Vec::new()));
            let site = Site::new(transport.clone(), Arc::new(events.clone()));
            let store = Store::open(config, site).await.unwrap();
            members.insert(*node, Member { store, transport, events });
        }
        Self { network, members }
    }

    /// Puts the bytes of `checkpoint` into the chunk store of `node`, as a courier does.
    async fn receive(&self, node: u64, checkpoint: &Checkpoint) -> PinnedBlob {
        let copy = Blob::new(Bytes::copy_from_slice(checkpoint.parameters()));
        self.store(node).blobs().import(&copy).await.unwrap()
    }

    /// Writes `checkpoint` on node 1, while a courier announces its bytes.
    async fn put_announced(&self, checkpoint: Checkpoint) -> Result<Receipt, replication::StoreError> {
        let (transport, store) = (self.members[&NodeId(1)].transport.clone(), self.store(1));
        let _announcement =
            Courier::new(transport, store.blobs().clone(), Exchange::Star).announce(checkpoint.digest());
        store.put(checkpoint).await
    }

    fn store(&self, node: u64) -> &Store {
        &self.members[&NodeId(node)].store
    }

    /// Waits until each of these nodes follows `epoch`.
    async fn follows(&self, among: impl IntoIterator<Item = u64>, epoch: Epoch) {
        for node in among {
            let mut aggregator = self.store(node).aggregator();
            let reached = aggregator.wait_for(|now| *now == Some(epoch));
            tokio::time::timeout(Duration::from_secs(60), reached).await.unwrap().unwrap();
        }
    }

    fn observed_by(&self, wanted: &StoreEvent) -> Vec<u64> {
        let has_observed = |member: &&Member| member.events.0.borrow().contains(wanted);
        self.members.values().filter(has_observed).map(|member| member.transport.local().0).collect()
    }
}

fn epoch(counter: u64, node: u64) -> Epoch {
    Epoch { counter, node: NodeId(node) }
}

fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
    Checkpoint::new(id, parameters(round * 1000 + epoch.counter, CHECKPOINT_BYTES), Metadata::new())
}

#[tokio::test(start_paused = true)]
async fn a_partition_has_two_aggregators_and_the_slower_side_loses_its_writes() {
    let cluster = Cluster::start(6, 2).await;
    let (first, second) = (epoch(1, 1), epoch(2, 4));
    cluster.follows(1..=6, first).await;
    // Node 4 learns that round 1 exists but stores no replica of it, so node 4 must fetch round 1 before it
    // can continue the job.
    cluster.store(1).put(checkpoint(first, 1)).await.unwrap();
    let sides = [[1, 2, 3].map(NodeId), [4, 5, 6].map(NodeId)];
    cluster.network.partition(&[&sides[0], &sides[1]]);
    cluster.follows(4..=6, second).await;

    let ahead = cluster.store(1).put(checkpoint(first, 2)).await.unwrap();
    let behind = cluster.store(4).put(checkpoint(second, 1)).await.unwrap();
    for receipt in [&ahead, &behind] {
        assert_eq!(receipt.guarantee, Guarantee::Replicas { replicas: 3 });
    }
    assert_eq!(cluster.store(3).latest().await.unwrap(), Some(checkpoint(first, 2)));

    cluster.network.repair();
    cluster.follows(1..=6, second).await;
    assert_eq!(cluster.observed_by(&StoreEvent::RivalAggregators { stays: second, yields: first }), [1]);
    // The job continues from the newest checkpoint, and the write of the slower side is lost.
    let refused = cluster.store(1).put(checkpoint(first, 3)).await.unwrap_err();
    assert_eq!(refused, replication::StoreError::Fenced { epoch: first, current: Some(second) });
    let newest = Some(HeldCheckpoint { id: checkpoint(second, 2).id(), digest: ahead.digest });
    until("node 4 to take over round 2", || cluster.store(4).held() == newest).await;
    let refused = cluster.store(4).put(checkpoint(second, 2)).await.unwrap_err();
    assert!(matches!(refused, replication::StoreError::Superseded { .. }), "{refused}");
    for node in 1..=6 {
        assert_eq!(
            cluster.store(node).latest().await.unwrap().unwrap().digest(),
            ahead.digest,
            "node {node}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn one_large_checkpoint_is_in_memory_until_the_next_is_acknowledged() {
    const S: u64 = CHECKPOINT_BYTES as u64;
    let cluster = Cluster::retaining(1, 5, 2).await;
    let first = epoch(1, 1);
    cluster.follows(1..=5, first).await;
    for round in 1..=3 {
        cluster.store(1).put(checkpoint(first, round)).await.unwrap();
        let held = [1, 2, 3, 4, 5].map(|node| cluster.store(node).blobs().total_bytes());
        assert_eq!(held, [S, S, S, 0, 0], "after round {round}");
    }
    cluster.network.isolate(NodeId(1));
    let last = cluster.store(1).put(checkpoint(first, 4));
    let attempt = tokio::time::timeout(Duration::from_millis(200), last).await;
    assert!(attempt.is_err(), "{attempt:?}");
    assert_eq!(cluster.store(1).blobs().total_bytes(), 2 * S, "the last checkpoint is not replicated yet");
    assert_eq!(cluster.store(1).latest().await.unwrap(), Some(checkpoint(first, 3)));
}

#[tokio::test(start_paused = true)]
async fn successors_follow_each_other_in_ring_order() {
    let cluster = Cluster::start(5, 2).await;
    let mut at = epoch(1, 1);
    cluster.follows(1..=5, at).await;
    let named = cluster.store(1).step_down(Some(NodeId(4))).await.unwrap();
    assert_eq!(named, epoch(2, 4));
    cluster.follows(1..=5, named).await;
    cluster.store(4).put(checkpoint(named, 1)).await.unwrap();
    for (dead, successor) in [(4, 5), (5, 1)] {
        cluster.network.crash(NodeId(dead));
        at = epoch(named.counter + dead - 3, successor);
        cluster.follows(1..=3, at).await;
        assert_eq!(cluster.store(successor).latest().await.unwrap(), Some(checkpoint(named, 1)));
    }
    assert!(
        cluster.observed_by(&StoreEvent::RivalAggregators { stays: named, yields: epoch(1, 1) }).is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn a_single_node_that_loses_the_aggregator_does_not_depose_it() {
    let cluster = Cluster::start(5, 2).await;
    cluster.follows(1..=5, epoch(1, 1)).await;
    cluster.network.cut(NodeId(1), NodeId(2));
    let mut events = cluster.members[&NodeId(2)].events.0.subscribe();
    let suspicions = |events: &Vec<StoreEvent>| {
        events.iter().filter(|event| matches!(event, StoreEvent::Suspected { .. })).count()
    };
    events.wait_for(|events| suspicions(events) >= 5).await.unwrap();
    cluster.network.repair();
    cluster.store(1).put(checkpoint(epoch(1, 1), 1)).await.unwrap();
    cluster.follows(1..=5, epoch(1, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn bytes_from_the_caller_are_sent_again_only_to_nodes_that_lack_them() {
    let cluster = Cluster::start(5, 2).await;
    cluster.follows(1..=5, epoch(1, 1)).await;
    let bytes_sent = || {
        let traffic = cluster.members[&NodeId(1)].transport.traffic();
        traffic
            .frames
            .iter()
            .find(|(class, _)| *class == Class::Blob)
            .map_or(0, |(_, count)| count.sent_bytes)
    };
    let first = checkpoint(epoch(1, 1), 1);
    let _received = cluster.receive(2, &first).await;
    let putting = cluster.put_announced(first.clone());
    let arriving = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.receive(3, &first).await
    };
    let (receipt, _received) = tokio::join!(putting, arriving);
    assert_eq!(receipt.unwrap().replicas, [1, 2, 3].map(NodeId));
    assert_eq!(bytes_sent(), 0);

    let second = checkpoint(epoch(1, 1), 2);
    let _received = cluster.receive(2, &second).await;
    let receipt = cluster.put_announced(second.clone()).await.unwrap();
    assert_eq!(receipt.replicas, [1, 2, 3].map(NodeId));
    let sent = bytes_sent();
    assert!((CHECKPOINT_BYTES as u64..CHECKPOINT_BYTES as u64 * 11 / 10).contains(&sent), "{sent}");
    assert_eq!(cluster.store(3).latest().await.unwrap(), Some(second));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_replaces_a_backup_has_the_bytes_from_the_caller() {
    let cluster = Cluster::start(5, 2).await;
    cluster.follows(1..=5, epoch(1, 1)).await;
    // Cut only the link between the aggregator and its backup, node 3, so that the aggregator uses node 4
    // instead. Node 4 still sees node 3, so it does not know that it has become a backup.
    cluster.network.cut(NodeId(1), NodeId(3));
    let mut connected = cluster.members[&NodeId(1)].transport.connected();
    connected.wait_for(|peers| !peers.contains(&NodeId(3))).await.unwrap();
    let written = checkpoint(epoch(1, 1), 1);
    let mut received = Vec::new();
    for node in 2..=5 {
        received.push(cluster.receive(node, &written).await);
    }
    let begun = tokio::time::Instant::now();
    let receipt = cluster.put_announced(written).await.unwrap();
    assert_eq!(receipt.replicas, [1, 2, 4].map(NodeId));
    assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
}
