//! Measures the CPU time of key-value operations from request to response, excluding network and store.
//! `instructions.rs` measures the same code paths.

mod inputs;
mod paths;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};

fn operations(c: &mut Criterion) {
    let mut group = c.benchmark_group("kv");
    let filled = inputs::filled_replica();
    for count in [1, 64, 1_024] {
        group.throughput(Throughput::Elements(count));
        let writes = inputs::writes(count);
        group.bench_function(format!("write, batch of {count}"), |b| {
            b.iter_batched_ref(
                || filled.clone(),
                |replica| paths::replicate_writes(replica, &writes),
                BatchSize::PerIteration,
            );
        });
    }
    let reads = inputs::reads(64);
    group.throughput(Throughput::Elements(64));
    group.bench_function("read", |b| b.iter(|| paths::answer_reads(&filled, &reads)));
    group.bench_function("snapshot of 10000 entries", |b| b.iter(|| paths::snapshot(&filled)));
    group.finish();
}

criterion_group!(benches, operations);
criterion_main!(benches);
