//! Tests `harness simulate`, which runs the same stores and jobs in virtual time.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use schema::stats::median;
use serde_json::Value;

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
    side_by_side(["raft", "raft-subset", "gossip", "ledger"], |backend| {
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
    let backends = ["raft", "raft-subset", "gossip", "ledger"];
    let cases = faults.iter().flat_map(|fault| backends.map(|backend| (*fault, backend)));
    for (fault, backend) in cases {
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
    side_by_side(["local", "raft", "raft-subset", "gossip", "ledger"], |backend| {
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
    side_by_side(["raft", "raft-subset", "gossip", "ledger"], |backend| {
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
/// payload, the replication traffic is only heartbeats, a few thousandths of all bytes; docs/METHODOLOGY.md
/// gives the simulator's error for that traffic.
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

const FIGURES: [&str; 3] = ["learning_sent_bytes", "replication_sent_bytes", "job_ns"];

/// Returns the recorded measurements of ten real nodes with rounds of half a second (results/fidelity), by
/// store and payload mode. Each entry has three values per round: bytes on the learning plane, bytes on the
/// replication plane, and the duration in ns.
///
/// The values are the difference between a long and a short run. This removes connection setup and teardown,
/// which a simulation does not count.
fn measured_rounds() -> BTreeMap<(String, String), [f64; 3]> {
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/fidelity");
    let trials = rows(&results(&shipped).join("trials.csv"));
    let mut sent_bytes: BTreeMap<(String, String), u64> = BTreeMap::new();
    for row in rows(&results(&shipped).join("traffic.csv")) {
        if row["span"] == "job" && row["unit"] == "datagrams" {
            *sent_bytes.entry((row["trial"].clone(), row["plane"].clone())).or_default() +=
                row["sent_bytes"].parse::<u64>().unwrap();
        }
    }

    let figure = |trial: &BTreeMap<String, String>, name: &str| match name.strip_suffix("_sent_bytes") {
        Some(plane) => sent_bytes[&(trial["trial"].clone(), plane.to_owned())],
        None => trial[name].parse().unwrap(),
    };
    let of_store = |store: &String| {
        let figures = of_a_round(|rounds| {
            let own = trials
                .iter()
                .filter(|trial| trial["store"] == *store && trial["rounds"] == rounds.to_string());
            FIGURES.map(|name| {
                let samples: Vec<u64> = own.clone().map(|trial| figure(trial, name)).collect();
                median(&samples).unwrap() as f64
            })
        });
        let (backend, payload) = store.split_once(' ').unwrap();
        ((backend.to_owned(), payload.to_owned()), figures)
    };
    trials.iter().map(|trial| of_store(&trial["store"])).collect()
}

/// Returns the measurements per round, computed from the difference between a long and a short run so that
/// start-up costs cancel out.
fn of_a_round(run: impl Fn(u64) -> [f64; 3]) -> [f64; 3] {
    let few = 2;
    let many = 22;
    let short = run(few);
    let long = run(many);
    [0, 1, 2].map(|index| (long[index] - short[index]) / (many - few) as f64)
}

#[test]
fn simulated_bytes_per_round_match_measurements() {
    let measured = measured_rounds();
    assert_eq!(measured.len(), 6);
    side_by_side(measured, |((backend, payload), measured)| {
        // The real nodes needed some 30 ms per round to encrypt and copy the models. Gossip exchanges more
        // messages while the model is under way, so give the transfers about that duration here too.
        let link = "--link rate_mbit_per_s=2000";
        let simulate = |fit_ms: f64| {
            of_a_round(|rounds| {
                let words = format!(
                    "--seed 1 --backend {backend} --payload {payload} --nodes 10 --rounds {rounds} --fit-time {fit_ms:.0}ms {link}"
                );
                let summary = summary(&simulated(&words));
                FIGURES.map(|figure| summary[figure].as_f64().unwrap())
            })
        };
        // Computation takes no time in a simulation, so lengthen the simulated training until a round lasts
        // as long as a measured round. The length matters because, with the digest payload, most replication
        // traffic is heartbeats.
        let longer_ms = (measured[2] - simulate(500.0)[2]) / 1e6;
        let simulated = simulate(500.0 + longer_ms);
        let [simulated, measured] =
            [simulated, measured].map(|[learning, replication, _]| [learning + replication, replication]);
        let [in_all, of_store] = [0, 1].map(|index| simulated[index] / measured[index]);
        // With the digest payload the store sends only small messages, whose QUIC overhead the simulator estimates
        // with a known bias; see "Checking the simulator" in docs/METHODOLOGY.md.
        let bias = match (&*backend, &*payload) {
            (_, "inline") => 0.0,
            ("ledger", _) => 0.04,
            _ => -0.05,
        };
        assert!(
            (in_all - 1.0).abs() < 0.03 && (of_store - 1.0 - bias).abs() < 0.03,
            "{backend} {payload}: {simulated:.0?} beside {measured:.0?}"
        );
    });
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
        ("--engine builtin", "--engine builtin: a simulation does not run real training"),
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
    side_by_side(["raft", "raft-subset", "gossip", "ledger"], |backend| {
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
    side_by_side(["raft", "raft-subset", "gossip", "ledger"], |backend| {
        let words = format!(
            "--backend {backend} --nodes 4 --link rate_mbit_per_s=0.25 --parameter-bytes 4MB --rounds 1"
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
