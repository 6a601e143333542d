//! Tests nodes that join and leave under gossip, chitchat and the ledger, on the simulated network in
//! virtual time. `tests/simulation` tests the same changes with injected faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local};
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::testkit::conformance::{parameters, until};
use replication::{
    AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt as _, ConfigError, DEFAULT_RETAINED,
    ElectionTimeout, Epoch, Guarantee, Metadata, NodeId, Outcome, Phase, Settings, Silent, Site, Slot,
    StoreConfig, StoreError, open,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

const CHECKPOINT_BYTES: usize = 248_024;

fn gossip(nodes: u64, replicas: u32) -> StoreConfig {
    let settings = Settings::new(Gossip { replicas, suspicion: Thousandths(6000) }).with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

fn chitchat(nodes: u64) -> StoreConfig {
    StoreConfig::new(Settings::new(Chitchat { replicas: 2 }), (1..=nodes).map(NodeId))
}

fn ledger(nodes: u64) -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

struct Cluster {
    network: ChannelNetwork,
    backend: StoreConfig,
    stores: BTreeMap<NodeId, AnyStore>,
    acknowledged: Vec<CheckpointId>,
}

impl Cluster {
    async fn start(nodes: u64, backend: StoreConfig) -> Self {
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(7, link, (1..=nodes).map(NodeId));
        let mut cluster = Self { network, backend, stores: BTreeMap::new(), acknowledged: Vec::new() };
        for node in 1..=nodes {
            let site = Site::new(cluster.network.join(NodeId(node)), Arc::new(Silent));
            cluster.stores.insert(NodeId(node), open(cluster.backend.clone(), site).await.unwrap());
        }
        cluster
    }

    async fn join(&mut self, node: u64, replaces: Option<u64>) {
        let node = NodeId(node);
        let mut backend = self.backend.clone();
        backend.nodes.insert(node);
        let site = Site::new(self.network.join(node), Arc::new(Silent));
        let site = Site { joins: true, replaces: replaces.map(NodeId), ..site };
        self.stores.insert(node, open(backend, site).await.unwrap());
    }

    fn epoch(&self) -> Option<Epoch> {
        let newest = self.stores.values().filter_map(|store| *store.aggregator().borrow()).max();
        newest.filter(|epoch| {
            self.stores.get(&epoch.node).is_some_and(|store| *store.aggregator().borrow() == newest)
        })
    }

    /// Waits until the aggregator sees exactly these members.
    async fn members(&self, members: impl IntoIterator<Item = u64>) {
        let members: Vec<u64> = members.into_iter().collect();
        let among = || {
            let Some(epoch) = self.epoch() else { return false };
            let mut known = self.stores[&epoch.node].candidates();
            known.push(epoch.node);
            known.sort();
            known.iter().map(|node| node.0).eq(members.iter().copied())
        };
        until(&format!("members {members:?}"), among).await;
    }

    /// Writes the next round on the aggregator.
    async fn put(&mut self) -> CheckpointId {
        let round = self.acknowledged.len() as u64 + 1;
        loop {
            until("an aggregator", || self.epoch().is_some()).await;
            let epoch = self.epoch().unwrap();
            let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
            let store = self.stores[&epoch.node].clone();
            let before = store.latest().await.unwrap().map(|latest| latest.id());
            assert_eq!(
                before,
                self.acknowledged.last().copied(),
                "the aggregator continues from the newest checkpoint"
            );
            let checkpoint = Checkpoint::new(id, parameters(round, CHECKPOINT_BYTES), Metadata::new());
            match store.put(checkpoint).await {
                Ok(receipt) => {
                    let replicas = match receipt.guarantee {
                        Guarantee::Replicas { replicas } => replicas,
                        Guarantee::Majority { of } => of / 2 + 1,
                        other => panic!("{other:?}"),
                    };
                    assert!(receipt.replicas.len() >= replicas as usize);
                    self.acknowledged.push(id);
                    return id;
                }
                Err(error) => assert_eq!(error.outcome(), Outcome::Unknown, "{error}"),
            }
        }
    }

    async fn crash(&mut self, node: u64) {
        self.network.crash(NodeId(node));
        self.stores.remove(&NodeId(node)).unwrap().close().await;
    }

    async fn leave(&mut self, node: u64) {
        self.stores[&NodeId(node)].leave().await.unwrap();
        self.crash(node).await;
    }

    fn replicas(&self) -> Guarantee {
        self.stores[&self.epoch().unwrap().node].guarantees().acknowledged
    }

    /// Checks that every node reads all retained checkpoints.
    async fn assert_retained_are_readable(&self) {
        let retained = self.acknowledged.iter().rev().take(DEFAULT_RETAINED);
        for id in retained {
            for (node, store) in &self.stores {
                let known = async {
                    // Poll, because a node may learn of a checkpoint shortly after the checkpoint was
                    // acknowledged.
                    while store.get(*id).await == Ok(None) {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    store.get(*id).await
                };
                let found = tokio::time::timeout(Duration::from_secs(10), known).await;
                assert!(
                    matches!(&found, Ok(Ok(Some(found))) if found.id() == *id),
                    "{id} on {node}: {found:?}"
                );
            }
        }
    }
}

async fn five_become_seven_and_then_four(backend: StoreConfig, replicas: [Guarantee; 3]) {
    let mut cluster = Cluster::start(5, backend).await;
    for _ in 0..4 {
        cluster.put().await;
    }
    assert_eq!(cluster.replicas(), replicas[0]);
    cluster.join(6, None).await;
    cluster.put().await;
    cluster.join(7, None).await;
    cluster.members([1, 2, 3, 4, 5, 6, 7]).await;
    cluster.put().await;
    assert_eq!(cluster.replicas(), replicas[1]);
    // The aggregator leaves first, which transfers its leadership. Then two other nodes leave.
    let first = cluster.epoch().unwrap().node.0;
    cluster.leave(first).await;
    cluster.put().await;
    let second = cluster.epoch().unwrap().node.0;
    let others: Vec<u64> = (1..=7).filter(|node| ![first, second].contains(node)).collect();
    for node in &others[..2] {
        cluster.leave(*node).await;
    }
    let mut left = [second, others[2], others[3], others[4]];
    left.sort_unstable();
    cluster.members(left).await;
    assert_eq!(cluster.replicas(), replicas[2]);
    cluster.assert_retained_are_readable().await;
    cluster.put().await;
    // The cluster has shrunk to four nodes, so it must still survive one crash.
    let aggregator = cluster.epoch().unwrap().node.0;
    cluster.crash(aggregator).await;
    until("a successor", || cluster.epoch().is_some_and(|epoch| epoch.node.0 != aggregator)).await;
    cluster.put().await;
    cluster.assert_retained_are_readable().await;
}

fn with_replicas(replicas: u32) -> Guarantee {
    Guarantee::Replicas { replicas }
}

#[tokio::test(start_paused = true)]
async fn five_become_seven_and_then_four_on_a_ledger() {
    five_become_seven_and_then_four(ledger(5), [5, 7, 4].map(|of| Guarantee::Majority { of })).await;
}

#[tokio::test(start_paused = true)]
async fn five_become_seven_and_then_four_on_gossip() {
    five_become_seven_and_then_four(gossip(5, 3), [3, 4, 3].map(with_replicas)).await;
}

#[tokio::test(start_paused = true)]
async fn five_become_seven_and_then_four_on_chitchat() {
    five_become_seven_and_then_four(chitchat(5), [2, 2, 2].map(with_replicas)).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_without_replication_refuses_new_nodes() {
    let mut cluster =
        Cluster::start(2, StoreConfig::new(Settings::new(Local::default()), [1, 2].map(NodeId))).await;
    cluster.backend.nodes.insert(NodeId(3));
    let site = Site::new(cluster.network.join(NodeId(3)), Arc::new(Silent));
    let refused = open(cluster.backend, Site { joins: true, ..site }).await;
    assert!(matches!(refused, Err(ConfigError::FixedMembers)));
}

#[tokio::test(start_paused = true)]
async fn a_new_node_replaces_a_crashed_one() {
    for (nodes, backend) in [(3, gossip(3, 2)), (4, ledger(4))] {
        let mut cluster = Cluster::start(nodes, backend).await;
        cluster.put().await;
        // First a worker is replaced, then the aggregator.
        let aggregator = cluster.epoch().unwrap().node.0;
        let worker = (1..=nodes).find(|node| *node != aggregator).unwrap();
        let mut members: BTreeSet<u64> = (1..=nodes).collect();
        for (dies, comes) in [(worker, nodes + 1), (aggregator, nodes + 2)] {
            cluster.crash(dies).await;
            cluster.join(comes, Some(dies)).await;
            members.remove(&dies);
            members.insert(comes);
            cluster.members(members.iter().copied()).await;
            cluster.put().await;
        }
        cluster.put().await;
        cluster.assert_retained_are_readable().await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_leave_together_do_not_transfer_leadership_to_each_other() {
    for backend in [gossip(7, 4), chitchat(7)] {
        let mut cluster = Cluster::start(7, backend).await;
        cluster.put().await;
        let before = cluster.epoch().unwrap();
        // The aggregator leaves together with its preferred successor, so it must transfer leadership to
        // another node.
        let leavers: BTreeSet<u64> = [before.node.0, 1, 2, 7].into();
        let leaving = leavers.iter().map(|node| cluster.stores[&NodeId(*node)].clone());
        let leaving: JoinSet<_> = leaving.map(|store| async move { store.leave().await }).collect();
        assert!(leaving.join_all().await.iter().all(Result::is_ok));
        for node in leavers {
            cluster.crash(node).await;
        }
        cluster.put().await;
        let epochs = cluster.epoch().unwrap().counter - before.counter;
        assert!(epochs <= 3, "{epochs} changes of aggregator");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_the_guarantees_need_cannot_leave() {
    for (nodes, backend) in [(3, gossip(3, 3)), (4, ledger(4))] {
        let mut cluster = Cluster::start(nodes, backend).await;
        cluster.put().await;
        for node in 1..=nodes {
            let refused = cluster.stores[&NodeId(node)].leave().await.unwrap_err();
            let left = nodes as u32 - 1;
            let needed = nodes as u32;
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed });
            assert_eq!(refused.outcome(), Outcome::DidNotHappen);
        }
        cluster.put().await;
        // Once another node has joined, the cluster is above its minimum size, so a member may leave.
        cluster.join(nodes + 1, None).await;
        cluster.members(1..=nodes + 1).await;
        cluster.leave(2).await;
        cluster.put().await;
        cluster.assert_retained_are_readable().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_needed_to_acknowledge_writes_cannot_leave() {
    for (nodes, backend, dead) in [(6, gossip(6, 5), 1), (5, gossip(5, 3), 2)] {
        let mut cluster = Cluster::start(nodes, backend).await;
        cluster.put().await;
        let aggregator = cluster.epoch().unwrap();
        let workers: Vec<u64> = (1..=nodes).filter(|node| *node != aggregator.node.0).collect();
        let (dies, lives) = workers.split_at(dead);
        for node in dies {
            cluster.crash(*node).await;
        }
        // The requests to leave must be refused even though the crashes have not been detected yet.
        for node in [lives[0], aggregator.node.0] {
            let asked = Instant::now();
            let refused = cluster.stores[&NodeId(node)].leave().await.unwrap_err();
            let left = lives.len() as u32;
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed: left + 1 });
            assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
        }
        assert_eq!(cluster.epoch(), Some(aggregator), "no needless leadership transfer");
        cluster.put().await;
        cluster.assert_retained_are_readable().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_during_a_change_of_members_leaves_a_working_cluster() {
    let mut outcomes = BTreeMap::new();
    // The first crashed node has to stay a member, so that the second crash can make the change fail.
    let mut backend = gossip(5, 3);
    backend.settings.common.autopilot = None;
    for after_ms in 4..=8 {
        let mut cluster = Cluster::start(5, backend.clone()).await;
        cluster.put().await;
        let aggregator = cluster.epoch().unwrap().node.0;
        let workers: Vec<u64> = (1..=5).filter(|node| *node != aggregator).collect();
        cluster.crash(workers[0]).await;
        // Wait until all nodes have detected the crash.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let leaver = cluster.stores[&NodeId(workers[1])].clone();
        let leaving = tokio::spawn(async move { leaver.leave().await });
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        cluster.crash(workers[2]).await;
        let left = leaving.await.unwrap();
        *outcomes.entry(left.is_ok()).or_insert(0) += 1;
        if left.is_err() {
            // The request to leave failed, so three of five members are still alive. That is enough to
            // acknowledge a write.
            cluster.put().await;
        }
    }
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_minority_cannot_add_members() {
    let mut cluster = Cluster::start(5, gossip(5, 3)).await;
    cluster.put().await;
    let aggregator = cluster.epoch().unwrap().node;
    let mate = (1..=5).map(NodeId).find(|node| *node != aggregator).unwrap();
    let others: Vec<NodeId> = (1..=5).map(NodeId).filter(|node| ![aggregator, mate].contains(node)).collect();
    cluster.join(6, None).await;
    cluster.network.partition(&[&[aggregator, mate, NodeId(6)], &others]);
    until("another aggregator", || cluster.epoch().is_some_and(|epoch| epoch.node != aggregator)).await;
    let id = cluster.put().await;
    assert!(others.contains(&id.epoch.node), "the majority continues");
    cluster.network.repair();
    cluster.members([1, 2, 3, 4, 5, 6]).await;
    let id = cluster.put().await;
    for store in cluster.stores.values() {
        assert_eq!(store.latest().await.unwrap().unwrap().id(), id);
    }
}
