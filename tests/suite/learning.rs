//! What the job learns: the same model with every store and through failovers, and its cost.

use std::collections::BTreeMap;
use std::path::Path;

use schema::rows::Round;

use crate::cli::harness;
use crate::network;
use crate::simulation::{simulated, summary};

const JOB: &str = "--nodes 4 --rounds 3 --examples-per-node 64 --test-examples-per-node 32 --partition dirichlet:0.3 \
                   --durability disk --seed 3";

fn rounds(files: &BTreeMap<String, Vec<u8>>) -> Vec<Round> {
    csv::Reader::from_reader(&files["rounds.csv"][..]).deserialize().map(Result::unwrap).collect()
}

/// Returns the model and the accuracy of each round that counts.
fn learned(options: &str) -> Vec<(String, Option<f64>)> {
    let rounds = rounds(&simulated(&format!("{JOB} --fit-time 5s {options}")));
    rounds.into_iter().filter(|row| row.counts.unwrap()).map(|row| (row.digest, row.accuracy)).collect()
}

/// Runs a job on real processes, and returns its summary.
fn run(dir: &Path, options: &str) -> serde_json::Value {
    let words = format!("run {options} --json");
    let printed = harness(dir, &Vec::from_iter(words.split(' ')));
    assert_eq!(printed.code, 0, "{}", printed.err);
    serde_json::from_str(&printed.out).unwrap()
}

#[test]
fn a_failover_changes_no_bit_of_the_model_if_the_round_waits() {
    let undisturbed = learned("--backend local");
    assert_eq!(undisturbed.len(), 3);

    for backend in ["raft", "raft-subset", "gossip", "chitchat", "ledger"] {
        for moment in ["round:2", "random:2"] {
            let options = format!(
                "--backend {backend} --min-fit-clients 4 --fault restart@aggregator,{moment},after:20s"
            );
            assert_eq!(learned(&options), undisturbed, "{options}");
        }
    }
}

#[test]
fn a_failover_changes_the_model_in_the_papers_profile() {
    let options = "--profile paper --min-fit-clients 3";
    assert_ne!(learned(options), learned(&format!("{options} --fault restart@aggregator,round:2,after:20s")));
}

#[test]
fn a_model_has_one_accuracy_whoever_is_down_sampled_or_added() {
    let mut scores = BTreeMap::new();
    for options in [
        "",
        "--fault kill@aggregator,round:2",
        "--fault kill@worker,ack:1",
        "--member join@round:2",
        "--dedicated-aggregator",
        "--fraction-train 0.5",
    ] {
        let job = "--nodes 4 --rounds 2 --examples-per-node 32 --test-examples-per-node 8 --fit-time 5s";
        for row in rounds(&simulated(format!("{job} {options}").trim_end())) {
            assert_eq!(row.evaluate_examples, 4 * 8, "{options}");
            let score = (row.loss.unwrap(), row.accuracy.unwrap());
            assert_eq!(*scores.entry(row.digest).or_insert(score), score, "{options}");
        }
    }
}

#[test]
fn every_accuracy_on_synthetic_data_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--nodes 2 --rounds 2 --examples-per-node 32 --test-examples-per-node 8 --target-accuracy 0";
    let printed = harness(dir.path(), &Vec::from_iter(format!("simulate {job} --out runs").split(' ')));
    let lines = printed.err.lines().chain(printed.out.lines()).filter(|line| line.contains("accuracy"));
    assert_eq!(Vec::from_iter(lines.map(|line| line.contains("% on synthetic data"))), [true; 4]);

    assert_eq!(harness(dir.path(), &["report", "runs", "--out", "report"]).code, 0);
    let read = |name: &str| std::fs::read_to_string(dir.path().join("report").join(name)).unwrap();
    assert!(read("summary.csv").contains(",accuracy (synthetic),"));
    assert!(read("report.md").contains("the accuracy (synthetic) grow with time"));
    assert!(read("index.html").contains("the accuracy (synthetic) grow with time"));
    assert!(read("details.html").contains("% (synthetic)"));

    let scan = "compare raft gossip --simulate --vary nodes=3,4 --rounds 1 --repetitions 1 --out scan \
                --examples-per-node 32 --test-examples-per-node 32";
    let printed = harness(dir.path(), &Vec::from_iter(scan.split(' ')));
    assert!(printed.out.contains("% (synthetic)"), "{}{}", printed.out, printed.err);
    assert_eq!(harness(dir.path(), &["report", "scan", "--out", "report"]).code, 0);
    assert!(read("index.html").contains(">Accuracy (synthetic)</text>"));
}

/// Nodes 1 to 3 complete the job first, but their aggregator dies with the model. Nodes 4 and 5 need minutes more.
#[test]
fn a_job_goes_on_with_the_slower_side_of_a_partition_if_the_faster_one_is_lost() {
    let job = "--backend chitchat --write-quorum 2 --nodes 5 --rounds 3 --min-fit-clients 1 --parameter-bytes 1000 \
               --fit-time per-node:10s,10s,10s,60s,60s";
    let faults = "--fault cut:1-4+1-5+2-4+2-5+3-4+3-5,round:2 --fault kill@node:1,ack:3";
    let files = simulated(&format!("{job} {faults}"));

    let summary = summary(&files);
    assert_eq!(summary["checkpoint"]["replicas"], serde_json::json!([2, 3, 4, 5]));
    let last_rounds = Vec::from_iter(rounds(&files).into_iter().filter(|row| row.round == 3));
    let [lost, kept] = &last_rounds[..] else { panic!("{last_rounds:?}") };
    assert_eq!((lost.counts, kept.counts), (Some(false), Some(true)));
    assert_eq!(summary["checkpoint"]["digest"], kept.digest);
    assert!(summary["job_ns"].as_u64() >= kept.job_ns, "{summary}");
}

#[test]
fn real_processes_train_the_model_of_the_simulation() {
    let dir = tempfile::tempdir().unwrap();
    let real = run(
        dir.path(),
        &format!("{JOB} --min-fit-clients 4 --fault restart@aggregator,round:2 --network {}", network()),
    );
    let simulated = learned("--backend gossip");
    assert_eq!(real["model_digest"], simulated[2].0);

    let table = dir.path().join(real["results"].as_str().unwrap()).join("rounds.csv");
    let mut rows = crate::rows(&table);
    rows.retain(|row| row["counts"] == "true");
    let scored = rows.iter().map(|row| (row["digest"].clone(), row["accuracy"].parse().ok()));
    assert_eq!(Vec::from_iter(scored), simulated);
}

#[test]
fn the_cost_of_a_target_is_that_of_the_first_round_that_reaches_it() {
    let files = simulated(&format!("{JOB} --fit-time 5s --target-accuracy 0.01"));
    let reached = summary(&files);
    assert_eq!(reached["to_target_ns"].as_u64().unwrap() / 1_000_000_000, 5);
    // Three workers send their updates and receive the average.
    assert_eq!(reached["to_target_bytes"].as_u64().unwrap() / 248_024, 6);
    assert!(reached["written_bytes"].as_u64().unwrap() > 4 * 3 * 248_024);
    assert!(reached["cpu_ns"].is_null() && reached["rss_peak_bytes"].is_null(), "not simulated");
    assert!(rounds(&files).is_sorted_by(|a, b| a.job_bytes < b.job_bytes && a.job_ns < b.job_ns));

    assert!(summary(&simulated(&format!("{JOB} --target-accuracy 1")))["to_target_ns"].is_null());
}

#[test]
fn a_failed_job_does_not_report_a_model_that_it_has_discarded() {
    // The first aggregator finishes two rounds. Its successor starts again, and finishes one.
    let faults = "--fault kill@aggregator,round:3 --fault kill@all,time:200s";
    let words = format!("simulate {JOB} --stateless --fit-time 50s {faults} --json");
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &Vec::from_iter(words.split(' ')));
    let summary: serde_json::Value = serde_json::from_str(&printed.out).unwrap();

    let table = dir.path().join(summary["results"].as_str().unwrap()).join("rounds.csv");
    let rounds: Vec<Round> =
        csv::Reader::from_path(table).unwrap().deserialize().map(Result::unwrap).collect();
    let counts = Vec::from_iter(rounds.iter().map(|row| (row.round, row.counts.unwrap())));
    assert_eq!(counts, [(1, false), (2, false), (1, true)]);
    assert_eq!(summary["model_digest"], rounds[2].digest);
}

#[test]
fn a_resumed_run_claims_no_cost_for_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let words =
        format!("run {JOB} --target-accuracy 0.01 --fault kill@all,ack:2 --json --network {}", network());
    let printed = harness(dir.path(), &Vec::from_iter(words.split(' ')));
    let first: serde_json::Value = serde_json::from_str(&printed.out).unwrap();

    let resumed = run(dir.path(), &format!("--resume {}", first["results"].as_str().unwrap()));
    assert!(resumed["to_target_ns"].is_null() && resumed["to_target_bytes"].is_null(), "{resumed}");
}
