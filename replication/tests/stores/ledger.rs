//! Tests specific to the ledger: members that fall far behind, and a Byzantine member. They run on the seeded
//! network in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use protocols::Ledger;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::store::byzantine::falsify;
use replication::testkit::conformance::{parameters, until};
use replication::{
    AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt, ElectionTimeout, Epoch, Metadata, NodeId,
    Observer, Settings, Site, Slot, StoreConfig, StoreEvent,
};
use tokio::sync::watch;

/// More blocks than the ledger retains, so a member that misses this many must catch up from a snapshot.
const MANY: u64 = 200;

#[derive(Clone, Default)]
struct EventLog(watch::Sender<Vec<StoreEvent>>);

impl Observer for EventLog {
    fn observe(&self, event: StoreEvent) {
        self.0.send_modify(|events| events.push(event));
    }
}

struct Cluster {
    network: ChannelNetwork,
    stores: BTreeMap<u64, AnyStore>,
    events: BTreeMap<u64, EventLog>,
}

fn config(nodes: u64) -> StoreConfig {
    let settings = Settings::new(Ledger)
        .with_election_timeout(ElectionTimeout { from_ms: 300, to_ms: 600 })
        .with_heartbeat_ms(60);
    StoreConfig { min_put_timeout_ms: 3000, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

impl Cluster {
    async fn start(nodes: u64) -> Self {
        let link = LinkSpec { delay: Duration::from_millis(1), ..LinkSpec::default() };
        let network = ChannelNetwork::new(5, link, (1..=nodes).map(NodeId));
        let mut cluster = Self { network, stores: BTreeMap::new(), events: BTreeMap::new() };
        for node in 1..=nodes {
            cluster.open(node, config(nodes), false).await;
        }
        cluster
    }

    async fn open(&mut self, node: u64, config: StoreConfig, joins: bool) {
        let events = EventLog::default();
        let site = Site::new(self.network.join(NodeId(node)), Arc::new(events.clone()));
        self.stores.insert(node, replication::open(config, Site { joins, ..site }).await.unwrap());
        self.events.insert(node, events);
    }

    async fn put(&self, epoch: Epoch, round: u64) {
        let id = CheckpointId::of_round(round, epoch);
        let checkpoint = Checkpoint::new(id, parameters(round, 1000), Metadata::new());
        self.stores[&epoch.node.0].put(checkpoint).await.unwrap();
    }

    fn holds(&self, node: u64, round: u64) -> bool {
        self.stores[&node].held().is_some_and(|held| held.id.round == round)
    }

    fn saw(&self, node: u64, wanted: impl Fn(&StoreEvent) -> bool) -> bool {
        self.events[&node].0.borrow().iter().any(wanted)
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_many_blocks_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::start(5).await;
    let epoch = cluster.stores[&1].await_aggregator().await.unwrap();
    cluster.network.isolate(NodeId(4));
    // Wait until no message to the isolated node is still in flight.
    tokio::time::sleep(Duration::from_secs(10)).await;
    for round in 1..=MANY {
        cluster.put(epoch, round).await;
    }
    cluster.network.repair();
    until("member 4 to catch up", || cluster.holds(4, MANY)).await;
    assert!(cluster.saw(4, |event| matches!(event, StoreEvent::SnapshotInstalled { .. })));
    // Add node 6. It starts without any blocks and knows only the initial members, so it must catch up as
    // well.
    cluster.open(6, StoreConfig { nodes: (1..=6).map(NodeId).collect(), ..config(5) }, true).await;
    until("node 6 to be a member", || cluster.stores[&1].candidates().contains(&NodeId(6))).await;
    cluster.put(epoch, MANY + 1).await;
    until("node 6 to hold the newest", || cluster.holds(6, MANY + 1)).await;
}

#[tokio::test(start_paused = true)]
async fn an_equivocating_member_is_outvoted() {
    let cluster = Cluster::start(4).await;
    let epoch = cluster.stores[&1].await_aggregator().await.unwrap();
    cluster.network.set_byzantine(NodeId(3), 0.5, falsify);
    for round in 1..=30 {
        cluster.put(epoch, round).await;
    }
    for node in [1, 2, 4] {
        assert_eq!(*cluster.stores[&node].aggregator().borrow(), Some(epoch));
        until("the newest", || cluster.holds(node, 30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_suspected_an_idle_aggregator_follow_it_again() {
    let cluster = Cluster::start(4).await;
    let epoch = cluster.stores[&1].await_aggregator().await.unwrap();
    for node in [2, 3, 4] {
        // The isolated node suspects the aggregator, but cannot replace it alone.
        cluster.network.isolate(NodeId(node));
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.network.repair();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(cluster.saw(node, |event| matches!(event, StoreEvent::Suspected { .. })));
    }
    cluster.put(epoch, 1).await;
    assert_eq!(*cluster.stores[&2].aggregator().borrow(), Some(epoch));
}

#[tokio::test(start_paused = true)]
async fn a_new_aggregator_reads_while_others_are_a_block_behind() {
    let cluster = Cluster::start(7).await;
    let mut epoch = cluster.stores[&1].await_aggregator().await.unwrap();
    cluster.put(epoch, 1).await;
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
        epoch = cluster.stores[&epoch.node.0].step_down(Some(next)).await.unwrap();
        let successor = &cluster.stores[&epoch.node.0];
        successor.aggregator().wait_for(|current| *current == Some(epoch)).await.unwrap();
        let newest = successor.newest(Slot::Global).await.unwrap();
        assert_eq!(newest.map(|checkpoint| checkpoint.id().round), Some(1));
    }
}

#[tokio::test]
async fn three_nodes_are_too_few() {
    let network = ChannelNetwork::new(1, LinkSpec::default(), [NodeId(1)]);
    let site = Site::new(network.join(NodeId(1)), Arc::new(EventLog::default()));
    let refused = replication::open(config(3), site).await.err().unwrap();
    assert!(refused.to_string().starts_with("--nodes 3: "), "{refused}");
}
