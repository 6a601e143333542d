//! Tests specific to the ledger: members that fall far behind, and a Byzantine member. They run on the seeded
//! network in virtual time.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

use std::time::Duration;

use ledger::Ledger;
use replication::backend::falsify;
use replication::config::ElectionTimeout;
use replication::event::StoreEvent;
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{CheckpointStoreExt, Epoch, NodeId, Settings, Slot, StoreConfig};
use transport::channel::LinkSpec;

/// More blocks than the ledger retains, so a member that misses this many must catch up from a snapshot.
const MANY: u64 = 200;

fn config(nodes: u64) -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

async fn put(cluster: &TestCluster, epoch: Epoch, round: u64) {
    cluster.put(epoch, round, parameters(round, 1000)).await.unwrap();
}

fn holds(cluster: &TestCluster, node: u64, round: u64) -> bool {
    cluster.store(NodeId(node)).held().is_some_and(|held| held.id.round == round)
}

fn saw(cluster: &TestCluster, node: u64, wanted: impl Fn(&StoreEvent) -> bool) -> bool {
    cluster.count_on(NodeId(node), wanted) > 0
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_many_blocks_catches_up_from_a_snapshot() {
    let mut cluster = TestCluster::new(config(5)).start().await;
    let epoch = cluster.store(NodeId(1)).await_aggregator().await.unwrap();
    cluster.network.isolate(NodeId(4));
    // Wait until no message to the isolated node is still in flight.
    tokio::time::sleep(Duration::from_secs(10)).await;
    for round in 1..=MANY {
        put(&cluster, epoch, round).await;
    }
    cluster.network.repair();
    until("member 4 to catch up", || holds(&cluster, 4, MANY)).await;
    assert!(saw(&cluster, 4, |event| matches!(event, StoreEvent::SnapshotInstalled { .. })));
    // Add node 6. It starts without any blocks and knows only the initial members, so it must catch up as
    // well.
    cluster.join(NodeId(6), None).await;
    until("node 6 to be a member", || cluster.store(NodeId(1)).candidates().contains(&NodeId(6))).await;
    put(&cluster, epoch, MANY + 1).await;
    until("node 6 to hold the newest", || holds(&cluster, 6, MANY + 1)).await;
}

#[tokio::test(start_paused = true)]
async fn an_equivocating_member_is_outvoted() {
    let cluster = TestCluster::new(config(4)).start().await;
    let epoch = cluster.store(NodeId(1)).await_aggregator().await.unwrap();
    cluster.network.set_byzantine(NodeId(3), 0.5, falsify);
    for round in 1..=30 {
        put(&cluster, epoch, round).await;
    }
    for node in [1, 2, 4] {
        assert_eq!(*cluster.store(NodeId(node)).aggregator().borrow(), Some(epoch));
        until("the newest", || holds(&cluster, node, 30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_suspected_an_idle_aggregator_follow_it_again() {
    let cluster = TestCluster::new(config(4)).start().await;
    let epoch = cluster.store(NodeId(1)).await_aggregator().await.unwrap();
    for node in [2, 3, 4] {
        // The isolated node suspects the aggregator, but cannot replace it alone.
        cluster.network.isolate(NodeId(node));
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.network.repair();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(saw(&cluster, node, |event| matches!(event, StoreEvent::Suspected { .. })));
    }
    put(&cluster, epoch, 1).await;
    assert_eq!(*cluster.store(NodeId(2)).aggregator().borrow(), Some(epoch));
}

#[tokio::test(start_paused = true)]
async fn a_new_aggregator_reads_while_others_are_a_block_behind() {
    let cluster = TestCluster::new(config(7)).start().await;
    let mut epoch = cluster.store(NodeId(1)).await_aggregator().await.unwrap();
    put(&cluster, epoch, 1).await;
    // With two of seven nodes down, a quorum needs all the remaining ones.
    for node in [6, 7] {
        cluster.network.crash(NodeId(node));
    }
    // Add jitter, so that votes arrive out of order and members decide a block at different times.
    let delay = Duration::from_millis(1);
    let jitter = Duration::from_millis(40);
    cluster.network.set_link(LinkSpec { delay, jitter, ..LinkSpec::default() });
    for _ in 0..20 {
        let next = NodeId(epoch.node.0 % 5 + 1);
        epoch = cluster.store(epoch.node).step_down(Some(next)).await.unwrap();
        let successor = cluster.store(epoch.node);
        successor.aggregator().wait_for(|current| *current == Some(epoch)).await.unwrap();
        let newest = successor.newest(Slot::Global).await.unwrap();
        assert_eq!(newest.map(|checkpoint| checkpoint.id().round), Some(1));
    }
}

#[tokio::test]
async fn three_nodes_are_too_few() {
    let refused = TestCluster::new(config(3)).try_start_nodes([NodeId(1)]).await.unwrap_err();
    assert!(refused.to_string().starts_with("--nodes 3: "), "{refused}");
}
