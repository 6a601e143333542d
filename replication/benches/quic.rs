//! Measures the overhead of this crate's transport over plain quinn streams: the round trip of a small
//! request and the throughput of a 10 MB one, between two nodes on loopback.
//!
//! After criterion's own output, a final pass interleaves both variants and prints the ratios of their
//! medians. Use those for comparisons, because they were measured under the same load.
//! Last come the bytes on the wire when one node sends a model to nine peers.

mod common;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use criterion::{Criterion, Throughput};
use futures_util::future::try_join_all;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, ServerConfig, TransportConfig, VarInt};
use replication::NodeId;
use replication::testkit::conformance::parameters;
use tokio::runtime::Runtime;
use transport::identity::{KeySet, Plane, server_name};
use transport::quic::{
    BULK_WINDOW_BYTES, QuicConfig, QuicTransport, SOCKET_BUFFER_BYTES, STREAM_WINDOW_BYTES,
};
use transport::{Class, Frame, Handler, Lane, Refusal, Transport};

const SMALL_BYTES: usize = 64;
const LARGE_BYTES: usize = 10_000_000;
const INTERLEAVED_SAMPLES: usize = 50;
const FAN_OUT_PEERS: u64 = 9;
const MODEL_BYTES: usize = 248_024;
/// The IPv4 and UDP headers of a datagram.
const HEADER_BYTES: u64 = 28;
/// Linux doubles this to its default limit.
const LINUX_SOCKET_BUFFER_BYTES: usize = 212_992 / 2;

/// Answers with an empty frame.
struct Taker;

#[async_trait]
impl Handler for Taker {
    async fn handle(&self, _from: NodeId, _request: Frame) -> Result<Frame, Refusal> {
        Ok(Frame::default())
    }
}

/// Two nodes connected by this crate's transport.
struct Ours {
    from: Arc<QuicTransport>,
    _to: Arc<QuicTransport>,
}

/// Returns `count` connected nodes.
async fn connect(count: u64, socket_buffer_bytes: usize) -> Vec<Arc<QuicTransport>> {
    let keys = KeySet::generate((1..=count).map(NodeId)).expect("random numbers");
    let bind = |node| {
        let identity = keys.identity(NodeId(node)).expect("a key");
        let config = QuicConfig::new(identity, Plane::Replication, common::loopback());
        QuicTransport::bind(QuicConfig { socket_buffer_bytes, ..config }).expect("a socket")
    };
    let nodes: Vec<_> = (1..=count).map(bind).collect();

    let addresses: BTreeMap<NodeId, SocketAddr> =
        nodes.iter().map(|quic| (quic.local(), quic.local_addr())).collect();
    for quic in &nodes {
        quic.serve(Arc::new(Taker));
        quic.set_peers(addresses.clone()).expect("peers");
    }
    for quic in &nodes {
        quic.ready(&quic.peers()).await;
    }
    nodes
}

impl Ours {
    async fn start() -> Self {
        let nodes = connect(2, SOCKET_BUFFER_BYTES).await;
        Self { from: nodes[0].clone(), _to: nodes[1].clone() }
    }

    async fn send(&self, class: Class, bytes: &Bytes) {
        let frame = Frame::new(1, Bytes::new()).with_segment(bytes.clone());
        self.from.request(NodeId(2), class, frame).await.expect("answered");
    }
}

/// A plain quinn connection. The peer reads a whole stream and replies with one byte.
struct Bare {
    connection: Connection,
    _endpoint: Endpoint,
}

/// Returns a configuration with the largest flow-control windows that the transport uses.
fn windows() -> Arc<TransportConfig> {
    let mut windows = TransportConfig::default();
    windows.stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES));
    windows.receive_window(VarInt::from_u32(BULK_WINDOW_BYTES));
    Arc::new(windows)
}

impl Bare {
    async fn start() -> Self {
        let keys = KeySet::generate([1, 2].map(NodeId)).expect("random numbers");
        let [client, server] = [1, 2].map(|node| keys.identity(NodeId(node)).expect("a key"));
        let tls = server.server_config(Plane::Replication).expect("TLS");
        let tls = Arc::new(QuicServerConfig::try_from(tls).expect("TLS 1.3"));
        let mut config = ServerConfig::with_crypto(tls);
        config.transport_config(windows());
        let other = Endpoint::server(config, common::loopback()).expect("a socket");
        let addr = other.local_addr().expect("bound");
        tokio::spawn(common::read_streams(other, LARGE_BYTES));
        let tls = client.client_config(Plane::Replication, Lane::Bulk).expect("TLS");
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("TLS 1.3")));
        config.transport_config(windows());
        let endpoint = Endpoint::client(common::loopback()).expect("a socket");
        let connecting =
            endpoint.connect_with(config, addr, &server_name(server.node())).expect("a valid name");
        Self { connection: connecting.await.expect("connected"), _endpoint: endpoint }
    }

    async fn send(&self, bytes: &Bytes) {
        common::send(&self.connection, bytes.clone()).await;
    }
}

fn criterion_part(runtime: &Runtime, ours: &Ours, bare: &Bare) {
    let mut criterion = Criterion::default().configure_from_args();
    for (name, class, bytes) in
        [("round_trip", Class::Digest, SMALL_BYTES), ("bulk_10MB", Class::Blob, LARGE_BYTES)]
    {
        let content = parameters(1, bytes);
        let mut group = criterion.benchmark_group(format!("quic_{name}"));
        group.sample_size(20).throughput(Throughput::Bytes(bytes as u64));
        group.bench_function("bare_quinn", |b| b.iter(|| runtime.block_on(bare.send(&content))));
        group.bench_function("transport", |b| b.iter(|| runtime.block_on(ours.send(class, &content))));
        group.finish();
    }
    criterion.final_summary();
}

fn interleaved(runtime: &Runtime, ours: &Ours, bare: &Bare) {
    println!("interleaved medians of {INTERLEAVED_SAMPLES}:");
    for (name, class, bytes) in
        [("round trip", Class::Digest, SMALL_BYTES), ("10 MB", Class::Blob, LARGE_BYTES)]
    {
        let content = parameters(1, bytes);
        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..INTERLEAVED_SAMPLES {
            let begun = Instant::now();
            runtime.block_on(bare.send(&content));
            samples[0].push(begun.elapsed().as_micros());
            let begun = Instant::now();
            runtime.block_on(ours.send(class, &content));
            samples[1].push(begun.elapsed().as_micros());
        }
        let [bare, ours] = samples.map(|mut samples| common::median(&mut samples));
        println!(
            "  {name}: bare quinn {bare} us, transport {ours} us, {:.2} times",
            ours as f64 / bare as f64
        );
    }
}

/// Prints the bytes on the wire for each byte of a model that one node sends to all others.
async fn fan_out(socket_buffer_bytes: usize) {
    let nodes = connect(FAN_OUT_PEERS + 1, socket_buffer_bytes).await;
    let sender = &nodes[0];
    let model = parameters(1, MODEL_BYTES);
    let wire_bytes = || {
        let count = sender.traffic().bulk;
        let datagrams = count.sent_datagrams + count.received_datagrams;
        u128::from(count.sent_bytes + count.received_bytes + datagrams * HEADER_BYTES)
    };

    // The median ignores the first samples, which include the probes of the path's MTU.
    let mut samples = Vec::new();
    for _ in 0..INTERLEAVED_SAMPLES {
        let before = wire_bytes();
        let frame = Frame::new(1, Bytes::new()).with_segment(model.clone());
        let requests =
            sender.peers().into_iter().map(|peer| sender.request(peer, Class::Blob, frame.clone()));
        try_join_all(requests).await.expect("answered");
        samples.push(wire_bytes() - before);
    }

    let ratio = common::median(&mut samples) as f64 / (FAN_OUT_PEERS as f64 * MODEL_BYTES as f64);
    println!("fan-out with socket buffers of {socket_buffer_bytes} B: {ratio:.3} times the payload");
}

fn main() {
    let runtime = common::runtime();
    let (ours, bare) = runtime.block_on(async { (Ours::start().await, Bare::start().await) });
    criterion_part(&runtime, &ours, &bare);
    interleaved(&runtime, &ours, &bare);
    for socket_buffer_bytes in [SOCKET_BUFFER_BYTES, LINUX_SOCKET_BUFFER_BYTES] {
        runtime.block_on(fan_out(socket_buffer_bytes));
    }
    // No graceful shutdown is needed.
    runtime.shutdown_timeout(Duration::ZERO);
}
