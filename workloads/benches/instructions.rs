//! Counts the instructions of this crate's hot paths with Callgrind. `scripts/bench-gate` runs these benches
//! and compares them with the baseline.
//!
//! Nothing here depends on time, threads or chance, so the counts are reproducible.

#[path = "../../replication/benches/counted/mod.rs"]
mod counted;
mod inputs;
mod paths;

use std::hint::black_box;

use bytes::Bytes;
use counted::count;
use paths::{answer_reads, replicate_writes, snapshot};
use replication::Checkpoint;
use tempfile::TempDir;
use workloads::federated::{Examples, Source, Split, model};
use workloads::keyvalue::message::Request;
use workloads::keyvalue::replica::Replica;

fn fedavg(uploads: Vec<Vec<f32>>) -> (Vec<Vec<f32>>, Vec<f32>) {
    let mean = paths::average(black_box(&uploads));
    (uploads, black_box(mean))
}

fn initial() -> Vec<f32> {
    model::initial(1)
}

fn parameters_encode(parameters: Vec<f32>) -> Option<Bytes> {
    black_box(model::encode(black_box(parameters)).ok())
}

fn parameters_decode(bytes: Bytes) -> (Bytes, usize) {
    let decoded = model::decode(black_box(&bytes)).map_or(0, |parameters| black_box(&parameters).len());
    (bytes, decoded)
}

fn cifar_decode((folder, source): (TempDir, Source)) -> (TempDir, Option<Examples>) {
    let examples = source.read(Split::Train, &inputs::indices(256));
    (folder, black_box(examples.ok()))
}

fn writing() -> (Replica, Vec<Request>) {
    (inputs::filled_replica(), inputs::writes(64))
}

fn kv_write((mut replica, requests): (Replica, Vec<Request>)) -> (Replica, Vec<Request>, usize) {
    let answered = replicate_writes(&mut replica, black_box(&requests));
    (replica, requests, black_box(answered))
}

fn reading() -> (Replica, Vec<Request>) {
    (inputs::filled_replica(), inputs::reads(64))
}

fn kv_read((replica, requests): (Replica, Vec<Request>)) -> (Replica, Vec<Request>, usize) {
    let found = answer_reads(&replica, black_box(&requests));
    (replica, requests, black_box(found))
}

fn kv_snapshot(replica: Replica) -> (Replica, Checkpoint) {
    let snapshot = snapshot(black_box(&replica));
    (replica, black_box(snapshot))
}

fn main() {
    counted::main(&[
        ("fedavg/of_10_uploads", || count(inputs::uploads(), fedavg)),
        ("parameters_encode/of_62006", || count(initial(), parameters_encode)),
        ("parameters_decode/of_62006", || count(inputs::encoded(), parameters_decode)),
        ("cifar_decode/of_256_records", || count(inputs::cifar(), cifar_decode)),
        ("kv_write/batch_of_64", || count(writing(), kv_write)),
        ("kv_read/times_64", || count(reading(), kv_read)),
        ("kv_snapshot/of_10000_entries", || count(inputs::filled_replica(), kv_snapshot)),
    ]);
}
