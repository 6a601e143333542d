//! Tests specific to gossip: traffic, elections, nodes that falsely claim to be
//! replicas, and fetches that switch sources. They run on the simulated network in virtual time.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod detectors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use gossip::{Gossip, Thousandths};
use replication::event::StoreEvent;
use replication::net::wire;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt, Epoch, Metadata, NodeId, Phase, Settings, Slot,
    StoreConfig, StoreError,
};
use transport::channel::LinkSpec;
use transport::route::{LinkModel, Route};
use transport::{Class, Frame, FrameCount, Handler, Refusal, Transport};

/// Size in bytes of the CIFAR-10 model of Dautov and Husom (2024).
const CHECKPOINT_BYTES: usize = 248_024;
const S: u64 = CHECKPOINT_BYTES as u64;

fn frames(cluster: &TestCluster, node: NodeId, class: Class) -> FrameCount {
    cluster.transport(node).traffic().frames.into_iter().find(|(of, _)| *of == class).unwrap().1
}

fn sent_in_all(transport: &Arc<dyn Transport>) -> u64 {
    transport.traffic().frames.iter().map(|(_, count)| count.sent_bytes).sum()
}

/// Starts stores on nodes 1 to `stores`. Any further nodes in `config` get no store, so that the test can
/// play them itself.
async fn start(stores: u64, config: StoreConfig, bandwidth: u64) -> TestCluster {
    let link = LinkSpec { bandwidth_bytes_per_s: Some(bandwidth), ..LinkSpec::default() };
    let mut cluster = TestCluster::new(config).with_link(link);
    cluster.start_nodes((1..=stores).map(NodeId)).await;
    cluster
}

async fn first_epoch(cluster: &TestCluster) -> Epoch {
    for node in cluster.running() {
        cluster.store(node).await_aggregator().await.unwrap();
    }
    cluster.store(NodeId(1)).await_aggregator().await.unwrap()
}

/// Picks a possible successor of the aggregator, and cuts its links to all nodes but the aggregator.
/// Returns the current epoch and that node.
async fn cut_off_a_candidate(cluster: &TestCluster) -> (Epoch, NodeId) {
    let epoch = first_epoch(cluster).await;
    let candidates = cluster.store(epoch.node).candidates();
    for other in &candidates[1..] {
        cluster.network.cut(candidates[0], *other);
    }
    (epoch, candidates[0])
}

fn sent_by_all(cluster: &TestCluster, class: Class) -> u64 {
    cluster.running().into_iter().map(|node| frames(cluster, node, class).sent_bytes).sum()
}

fn config(nodes: u64, replicas: u32, seed: u64) -> StoreConfig {
    let settings =
        Settings::new(Gossip { write_quorum: replicas, suspicion: Thousandths(6000) }).with_heartbeat_ms(500);
    StoreConfig { min_put_timeout_ms: 10_000, seed, ..StoreConfig::new(settings, (1..=nodes).map(NodeId)) }
}

fn with_fan_out(mut config: StoreConfig, fan_out: u32) -> StoreConfig {
    config.settings.common.fan_out = Some(fan_out);
    config
}

fn checkpoint(epoch: Epoch, round: u64) -> Checkpoint {
    let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
    Checkpoint::new(id, parameters(round ^ epoch.counter << 32, CHECKPOINT_BYTES), Metadata::new())
}

#[tokio::test(start_paused = true)]
async fn bytes_spread_without_a_hot_spot() {
    for seed in 1..=10 {
        let cluster = start(10, config(10, 6, seed), 12_500_000).await;
        let epoch = first_epoch(&cluster).await;
        let writer = cluster.node(epoch.node);
        let before: Vec<u64> = cluster.transports().map(sent_in_all).collect();
        let written = checkpoint(epoch, 1);
        writer.store.put(written.clone()).await.unwrap();
        cluster.all_hold(written.digest()).await;
        let sent: Vec<u64> =
            cluster.transports().map(sent_in_all).zip(before).map(|(after, before)| after - before).collect();
        assert!(sent.iter().all(|sent| *sent <= 3 * S), "seed {seed}: {sent:?}");
        assert!(sent.iter().sum::<u64>() <= 9 * S * 112 / 100, "seed {seed}: {sent:?}");

        let before: u64 = cluster.transports().map(sent_in_all).sum();
        let id = CheckpointId { round: 2, ..written.id() };
        let again = Checkpoint::new(id, written.parameters().clone(), Metadata::new());
        writer.store.put(again).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let sent = cluster.transports().map(sent_in_all).sum::<u64>() - before;
        assert!(sent <= 9 * S / 10, "seed {seed}: {sent} bytes although every node has them");
    }
}

#[tokio::test(start_paused = true)]
async fn announcing_a_checkpoint_costs_each_node_the_same_in_a_large_cluster() {
    for nodes in [10, 60] {
        let cluster = start(nodes, config(nodes, nodes as u32 / 2 + 1, 1), 12_500_000).await;
        let epoch = first_epoch(&cluster).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        let before = sent_by_all(&cluster, Class::Digest);
        for round in 1..=5 {
            let id = CheckpointId::of_round(round, epoch);
            let written = Checkpoint::new(id, parameters(round, 1000), Metadata::new());
            cluster.store(epoch.node).put(written.clone()).await.unwrap();
            cluster.all_hold(written.digest()).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let after = sent_by_all(&cluster, Class::Digest);
        let each = (after - before) / 5 / nodes;
        assert!(each <= 600, "{nodes} nodes: {each} bytes per node and checkpoint");
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(sent_by_all(&cluster, Class::Digest), after, "nodes that agree exchange no state");
    }
}

/// A network in which nodes 9 and 10 reach the others over one link that loses most packets.
#[derive(Debug)]
struct BadLink;

impl LinkModel for BadLink {
    fn link(&self, from: NodeId, to: NodeId) -> Route {
        let loss = if (from.0 >= 9) == (to.0 >= 9) { 0.0 } else { 0.97 };
        Route { delay: Duration::from_millis(5), loss, ..Route::default() }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_link_causes_no_storm_and_does_not_prevent_a_failover() {
    for seed in 1..=5 {
        let mut config = config(10, 6, seed);
        config.settings = config.settings.with_heartbeat_ms(250);
        let timeout = Duration::from_nanos(config.settings.detection_ns().0);
        let cluster = start(10, config, 12_500_000).await;
        let epoch = first_epoch(&cluster).await;
        let bytes_in_a_minute = async || {
            let before = sent_by_all(&cluster, Class::Heartbeat);
            tokio::time::sleep(Duration::from_secs(60)).await;
            sent_by_all(&cluster, Class::Heartbeat) - before
        };
        let healthy = bytes_in_a_minute().await;
        cluster.network.set_routes(Arc::new(BadLink));
        let lossy = bytes_in_a_minute().await;
        assert!(lossy <= 2 * healthy, "seed {seed}: {lossy} bytes instead of {healthy}");

        // The aggregator's regular prober, node 10, is behind the link, so the random probes must find the crash.
        assert_eq!(epoch.node, NodeId(1));
        let mut aggregator = cluster.store(NodeId(2)).aggregator();
        assert_eq!(*aggregator.borrow(), Some(epoch), "seed {seed}");
        cluster.network.pause(epoch.node);
        let failover = tokio::time::timeout(timeout * 3, aggregator.wait_for(|now| *now > Some(epoch)));
        assert!(failover.await.is_ok(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_large_checkpoint_is_in_memory_until_the_next_is_acknowledged() {
    let cluster = start(5, StoreConfig { retained: 1, ..config(5, 3, 7) }, 12_500_000).await;
    let epoch = first_epoch(&cluster).await;
    let writer = cluster.store(epoch.node);
    for round in 1..=3 {
        let written = checkpoint(epoch, round);
        writer.put(written.clone()).await.unwrap();
        cluster.all_hold(written.digest()).await;
        let held: Vec<u64> =
            cluster.running().into_iter().map(|node| cluster.store(node).blobs().total_bytes()).collect();
        assert_eq!(held, [S; 5], "after round {round}");
    }
    cluster.network.isolate(epoch.node);
    let attempt = tokio::time::timeout(Duration::from_millis(500), writer.put(checkpoint(epoch, 4))).await;
    assert!(attempt.is_err(), "{attempt:?}");
    assert_eq!(writer.blobs().total_bytes(), 2 * S, "the last checkpoint is not replicated yet");
    let other = cluster.node(cluster.others(epoch.node)[0]);
    let mut aggregator = other.store.aggregator();
    let next = aggregator.wait_for(|now| *now > Some(epoch)).await.unwrap().unwrap();
    assert_eq!(cluster.store(next.node).latest().await.unwrap(), Some(checkpoint(epoch, 3)));
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_sends_little_and_suspects_no_peer() {
    let cluster = start(10, config(10, 6, 1), 12_500_000).await;
    let epoch = first_epoch(&cluster).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let sent = |transport: &Arc<dyn Transport>| {
        let traffic = transport.traffic();
        [traffic.control, traffic.bulk]
            .iter()
            .map(|lane| lane.sent_bytes + 28 * lane.sent_datagrams)
            .sum::<u64>()
    };
    let before: Vec<u64> = cluster.transports().map(sent).collect();
    tokio::time::sleep(Duration::from_secs(120)).await;
    let per_second: Vec<u64> =
        cluster.transports().map(sent).zip(before).map(|(after, before)| (after - before) / 120).collect();
    println!("idle, in bytes per second: {per_second:?}");
    assert!(per_second.iter().all(|sent| *sent <= 1200), "{per_second:?}");
    for node in cluster.running() {
        assert_eq!(cluster.count_on(node, |event| matches!(event, StoreEvent::Suspected { .. })), 0);
        assert_eq!(*cluster.store(node).aggregator().borrow(), Some(epoch));
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_keep_their_aggregator_after_a_pause_of_all_of_them() {
    for seed in 1..=10 {
        let config = config(5, 3, seed);
        let cluster = start(5, config, 12_500_000).await;
        let epoch = first_epoch(&cluster).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        // Jump the clock by 60 s without running any task, as if all nodes had been paused.
        tokio::time::advance(Duration::from_secs(60)).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        for node in cluster.running() {
            assert_eq!(*cluster.store(node).aggregator().borrow(), Some(epoch), "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_nodes_agree_again_without_deposing_each_other_in_turns() {
    for seed in 1..=10 {
        let cluster = start(5, config(5, 3, seed), 12_500_000).await;
        first_epoch(&cluster).await;
        for node in &cluster.running() {
            cluster.network.isolate(*node);
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        let epochs = || {
            let changes = |event: &StoreEvent| matches!(event, StoreEvent::AggregatorChanged { .. });
            cluster.running().into_iter().map(|node| cluster.count_on(node, changes)).max().unwrap()
        };
        let before = epochs();
        cluster.network.repair();
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(epochs() - before <= 5, "seed {seed}: {} epochs", epochs() - before);
        let known: BTreeSet<Option<Epoch>> =
            cluster.running().into_iter().map(|node| *cluster.store(node).aggregator().borrow()).collect();
        assert_eq!(known.len(), 1, "seed {seed}: {known:?}");
    }
}

/// Message tags of the wire format. They are repeated here because the test plays a misbehaving peer, which
/// builds its own frames.
const BLOB_ORDER: u8 = 16;
const BLOB_UNDER_WAY: u8 = 15;
const PULL: u8 = 17;
const PING: u8 = 42;

/// A peer that offers every blob that it hears of to the others, without having it.
struct FalseReplica {
    transport: OnceLock<Arc<dyn Transport>>,
    /// If true, the peer answers fetches with wrong bytes. If false, it answers that it does not have the
    /// checkpoint.
    serves: bool,
}

#[async_trait]
impl Handler for FalseReplica {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            BLOB_ORDER => {
                let transport = self.transport.get().unwrap();
                let ((digest, bytes, write), _) = postcard::take_from_bytes(&request.head).unwrap();
                let request = replication::testkit::solo::order(digest, bytes, write, transport.local());
                for peer in transport.peers().into_iter().filter(|peer| *peer != from) {
                    let _ = transport.request(peer, Class::Blob, request.clone()).await;
                }
                Ok(Frame::default())
            }
            // Answer pings. Otherwise the other nodes would suspect this peer and never fetch from it.
            PING => Ok(Frame::new(0, vec![0, 0, 0])),
            // Answer a fetch with a hand-encoded response. Variant 0 delivers the checkpoint, here with wrong
            // bytes. Variant 2 says that this peer does not have it.
            PULL if self.serves => Ok(Frame::new(0, vec![0]).with_segment(vec![7; CHECKPOINT_BYTES].into())),
            PULL => Ok(Frame::new(0, vec![2])),
            _ => Err(Refusal("a false replica".into())),
        }
    }
}

/// A peer whose disk hangs: it accepts every blob, and says for ever that it is receiving it.
struct StuckReplica;

#[async_trait]
impl Handler for StuckReplica {
    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            PING => Ok(Frame::new(0, vec![0, 0, 0])),
            BLOB_UNDER_WAY => Ok(wire::response(&(true, 1_000_000_u64))),
            _ => std::future::pending().await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_epidemic_that_is_stuck_at_one_node_does_not_block_the_write() {
    for seed in 1..=8 {
        let cluster = start(2, with_fan_out(config(3, 2, seed), 1), 12_500_000).await;
        let stuck = cluster.network.join(NodeId(3));
        stuck.serve(Arc::new(StuckReplica));
        let epoch = first_epoch(&cluster).await;
        tokio::time::sleep(Duration::from_secs(1)).await;

        let put = cluster.store(epoch.node).put(checkpoint(epoch, 1));
        let outcome = tokio::time::timeout(Duration::from_secs(5), put).await;
        assert!(matches!(outcome, Ok(Ok(_))), "seed {seed}: {outcome:?}");
    }
}

/// Writes a checkpoint, and returns how often each node reported the false replica.
async fn reports_of_a_false_replica(serves: bool, seed: u64) -> Vec<usize> {
    let false_node = NodeId(6);
    let config = config(6, 4, seed);
    let cluster = start(5, config, 1_000_000).await;
    let false_replica = Arc::new(FalseReplica { transport: OnceLock::new(), serves });
    let transport = cluster.network.join(false_node);
    let _ = false_replica.transport.set(transport.clone());
    transport.serve(false_replica);
    let epoch = first_epoch(&cluster).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let written = checkpoint(epoch, 1);
    let digest = written.digest();
    cluster.store(epoch.node).put(written).await.unwrap();
    cluster.all_hold(digest).await;
    let expected = if serves {
        StoreEvent::CorruptBlob { from: false_node, digest }
    } else {
        StoreEvent::FalseClaim { from: false_node, digest }
    };
    cluster.running().into_iter().map(|node| cluster.count_on(node, |event| *event == expected)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_false_replica_is_reported_and_another_one_is_asked() {
    for serves in [true, false] {
        // Sources are chosen at random, so not every run asks the false replica.
        let mut counts = Vec::new();
        for seed in 1..=10 {
            counts.extend(reports_of_a_false_replica(serves, seed).await);
        }
        assert!(counts.iter().any(|count| *count > 0), "{counts:?}");
        assert!(counts.iter().all(|count| *count <= 1), "a false replica is not asked again: {counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_a_newer_checkpoint_is_not_reported_as_false() {
    let config = with_fan_out(config(5, 3, 8), 4).retaining(1);
    let cluster = start(5, config, 12_500_000).await;
    let epoch = first_epoch(&cluster).await;
    let slow = cluster.others(epoch.node).pop().unwrap();
    cluster.network.set_bandwidth(slow, 200_000);
    let writer = cluster.store(epoch.node);
    writer.put(checkpoint(epoch, 1)).await.unwrap();
    // Wait until the slow node has fetched part of the checkpoint.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let second = checkpoint(epoch, 2);
    writer.put(second.clone()).await.unwrap();
    assert_ne!(cluster.store(slow).held().map(|held| held.digest), Some(second.digest()));
    cluster.all_hold(second.digest()).await;
    for node in cluster.running() {
        let reported = cluster.count_on(node, |event| matches!(event, StoreEvent::FalseClaim { .. }));
        assert_eq!(reported, 0, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fetch_ends_when_the_bytes_come_by_other_means() {
    let config = StoreConfig { retained: 1, ..config(5, 3, 9) };
    let cluster = start(5, config, 12_500_000).await;
    let epoch = first_epoch(&cluster).await;
    let slow = cluster.others(epoch.node).pop().unwrap();
    cluster.network.set_bandwidth(slow, 200_000);
    let writer = cluster.store(epoch.node);
    let first = checkpoint(epoch, 1);
    writer.put(first.clone()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.store(slow).held(), None);
    let before = frames(&cluster, slow, Class::Blob).received_bytes;
    let received = cluster.store(slow).blobs().import(first.blob()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    drop(received);
    let after = frames(&cluster, slow, Class::Blob).received_bytes - before;
    assert!(after < 100_000, "{after} provided bytes were fetched again, more than one chunk");
    let second = checkpoint(epoch, 2);
    writer.put(second.clone()).await.unwrap();
    cluster.all_hold(second.digest()).await;
    assert_eq!(cluster.store(slow).blobs().total_bytes(), S, "the first checkpoint is fully released");
}

#[tokio::test(start_paused = true)]
async fn a_fetch_continues_with_another_replica() {
    let mut cluster = start(5, config(5, 3, 5), 1_000_000).await;
    let epoch = first_epoch(&cluster).await;
    let away = cluster.others(epoch.node).pop().unwrap();
    cluster.network.isolate(away);
    let size = 8_000_000;
    let written = Checkpoint::new(checkpoint(epoch, 1).id(), parameters(1, size as usize), Metadata::new());
    cluster.store(epoch.node).put(written.clone()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let before: BTreeMap<NodeId, u64> = cluster
        .running()
        .into_iter()
        .map(|node| (node, frames(&cluster, node, Class::Blob).sent_bytes))
        .collect();
    cluster.network.repair();
    // Wait until some node has sent 6 MB of the checkpoint. At most 4 MiB can be in flight, so the receiver
    // then has part of it.
    let source = loop {
        let serving = cluster
            .running()
            .into_iter()
            .find(|&node| frames(&cluster, node, Class::Blob).sent_bytes > before[&node] + 6_000_000);
        if let Some(node) = serving {
            break node;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    assert_ne!(source, epoch.node, "the writer is asked last");
    cluster.crash(source).await;
    cluster.all_hold(written.digest()).await;
    let again: u64 = cluster
        .running()
        .into_iter()
        .map(|node| frames(&cluster, node, Class::Blob).sent_bytes - before[&node])
        .sum();
    assert!(again < size - 1_000_000, "{again} bytes were sent by others, after some had arrived");
    let living: BTreeSet<NodeId> = cluster.running().into_iter().collect();
    assert!(living.contains(&away));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_lost_with_its_writer_does_not_block_the_successor() {
    let mut cluster = start(5, config(5, 3, 6), 100_000).await;
    let epoch = first_epoch(&cluster).await;
    let first = Checkpoint::new(checkpoint(epoch, 1).id(), parameters(1, 1000), Metadata::new());
    cluster.store(epoch.node).put(first.clone()).await.unwrap();
    let writer = cluster.node(epoch.node);
    // Two seconds is long enough for gossip to announce that the writer has the checkpoint, but too short for
    // another node to fetch the checkpoint.
    let attempt =
        tokio::time::timeout(Duration::from_millis(2000), writer.store.put(checkpoint(epoch, 2))).await;
    assert!(attempt.is_err(), "{attempt:?}");
    cluster.crash(epoch.node).await;
    let successor = async {
        let mut newest = epoch;
        for node in cluster.running() {
            newest =
                cluster.store(node).aggregator().wait_for(|now| *now > Some(epoch)).await.unwrap().unwrap();
        }
        newest
    };
    let next = tokio::time::timeout(Duration::from_secs(60), successor).await.expect("a failover completes");
    let store = cluster.store(next.node);
    assert_eq!(store.latest().await.unwrap(), Some(first));
    let second = checkpoint(next, 2);
    store.put(second.clone()).await.unwrap();
    cluster.all_hold(second.digest()).await;
}

#[tokio::test(start_paused = true)]
async fn an_aggregator_that_crashes_early_is_replaced_in_time() {
    for seed in 1..=20 {
        let mut config = config(3, 2, seed);
        config.settings = config.settings.with_heartbeat_ms(250);
        let timeout = Duration::from_nanos(config.settings.detection_ns().0);
        let cluster = start(3, config, 2_000_000).await;
        let epoch = first_epoch(&cluster).await;
        let written = checkpoint(epoch, 1);
        cluster.store(epoch.node).put(written.clone()).await.unwrap();
        // Pause the writer. One peer already has the checkpoint. The third node may still try to fetch it
        // from the writer, because a pause leaves the writer's connections open.
        cluster.network.pause(epoch.node);
        let begun = tokio::time::Instant::now();
        let survivor = cluster.node(cluster.others(epoch.node)[0]);
        let mut aggregator = survivor.store.aggregator();
        let next = aggregator.wait_for(|now| *now > Some(epoch)).await.unwrap().unwrap();
        assert_eq!(cluster.store(next.node).latest().await.unwrap(), Some(written));
        // Allow three election timeouts. A node that has seen only a few heartbeats waits two timeouts before
        // it suspects the aggregator, and a failed election adds a third. A node that waited for its
        // connections to the paused writer to time out would exceed this limit.
        assert!(begun.elapsed() < 3 * timeout, "seed {seed}: {:?}", begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_right_after_an_election_succeeds_at_once() {
    for seed in 1..=20 {
        let cluster = start(5, config(5, 3, seed), 12_500_000).await;
        let first = cluster.running().into_iter().map(|node| {
            let mut aggregator = cluster.store(node).aggregator();
            Box::pin(async move { aggregator.wait_for(Option::is_some).await.unwrap().unwrap() })
        });
        let (mut epoch, ..) = futures_util::future::select_all(first).await;
        for _ in 0..10 {
            // Transfer leadership right after each election, before the peers have learned the new
            // aggregator's epoch and member list.
            let store = cluster.store(epoch.node);
            let mut aggregator = store.aggregator();
            aggregator.wait_for(|now| *now == Some(epoch)).await.unwrap();
            let begun = tokio::time::Instant::now();
            let next =
                store.step_down(None).await.unwrap_or_else(|error| panic!("seed {seed}, {epoch}: {error}"));
            assert!(next > epoch && next.node != epoch.node, "seed {seed}: {epoch} -> {next}");
            assert!(begun.elapsed() < Duration::from_millis(500), "seed {seed}: {:?}", begun.elapsed());
            epoch = next;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_to_a_node_that_no_other_can_reach_fails() {
    let cluster = start(5, config(5, 3, 1), 12_500_000).await;
    let (epoch, to) = cut_off_a_candidate(&cluster).await;
    let store = cluster.store(epoch.node);
    let error = store.step_down(Some(to)).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }), "{error}");
    let again = store.aggregator().borrow().unwrap();
    assert!(again > epoch && again.node == epoch.node, "{epoch} -> {again}");
    store.put(checkpoint(again, 1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_to_a_node_that_connects_late_succeeds() {
    for seed in 1..=20 {
        let cluster = start(5, config(5, 3, seed), 12_500_000).await;
        let (epoch, to) = cut_off_a_candidate(&cluster).await;
        let store = cluster.store(epoch.node);
        let late = async {
            // Repair the links after the node's first election has failed.
            tokio::time::sleep(Duration::from_millis(1800)).await;
            cluster.network.repair();
        };
        let (next, ()) = tokio::join!(store.step_down(Some(to)), late);
        let next = next.unwrap_or_else(|error| panic!("seed {seed}, {epoch}: {error}"));
        assert_eq!(next.node, to, "seed {seed}: {epoch} -> {next}");
        let checkpoint = checkpoint(next, 1);
        cluster.store(to).put(checkpoint).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_aggregator_without_a_connection_yet_is_not_suspected() {
    let fittest = NodeId(1);
    let behind = NodeId(2);
    for seed in 1..=20 {
        let cluster = start(5, config(5, 3, seed), 12_500_000).await;
        // Isolate the lagging node. Otherwise it might elect itself, as the most suitable node that it knows
        // of.
        cluster.network.isolate(behind);
        assert_eq!(cluster.store(fittest).await_aggregator().await.unwrap().node, fittest);
        cluster.network.repair();
        cluster.network.cut(fittest, behind);
        let mut aggregator = cluster.store(behind).aggregator();
        // The lagging node learns of the aggregator from its peers. Until then it may have been running an
        // election of its own.
        let epoch = aggregator.wait_for(Option::is_some).await.unwrap().unwrap();
        assert_eq!(epoch.node, fittest, "seed {seed}");
        let before = frames(&cluster, behind, Class::Election).sent_bytes;
        tokio::time::sleep(Duration::from_millis(1000)).await;
        assert_eq!(
            frames(&cluster, behind, Class::Election).sent_bytes,
            before,
            "seed {seed}: it started an election"
        );
        cluster.network.repair();
        let checkpoint = checkpoint(epoch, 1);
        cluster.store(fittest).put(checkpoint).await.unwrap();
    }
}
