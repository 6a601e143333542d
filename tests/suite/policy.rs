//! Tests the policies that transfer leadership without a failure.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::Value;

use crate::federated::{run, small, start};

#[test]
fn every_node_has_its_turn_and_nothing_is_lost_or_trained_twice() {
    let endless = ["--nodes", "5", "--rounds", "100000", "--policy", "rotate:2"];
    let mut running = start(&small(&endless));
    running.await_events("a turn of each node", |events| {
        let served = events.iter().filter(|event| event["event"] == "serving");
        served.map(|event| event["epoch"]["node"].as_u64()).collect::<BTreeSet<_>>().len() == 5
    });
    running.signal(Signal::INT);
    let run = running.wait();
    assert_eq!(run.code(), 130, "{}", run.text());
    let summary = run.summary();
    assert!(summary["leadership_transfers"].as_u64() >= Some(4), "{summary}");
    assert_eq!(
        (&summary["crash_failovers"], &summary["unexpected_deaths"]),
        (&0.into(), &0.into()),
        "{summary}"
    );
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
    let in_turn: Vec<u64> =
        run.events("transferring_leadership").iter().map(|event| event["to"].as_u64().unwrap()).collect();
    assert!(in_turn.windows(2).all(|pair| pair[1] == pair[0] % 5 + 1), "{in_turn:?}");
    let rows = run.rows("events.csv");
    assert_eq!(rows.iter().filter(|row| row["event"] == "transferring_leadership").count(), in_turn.len());
    println!("{}", figures(&summary));
}

#[test]
fn a_failover_is_counted_separately_from_leadership_transfers() {
    let options =
        ["--nodes", "5", "--rounds", "120", "--policy", "rotate:1", "--fault", "kill@aggregator,round:10"];
    let run = run(&small(&options));
    run.assert_completed(120);
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
    let summary = run.summary();
    assert_eq!(summary["crash_failovers"], 1, "{summary}");
    // A leadership transfer needs no election timeout, so it must take less time than the earliest timeout. A
    // failover after a crash must take longer. The earliest timeout is 900 ms after the crash, because the 1
    // s timer starts at the last heartbeat, up to 100 ms earlier.
    let earliest_timeout = 1_000_000_000 - 100_000_000;
    let planned = summary["leadership_transfer_ns_median"].as_u64();
    let crash = summary["crash_failover_ns_median"].as_u64();
    assert!(planned.is_some() && planned < Some(earliest_timeout), "{summary}");
    assert!(crash > Some(earliest_timeout), "{summary}");
    println!("{}", figures(&summary));
}

#[test]
fn with_raft_subset_only_voters_take_turns() {
    let subset = ["--backend", "raft-subset", "--voters", "3", "--nodes", "5"];
    let mut running = start(&small(&[&subset[..], &["--rounds", "100000", "--policy", "rotate:1"]].concat()));
    running.await_events("a second turn", |events| {
        events.iter().filter(|event| event["event"] == "transferring_leadership").count() >= 4
    });
    running.signal(Signal::INT);
    let run = running.wait();
    run.assert_nothing_trained_twice();
    let served: BTreeSet<u64> =
        run.events("serving").iter().map(|event| event["epoch"]["node"].as_u64().unwrap()).collect();
    let voters = run.events("voters_changed");
    let voters: BTreeSet<u64> =
        voters[0]["voters"].as_array().unwrap().iter().map(|voter| voter.as_u64().unwrap()).collect();
    assert_eq!(served, voters);
}

#[test]
fn leadership_is_transferred_once_to_the_most_suitable_node() {
    let resources: Vec<String> = (1..=4)
        .flat_map(|node| {
            let offer = if node == 3 {
                "cpu=8000,memory=8000000000,mains=yes"
            } else {
                "cpu=10,memory=500000000,mains=no"
            };
            ["--suitability".to_owned(), format!("{node}:{offer},bandwidth=1000000000")]
        })
        .collect();
    let resources: Vec<&str> = resources.iter().map(String::as_str).collect();
    let options = ["--nodes", "4", "--rounds", "12", "--policy", "suitability"];
    let run = run(&small(&[&options[..], &resources].concat()));
    run.assert_completed(12);
    run.assert_nothing_trained_twice();
    let served: Vec<u64> =
        run.events("serving").iter().map(|event| event["epoch"]["node"].as_u64().unwrap()).collect();
    assert_eq!(served.last(), Some(&3), "{served:?}");
    assert!(run.events("transferring_leadership").len() <= 1, "{served:?}");
}

#[test]
fn the_latency_policy_moves_the_aggregator_once_when_its_link_becomes_slow() {
    let timers = ["--election-timeout", "3000-6000ms", "--heartbeat", "400ms"];
    let fault = ["--fault", "delay:200ms@aggregator,round:3"];
    // Skip the training to keep rounds short; this test depends only on latencies.
    let endless = ["--nodes", "5", "--rounds", "100000", "--policy", "latency", "--engine", "none"];
    let mut running = start(&small(&[&endless[..], &timers, &fault].concat()));
    let rounds_of = |events: &[Value], node: &Value| {
        let finished = events.iter().filter(|event| event["event"] == "round_finished");
        finished.filter(|event| event["node"] == *node).count()
    };
    running.await_events("many rounds of another aggregator", |events| {
        let moved = events.iter().find(|event| event["event"] == "transferring_leadership");
        moved.is_some_and(|moved| rounds_of(events, &moved["to"]) >= 6)
    });
    running.signal(Signal::INT);
    let run = running.wait();
    let slowed = run.events("fault_injected");
    let moved = run.events("transferring_leadership");
    assert_eq!(moved.len(), 1, "{moved:?}");
    assert_eq!(moved[0]["epoch"]["node"], slowed[0]["target"]);
    assert!(moved[0]["at_ns"].as_u64() > slowed[0]["at_ns"].as_u64());
    let summary = run.summary();
    assert_eq!((&summary["epochs"], &summary["leadership_transfers"]), (&2.into(), &1.into()), "{summary}");
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
}

fn figures(summary: &Value) -> String {
    let names = [
        "leadership_transfers",
        "leadership_transfer_ns_median",
        "crash_failovers",
        "crash_failover_ns_median",
    ];
    names.map(|name| format!("{name} {}", summary[name])).join(", ")
}
