//! Measures how much writing to disk slows down a `put`, for each replicating backend except the ledger.
//! Three nodes run over QUIC in one process, and two of them must hold each checkpoint of 248,024 B. The
//! variants keep their state in memory, on the file system of the current directory, or on tmpfs (/dev/shm),
//! where flushes cost nothing.
//!
//! Run it with `cargo bench -p checkpoint-store-replication --bench disk [-- FILTER]`. After criterion's own
//! output, a final pass interleaves all variants and prints medians and ratios. Use those for comparisons,
//! because they were measured under the same load.

mod common;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use common::{HEARTBEAT_MS, PUT_TIMEOUT_MS};
use criterion::Criterion;
use protocols::Gossip;
use protocols::gossip::Thousandths;
use replication::config::Payload;
use replication::testkit::TestCluster;
use replication::{NodeId, Settings, StoreConfig};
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
    let settings = Settings::new(Gossip { write_quorum: 2, suspicion: Thousandths(15_000) })
        .with_heartbeat_ms(HEARTBEAT_MS);
    let gossip =
        StoreConfig { min_put_timeout_ms: PUT_TIMEOUT_MS, seed: 1, ..StoreConfig::new(settings, nodes()) };
    [("raft_inline", raft(Payload::Inline)), ("raft_digest", raft(Payload::Digest)), ("gossip", gossip)]
}

struct Variant {
    name: String,
    cluster: TestCluster,
    _files: Option<TempDir>,
}

impl Variant {
    /// Starts three nodes that keep their state in a temporary folder in `dir`, or in memory if it is `None`.
    async fn start(name: String, backend: &StoreConfig, dir: Option<&Path>) -> Self {
        let files = dir.map(|dir| TempDir::new_in(dir).expect("a folder"));
        let mut cluster = TestCluster::new(backend.clone()).over_quic();
        if let Some(files) = &files {
            cluster = cluster.with_files(files.path());
        }
        Self { name, cluster: common::ready(cluster).await, _files: files }
    }

    async fn put(&self) {
        common::put(&self.cluster, CHECKPOINT_BYTES).await;
    }
}

fn criterion_part(runtime: &Runtime, variants: &[Variant]) {
    let mut criterion = Criterion::default().configure_from_args();
    let mut group = criterion.benchmark_group("put_248024B_3_nodes");
    group.sample_size(20).measurement_time(Duration::from_secs(3));
    for variant in variants {
        let name = variant.name.clone();
        group.bench_function(name, |b| b.iter(|| runtime.block_on(variant.put())));
    }
    group.finish();
    criterion.final_summary();
}

fn main() {
    let runtime = common::runtime();
    let shm = Some(Path::new("/dev/shm")).filter(|shm| shm.is_dir());
    let mut variants = Vec::new();
    for (backend, config) in backends() {
        let start =
            |medium, dir| runtime.block_on(Variant::start(format!("{backend}_{medium}"), &config, dir));
        variants.push(start("memory", None));
        variants.push(start("disk", Some(Path::new("."))));
        variants.extend(shm.map(|shm| start("tmpfs", Some(shm))));
    }
    criterion_part(&runtime, &variants);

    let mut samples = vec![Vec::new(); variants.len()];
    for _ in 0..INTERLEAVED_SAMPLES {
        for (variant, samples) in variants.iter().zip(&mut samples) {
            let begun = Instant::now();
            runtime.block_on(variant.put());
            samples.push(begun.elapsed().as_micros());
        }
    }
    println!("interleaved medians of {INTERLEAVED_SAMPLES}:");
    let media = variants.len() / backends().len();
    for (variants, samples) in variants.chunks(media).zip(samples.chunks_mut(media)) {
        let medians: Vec<u128> = samples.iter_mut().map(|samples| common::median(samples)).collect();
        for (variant, median) in variants.iter().zip(&medians) {
            println!(
                "  {} {median} us, {:.2} times memory",
                variant.name,
                *median as f64 / medians[0] as f64
            );
        }
    }
    // No graceful shutdown is needed.
    runtime.shutdown_background();
}
