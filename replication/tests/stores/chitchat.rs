//! Tests specific to chitchat: its traffic, its detection time, and what happens without a majority.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use protocols::Chitchat;
use replication::net::transport::Transport;
use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
use replication::testkit::conformance::{parameters, simulate_with_libraries, until};
use replication::{
    AnyStore, Checkpoint, CheckpointId, CheckpointStoreExt, EPOCH_BOUND_KEY, ElectionTimeout, Epoch,
    Metadata, NodeId, Observer, Settings, Site, StoreConfig, StoreError, StoreEvent, open,
};
use tokio::time::{Instant, sleep};

/// The events of all nodes.
#[derive(Default)]
struct Events(Mutex<Vec<StoreEvent>>);

impl Observer for Events {
    fn observe(&self, event: StoreEvent) {
        self.0.lock().unwrap().push(event);
    }
}

struct Cluster {
    config: StoreConfig,
    network: ChannelNetwork,
    events: Arc<Events>,
    stores: BTreeMap<u64, AnyStore>,
    transports: Vec<Arc<dyn Transport>>,
}

impl Cluster {
    /// Starts the nodes, and waits for their first epoch.
    async fn start(config: StoreConfig) -> (Self, Epoch) {
        let nodes = 1..=config.nodes.len() as u64;
        let network = ChannelNetwork::new(config.seed, LinkSpec::default(), config.nodes.clone());
        let mut cluster =
            Self { config, network, events: Arc::default(), stores: BTreeMap::new(), transports: Vec::new() };
        cluster.add(nodes.clone()).await;
        let epoch = cluster.epoch_of(nodes).await;
        assert_eq!(epoch.node, NodeId(1));
        (cluster, epoch)
    }

    async fn add(&mut self, nodes: impl IntoIterator<Item = u64>) {
        let opening = nodes.into_iter().map(|node| {
            let transport = self.network.join(NodeId(node));
            self.transports.push(transport.clone());
            let mut config = self.config.clone();
            let joins = config.nodes.insert(NodeId(node));
            let site = Site { joins, ..Site::new(transport, self.events.clone()) };
            async move { (node, open(config, site).await.unwrap()) }
        });
        self.stores.extend(join_all(opening).await);
    }

    /// Waits until all `nodes` follow one of them, and returns its epoch.
    async fn epoch_of(&self, nodes: impl IntoIterator<Item = u64>) -> Epoch {
        let nodes = Vec::from_iter(nodes);
        let seen = |node: &u64| {
            self.stores[node].aggregator().borrow().filter(|epoch| nodes.contains(&epoch.node.0))
        };
        let agreed = || seen(&nodes[0]).filter(|epoch| nodes.iter().all(|node| seen(node) == Some(*epoch)));
        until("a leader", || agreed().is_some()).await;
        agreed().unwrap()
    }

    async fn put(&self, checkpoint: &Checkpoint) -> Result<Vec<NodeId>, StoreError> {
        Ok(self.stores[&checkpoint.id().epoch.node.0].put(checkpoint.clone()).await?.replicas)
    }

    async fn all_hold(&self, checkpoint: &Checkpoint) {
        let holds = |store: &AnyStore| store.held().is_some_and(|held| held.digest == checkpoint.digest());
        until("all nodes to hold the checkpoint", || self.stores.values().all(holds)).await;
    }

    async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        self.stores.remove(&node.0).unwrap().close().await;
    }

    fn count(&self, is_wanted: impl Fn(&StoreEvent) -> bool) -> usize {
        self.events.0.lock().unwrap().iter().filter(|event| is_wanted(event)).count()
    }

    fn suspicions(&self) -> usize {
        self.count(|event| matches!(event, StoreEvent::Suspected { epoch: Some(_), .. }))
    }

    /// Returns the mean bytes that a node has sent on its control connections, with UDP and IP headers.
    fn control_bytes(&self) -> u64 {
        let lanes = self.transports.iter().map(|transport| transport.traffic().control);
        lanes.map(|lane| lane.sent_bytes + 28 * lane.sent_datagrams).sum::<u64>()
            / self.transports.len() as u64
    }
}

fn config(nodes: u64, replicas: u32, seed: u64) -> StoreConfig {
    StoreConfig { seed, ..StoreConfig::new(Settings::new(Chitchat { replicas }), (1..=nodes).map(NodeId)) }
}

fn checkpoint_with(epoch: Epoch, round: u64, metadata: Metadata) -> Checkpoint {
    Checkpoint::new(
        CheckpointId::of_round(round, epoch),
        parameters(round ^ epoch.counter << 32, 1000),
        metadata,
    )
}

fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    checkpoint_with(epoch, round, Metadata::new())
}

/// Returns the control bytes per node and second, with one write per second if `writes`.
fn traffic(nodes: u64, replicas: u32, writes: bool) -> u64 {
    const SECONDS: u64 = 20;
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = Cluster::start(config(nodes, replicas, 1)).await;
        sleep(Duration::from_secs(3)).await;
        let before = cluster.control_bytes();
        for round in 1..=SECONDS {
            let second = sleep(Duration::from_secs(1));
            if writes {
                cluster.put(&checkpoint(epoch, round)).await.unwrap();
            }
            second.await;
        }
        assert_eq!(cluster.suspicions(), 0);
        (cluster.control_bytes() - before) / SECONDS
    })
}

#[test]
fn a_pointer_costs_each_node_the_same_in_a_larger_cluster() {
    for nodes in [10, 30] {
        let idle = traffic(nodes, 1, false);
        // With one replica, only gossip carries the record.
        let pointer = traffic(nodes, 1, true) - idle;
        let write = traffic(nodes, nodes as u32 / 2 + 1, true) - idle;
        println!(
            "{nodes} nodes, each: {idle} B/s idle, {pointer} B per pointer, {write} B with a majority's confirmation"
        );
        assert!(pointer < 300 && write < 450);
    }
}

#[test]
fn a_failure_is_detected_near_the_middle_of_the_election_timeout() {
    for (seed, (nodes, from_ms)) in (1..).zip([(3, 200), (3, 4000), (10, 1000), (30, 1000)]) {
        simulate_with_libraries(seed, async || {
            let mut config = config(nodes, 2, seed);
            config.settings =
                config.settings.with_election_timeout(ElectionTimeout { from_ms, to_ms: 2 * from_ms });
            let heartbeat = Duration::from_nanos(config.settings.common.heartbeat_ns);
            let (cluster, epoch) = Cluster::start(config).await;
            sleep(heartbeat * 10).await;

            cluster.network.pause(epoch.node);
            let begun = Instant::now();
            until("a suspicion", || cluster.suspicions() > 0).await;
            let detected = begun.elapsed();
            assert!(
                detected.abs_diff(Duration::from_millis(from_ms * 3 / 2)) <= heartbeat,
                "{nodes} nodes: {detected:?}"
            );
            assert_eq!(
                cluster.epoch_of(2..=nodes).await,
                Epoch { counter: epoch.counter + 1, node: NodeId(2) }
            );
        });
    }
}

#[test]
fn a_record_that_exceeds_a_datagram_reaches_all_nodes() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = Cluster::start(config(3, 1, 1)).await;
        let written = checkpoint_with(epoch, 1, Metadata::from([("note".into(), "x".repeat(60_000))]));
        cluster.put(&written).await.unwrap();
        cluster.all_hold(&written).await;
        assert_eq!(cluster.stores[&3].latest().await.unwrap(), Some(written));
    });
}

#[test]
fn a_returning_node_does_not_depose_the_leader() {
    for seed in 1..=5 {
        simulate_with_libraries(seed, async || {
            let (cluster, epoch) = Cluster::start(config(5, 2, seed)).await;
            cluster.network.isolate(NodeId(2));
            until("a suspicion", || cluster.suspicions() > 0).await;
            cluster.put(&checkpoint(epoch, 1)).await.unwrap();
            cluster.network.repair();
            cluster.all_hold(&checkpoint(epoch, 1)).await;
            sleep(Duration::from_secs(5)).await;
            assert_eq!(cluster.epoch_of(1..=5).await, epoch, "seed {seed}");
        });
    }
}

#[test]
fn nodes_keep_their_leader_after_a_pause_of_all_of_them() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = Cluster::start(config(5, 1, 1)).await;
        tokio::time::advance(Duration::from_secs(60)).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.epoch_of(1..=5).await, epoch);
    });
}

#[test]
fn a_leader_that_reaches_too_few_of_the_live_nodes_resigns() {
    simulate_with_libraries(1, async || {
        let (cluster, epoch) = Cluster::start(config(5, 3, 1)).await;
        for peer in 3..=5 {
            cluster.network.cut(epoch.node, NodeId(peer));
        }
        let next = cluster.epoch_of(2..=5).await;
        cluster.put(&checkpoint(next, 1)).await.unwrap();
    });
}

/// Three replicas are a majority of five nodes, but not of six.
#[test]
fn two_aggregators_in_a_partition_are_reported_and_one_stays() {
    simulate_with_libraries(1, async || {
        let (mut cluster, old) = Cluster::start(config(5, 3, 1)).await;
        cluster.add([6]).await;
        assert_eq!(cluster.epoch_of(1..=6).await, old);
        cluster.network.partition(&[&[4, 5, 6].map(NodeId)]);
        let new = cluster.epoch_of(4..=6).await;
        cluster.put(&checkpoint(old, 1)).await.unwrap();
        cluster.put(&checkpoint(new, 1)).await.unwrap();

        cluster.network.repair();
        assert_eq!(cluster.epoch_of(1..=6).await, new);
        cluster.all_hold(&checkpoint(new, 1)).await;
        assert_eq!(
            cluster.count(|event| *event == StoreEvent::RivalAggregators { stays: new, yields: old }),
            1
        );
    });
}

#[test]
fn the_newest_checkpoint_prevails_over_a_higher_epoch_unless_it_is_bound_to_its_epoch() {
    for (seed, is_bound) in (1..=4).zip([false, true].into_iter().cycle()) {
        simulate_with_libraries(seed, async || {
            let (cluster, old) = Cluster::start(config(5, 2, seed).retaining(1)).await;
            cluster.network.partition(&[&[4, 5].map(NodeId)]);
            let new = cluster.epoch_of(4..=5).await;
            let metadata = is_bound.then(|| (EPOCH_BOUND_KEY.into(), String::new())).into_iter().collect();
            let ahead = checkpoint_with(old, 5, metadata);
            let behind = checkpoint(new, 1);
            cluster.put(&ahead).await.unwrap();
            cluster.put(&behind).await.unwrap();

            cluster.network.repair();
            sleep(Duration::from_secs(10)).await;
            cluster.all_hold(if is_bound { &behind } else { &ahead }).await;
            let next = cluster.put(&checkpoint(new, 2)).await;
            assert!(
                if is_bound { next.is_ok() } else { matches!(next, Err(StoreError::Superseded { .. })) },
                "{next:?}"
            );
        });
    }
}

#[test]
fn a_minority_continues_from_the_newest_checkpoint_that_still_exists() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = Cluster::start(config(5, 2, 1)).await;
        cluster.put(&checkpoint(epoch, 1)).await.unwrap();
        cluster.all_hold(&checkpoint(epoch, 1)).await;

        // The survivors have the time to hear of round 2, but not to fetch it.
        for survivor in [4, 5] {
            cluster.network.set_bandwidth(NodeId(survivor), 200_000);
        }
        let large =
            Checkpoint::new(CheckpointId::of_round(2, epoch), parameters(2, 4_000_000), Metadata::new());
        cluster.put(&large).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        for node in 1..=3 {
            cluster.crash(NodeId(node)).await;
        }

        let next = cluster.epoch_of(4..=5).await;
        assert_eq!(cluster.stores[&next.node.0].latest().await.unwrap(), Some(checkpoint(epoch, 1)));
        assert_eq!(cluster.put(&checkpoint(next, 2)).await.unwrap(), [4, 5].map(NodeId));
    });
}

#[test]
fn failed_writes_do_not_displace_the_last_acknowledged_checkpoint() {
    simulate_with_libraries(1, async || {
        let (mut cluster, epoch) = Cluster::start(config(3, 2, 1).retaining(1)).await;
        cluster.put(&checkpoint(epoch, 1)).await.unwrap();
        for node in 2..=3 {
            cluster.crash(NodeId(node)).await;
        }

        for round in 2..=4 {
            cluster.put(&checkpoint(epoch, round)).await.unwrap_err();
            let held = cluster.stores[&1].held().map(|held| held.digest);
            assert_eq!(held, Some(checkpoint(epoch, 1).digest()), "after round {round}");
        }
    });
}
