//! Measures the CPU time of a `put` on Raft. All nodes run in one process, on the simulated network and in
//! virtual time, so no time is spent waiting. `put.rs` and `quic.rs` measure real connections.

mod common;

use std::time::Duration;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use replication::NodeId;
use replication::config::Payload;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use tokio::runtime::Builder;
use transport::channel::LinkSpec;

/// Cluster sizes. All nodes vote.
const NODES: [u64; 5] = [1, 3, 5, 7, 10];

/// Sizes of a checkpoint, in bytes.
const SIZES: [(&str, usize); 3] = [("1kB", 1_024), ("248kB", 248_024), ("10MB", 10_000_000)];

async fn start(nodes: u64, payload: Payload) -> TestCluster {
    let config = common::raft((1..=nodes).map(NodeId).collect(), payload);
    let link = LinkSpec { delay: Duration::ZERO, ..LinkSpec::default() };
    common::ready(TestCluster::new(config).with_link(link)).await
}

fn puts(c: &mut Criterion) {
    for (payload, name) in [(Payload::Inline, "inline"), (Payload::Digest, "digest")] {
        let mut group = c.benchmark_group(format!("raft_put_{name}"));
        group
            .sample_size(10)
            .measurement_time(Duration::from_secs(2))
            .warm_up_time(Duration::from_millis(500));
        for (size, bytes) in SIZES {
            for nodes in NODES {
                let runtime = Builder::new_current_thread()
                    .enable_time()
                    .start_paused(true)
                    .build()
                    .expect("a runtime");
                let cluster = runtime.block_on(start(nodes, payload));
                let mut seeds = 0..;
                group.throughput(Throughput::Bytes(bytes as u64));
                group.bench_function(BenchmarkId::new(size, nodes), |b| {
                    // Use new bytes for every put, because the store does not send bytes that a replica
                    // already has.
                    let fresh = || parameters(seeds.next().unwrap_or_default(), bytes);
                    let put = |bytes| runtime.block_on(cluster.put_next(bytes)).expect("acknowledged");
                    b.iter_batched(fresh, put, BatchSize::PerIteration);
                });
            }
        }
        group.finish();
    }
}

criterion_group!(benches, puts);
criterion_main!(benches);
