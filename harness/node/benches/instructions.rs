//! Instruction counts of this crate's hot paths, measured with Callgrind. `scripts/bench-gate` runs and
//! compares them.
//!
//! Nothing here depends on time, threads or randomness, so the counts are reproducible.

#[path = "../../../replication/benches/counted/mod.rs"]
mod counted;
mod inputs;

use std::hint::black_box;

use counted::count;
use node::capture::Tally;
use node::histogram;

fn capture() -> (Tally, Vec<Vec<u8>>) {
    (inputs::tally(), inputs::packets(10_000))
}

fn capture_tally((mut tally, packets): (Tally, Vec<Vec<u8>>)) -> (Tally, Vec<Vec<u8>>) {
    for head in black_box(&packets) {
        tally.packet(inputs::packet(head));
    }
    (tally, packets)
}

fn histogram_record(samples_ns: Vec<u64>) -> (Vec<u64>, u64) {
    let recorded = histogram::of(black_box(&samples_ns)).map_or(0, |histogram| black_box(histogram).len());
    (samples_ns, recorded)
}

fn main() {
    counted::main(&[
        ("capture_tally/of_10000_packets", || count(capture(), capture_tally)),
        ("histogram_record/of_10000_samples", || count(inputs::samples_ns(10_000), histogram_record)),
    ]);
}
