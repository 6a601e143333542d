//! Measures the overhead of replication: a `put` of 248,024 B to 10 nodes with Raft, compared with sending
//! the same bytes to 9 peers over plain quinn streams, on loopback in one process.
//!
//! After criterion's own output, a final pass interleaves all variants and prints the ratios of their
//! medians. Use those for comparisons, because they were measured under the same load.

mod common;

use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::Criterion;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, ServerConfig};
use replication::NodeId;
use replication::config::Payload;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use tokio::runtime::Runtime;
use transport::Lane;
use transport::identity::{KeySet, Plane, server_name};

const NODES: u64 = 10;
const CHECKPOINT_BYTES: usize = 248_024;
const INTERLEAVED_SAMPLES: usize = 100;

/// Starts ten Raft nodes over QUIC.
async fn start_raft(payload: Payload) -> TestCluster {
    let config = common::raft((1..=NODES).map(NodeId).collect(), payload);
    common::ready(TestCluster::new(config).over_quic()).await
}

/// The baseline without replication: one endpoint with nine plain quinn connections. Each peer reads a whole
/// stream and replies with one byte.
struct Bare {
    connections: Vec<Connection>,
    round: u64,
    _endpoint: Endpoint,
}

impl Bare {
    async fn start() -> Self {
        let keys = KeySet::generate((1..=NODES).map(NodeId)).expect("random numbers");
        let identity = keys.identity(NodeId(1)).expect("a key");
        let tls = identity.client_config(Plane::Replication, Lane::Bulk).expect("TLS");
        let endpoint = Endpoint::client(common::loopback()).expect("a socket");
        let client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("TLS 1.3")));
        let mut connections = Vec::new();
        for node in 2..=NODES {
            let identity = keys.identity(NodeId(node)).expect("a key");
            let tls = identity.server_config(Plane::Replication).expect("TLS");
            let config =
                ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).expect("TLS 1.3")));
            let server = Endpoint::server(config, common::loopback()).expect("a socket");
            let addr = server.local_addr().expect("bound");
            tokio::spawn(common::read_streams(server, CHECKPOINT_BYTES));
            let connecting = endpoint
                .connect_with(client.clone(), addr, &server_name(identity.node()))
                .expect("a valid name");
            connections.push(connecting.await.expect("connected"));
        }
        Self { connections, round: 0, _endpoint: endpoint }
    }

    async fn send(&mut self) {
        self.round += 1;
        let bytes = parameters(self.round, CHECKPOINT_BYTES);
        let sending = self.connections.iter().map(|connection| common::send(connection, bytes.clone()));
        futures_util::future::join_all(sending).await;
    }
}

fn criterion_part(runtime: &Runtime, bare: &mut Bare, inline: &TestCluster, digest: &TestCluster) {
    let mut criterion = Criterion::default().configure_from_args();
    let mut group = criterion.benchmark_group("248024B_to_9_peers");
    group.sample_size(20).measurement_time(Duration::from_secs(5));
    group.throughput(criterion::Throughput::Bytes((NODES - 1) * CHECKPOINT_BYTES as u64));
    group.bench_function("bare_quinn", |b| b.iter(|| runtime.block_on(bare.send())));
    group.bench_function("raft_inline", |b| {
        b.iter(|| runtime.block_on(common::put(inline, CHECKPOINT_BYTES)))
    });
    group.bench_function("raft_digest", |b| {
        b.iter(|| runtime.block_on(common::put(digest, CHECKPOINT_BYTES)))
    });
    group.finish();
    criterion.final_summary();
}

fn main() {
    let runtime = common::runtime();
    let (mut bare, inline, digest) = runtime.block_on(async {
        (Bare::start().await, start_raft(Payload::Inline).await, start_raft(Payload::Digest).await)
    });
    criterion_part(&runtime, &mut bare, &inline, &digest);

    let mut samples = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..INTERLEAVED_SAMPLES {
        let begun = Instant::now();
        runtime.block_on(bare.send());
        samples[0].push(begun.elapsed().as_micros());
        let begun = Instant::now();
        runtime.block_on(common::put(&inline, CHECKPOINT_BYTES));
        samples[1].push(begun.elapsed().as_micros());
        let begun = Instant::now();
        runtime.block_on(common::put(&digest, CHECKPOINT_BYTES));
        samples[2].push(begun.elapsed().as_micros());
    }
    let [bare, inline, digest] = samples.map(|mut samples| common::median(&mut samples));
    println!("interleaved medians of {INTERLEAVED_SAMPLES}: bare quinn {bare} us");
    for (name, median) in [("raft inline", inline), ("raft digest", digest)] {
        println!("  {name} {median} us, {:.2} times bare quinn", median as f64 / bare as f64);
    }
    // No graceful shutdown is needed.
    runtime.shutdown_background();
}
