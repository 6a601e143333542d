//! Runs the same job on the backends other than the default, Raft: ten nodes, five rounds, and two kills of
//! the aggregator.

use serde_json::Value;

use crate::federated::{Run, run};

/// Runs the job with `options`, a kill of the aggregator in round 2, and the fault `second`. Each round lasts
/// long enough for the cluster to elect a new aggregator and then replace a dead voter.
fn two_kills(options: &[&str], second: &str) -> Run {
    let job = [
        "--nodes",
        "10",
        "--rounds",
        "5",
        "--engine",
        "none",
        "--fit-time",
        "3s",
        "--fault",
        "kill@aggregator,round:2",
        "--fault",
        second,
    ];
    run(&[&job[..], options].concat())
}

/// Asserts that the job completed and that at least `replicas` nodes have the acknowledged state.
fn assert_survived(run: &Run, replicas: usize) -> Value {
    run.assert_completed(5);
    let summary = run.summary();
    assert_eq!((&summary["faults_injected"], &summary["nodes_alive"]), (&2.into(), &8.into()), "{summary}");
    assert!(summary["epochs"].as_u64() >= Some(3), "{summary}");
    assert!(summary["checkpoint"]["replicas"].as_array().unwrap().len() >= replicas, "{summary}");
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
    summary
}

#[test]
fn raft_subset_survives_two_aggregator_kills_with_a_voter_replaced_between() {
    let options = [
        "--backend",
        "raft-subset",
        "--voters",
        "3",
        "--voter-grace",
        "1s",
        "--election-timeout",
        "500-1000ms",
    ];
    let run = two_kills(&options, "kill@aggregator,voters-changed");
    let summary = assert_survived(&run, 2);
    assert!(summary["voters_replaced"].as_u64() >= Some(1), "{summary}");
    let changes = run.rows("events.csv");
    assert!(changes.iter().any(|row| row["event"] == "voters_changed" && row["detail"].contains("joined=")));
}

#[test]
fn gossip_survives_two_aggregator_kills() {
    let run = two_kills(&["--backend", "gossip"], "kill@aggregator,round:4");
    let summary = assert_survived(&run, 6);
    assert_eq!(
        (&summary["rival_aggregators"], &summary["corrupt_blobs"]),
        (&0.into(), &0.into()),
        "{summary}"
    );
}
