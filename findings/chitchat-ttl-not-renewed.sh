#!/usr/bin/env bash
# chitchat 0.13.0: setting a key again does not renew its time to live (TTL) unless the value changes.
#
# Expected from the documentation of `set_with_ttl`: each call restarts the TTL, so a node that sets "busy" every
# second keeps the key alive.
# Observed: setting the same value does nothing. The key expires one TTL after it was first set, and the next call
# recreates it. Other nodes see it disappear and reappear once per TTL.
# Workaround: change the value each time, for example by including a counter.
#
# Two nodes in one process gossip every second for a minute of tokio's virtual time. Needs
# Cargo with Rust 1.86 or newer and a C compiler.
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
use tokio::time::sleep;

async fn node(port: u16, seed: &str, transport: &ChannelTransport) -> ChitchatHandle {
    let address = ([127, 0, 0, 1], port).into();
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(port.to_string(), 0, address),
        cluster_id: "seen".into(),
        gossip_interval: Duration::from_secs(1),
        listen_addr: address,
        seed_nodes: vec![seed.into()],
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(10), // which is also the time to live
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V0,
    };
    spawn_chitchat(config, vec![], transport).await.unwrap()
}

/// Counts the seconds of a minute in which the reader lacks the key after first seeing it.
async fn missing(value: impl Fn(u32) -> String) -> u32 {
    let transport = ChannelTransport::default();
    let reader = node(1, "127.0.0.1:2", &transport).await;
    let writer = node(2, "127.0.0.1:1", &transport).await;
    let (mut seen, mut missing) = (false, 0);
    // Between the rounds of gossip, which are at whole seconds.
    sleep(Duration::from_millis(100)).await;
    for second in 0..60 {
        writer.with_chitchat(|node| node.self_node_state().set_with_ttl("state", value(second))).await;
        sleep(Duration::from_millis(500)).await;
        let id = writer.chitchat_id();
        let there = reader
            .with_chitchat(|node| node.node_state(id).is_some_and(|state| state.contains_key("state")))
            .await;
        seen |= there;
        missing += u32::from(seen && !there);
        sleep(Duration::from_millis(500)).await;
    }
    assert!(seen);
    missing
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    println!("same {}", missing(|_| "busy".into()).await);
    println!("other {}", missing(|second| format!("busy {second}")).await);
}
RUST

cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" >"$dir/seen"
while read -r value missing; do
    echo "chitchat 0.13.0, $value value set every second, time to live 10 s: missing in $missing of 60 seconds"
    case $value in
        same) [ "$missing" -gt 0 ] ;;
        other) [ "$missing" = 0 ] ;;
    esac || { echo "the behaviour has changed"; exit 1; }
done <"$dir/seen"
