//! Tests `harness simulate`, which runs the same stores and jobs in virtual time.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
use stats::median;

use crate::{network, rows, side_by_side};

fn harness(folder: &Path, words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_harness")).args(words).current_dir(folder).output().unwrap()
}

/// Returns the only results folder in `out`.
fn results(out: &Path) -> PathBuf {
    let mut folders = fs::read_dir(out).unwrap().map(|entry| entry.unwrap().path());
    let folder = folders.next().unwrap();
    assert_eq!(folders.next(), None);
    folder
}

/// Runs a simulation and returns its files by name. The seed is 5, unless `words` give another.
pub(crate) fn simulated(words: &str) -> BTreeMap<String, Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let seed = if words.contains("--seed ") { "" } else { "--seed 5 " };
    let words = format!("simulate {seed}--out out {words}");
    let words: Vec<&str> = words.split(' ').collect();
    let output = harness(dir.path(), &words);
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    assert!(!results(&dir.path().join("out")).join("store").exists(), "{words:?} wrote store files");
    let files = fs::read_dir(results(&dir.path().join("out"))).unwrap().map(|entry| entry.unwrap().path());
    let read =
        |path: PathBuf| (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read(path).unwrap());
    files.filter(|path| path.is_file()).map(read).collect()
}

pub(crate) fn summary(files: &BTreeMap<String, Vec<u8>>) -> Value {
    serde_json::from_slice(&files["summary.json"]).unwrap()
}

#[test]
fn a_put_before_the_first_round_is_traffic_of_the_job() {
    let job = "--nodes 3 --rounds 1 --parameter-bytes 100kB --profile paper --payload inline --wait-for-put";
    let sent_bytes = summary(&simulated(job))["cost"]["replication_bytes"].as_u64().unwrap();
    // Three checkpoints go to two followers.
    assert!(sent_bytes >= 3 * 2 * 100_000, "{sent_bytes}");
}

#[test]
fn nodes_that_are_killed_together_all_count_as_dead() {
    let dir = tempfile::tempdir().unwrap();
    let output = harness(dir.path(), &["simulate", "--nodes", "5", "--fault", "kill@all,round:2"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("0 of 5 nodes alive"), "{error}");
}

#[test]
fn a_restart_that_fails_for_lack_of_a_disk_names_the_remedy() {
    let remedy = "--durability disk";
    let dir = tempfile::tempdir().unwrap();
    for (fault, helps) in [("restart@worker,round:2", true), ("kill@worker,round:2", false)] {
        let output = harness(dir.path(), &["simulate", "--nodes", "2", "--fault", fault]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("no majority is left"), "{error}");
        assert_eq!(error.contains(remedy), helps, "{error}");
    }

    simulated(&format!("--nodes 2 --fault restart@worker,round:2 {remedy}"));
}

#[test]
fn a_node_that_cannot_join_in_time_does_not_hide_that_too_few_are_left() {
    let dir = tempfile::tempdir().unwrap();
    let too_late = "--member join@time:3s --fault kill@node:1,time:3s";
    for (options, expected) in [
        (format!("--nodes 2 --backend raft {too_late}"), "1 of 2 voters alive"),
        (format!("--nodes 3 --backend gossip --write-quorum 3 {too_late}"), "2 of 3 voters alive"),
        (
            "--nodes 5 --min-fit-clients 5 --fault kill@worker,round:2 --member join@round:4".into(),
            "4 of 5 workers alive",
        ),
    ] {
        let words = format!("simulate --rounds 5 --fit-time 2s --parameter-bytes 1000 {options}");
        let output = harness(dir.path(), &Vec::from_iter(words.split(' ')));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(3) && error.contains(expected), "{options}: {error}");
    }
}

/// With this seed, one aggregator completes the job. Its successor has the parts of a later round without their index,
/// so the store refuses its puts, and it starts over without end. About one seed in forty does that.
#[test]
fn a_completed_run_ends_although_a_later_aggregator_keeps_starting_over() {
    let files = simulated(
        "--nodes 6 --backend chitchat --write-quorum 1 --rounds 8 --parameter-bytes 1000 --profile prototype \
         --durability disk --min-fit-clients 1 --round-deadline 5s --seed 5 \
         --election-timeout 1-2s --adaptive-timeout --adaptive-heartbeat \
         --fault omit-receive@all,round:3,for:12s --fault omit-send@majority,random:7,for:6s",
    );
    let starts = String::from_utf8_lossy(&files["events.jsonl"]).matches(r#""event":"restored""#).count();
    assert!(starts > 30, "the scenario has changed: only {starts} starts");
}

#[test]
fn a_job_survives_the_loss_of_its_first_leader() {
    let backends = ["raft", "raft-subset", "raft-subset --link cellular", "gossip", "chitchat", "ledger"];
    for backend in backends {
        for victim in ["aggregator", "node:1"] {
            let options =
                format!("--rounds 2 --parameter-bytes 1000 --fault kill@{victim},time:0 --backend {backend}");
            assert_eq!(summary(&simulated(&options))["faults_injected"], 1, "{options}");
        }
    }
}

#[test]
fn a_departure_that_outlasts_the_run_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let words = "simulate --nodes 4 --backend raft-subset --voters 1 --rounds 3 --fit-time 1s --parameter-bytes 1000 \
                 --member leave@aggregator,round:2";
    let output = harness(dir.path(), &Vec::from_iter(words.split(' ')));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("node 1 did not leave: the run ended first"), "{error}");
}

#[test]
fn jitter_on_a_lossy_link_at_most_doubles_a_put() {
    let put_ns = |impairment: &str| {
        let job = "--nodes 2 --rounds 3 --parameter-bytes 2MB --no-reuse --wait-for-put";
        let words = format!("{job} --link rate_mbit_per_s=20,delay_ms=20{impairment}");
        summary(&simulated(&words))["put_ns_median"].as_u64().unwrap()
    };

    let clean_ns = put_ns("");
    let impaired_ns = put_ns(",loss=0.02,jitter_ms=10");
    assert!(impaired_ns < 2 * clean_ns, "{impaired_ns} ns against {clean_ns} ns");
}

#[test]
fn a_link_fault_that_ends_while_a_node_is_down_does_not_survive_its_restart() {
    let faults = "--fault partition@node:3,time:5,for:10 --fault restart@node:2,time:8,after:20 --fault kill@node:1,time:60";
    let job = "--nodes 3 --rounds 40 --fit-time 3s --min-fit-clients 1 --round-deadline 10 --durability disk";
    assert_eq!(
        summary(&simulated(&format!("{job} --parameter-bytes 1000 {faults}")))["outcome"],
        "completed"
    );
}

#[test]
fn the_same_seed_gives_the_same_folder_byte_for_byte() {
    side_by_side(["raft", "raft-subset", "gossip", "chitchat", "ledger"], |backend| {
        let words = format!(
            "--backend {backend} --nodes 7 --fit-time 1s --fault kill@aggregator,round:3 --fault loss:5@all,round:4"
        );
        let once = simulated(&words);
        let again = simulated(&words);
        assert_eq!(once.keys().collect::<Vec<_>>(), again.keys().collect::<Vec<_>>());
        for (name, bytes) in &once {
            assert!(again[name] == *bytes, "{backend}: {name} differs");
        }
        assert_eq!(summary(&once)["failovers"]["count"], 1);
    });
}

#[test]
fn every_store_survives_the_same_faults_as_with_real_processes() {
    let faults = [
        "--fault restart@aggregator,round:2",
        "--fault stop@aggregator,round:2,for:5s",
        "--fault partition@aggregator,round:2,for:5s",
        "--fault delay:20@worker,round:2 --fault corrupt:1@all,round:3",
        "--member join@round:2 --member leave@aggregator,round:3",
        "--fast-failover --fault kill@aggregator,round:2",
    ];
    let backends = ["raft", "raft-subset", "gossip", "chitchat", "ledger"];
    let cases = faults.iter().flat_map(|fault| backends.map(|backend| (*fault, backend)));
    let is_supported =
        |(fault, backend): &(&str, &str)| !(fault.contains("--fast-failover") && *backend == "chitchat");
    for (fault, backend) in cases.filter(is_supported) {
        let files = simulated(&format!("--backend {backend} --nodes 7 --fit-time 1s {fault}"));
        let summary = summary(&files);
        assert_eq!(
            (&summary["outcome"], &summary["rounds_finished"]),
            (&"completed".into(), &5.into()),
            "{backend} {fault}"
        );
    }
}

/// Asserts that all five nodes are alive at the end and that each round was trained exactly once.
fn assert_recovered(files: &BTreeMap<String, Vec<u8>>, rounds: u64, case: &str) {
    let summary = summary(files);
    assert_eq!(summary["outcome"], "completed", "{case}: {summary}");
    assert_eq!((&summary["nodes_alive"], &summary["unexpected_deaths"]), (&5.into(), &0.into()), "{case}");
    let rows =
        csv::Reader::from_reader(&files["rounds.csv"][..]).into_deserialize::<BTreeMap<String, String>>();
    // A new aggregator evaluates the round that it restored, which adds a row without training.
    let trained = rows.map(Result::unwrap).filter(|row| !row["fit_ns"].is_empty());
    assert_eq!(trained.count() as u64, rounds, "{case}");
}

#[test]
fn restarted_nodes_recover_from_their_simulated_disks_deterministically() {
    side_by_side(["local", "raft", "raft-subset", "gossip", "chitchat", "ledger"], |backend| {
        let words = format!(
            "--backend {backend} --nodes 5 --fit-time 1s --durability disk --fault restart@all,round:3"
        );
        let files = simulated(&words);
        assert_recovered(&files, 5, backend);
        assert_eq!(summary(&files)["faults_injected"], 1, "{backend}");
        assert!(files == simulated(&words), "{backend}: two runs with the same seed differ");
    });
}

#[test]
fn a_wiped_node_is_refilled_and_the_cluster_survives_the_next_failure() {
    side_by_side(["raft", "raft-subset", "gossip", "chitchat", "ledger"], |backend| {
        // Wipe the disk of a follower, and of the aggregator. Node 2 is chosen because it stores checkpoints
        // under every backend.
        for wipe in ["node:2,round:3", "aggregator,round:3", "aggregator,round:3,after:0s"] {
            let words =
                format!("--backend {backend} --nodes 5 --rounds 20 --fit-time 1s --fault wipe@{wipe}");
            for (faults, next) in [(1, ""), (2, " --fault restart@aggregator,round:12,after:3s")] {
                let words = format!("{words}{next}");
                let files = simulated(&words);
                assert_recovered(&files, 20, &words);
                assert_eq!(summary(&files)["faults_injected"], faults, "{words}");
            }
        }
    });
}

#[test]
fn no_checkpoint_survives_a_wipe_of_all_nodes() {
    for (kind, survives) in [("restart", true), ("wipe", false)] {
        let dir = tempfile::tempdir().unwrap();
        let words =
            format!("simulate --seed 5 --nodes 3 --fit-time 1s --durability disk --fault {kind}@all,round:3");
        let output = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("node 1 restarted"), "{text}");
        assert_eq!(text.contains("resumes from round 2"), survives, "{text}");
    }
}

/// Compares simulated traffic with traffic on real sockets, for every store and payload mode. With the digest
/// payload, the replication traffic is only heartbeats, a few thousandths of all bytes; the experiment
/// `validation` checks that traffic.
#[test]
fn simulated_traffic_matches_real_sockets() {
    let network = network();
    for options in [
        "--backend raft --payload inline",
        "--backend raft --payload digest",
        "--backend raft-subset --payload inline",
        "--backend raft-subset --payload digest",
        "--backend gossip",
        "--backend ledger",
    ] {
        let words = format!("{options} --nodes 10 --rounds 4 --fit-time 500ms");
        let simulated = summary(&simulated(&words));
        let dir = tempfile::tempdir().unwrap();
        let run = format!("run --engine none --json --quiet --seed 5 --network {network} {words}");
        let output = harness(dir.path(), &run.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let measured: Value = serde_json::from_slice(&output.stdout).unwrap();
        let [simulated, measured] = [&simulated, &measured].map(|summary| {
            ["learning_sent_bytes", "replication_sent_bytes"].map(|plane| summary[plane].as_f64().unwrap())
        });
        let near = |simulated: f64, measured: f64| (0.97..=1.03).contains(&(simulated / measured));
        assert!(
            near(simulated.iter().sum(), measured.iter().sum()),
            "{options}: {simulated:?} beside {measured:?}"
        );
        if options.ends_with("inline") {
            assert!(near(simulated[1], measured[1]), "{options}: {simulated:?} beside {measured:?}");
        }
    }
}

/// Returns the recorded times until all survivors agreed on a new aggregator, from the committed election
/// results of five real nodes whose aggregator was killed.
fn measured_elections() -> BTreeMap<String, Vec<u64>> {
    let shipped = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/election")).unwrap();
    let mut measured: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for folder in shipped {
        let file = folder.unwrap().path().join("elections.csv");
        for row in rows(&file).into_iter().filter(|row| row["fast_failover"] == "false") {
            assert_eq!(
                (&*row["nodes"], &*row["election_timeout_lo_ns"], &*row["heartbeat_ns"]),
                ("5", "150000000", "30000000")
            );
            measured.entry(row["backend"].clone()).or_default().push(row["agreed_ns"].parse().unwrap());
        }
    }
    measured
}

#[test]
fn simulated_elections_take_as_long_as_real_ones() {
    let measured = measured_elections();
    side_by_side(["raft", "gossip", "ledger"], |backend| {
        let dir = tempfile::tempdir().unwrap();
        let words = format!(
            "election --placement simulated --backend {backend} --fault stop --election-timeout 150-300ms --heartbeat 30ms \
             --trials 200 --seed 5 --out out"
        );
        let output = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let simulated = rows(&results(&dir.path().join("out")).join("elections.csv"));
        let simulated: Vec<u64> = simulated.iter().map(|row| row["agreed_ns"].parse().unwrap()).collect();
        assert_eq!(simulated.len(), 200);
        let simulated = median(&simulated).unwrap();
        let measured = median(&measured[backend]).unwrap();
        let ratio = simulated as f64 / measured as f64;
        assert!((0.9..=1.1).contains(&ratio), "{backend}: {simulated} ns beside {measured} ns");
    });
}

#[test]
fn hundreds_of_nodes_survive_the_loss_of_their_aggregator() {
    let files = simulated("--backend raft-subset --nodes 300 --fit-time 3s --fault kill@aggregator,round:2");
    let summary = summary(&files);
    assert_eq!((&summary["outcome"], &summary["nodes_alive"]), (&"completed".into(), &299.into()));
}

#[test]
fn what_cannot_be_simulated_is_refused_and_nothing_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (words, start) in [
        ("--durability disk --store /stores", "--store /stores: simulated disks are in memory"),
        (
            "--durability memory --fault wipe@all,round:1",
            "--fault wipe@all,round:1,after:1000ms: there is no store on disk",
        ),
        (
            "--backend local --fault wipe@all,round:1",
            "--fault wipe@all,round:1,after:1000ms: this backend has no replicas",
        ),
        ("--capture required", "--capture required: a simulation has no packets"),
        ("--workload kv", "--placement simulated: the workload kv cannot be simulated; use --placement"),
        ("--nodes 2001", "--nodes 2001: too many for a simulation; use at most 2000"),
    ] {
        let words: Vec<&str> = ["simulate"].into_iter().chain(words.split(' ')).collect();
        let output = harness(dir.path(), &words);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.starts_with(&format!("error: {start}")), "{error}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn every_store_finishes_when_the_round_trip_grows_during_a_run() {
    side_by_side(["raft", "raft-subset", "gossip", "chitchat", "ledger"], |backend| {
        for one_way_ms in [55, 400] {
            let words = format!(
                "--backend {backend} --nodes 4 --rounds 3 --fit-time 5s --fault delay:{one_way_ms}@all,round:2"
            );
            assert_eq!(summary(&simulated(&words))["checkpoint"]["epoch_counter"], 1, "{words}");
        }
    });
}

#[test]
fn every_store_finishes_over_slow_links_without_sending_parameters_again() {
    side_by_side(["raft", "raft-subset", "gossip", "chitchat", "ledger"], |backend| {
        let words = format!(
            "--backend {backend} --nodes 4 --dedicated-aggregator --link rate_mbit_per_s=0.25 --parameter-bytes 4MB --rounds 1"
        );
        let files = simulated(&words);
        // Each of the three workers sends and receives the parameters once. Count messages, because datagrams
        // include the retransmissions that the link's short queue causes.
        let traffic = csv::Reader::from_reader(&files["traffic.csv"][..]).into_deserialize();
        let sent_bytes: u64 = traffic
            .map(Result::<BTreeMap<String, String>, _>::unwrap)
            .filter(|row| row["plane"] == "learning" && row["unit"] == "frames" && row["span"] == "job")
            .map(|row| row["sent_bytes"].parse::<u64>().unwrap())
            .sum();
        assert!((2.0..2.2).contains(&(sent_bytes as f64 / 12e6)), "{backend}: {sent_bytes} B");
    });
}
