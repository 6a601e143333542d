//! Tests restarts of single nodes and of whole runs from their on-disk stores.

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use schema::results::MODEL;
use serde_json::Value;

use crate::federated::{Run, Running, events_in, newest_results, run, small, start, start_in};

const DISK: [&str; 4] = ["--durability", "disk", "--nodes", "5"];

fn on_disk<'a>(options: &[&'a str]) -> Vec<&'a str> {
    small(&[&DISK[..], options].concat())
}

/// Returns the node ID and the `incarnation` column of each row of nodes.csv. That column numbers the starts of a
/// node, so it increases with each restart.
fn incarnations(run: &Run) -> Vec<(u64, u64)> {
    let rows = run.rows("nodes.csv");
    rows.iter().map(|row| (row["node"].parse().unwrap(), row["incarnation"].parse().unwrap())).collect()
}

fn assert_resumed(run: &Run, rounds: u64) -> Value {
    run.assert_completed(rounds);
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
    let summary = run.summary();
    assert_eq!((&summary["nodes_alive"], &summary["unexpected_deaths"]), (&5.into(), &0.into()), "{summary}");
    assert_eq!(summary["checkpoint"]["replicas"].as_array().unwrap().len(), 5, "{summary}");
    summary
}

#[test]
fn an_aggregator_that_is_restarted_comes_back_as_the_same_node() {
    for payload in ["inline", "digest"] {
        let fault = "restart@aggregator,round:3";
        let run = run(&on_disk(&["--rounds", "40", "--payload", payload, "--fault", fault]));
        let summary = assert_resumed(&run, 40);
        assert_eq!(
            (&summary["faults_injected"], &summary["crash_failovers"]),
            (&1.into(), &1.into()),
            "{summary}"
        );
        let again: Vec<u64> = incarnations(&run)
            .into_iter()
            .filter(|(_, incarnation)| *incarnation == 2)
            .map(|(node, _)| node)
            .collect();
        let killed = run.events("fault_injected")[0]["target"].as_u64().unwrap();
        assert_eq!(again, [killed]);
    }
}

#[test]
fn all_nodes_are_restarted_in_the_middle_of_the_job_and_nothing_acknowledged_is_lost() {
    for payload in ["inline", "digest"] {
        let faults = ["--fault", "restart@all,round:4,after:500ms", "--fault", "restart@all,round:7"];
        let run = run(&on_disk(&[&["--rounds", "9", "--payload", payload], &faults[..]].concat()));
        assert_resumed(&run, 9);
        assert_eq!(incarnations(&run).iter().filter(|(_, incarnation)| *incarnation == 3).count(), 5);
    }
}

#[test]
fn a_wiped_follower_is_refilled_under_the_same_id() {
    let options =
        "--nodes 5 --rounds 15 --engine none --fit-time 200ms --fault wipe@worker,round:3,after:200ms";
    let run = run(&options.split(' ').collect::<Vec<_>>());
    assert_resumed(&run, 15);
    let wiped = run.events("fault_injected")[0]["target"].as_u64().unwrap();
    assert!(incarnations(&run).contains(&(wiped, 2)), "{}", run.text());
}

#[test]
fn a_wipe_keeps_the_users_folder_beside_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let notes = dir.path().join("mine/node-2/notes");
    std::fs::create_dir_all(&notes).unwrap();
    let options = format!(
        "--nodes 3 --rounds 4 --engine none --fit-time 200ms --durability disk --store mine --network {} \
         --fault wipe@node:2,round:2,after:200ms",
        crate::network()
    );
    let run = start_in(dir, &Vec::from_iter(options.split(' '))).wait();
    assert_eq!((run.code(), &run.summary()["faults_injected"]), (0, &1.into()), "{}", run.text());
    assert!(notes.exists());
}

#[test]
fn a_restart_without_a_disk_is_refused_if_the_node_cannot_rejoin() {
    for (options, expected) in [
        (
            ["--backend", "none", "--fault", "restart@worker,round:1"],
            "must rejoin under a new id, but none accepts",
        ),
        (["--backend", "raft", "--fault", "restart@all,round:1"], "leaves no cluster to rejoin"),
    ] {
        let refused = run(&options);
        assert_eq!(refused.code(), 2, "{}", refused.text());
        assert!(refused.text().contains(expected), "{}", refused.text());
        assert!(!refused.dir.path().join("results").exists());
    }
}

#[test]
fn a_node_refuses_a_foreign_store_and_the_controller_a_store_in_use() {
    let first = run(&on_disk(&["--rounds", "1", "--store", "first"]));
    first.assert_completed(1);
    let second = start_in(
        first.dir,
        &on_disk(&["--rounds", "1", "--store", "second", "--network", &crate::network()]),
    );
    let second = second.wait();
    second.assert_completed(1);
    let dir = second.dir.path();
    std::fs::copy(dir.join("first/node-3.redb"), dir.join("second/node-3.redb")).unwrap();
    let network = crate::network();
    let with = ["--rounds", "2", "--store", "second", "--network", &network];
    let mixed = start_in(second.dir, &on_disk(&with)).wait();
    assert_eq!(mixed.code(), 1, "{}", mixed.text());
    let text = mixed.text();
    let message = text.lines().find(|line| line.starts_with("error: ")).unwrap_or_default();
    assert!(
        message.contains("node 3 exited during startup")
            && message.contains("second/node-3.redb belongs to node 3 of"),
        "{text}"
    );
    let dir = mixed.dir.path();
    std::fs::copy(dir.join("first/node-4.redb"), dir.join("first/node-3.redb")).unwrap();
    let with = ["--rounds", "2", "--store", "first", "--network", &network];
    let swapped = start_in(mixed.dir, &on_disk(&with)).wait();
    assert_eq!(swapped.code(), 1, "{}", swapped.text());
    assert!(swapped.text().contains("first/node-3.redb belongs to node 4 of"), "{}", swapped.text());

    let path = swapped.dir.path().join("first/cluster.json");
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replacen("\"layout\": 1", "\"layout\": 7", 1)).unwrap();
    let versioned = start_in(swapped.dir, &on_disk(&with)).wait();
    assert_eq!(versioned.code(), 2, "{}", versioned.text());
    assert!(
        versioned.text().contains("--store first: cluster.json has layout 7, not 1"),
        "{}",
        versioned.text()
    );
    std::fs::write(&path, text).unwrap();

    let folder = std::fs::File::open(path.parent().unwrap()).unwrap();
    folder.lock().unwrap();
    let in_use = start_in(versioned.dir, &on_disk(&with)).wait();
    assert_eq!(in_use.code(), 2, "{}", in_use.text());
    assert!(in_use.text().contains("--store first: it is in use by another run"), "{}", in_use.text());
}

/// Returns the newest acknowledged round in a results folder.
fn acknowledged(results: &Path) -> u64 {
    let puts = events_in(results, "checkpoint_put");
    puts.iter().filter_map(|put| put["id"]["round"].as_u64()).max().unwrap()
}

fn await_rounds(running: &mut Running, rounds: usize) {
    running.await_events("rounds", |events| {
        events.iter().filter(|event| event["event"] == "round_finished").count() >= rounds
    });
}

#[test]
fn a_run_that_was_stopped_or_whose_controller_was_killed_is_resumed() {
    for signal in [Signal::INT, Signal::KILL] {
        let mut running = start(&on_disk(&["--rounds", "30"]));
        await_rounds(&mut running, 3);
        running.signal(signal);
        let stopped = running.wait();
        let old = newest_results(stopped.dir.path()).unwrap();
        let says_how = stopped.text().contains("; resume with: harness run --resume results/run/");
        assert_eq!(says_how, signal == Signal::INT, "{}", stopped.text());
        let before = acknowledged(&old);
        let mut resumed = None;
        // Retry, because the nodes of a killed controller may need a moment to release their ports.
        let mut dir = Some(stopped.dir);
        for _ in 0..100 {
            let again = start_in(dir.take().unwrap(), &["--resume", old.to_str().unwrap()]).wait();
            if !again.text().contains("in use by another process") {
                resumed = Some(again);
                break;
            }
            dir = Some(again.dir);
        }
        let resumed = resumed.unwrap();
        let summary = resumed.summary();
        assert_eq!((resumed.code(), &summary["outcome"]), (0, &"completed".into()), "{}", resumed.text());
        assert_eq!(summary["checkpoint"]["round"], 30, "{summary}");
        let rounds = std::fs::read_to_string(old.join("rounds.csv")).unwrap();
        let finished = rounds.lines().count() as u64 - 1;
        assert_eq!(summary["rounds_finished"], 30 - finished, "a round counts once: {summary}");
        let from = resumed.events("restored")[0]["from"]["round"].as_u64();
        assert!(from >= Some(before), "{from:?} {before}");
        let trained = resumed.events("fit_started");
        assert!(
            trained.iter().all(|fit| fit["round"].as_u64() > from),
            "an acknowledged round was trained again"
        );
        let manifest: Value =
            serde_json::from_slice(&std::fs::read(resumed.results().join("manifest.json")).unwrap()).unwrap();
        assert_eq!(manifest["resumed_from"].as_str(), old.canonicalize().unwrap().to_str());

        let results = resumed.results();
        let complete = start_in(resumed.dir, &["--resume", results.to_str().unwrap()]).wait();
        assert_eq!(complete.code(), 2, "{}", complete.text());
        assert!(complete.text().contains("the run is complete"), "{}", complete.text());
    }
}

/// tests/golden/README.md says how the sample was made.
#[test]
fn a_run_that_a_release_left_unfinished_is_resumed() {
    /// The model after round 8, as that release computed it without an interruption.
    const FINAL_DIGEST: &str = "d74e50235b39824ca5f771c4d2e4885df61077741b4f7a55019a9b896b5642a6";

    let dir = tempfile::tempdir().unwrap();
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/resumable-0.1.0.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--no-same-owner", "--file", sample]).current_dir(dir.path());
    assert!(tar.status().unwrap().success());

    let resumed = start_in(dir, &["--resume", "interrupted"]).wait();
    assert_eq!(resumed.code(), 0, "{}", resumed.text());
    assert_eq!(resumed.events("restored")[0]["from"]["round"], 3);
    let summary = resumed.summary();
    assert_eq!(summary["rounds_finished"], 5, "{summary}");
    assert_eq!(summary["checkpoint"]["digest"], FINAL_DIGEST, "{summary}");
}

#[test]
fn an_impossible_resume_is_refused() {
    let mut running = start(&on_disk(&["--rounds", "100000"]));
    await_rounds(&mut running, 1);
    let dir = tempfile::tempdir().unwrap();
    let old = running.results();
    let old = old.to_str().unwrap();
    let in_use = start_in(dir, &["--resume", old]).wait();
    assert_eq!(in_use.code(), 2, "{}", in_use.text());
    assert!(in_use.text().contains("it is in use by another run"), "{}", in_use.text());
    running.signal(Signal::INT);
    let stopped = running.wait();
    let refused = |dir, options: &[&str], expected: &str| {
        let refused = start_in(dir, options).wait();
        assert_eq!(refused.code(), 2, "{}", refused.text());
        assert!(refused.text().contains(expected), "{}", refused.text());
        refused.dir
    };
    let dir =
        refused(in_use.dir, &["--resume", old, "--rounds", "7"], "--rounds 7: the resumed run has 100000");
    let dir = refused(dir, &["--resume", "nowhere"], "--resume nowhere: not a results folder");
    let manifest = std::path::Path::new(old).join("manifest.json");
    let text = std::fs::read_to_string(&manifest).unwrap();
    std::fs::write(&manifest, text.replacen("\"version\": \"", "\"version\": \"9", 1)).unwrap();
    let dir = refused(dir, &["--resume", old], "use the program that wrote it");
    std::fs::write(&manifest, &text).unwrap();
    std::fs::remove_file(std::path::Path::new(old).join("store/node-2.redb")).unwrap();
    refused(dir, &["--resume", old], "the store of node 2 is missing");
    drop(stopped);

    let in_memory = run(&small(&[
        "--nodes",
        "3",
        "--rounds",
        "2",
        "--fault",
        "kill@worker,round:1",
        "--fault",
        "kill@aggregator,round:1",
    ]));
    let results = in_memory.results();
    refused(in_memory.dir, &["--resume", results.to_str().unwrap()], "in memory only");
}

#[test]
fn a_run_writes_the_model_that_it_has_trained() {
    let model = |options: &[&str]| {
        let finished = run(&small(&[&["--nodes", "3", "--rounds", "1"], options].concat()));
        finished.assert_completed(1);
        std::fs::read(finished.results().join(MODEL)).unwrap()
    };
    let trained = model(&[]);
    assert!(trained != model(&["--lr", "0.01"]), "the file does not depend on the training");
    // With `prototype`, each array is a separate checkpoint, so the run has to reassemble the model.
    assert!(
        model(&["--dedicated-aggregator"]) == model(&["--profile", "prototype"]),
        "the reassembled model differs"
    );
}
