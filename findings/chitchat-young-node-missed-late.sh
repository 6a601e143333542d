#!/usr/bin/env bash
# chitchat 0.13.0: the shorter a node's uptime, the longer it takes to detect its failure.
#
# Expected from the documentation: the timeout adapts to the observed heartbeat intervals, so with gossip every 100 ms
# every failure is detected about equally fast. `initial_interval` (default 5 s) matters only until heartbeats arrive.
# Observed: `initial_interval` stays in the mean with the weight of five samples. Detection takes almost 8 s after an
# uptime of 1 s, 1.4 s after 10 s, and 0.6 s after a minute. Failovers early in a test therefore look much slower than
# later ones.
# Workaround: set `initial_interval` to the gossip interval. Detection then takes about 0.5 s at any uptime.
#
# Runs two nodes in one process in tokio's virtual time, and stops one of them. Needs Cargo
# with Rust 1.86 or newer and a C compiler.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"

cat >"$dir/Cargo.toml" <<'TOML'
[package]
name = "seen"
edition = "2024"

[dependencies]
chitchat = "=0.13.0"
tokio = { version = "1", features = ["macros", "test-util"] }
TOML

cat >"$dir/src/main.rs" <<'RUST'
use std::time::Duration;

use chitchat::transport::ChannelTransport;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion, spawn_chitchat,
};
use tokio::time::{Instant, sleep};

async fn node(
    port: u16,
    seed: &str,
    transport: &ChannelTransport,
    detector: &FailureDetectorConfig,
) -> ChitchatHandle {
    let address = ([127, 0, 0, 1], port).into();
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(port.to_string(), 0, address),
        cluster_id: "seen".into(),
        gossip_interval: Duration::from_millis(100),
        listen_addr: address,
        seed_nodes: vec![seed.into()],
        failure_detector_config: detector.clone(),
        marked_for_deletion_grace_period: Duration::from_secs(900),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V0,
    };
    spawn_chitchat(config, vec![], transport).await.unwrap()
}

/// How long a node that is stopped at this age still counts as alive.
async fn missed_after(age: Duration, detector: FailureDetectorConfig) -> Duration {
    let transport = ChannelTransport::default();
    let watcher = node(1, "127.0.0.1:2", &transport, &detector).await;
    let other = node(2, "127.0.0.1:1", &transport, &detector).await;
    let alive = async || watcher.with_chitchat(|node| node.live_nodes().count()).await == 2;
    sleep(age).await;
    assert!(alive().await);
    other.shutdown().await.unwrap();
    let stopped = Instant::now();
    while alive().await {
        sleep(Duration::from_millis(10)).await;
    }
    stopped.elapsed()
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    let default = FailureDetectorConfig::default();
    let fitting = FailureDetectorConfig { initial_interval: Duration::from_millis(100), ..default.clone() };
    for detector in [default, fitting] {
        for age in [1, 10, 60] {
            let missed = missed_after(Duration::from_secs(age), detector.clone()).await;
            println!("{} {age} {}", detector.initial_interval.as_millis(), missed.as_millis());
        }
    }
}
RUST

cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" >"$dir/seen"
while read -r initial age missed; do
    echo "chitchat 0.13.0, initial interval $initial ms: a failure after $age s of uptime was detected in $missed ms"
    case $initial-$age in
        5000-1) [ "$missed" -gt 6000 ] ;;
        5000-10) [ "$missed" -gt 1000 ] ;;
        *) [ "$missed" -lt 900 ] ;;
    esac || { echo "the behaviour has changed"; exit 1; }
done <"$dir/seen"
