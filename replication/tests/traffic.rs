//! Measures the network traffic that replicating one checkpoint causes. Ten nodes run over QUIC on loopback,
//! with established connections and no packet loss.
//!
//! Bytes are taken from quinn's connection statistics, plus 28 B of IPv4 and UDP headers per datagram, and
//! counted at the sender. The traffic of an idle period of the same length is subtracted. The result is the
//! median of twenty checkpoints, in units of a checkpoint's 248,024 B.
//!
//! Which node sends a copy depends on the scheduler, so `stores/delivery.rs` checks each node's share in virtual time.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use protocols::gossip::Thousandths;
use protocols::{Gossip, Ledger, Raft, RaftSubset};
use replication::blobs::Courier;
use replication::config::{ElectionTimeout, Exchange, Payload};
use replication::testkit::TestCluster;
use replication::testkit::conformance::{parameters, until};
use replication::{
    Blob, Checkpoint, CheckpointId, CheckpointStoreExt, Epoch, Metadata, NodeId, Phase, Settings, Slot,
    StoreConfig,
};
use tokio::time::Instant;
use transport::{DatagramCount, Transport};

const NODES: u64 = 10;
const CHECKPOINT_BYTES: usize = 248_024;
const PUTS: u64 = 20;
const HEARTBEAT_MS: u64 = 100;
const GOSSIP_INTERVAL_MS: u64 = 500;
const ELECTION_TIMEOUT: ElectionTimeout = ElectionTimeout { from_ms: 1000, to_ms: 2000 };
/// IPv4 and UDP headers of a datagram.
const HEADER_BYTES: u64 = 28;
/// Traffic sent up to this long after a write is attributed to that write.
const STRETCH: Duration = Duration::from_millis(300);
/// How long the traffic of the idle cluster is measured. This background traffic is subtracted from the
/// traffic of each write.
const IDLE: Duration = Duration::from_secs(5);
/// How long the test waits for a checkpoint to reach its replicas.
const TIMEOUT: Duration = Duration::from_secs(20);

fn nodes() -> BTreeSet<NodeId> {
    (1..=NODES).map(NodeId).collect()
}

fn raft(options: impl Into<replication::backend::AnyOptions>, payload: Payload) -> StoreConfig {
    let settings = Settings::new(options)
        .with_payload(payload)
        .with_election_timeout(ELECTION_TIMEOUT)
        .with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: 10_000, seed: 1, ..StoreConfig::new(settings, nodes()) }
}

/// Returns a gossip configuration that stores each checkpoint on six of the ten nodes.
fn gossip() -> StoreConfig {
    let settings = Settings::new(Gossip { write_quorum: 6, suspicion: Thousandths(6000) })
        .with_heartbeat_ms(GOSSIP_INTERVAL_MS);
    StoreConfig { min_put_timeout_ms: 10_000, seed: 1, ..StoreConfig::new(settings, nodes()) }
}

fn ledger() -> StoreConfig {
    let settings =
        Settings::new(Ledger).with_election_timeout(ELECTION_TIMEOUT).with_heartbeat_ms(HEARTBEAT_MS);
    StoreConfig { min_put_timeout_ms: 10_000, ..StoreConfig::new(settings, nodes()) }
}

/// Who sends the bytes of a checkpoint to its replicas.
#[derive(Clone, Copy, PartialEq)]
enum Sender {
    Store,
    Courier,
}

/// Bytes sent by each node so far.
fn sent_so_far(cluster: &TestCluster) -> BTreeMap<NodeId, u64> {
    let on_the_wire = |count: DatagramCount| count.sent_bytes + HEADER_BYTES * count.sent_datagrams;
    let of = |node| {
        let traffic = cluster.transport(node).traffic();
        on_the_wire(traffic.control) + on_the_wire(traffic.bulk)
    };
    cluster.running().into_iter().map(|node| (node, of(node))).collect()
}

/// Bytes that each node sends during `work` and shortly after it, and the elapsed time.
async fn sent_during(
    cluster: &TestCluster,
    work: impl Future<Output = ()>,
) -> (BTreeMap<NodeId, u64>, Duration) {
    let before = sent_so_far(cluster);
    let begun = Instant::now();
    work.await;
    tokio::time::sleep(STRETCH).await;
    let sent = sent_so_far(cluster).into_iter().map(|(node, sent)| (node, sent - before[&node])).collect();
    (sent, begun.elapsed())
}

/// Puts a checkpoint; returns when `copies` nodes hold it.
async fn put(cluster: &TestCluster, epoch: Epoch, round: u64, sender: Sender, copies: usize) {
    let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
    let blob = Blob::new(parameters(round, CHECKPOINT_BYTES));
    let checkpoint = Checkpoint::of_blob(id, blob.clone(), Metadata::new());
    let writer = cluster.node(epoch.node);
    let courier =
        Courier::new(writer.planes.replication.clone(), writer.store.blobs().clone(), Exchange::Star);
    let _announcement = (sender == Sender::Courier).then(|| courier.announce(blob.digest()));
    let carrying = async {
        let mut received = Vec::new();
        if sender == Sender::Courier {
            for node in cluster.others(epoch.node) {
                received.push(cluster.store(node).blobs().import(&blob).await.unwrap());
            }
        }
        received
    };
    let (receipt, _received) = tokio::join!(writer.store.put(checkpoint), carrying);
    receipt.unwrap();
    let held = async {
        while cluster.replicas(blob.digest()).len() < copies {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, held).await.unwrap();
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The traffic of a put.
struct Cost {
    /// Bytes sent by all nodes together, in multiples of the checkpoint size.
    all: f64,
    /// Bytes per second that an idle node sends, on average.
    idle_bytes_per_s: f64,
}

async fn cost(backend: StoreConfig, sender: Sender, copies: usize) -> Cost {
    let cluster = TestCluster::new(backend).over_quic().start().await;
    let is_connected = |transport: &Arc<dyn Transport>| transport.connected().borrow().len() == ALL_NODES - 1;
    until("all connections", || cluster.transports().all(is_connected)).await;
    let epoch = cluster.agreed(None).await;
    // Warms up connections and timers.
    for round in 1..=2 {
        put(&cluster, epoch, round, sender, copies).await;
    }
    tokio::time::sleep(STRETCH).await;
    let (sent, elapsed) = sent_during(&cluster, tokio::time::sleep(IDLE)).await;
    let idle_bytes_per_s = sent.values().sum::<u64>() as f64 / NODES as f64 / elapsed.as_secs_f64();
    let mut all = Vec::new();
    for round in 3..3 + PUTS {
        let (sent, elapsed) = sent_during(&cluster, put(&cluster, epoch, round, sender, copies)).await;
        let idle = idle_bytes_per_s * elapsed.as_secs_f64();
        all.push((sent.values().sum::<u64>() as f64 - idle * NODES as f64) / CHECKPOINT_BYTES as f64);
    }
    let cost = Cost { all: median(all), idle_bytes_per_s };
    println!("{:.3} S in all, idle {:.0} B/s per node", cost.all, cost.idle_bytes_per_s);
    cost
}

/// Returns the bytes that an idle cluster sends per heartbeat interval and follower, counting both
/// directions.
fn per_heartbeat(cost: &Cost) -> f64 {
    let per_s = cost.idle_bytes_per_s * NODES as f64;
    per_s / (1000.0 / HEARTBEAT_MS as f64) / (NODES - 1) as f64
}

const ALL_NODES: usize = NODES as usize;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_inline() {
    let cost = cost(raft(Raft, Payload::Inline), Sender::Store, ALL_NODES).await;
    assert!(cost.all <= 1.07 * 9.0, "{} S", cost.all);
    assert!(per_heartbeat(&cost) <= 400.0, "{} B per heartbeat and follower", per_heartbeat(&cost));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_digest_without_reuse() {
    let cost = cost(raft(Raft, Payload::Digest), Sender::Store, ALL_NODES).await;
    assert!(cost.all <= 1.07 * 9.0, "{} S", cost.all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_digest_with_reuse() {
    let cost = cost(raft(Raft, Payload::Digest), Sender::Courier, ALL_NODES).await;
    assert!(cost.all <= 0.05 * 9.0, "{} S", cost.all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_subset_inline() {
    let three = RaftSubset { voters: 3 };
    let cost = cost(raft(three, Payload::Inline), Sender::Store, 3).await;
    assert!(cost.all <= 1.07 * 2.0, "{} S", cost.all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_without_reuse() {
    // On loopback, the fastest fan-out is often that of a star.
    let mut config = gossip();
    config.settings.common.fan_out = Some(2);
    let cost = cost(config, Sender::Store, ALL_NODES).await;
    assert!(cost.all <= 1.12 * 9.0, "{} S", cost.all);
    assert!(cost.idle_bytes_per_s <= 8000.0, "{} B/s per node", cost.idle_bytes_per_s);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_with_reuse() {
    let cost = cost(gossip(), Sender::Courier, ALL_NODES).await;
    assert!(cost.all <= 0.10 * 9.0, "{} S", cost.all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ledger_without_reuse() {
    let cost = cost(ledger(), Sender::Store, ALL_NODES).await;
    assert!(cost.all <= 1.15 * 9.0, "{} S", cost.all);
    assert!(per_heartbeat(&cost) <= 400.0, "{} B per heartbeat and follower", per_heartbeat(&cost));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ledger_with_reuse() {
    let cost = cost(ledger(), Sender::Courier, ALL_NODES).await;
    assert!(cost.all <= 0.15 * 9.0, "{} S", cost.all);
}
