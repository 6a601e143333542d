//! Measures how much writing to disk slows down a `put`, for each replicating backend except the ledger.
//! Three nodes run over QUIC in one process, and two of them must hold each checkpoint of 248,024 B. The
//! variants keep their state in memory, on the file system of the current directory, or on tmpfs (/dev/shm),
//! where flushes cost nothing.
//!
//! Run it with `cargo bench -p checkpoint-store-replication --bench disk [-- FILTER]`. After criterion's own
//! output, a final pass interleaves all variants and prints medians and ratios. Use those for comparisons,
//! because they were measured under the same load.

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common::{HEARTBEAT_MS, PUT_TIMEOUT_MS};
use criterion::Criterion;
use protocols::Gossip;
use protocols::gossip::Thousandths;
use replication::net::transport::Transport as _;
use replication::net::transport::identity::{KeySet, Plane};
use replication::net::transport::quic::{QuicConfig, QuicTransport};
use replication::testkit::conformance::parameters;
use replication::{
    AnyStore, CheckpointStoreExt, Epoch, NodeId, Payload, Settings, Silent, Site, Storage, StoreConfig, open,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const NODES: u64 = 3;
const CHECKPOINT_BYTES: usize = 248_024;
const INTERLEAVED_SAMPLES: usize = 100;

fn nodes() -> BTreeSet<NodeId> {
    (1..=NODES).map(NodeId).collect()
}

fn raft(payload: Payload) -> StoreConfig {
    common::raft(nodes(), payload)
}

fn backends() -> [(&'static str, StoreConfig); 3] {
    let settings =
        Settings::new(Gossip { replicas: 2, suspicion: Thousandths(15_000) }).with_heartbeat_ms(HEARTBEAT_MS);
    let gossip =
        StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed: 1, ..StoreConfig::new(settings, nodes()) };
    [("raft_inline", raft(Payload::Inline)), ("raft_digest", raft(Payload::Digest)), ("gossip", gossip)]
}

struct Cluster {
    name: String,
    epoch: Epoch,
    aggregator: AnyStore,
    round: u64,
    _rest: Vec<(Arc<QuicTransport>, AnyStore)>,
    _files: Option<TempDir>,
}

impl Cluster {
    /// Starts three nodes that keep their state in a temporary folder in `dir`, or in memory if it is `None`.
    async fn start(name: String, backend: &StoreConfig, dir: Option<&Path>) -> Self {
        let keys = KeySet::generate((1..=3).map(NodeId)).expect("random numbers");
        let bind = |node: &NodeId| {
            let identity = keys.identity(*node).expect("a key");
            let config = QuicConfig::new(identity, Plane::Replication, common::loopback());
            (*node, QuicTransport::bind(config).expect("a socket"))
        };
        let transports: BTreeMap<NodeId, Arc<QuicTransport>> = nodes().iter().map(bind).collect();
        let addresses: BTreeMap<_, _> =
            transports.iter().map(|(node, quic)| (*node, quic.local_addr())).collect();
        let files = dir.map(|dir| TempDir::new_in(dir).expect("a folder"));
        let mut rest = Vec::new();
        for (node, quic) in &transports {
            quic.set_peers(addresses.clone()).expect("peers");
            let file = files.as_ref().map(|files| files.path().join(format!("node-{node}.redb")));
            let storage = file.map(|file| Storage::open(file).expect("a file"));
            let site = Site { storage, ..Site::new(quic.clone(), Arc::new(Silent)) };
            rest.push((quic.clone(), open(backend.clone(), site).await.expect("a store")));
        }
        for (quic, _) in &rest {
            quic.ready(&quic.peers()).await;
        }
        let epoch = rest[0].1.await_aggregator().await.expect("an aggregator");
        let aggregator =
            rest.iter().find(|(quic, _)| quic.local() == epoch.node).expect("a member").1.clone();
        Self { name, epoch, aggregator, round: 0, _rest: rest, _files: files }
    }

    async fn put(&mut self) {
        self.round += 1;
        let bytes = parameters(self.round, CHECKPOINT_BYTES);
        let checkpoint = common::checkpoint(self.epoch, self.round, bytes);
        self.aggregator.put(checkpoint).await.expect("acknowledged");
    }
}

fn criterion_part(runtime: &Runtime, clusters: &mut [Cluster]) {
    let mut criterion = Criterion::default().configure_from_args();
    let mut group = criterion.benchmark_group("put_248024B_3_nodes");
    group.sample_size(20).measurement_time(Duration::from_secs(3));
    for cluster in clusters {
        let name = cluster.name.clone();
        group.bench_function(name, |b| b.iter(|| runtime.block_on(cluster.put())));
    }
    group.finish();
    criterion.final_summary();
}

fn main() {
    let runtime = common::runtime();
    let shm = Some(Path::new("/dev/shm")).filter(|shm| shm.is_dir());
    let mut clusters = Vec::new();
    for (backend, config) in backends() {
        let start =
            |medium, dir| runtime.block_on(Cluster::start(format!("{backend}_{medium}"), &config, dir));
        clusters.push(start("memory", None));
        clusters.push(start("disk", Some(Path::new("."))));
        clusters.extend(shm.map(|shm| start("tmpfs", Some(shm))));
    }
    criterion_part(&runtime, &mut clusters);

    let mut samples = vec![Vec::new(); clusters.len()];
    for _ in 0..INTERLEAVED_SAMPLES {
        for (cluster, samples) in clusters.iter_mut().zip(&mut samples) {
            let begun = Instant::now();
            runtime.block_on(cluster.put());
            samples.push(begun.elapsed().as_micros());
        }
    }
    println!("interleaved medians of {INTERLEAVED_SAMPLES}:");
    let media = clusters.len() / backends().len();
    for (clusters, samples) in clusters.chunks(media).zip(samples.chunks_mut(media)) {
        let medians: Vec<u128> = samples.iter_mut().map(|samples| common::median(samples)).collect();
        for (cluster, median) in clusters.iter().zip(&medians) {
            println!(
                "  {} {median} us, {:.2} times memory",
                cluster.name,
                *median as f64 / medians[0] as f64
            );
        }
    }
    // No graceful shutdown is needed.
    runtime.shutdown_background();
}
