#!/usr/bin/env bash
# base2histogram 0.2.4: the first histogram of a process takes 26 MB, whatever its size.
#
# Expected from the documentation: a histogram with the default 252 buckets takes about 2 KiB.
# Observed: the first one fills lookup tables for all sixteen widths, the widest of which has 1.6 million buckets, and
# keeps them until the process exits. Further histograms take 2 KiB.
# Impact: the tables would be more than half of a Raft node's memory on a small board. openraft 0.10.2 creates such a
# histogram only with its feature `runtime-stats`.
#
# Needs Linux, and Cargo with Rust 1.85 or newer.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"

cat >"$dir/Cargo.toml" <<'TOML'
[package]
name = "seen"
edition = "2024"

[dependencies]
base2histogram = "=0.2.4"
TOML

cat >"$dir/src/main.rs" <<'RUST'
use base2histogram::Histogram;

/// Anonymous memory of this process, in kB.
fn memory_kb() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

fn main() {
    let before = memory_kb();
    let first = Histogram::<()>::new();
    let one = memory_kb();
    let second = Histogram::<()>::new();
    println!("{} {}", one - before, memory_kb() - one);
    drop((first, second));
}
RUST

read -r first second < <(cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target")
echo "base2histogram 0.2.4: the first histogram takes $first kB, the second $second kB"
[ "$first" -gt 20000 ] && [ "$second" -lt 100 ] || { echo "the behaviour has changed"; exit 1; }
