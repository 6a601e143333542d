//! Tests nodes that join and leave under gossip, chitchat and the ledger, on the simulated network in
//! virtual time. `tests/simulation` tests the same changes with injected faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Chitchat, Gossip, Ledger, Local};
use replication::checkpoint::DEFAULT_RETAINED;
use replication::config::{ConfigError, ElectionTimeout};
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    CheckpointId, CheckpointStoreExt as _, Guarantee, NodeError, NodeId, Outcome, Settings, StoreConfig,
    StoreError,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

const CHECKPOINT_BYTES: usize = 248_024;

fn gossip(nodes: u64, replicas: u32) -> StoreConfig {
    let settings =
        Settings::new(Gossip { write_quorum: replicas, suspicion: Thousandths(6000) }).with_heartbeat_ms(100);
    StoreConfig { min_put_timeout_ms: 3000, seed: 1, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

fn chitchat(nodes: u64) -> StoreConfig {
    StoreConfig::new(Settings::new(Chitchat { write_quorum: 2 }), (1..=nodes).map(NodeId))
}

fn ledger(nodes: u64) -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

/// Waits until the aggregator sees exactly these members.
async fn await_members(cluster: &TestCluster, members: impl IntoIterator<Item = u64>) {
    let members: Vec<u64> = members.into_iter().collect();
    let among = || {
        let Some(epoch) = cluster.epoch() else { return false };
        let mut known = cluster.store(epoch.node).candidates();
        known.push(epoch.node);
        known.sort();
        known.iter().map(|node| node.0).eq(members.iter().copied())
    };
    until(&format!("members {members:?}"), among).await;
}

/// Writes the next round on the aggregator.
async fn put(cluster: &TestCluster) -> CheckpointId {
    let round = cluster.next_round();
    loop {
        let epoch = cluster.await_epoch(None).await;
        let before = cluster.store(epoch.node).latest().await.unwrap().map(|latest| latest.id());
        assert_eq!(
            before,
            cluster.acknowledged().pop(),
            "the aggregator continues from the newest checkpoint"
        );
        match cluster.put(epoch, round, parameters(round, CHECKPOINT_BYTES)).await {
            Ok(receipt) => {
                let replicas = match receipt.guarantee {
                    Guarantee::Replicas { replicas } => replicas,
                    Guarantee::Majority { of } => of / 2 + 1,
                    other => panic!("{other:?}"),
                };
                assert!(receipt.replicas.len() >= replicas as usize);
                return receipt.id;
            }
            Err(error) => assert_eq!(error.outcome(), Outcome::Unknown, "{error}"),
        }
    }
}

fn guarantee(cluster: &TestCluster) -> Guarantee {
    cluster.store(cluster.epoch().unwrap().node).guarantees().acknowledged
}

/// Checks that every node reads all retained checkpoints.
async fn assert_retained_are_readable(cluster: &TestCluster) {
    for id in cluster.acknowledged().iter().rev().take(DEFAULT_RETAINED) {
        for node in cluster.running() {
            let store = cluster.store(node);
            let known = async {
                // Poll, because a node may learn of a checkpoint shortly after the checkpoint was
                // acknowledged.
                while store.get(*id).await == Ok(None) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                store.get(*id).await
            };
            let found = tokio::time::timeout(Duration::from_secs(10), known).await;
            assert!(matches!(&found, Ok(Ok(Some(found))) if found.id() == *id), "{id} on {node}: {found:?}");
        }
    }
}

async fn five_become_seven_and_then_four(backend: StoreConfig, replicas: [Guarantee; 3]) {
    let mut cluster = TestCluster::new(backend).start().await;
    for _ in 0..4 {
        put(&cluster).await;
    }
    assert_eq!(guarantee(&cluster), replicas[0]);
    cluster.join(NodeId(6), None).await;
    put(&cluster).await;
    cluster.join(NodeId(7), None).await;
    await_members(&cluster, [1, 2, 3, 4, 5, 6, 7]).await;
    put(&cluster).await;
    assert_eq!(guarantee(&cluster), replicas[1]);
    // The aggregator leaves first, which transfers its leadership. Then two other nodes leave.
    let first = cluster.epoch().unwrap().node.0;
    cluster.leave(NodeId(first)).await;
    put(&cluster).await;
    let second = cluster.epoch().unwrap().node.0;
    let others: Vec<u64> = (1..=7).filter(|node| ![first, second].contains(node)).collect();
    for node in &others[..2] {
        cluster.leave(NodeId(*node)).await;
    }
    let mut left = [second, others[2], others[3], others[4]];
    left.sort_unstable();
    await_members(&cluster, left).await;
    assert_eq!(guarantee(&cluster), replicas[2]);
    assert_retained_are_readable(&cluster).await;
    put(&cluster).await;
    // The cluster has shrunk to four nodes, so it must still survive one crash.
    let aggregator = cluster.epoch().unwrap().node.0;
    cluster.crash(NodeId(aggregator)).await;
    until("a successor", || cluster.epoch().is_some_and(|epoch| epoch.node.0 != aggregator)).await;
    put(&cluster).await;
    assert_retained_are_readable(&cluster).await;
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
        TestCluster::new(StoreConfig::new(Settings::new(Local::default()), [1, 2].map(NodeId))).start().await;
    let refused = cluster.try_start_nodes([NodeId(3)]).await;
    assert!(matches!(refused, Err(NodeError::Store(ConfigError::FixedMembers))));
}

#[tokio::test(start_paused = true)]
async fn a_new_node_replaces_a_crashed_one() {
    for (nodes, backend) in [(3, gossip(3, 2)), (4, ledger(4))] {
        let mut cluster = TestCluster::new(backend).start().await;
        put(&cluster).await;
        // First a worker is replaced, then the aggregator.
        let aggregator = cluster.epoch().unwrap().node.0;
        let worker = (1..=nodes).find(|node| *node != aggregator).unwrap();
        let mut members: BTreeSet<u64> = (1..=nodes).collect();
        for (dies, comes) in [(worker, nodes + 1), (aggregator, nodes + 2)] {
            cluster.crash(NodeId(dies)).await;
            cluster.join(NodeId(comes), Some(NodeId(dies))).await;
            members.remove(&dies);
            members.insert(comes);
            await_members(&cluster, members.iter().copied()).await;
            put(&cluster).await;
        }
        put(&cluster).await;
        assert_retained_are_readable(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_leave_together_do_not_transfer_leadership_to_each_other() {
    for backend in [gossip(7, 4), chitchat(7)] {
        let mut cluster = TestCluster::new(backend).start().await;
        put(&cluster).await;
        let before = cluster.epoch().unwrap();
        // The aggregator leaves together with its preferred successor, so it must transfer leadership to
        // another node.
        let leavers: BTreeSet<u64> = [before.node.0, 1, 2, 7].into();
        let leaving = leavers.iter().map(|node| cluster.store(NodeId(*node)).clone());
        let leaving: JoinSet<_> = leaving.map(|store| async move { store.leave().await }).collect();
        assert!(leaving.join_all().await.iter().all(Result::is_ok));
        for node in leavers {
            cluster.crash(NodeId(node)).await;
        }
        put(&cluster).await;
        let epochs = cluster.epoch().unwrap().counter - before.counter;
        assert!(epochs <= 3, "{epochs} changes of aggregator");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_the_guarantees_need_cannot_leave() {
    for (nodes, backend) in [(3, gossip(3, 3)), (4, ledger(4))] {
        let mut cluster = TestCluster::new(backend).start().await;
        put(&cluster).await;
        for node in 1..=nodes {
            let refused = cluster.store(NodeId(node)).leave().await.unwrap_err();
            let left = nodes as u32 - 1;
            let needed = nodes as u32;
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed });
            assert_eq!(refused.outcome(), Outcome::DidNotHappen);
        }
        put(&cluster).await;
        // Once another node has joined, the cluster is above its minimum size, so a member may leave.
        cluster.join(NodeId(nodes + 1), None).await;
        await_members(&cluster, 1..=nodes + 1).await;
        cluster.leave(NodeId(2)).await;
        put(&cluster).await;
        assert_retained_are_readable(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_needed_to_acknowledge_writes_cannot_leave() {
    for (nodes, backend, dead) in [(6, gossip(6, 5), 1), (5, gossip(5, 3), 2)] {
        let mut cluster = TestCluster::new(backend).start().await;
        put(&cluster).await;
        let aggregator = cluster.epoch().unwrap();
        let workers: Vec<u64> = (1..=nodes).filter(|node| *node != aggregator.node.0).collect();
        let (dies, lives) = workers.split_at(dead);
        for node in dies {
            cluster.crash(NodeId(*node)).await;
        }
        // The requests to leave must be refused even though the crashes have not been detected yet.
        for node in [lives[0], aggregator.node.0] {
            let asked = Instant::now();
            let refused = cluster.store(NodeId(node)).leave().await.unwrap_err();
            let left = lives.len() as u32;
            assert_eq!(refused, StoreError::TooFewWouldBeLeft { left, needed: left + 1 });
            assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
        }
        assert_eq!(cluster.epoch(), Some(aggregator), "no needless leadership transfer");
        put(&cluster).await;
        assert_retained_are_readable(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_during_a_change_of_members_leaves_a_working_cluster() {
    let mut outcomes = BTreeMap::new();
    // The first crashed node has to stay a member, so that the second crash can make the change fail.
    let mut backend = gossip(5, 3);
    backend.settings.common.autopilot = None;
    for after_ms in 4..=8 {
        let mut cluster = TestCluster::new(backend.clone()).start().await;
        put(&cluster).await;
        let aggregator = cluster.epoch().unwrap().node.0;
        let workers: Vec<u64> = (1..=5).filter(|node| *node != aggregator).collect();
        cluster.crash(NodeId(workers[0])).await;
        // Wait until all nodes have detected the crash.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let leaver = cluster.store(NodeId(workers[1])).clone();
        let leaving = tokio::spawn(async move { leaver.leave().await });
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        cluster.crash(NodeId(workers[2])).await;
        let left = leaving.await.unwrap();
        *outcomes.entry(left.is_ok()).or_insert(0) += 1;
        if left.is_err() {
            // The request to leave failed, so three of five members are still alive. That is enough to
            // acknowledge a write.
            put(&cluster).await;
        }
    }
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_minority_cannot_add_members() {
    let mut cluster = TestCluster::new(gossip(5, 3)).start().await;
    put(&cluster).await;
    let aggregator = cluster.epoch().unwrap().node;
    let mate = (1..=5).map(NodeId).find(|node| *node != aggregator).unwrap();
    let others: Vec<NodeId> = (1..=5).map(NodeId).filter(|node| ![aggregator, mate].contains(node)).collect();
    cluster.join(NodeId(6), None).await;
    cluster.network.partition(&[&[aggregator, mate, NodeId(6)], &others]);
    until("another aggregator", || cluster.epoch().is_some_and(|epoch| epoch.node != aggregator)).await;
    let id = put(&cluster).await;
    assert!(others.contains(&id.epoch.node), "the majority continues");
    cluster.network.repair();
    await_members(&cluster, [1, 2, 3, 4, 5, 6]).await;
    let id = put(&cluster).await;
    for store in cluster.stores() {
        assert_eq!(store.latest().await.unwrap().unwrap().id(), id);
    }
}
