//! Builds the throughput and latency table of key-value trials. It has one row per combination of settings,
//! and compares each row with etcd if etcd was measured.

use std::collections::BTreeMap;

use schema::stats::{estimate, ratio};

use super::cell::varying;
use super::figures::{CONFIDENCE, plural};
use super::study::{Cell, Experiment, Trial};
use super::table::Table;

/// The system with which the key-value results are compared.
const PEER: &str = "etcd";
/// Latency columns: heading and metric name.
const LATENCIES: [(&str, &str); 5] = [
    ("mean", "latency_mean_ns"),
    ("p50", "latency_p50_ns"),
    ("p99", "latency_p99_ns"),
    ("p99.9", "latency_p999_ns"),
    ("max", "latency_max_ns"),
];

/// Traffic columns, shown if packets were counted: heading and metric name.
const PORTS: [(&str, &str); 2] =
    [("learning port, MB", "traffic_learning_bytes"), ("replication port, MB", "traffic_replication_bytes")];

#[must_use]
pub(super) fn table(experiment: &Experiment) -> Table {
    let all: Vec<&Trial> = experiment.trials.iter().collect();
    let factors = varying(&all);
    let mut cells: BTreeMap<&Cell, Vec<&Trial>> = BTreeMap::new();
    for trial in &all {
        cells.entry(&trial.cell).or_default().push(trial);
    }
    let peer = cells.iter().find(|(cell, _)| cell.get("backend") == PEER).map(|(_, trials)| writes(trials));
    // Show ratios to etcd only if the experiment varies nothing but the store, so that the one etcd row is
    // comparable with every other row.
    let own = ["backend", "payload", "durability", "peer"];
    let peer = peer.filter(|_| factors.iter().all(|factor| own.contains(&factor.as_str())));
    let mut head: Vec<String> = factors.iter().map(|factor| name(factor)).collect();
    head.extend(["n", "writes/s", "requests/s"].map(str::to_owned));
    head.extend(LATENCIES.map(|(name, _)| name.to_owned()));
    head.extend(["client mean", "client sd", "data size, MB"].map(str::to_owned));
    let counted = all.iter().any(|trial| trial.figure(PORTS[1].1).is_some_and(|bytes| bytes > 0));
    let ports = if counted { &PORTS[..] } else { &[] };
    head.extend(ports.iter().map(|(name, _)| (*name).to_owned()));
    // If faults were injected, add columns for their impact on clients: the longest gap in service and the
    // availability.
    let is_faulty = |trial: &&Trial| !trial.faultless() || trial.figure("faults_injected") > Some(0);
    let faulty = all.iter().any(is_faulty);
    if faulty {
        head.extend(["longest gap", "available"].map(str::to_owned));
    }
    head.extend(peer.as_ref().map(|_| format!("writes/s relative to {PEER}")));
    let rows = cells.iter().map(|(cell, trials)| {
        let mut row: Vec<String> = factors.iter().map(|factor| value(cell, factor)).collect();
        row.push(trials.iter().filter(|trial| trial.valid).count().to_string());
        row.push(counts(&writes(trials)));
        row.push(counts(&figure(trials, "requests_per_s")));
        row.extend(LATENCIES.map(|(_, name)| times(&figure(trials, name))));
        row.extend(["client_mean_ns", "client_sd_ns"].map(|name| times(&figure(trials, name))));
        row.push(megabytes(&figure(trials, "weight_bytes")));
        row.extend(ports.iter().map(|(_, name)| megabytes(&figure(trials, name))));
        if faulty {
            row.push(times(&figure(trials, "longest_gap_ns")));
            row.push(shares(&figure(trials, "availability_available_ppm")));
        }
        row.extend(peer.as_ref().map(|peer| {
            let found = ratio(&writes(trials), peer, CONFIDENCE);
            found.map_or("-".into(), |found| found.to_string())
        }));
        row
    });
    let left_out = all.iter().filter(|trial| !trial.valid).count();
    let mut note = "Medians across trials (95 % bootstrap interval). Latencies are in ms, measured from \
        each operation's scheduled start; percentiles are computed per trial. Client mean and sd: mean and \
        standard deviation of the per-client mean latencies, in ms. Data size: all keys and values. n: \
        trials that passed all checks."
        .to_owned();
    if counted {
        note += " Ports: all bytes at the IP level, including client traffic and start-up.";
    }
    if faulty {
        note +=
            " Longest gap: the longest time, in ms, in which operations were due and none was acknowledged.";
    }
    if left_out > 0 {
        note += &format!(" Excludes {} that failed a check or did not complete.", plural(left_out, "trial"));
    }
    let missed = all.iter().filter(|trial| trial.figure("not_begun").is_some_and(|missed| missed > 0));
    let missed = missed.count();
    if missed > 0 {
        note += &format!(
            " {} missed the target rate, because clients were still busy when operations were due.",
            plural(missed, "trial")
        );
    }
    Table {
        title: format!("Key-value load ({})", experiment.name),
        head,
        rows: rows.collect(),
        best: Vec::new(),
        note,
    }
}

fn writes(trials: &[&Trial]) -> Vec<u64> {
    figure(trials, "writes_per_s")
}

fn figure(trials: &[&Trial], name: &str) -> Vec<u64> {
    trials.iter().filter(|trial| trial.valid).filter_map(|trial| trial.figure(name)).collect()
}

/// Returns the column heading for a factor. The factor `workers` is headed "servers", because this table
/// shows the number of nodes (workers + 1).
fn name(factor: &str) -> String {
    if factor == "workers" { "servers".into() } else { factor.replace('_', " ") }
}

fn value(cell: &Cell, factor: &str) -> String {
    match cell.get(factor) {
        "" => "-".into(),
        workers if factor == "workers" => {
            workers.parse::<u64>().map_or_else(|_| workers.into(), |workers| (workers + 1).to_string())
        }
        value => value.into(),
    }
}

fn counts(values: &[u64]) -> String {
    let show = |found: schema::stats::Estimate| {
        format!("{}{}", found.median, found.interval(|value| value.to_string()))
    };
    estimate(values, CONFIDENCE).map_or("-".into(), show)
}

fn times(values: &[u64]) -> String {
    estimate(values, CONFIDENCE).map_or("-".into(), |found| format!("{:.2}", found.median as f64 / 1e6))
}

/// Formats parts per million as a percentage.
fn shares(values: &[u64]) -> String {
    estimate(values, CONFIDENCE).map_or("-".into(), |found| format!("{:.2} %", found.median as f64 / 1e4))
}

fn megabytes(values: &[u64]) -> String {
    estimate(values, CONFIDENCE).map_or("-".into(), |found| format!("{:.3}", found.median as f64 / 1e6))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trial(backend: &str, writes: u64, valid: bool) -> Trial {
        let figures = [
            ("writes_per_s", writes),
            ("requests_per_s", writes),
            ("latency_p50_ns", 1_500_000),
            ("client_sd_ns", 250_000),
            ("weight_bytes", 112_000),
        ];
        Trial {
            cell: Cell(BTreeMap::from([("backend".into(), backend.into()), ("workers".into(), "2".into())])),
            valid,
            figures: figures.map(|(name, value)| (name.into(), value.to_string())).into(),
            ..Trial::default()
        }
    }

    #[test]
    fn gap_and_availability_are_shown_for_trials_with_faults() {
        let mut faulty = trial("raft", 200, true);
        faulty.cell.0.insert("fault".into(), "kill@aggregator,time:4000ms".into());
        faulty.figures.insert("longest_gap_ns".into(), "1234000000".into());
        faulty.figures.insert("availability_available_ppm".into(), "876500".into());
        let mut disturbed = faulty.clone();
        // Also test a trial that has no `fault` setting. The table must then recognise from the recorded
        // number of faults that faults were injected.
        disturbed.cell.0.remove("fault");
        disturbed.figures.insert("faults_injected".into(), "1".into());
        for trial in [faulty, disturbed] {
            let experiment =
                Experiment { name: "leaderboard".into(), trials: vec![trial], ..Experiment::default() };
            let table = table(&experiment);
            let last = table.head.len() - 2;
            assert_eq!(table.head[last..], ["longest gap", "available"]);
            assert_eq!(table.rows[0][last..], ["1234.00", "87.65 %"]);
        }
    }

    #[test]
    fn bytes_of_each_port_are_shown_where_they_were_counted() {
        let mut counted = trial("raft", 200, true);
        counted.figures.insert("traffic_learning_bytes".into(), "1500000".into());
        counted.figures.insert("traffic_replication_bytes".into(), "2500000".into());
        let table = table(&Experiment { trials: vec![counted], ..Experiment::default() });
        let last = table.head.len() - 2;
        assert_eq!(table.head[last..], ["learning port, MB", "replication port, MB"]);
        assert_eq!(table.rows[0][last..], ["1.500", "2.500"]);
    }

    #[test]
    fn backends_are_beside_etcd_and_failed_trials_do_not_count() {
        let trials = vec![
            trial("raft", 3000, true),
            trial("etcd", 1000, true),
            trial("raft", 9999, false),
            trial("raft", 3000, true),
        ];
        let table = table(&Experiment { name: "kv-peers".into(), trials, ..Experiment::default() });
        assert_eq!(table.head[..3], ["backend", "n", "writes/s"]);
        assert_eq!(table.rows[1][..3], ["raft", "2", "3000 (3000–3000)"]);
        // There is one trial of etcd, so the ratio has no interval.
        assert_eq!((&*table.rows[1][5], &*table.rows[1][12]), ("1.50", "3.00"));
        assert_eq!(table.rows[1][10..12], ["0.25", "0.112"]);
        assert!(table.note.contains("Excludes 1 trial that"), "{}", table.note);
    }
}
