//! `replication/tests/traffic.rs` sets upper bounds on the traffic per checkpoint. These tests check the same
//! bounds against real IP packets, captured from ten nodes in network namespaces. Needs root.

use crate::netns::{finished, harness_of};

const NODES: usize = 10;
/// Number of rounds, each of which writes one checkpoint. With this many rounds, the initial handshakes
/// (about 180 kB), for which the bounds make no allowance, are negligible.
const ROUNDS: &str = "20";
const FOLLOWERS: f64 = 9.0;
/// Upper bounds for the bytes of one heartbeat to one follower, and for the bytes per second that a gossip
/// node sends. The values are those of `replication/tests/traffic.rs`.
const HEARTBEAT_BYTES: f64 = 400.0;
const GOSSIP_BYTES_PER_S: f64 = 8000.0;
const HEADER_BYTES: u64 = 28;

/// Runs a job with `options` and asserts that its replication traffic stays within a bound. Each packet is
/// counted once, at its sender. The bound allows `s_per_put` times the checkpoint size for each write, plus
/// `idle_bytes_per_s` for each second of the job.
fn assert_cost(options: &[&str], s_per_put: f64, idle_bytes_per_s: f64) {
    let dir = tempfile::tempdir().unwrap();
    // Skip the training: random updates of the model's size cause the same traffic.
    let job = ["--engine", "none", "--rounds", ROUNDS];
    let output = harness_of(NODES, dir.path(), &[&job, options].concat()).output().unwrap();
    let run = finished(dir.path(), output);
    run.assert_counts_agree(true);
    let number = |name: &str| run.summary[name].as_u64().unwrap_or_else(|| panic!("{name}: {}", run.summary));
    let captured = run.summary["traffic"]["replication_bytes"].as_u64().unwrap();
    let startup: u64 = run
        .rows("traffic.csv")
        .iter()
        .filter(|row| (row["plane"].as_str(), row["span"].as_str()) == ("replication", "startup"))
        .filter(|row| row["unit"] == "datagrams")
        .map(|row| {
            row["sent_bytes"].parse::<u64>().unwrap() + HEADER_BYTES * row["sent"].parse::<u64>().unwrap()
        })
        .sum();
    let seconds = (number("elapsed_ns") - number("start_ns")) as f64 / 1e9;
    let checkpoint = number("checkpoint_bytes") as f64;
    let puts = run.rows("checkpoints.csv").len() as f64;
    let spent = captured.checked_sub(startup).unwrap() as f64;
    let allowed = puts * s_per_put * checkpoint + seconds * idle_bytes_per_s;
    println!(
        "{options:?}: {:.3} x model size per put, with idle traffic; bound {s_per_put:.3} + {:.3} idle",
        spent / puts / checkpoint,
        seconds * idle_bytes_per_s / puts / checkpoint
    );
    assert!(spent <= allowed, "{spent} B sent, {allowed} B allowed");
}

fn with_heartbeats(options: &[&str], s_per_put: f64) {
    let options = [&["--heartbeat", "100ms"], options].concat();
    assert_cost(&options, s_per_put, HEARTBEAT_BYTES * FOLLOWERS * 10.0);
}

fn with_gossip(options: &[&str], s_per_put: f64) {
    let options = [&["--backend", "gossip", "--heartbeat", "500ms"], options].concat();
    assert_cost(&options, s_per_put, GOSSIP_BYTES_PER_S * NODES as f64);
}

#[test]
#[ignore = "needs root and iproute2"]
fn ten_nodes_with_large_parameters_agree_in_all_three_counts_and_drop_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--engine", "none", "--parameter-bytes", "10MB", "--rounds", "2", "--payload", "inline"];
    let output = harness_of(NODES, dir.path(), &[&options[..], &["--election-timeout", "5s-10s"]].concat())
        .output()
        .unwrap();
    let run = finished(dir.path(), output);
    let traffic = &run.summary["traffic"];
    assert_eq!((&traffic["dropped_packets"], &traffic["exact"]), (&0.into(), &true.into()), "{traffic}");
    for row in run.rows("capture_totals.csv") {
        let bytes = |of: &str| row[&format!("{of}_bytes")].parse::<u64>().unwrap();
        assert_eq!(bytes("learning") + bytes("replication") + bytes("other"), bytes("interface"), "{row:?}");
    }
    assert!(traffic["transport_difference"].as_f64().unwrap() <= 0.005, "{traffic}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn raft_inline_costs_little_more_than_the_payload() {
    with_heartbeats(&["--backend", "raft", "--payload", "inline"], 1.07 * FOLLOWERS);
}

#[test]
#[ignore = "needs root and iproute2"]
fn raft_digest_costs_the_same_without_reuse_and_next_to_nothing_with_it() {
    let digest = ["--backend", "raft", "--payload", "digest"];
    with_heartbeats(&[&digest[..], &["--no-reuse"]].concat(), 1.07 * FOLLOWERS);
    with_heartbeats(&digest, 0.05 * FOLLOWERS);
}

#[test]
#[ignore = "needs root and iproute2"]
fn raft_subset_costs_only_its_few_replicas() {
    with_heartbeats(&["--backend", "raft-subset", "--voters", "3", "--payload", "inline"], 1.07 * 2.0);
}

#[test]
#[ignore = "needs root and iproute2"]
fn gossip_costs_its_replicas_plus_its_gossip_messages() {
    with_gossip(&["--no-reuse"], 1.12 * FOLLOWERS);
    with_gossip(&[], 0.10 * FOLLOWERS);
}
