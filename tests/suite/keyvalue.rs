//! Tests the key-value workload: checked loads, faults, and administration by external clients.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::federated::{Run, Running, start, start_in};
use crate::network;

/// Runs a small load with `options`.
fn load(options: &[&str]) -> Run {
    let small = ["--workload", "kv", "--nodes", "3", "--clients", "4", "--entries", "50", "--duration", "1"];
    start(&[&small[..], options].concat()).wait()
}

fn completed(run: &Run) -> Value {
    assert_eq!(run.code(), 0, "{}", run.text());
    let summary = run.summary();
    assert_eq!((&summary["valid"], &summary["checks"]["failure"]), (&true.into(), &Value::Null), "{summary}");
    summary
}

#[test]
fn every_backend_serves_a_load_and_passes_its_check() {
    for backend in ["raft", "raft-subset", "gossip"] {
        let run = load(&["--backend", backend, "--delete-ratio", "0.1"]);
        let summary = completed(&run);
        let operations = run.rows("operations.csv");
        let of_stage = |stage: &str| operations.iter().filter(|row| row["stage"] == stage).count() as u64;
        assert_eq!((of_stage("fill"), of_stage("verify")), (50, 50), "{backend}");
        assert_eq!(Some(of_stage("load")), summary["operations"].as_u64());
        assert_eq!(summary["weight_bytes"], 50 * (12 + 100));
        assert_eq!(run.rows("clients.csv").len(), 4);
        for name in ["latency.hgrm", "read_latency.hgrm", "write_latency.hgrm", "latency.hlog"] {
            let text = std::fs::read_to_string(run.results().join(name)).unwrap();
            let count = format!("Total count    = {:12}]", summary["latency"]["count"].as_u64().unwrap());
            assert!(name != "latency.hgrm" || text.contains(&count), "{text}");
        }
    }
}

#[test]
fn an_open_loop_offers_the_requested_rate() {
    let run = load(&["--rate", "100", "--reads", "lease"]);
    let summary = completed(&run);
    assert_eq!(summary["operations"], 100, "{summary}");
}

#[test]
fn a_cluster_under_faults_stays_linearizable() {
    let options = "--workload kv --nodes 5 --clients 4 --entries 20 --rate 200 --duration 9 --durability disk \
        --fault restart@aggregator,time:500ms --fault stop@random,time:3500ms,for:2s --fault partition@random,time:6500ms,for:2s";
    let run = start(&options.split_whitespace().collect::<Vec<_>>()).wait();
    let summary = completed(&run);
    assert_eq!(summary["faults_injected"], 3, "{summary}");
    assert_eq!(run.events("fault_injected").len(), 3);
}

/// Runs `harness kv` on the cluster in `file`.
fn kv(file: &Path, words: &[&str], typed: &str) -> (i32, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_harness"))
        .arg("kv")
        .arg("--cluster")
        .arg(file)
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(typed.as_bytes()).unwrap();
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (status.code().unwrap_or(-1), format!("{}{}", text(stdout), text(stderr)))
}

/// Opens the interactive prompt of `harness kv` on a terminal and types `keys`, as [`at_a_terminal`] does.
fn at_the_prompt(file: &Path, keys: &[(&str, &str)]) {
    let prompt = format!("'{}' kv --cluster '{}'", env!("CARGO_BIN_EXE_harness"), file.display());
    at_a_terminal(&prompt, keys);
}

/// Runs `command` on a terminal and asserts that it succeeds. For each pair in `keys`, waits for the first
/// string and then types the second.
///
/// The command runs in a shell that prints the exit code afterwards, so that the code can be read from the
/// terminal's output.
pub(crate) fn at_a_terminal(command: &str, keys: &[(&str, &str)]) {
    let command = format!("trap : INT; {command}; echo \"exit code $?\"");
    let mut child = Command::new("script")
        .args(["--quiet", "--command", &command, "/dev/null"])
        .env("TERM", "xterm")
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut typing = child.stdin.take().unwrap();
    let mut screen = child.stdout.take().unwrap();
    let (tell, shown) = std::sync::mpsc::channel();
    let reading = std::thread::spawn(move || {
        let mut some = [0; 4096];
        while let Ok(count @ 1..) = screen.read(&mut some) {
            let _ = tell.send(String::from_utf8_lossy(&some[..count]).into_owned());
        }
    });
    let mut text = String::new();
    let mut seen = 0;
    for (awaited, pressed) in keys {
        while !text[seen..].contains(awaited) {
            let more = shown.recv_timeout(Duration::from_secs(60));
            text += &more.unwrap_or_else(|_| panic!("{awaited:?} is not shown: {text:?}"));
        }
        seen += text[seen..].find(awaited).unwrap_or(0) + awaited.len();
        typing.write_all(pressed.as_bytes()).unwrap();
    }
    let until = Instant::now() + Duration::from_secs(60);
    while child.try_wait().unwrap().is_none() {
        if Instant::now() >= until {
            // Do not leave the process behind.
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("{command} does not end: {text:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    reading.join().unwrap();
    text.extend(shown.try_iter());
    // Keep only the end of the output, without the earlier screens.
    let last: String = text.chars().skip(text.chars().count().saturating_sub(600)).collect();
    assert!(last.trim_end().ends_with("exit code 0"), "{command}: {last:?}");
}

/// Starts a cluster that serves until it is stopped.
fn serving(file: &Path) -> Running {
    let file = file.to_str().unwrap();
    let running = start(&["--workload", "kv", "--nodes", "3", "--clients", "0", "--cluster", file]);
    let until = Instant::now() + Duration::from_secs(60);
    while kv(Path::new(file), &["set", "first", "1"], "").0 != 0 {
        assert!(Instant::now() < until, "the cluster does not serve");
    }
    running
}

#[test]
fn a_cluster_is_used_and_administered_from_outside() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    let running = serving(&file);
    let printed = |words: &[&str]| {
        let (code, text) = kv(&file, words, "");
        assert_eq!(code, 0, "{words:?}: {text}");
        text
    };
    assert_eq!(printed(&["set", "colour", "dark blue"]), "set\n");
    assert_eq!(printed(&["get", "colour"]), "dark blue\n");
    assert_eq!(printed(&["get", "none"]), "there is no none\n");
    assert_eq!(printed(&["show"]), "colour\tdark blue\nfirst\t1\n");
    assert_eq!(printed(&["delete", "colour"]), "deleted\n");
    assert!(printed(&["log"]).contains("delete colour"));
    let status = printed(&["status"]);
    assert!(
        status.contains("aggregator ") && status.contains("follower") && status.contains("1,2,3"),
        "{status}"
    );
    let (code, text) = kv(&file, &[], "set a 1\nexplode\nget a\nquit\nget a\n");
    assert_eq!(
        (code, text.as_str()),
        (1, "set\n1\nerror: unknown command 'explode'; type 'help' for a list\n")
    );
    // The up arrow recalls the previous lines.
    let keys = [
        ("kv> ", "set b 1\r"),
        ("set\r\n", ""),
        ("kv> ", "explode\r"),
        ("unknown command 'explode'; type 'help' for a list", ""),
        ("kv> ", "\x1b[A"),
        ("kv> explode", "\x1b[A"),
        ("kv> set b 1", "\r"),
        ("replaced\r\n", ""),
        ("kv> ", "\x04"),
    ];
    at_the_prompt(&file, &keys);
    let (code, text) = kv(&file, &["set", "k", &"x".repeat(65_537)], "");
    assert!(code == 2 && text.contains("the value has 65537 bytes, the limit is 65536"), "{code} {text}");

    let other_file = dir.path().join("other.json");
    let other = serving(&other_file);
    let mut mixed: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let theirs: Value = serde_json::from_slice(&std::fs::read(&other_file).unwrap()).unwrap();
    mixed["nodes"] = theirs["nodes"].clone();
    let mixed_file = dir.path().join("mixed.json");
    std::fs::write(&mixed_file, mixed.to_string()).unwrap();
    let (code, text) = kv(&mixed_file, &["get", "a"], "");
    assert!(code == 1 && text.contains("the cluster file is from another run"), "{code} {text}");

    for mut running in [running, other] {
        running.signal(rustix::process::Signal::TERM);
        assert_eq!(running.wait().code(), 143);
    }
    assert!(!file.exists(), "its credentials are of no use any more");
    let (code, text) = kv(&file, &["get", "a"], "");
    assert!(code == 2 && text.contains("cannot be read"), "{code} {text}");
}

#[test]
fn nodes_are_added_and_removed_while_a_cluster_serves() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.json");
    let mut running = serving(&file);
    let printed = |words: &[&str]| {
        let (code, text) = kv(&file, words, "");
        assert_eq!(code, 0, "{words:?}: {text}");
        text
    };
    assert!(printed(&["add-node"]).starts_with("node 4 has joined, at "));
    let nodes = |file: &Path| {
        let cluster: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
        cluster["nodes"].as_object().unwrap().keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(nodes(&file), ["1", "2", "3", "4"], "those who read the file reach it");
    let both = std::thread::scope(|scope| {
        let asking = [0, 1].map(|_| scope.spawn(|| printed(&["add-node"])));
        asking.map(|asking| asking.join().unwrap())
    });
    let joined = |node: u64| {
        both.iter().filter(|printed| printed.starts_with(&format!("node {node} has joined"))).count()
    };
    assert_eq!((joined(5), joined(6)), (1, 1), "each is told of its own: {both:?}");
    assert!(printed(&["status"]).contains("1,2,3,4,5,6"));
    assert_eq!(printed(&["remove-node", "1"]), "node 1 has left\n");
    assert_eq!(printed(&["set", "after", "2"]), "set\n");
    let until = Instant::now() + Duration::from_secs(60);
    while nodes(&file) != ["2", "3", "4", "5", "6"] {
        assert!(Instant::now() < until, "{:?}", nodes(&file));
        std::thread::sleep(Duration::from_millis(20));
    }
    let (code, text) = kv(&file, &[], "get first\nshow\nstatus\n");
    assert!(
        code == 0 && text.starts_with("1\nafter\t2\nfirst\t1\n") && text.contains("2,3,4,5,6"),
        "{code} {text}"
    );
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(running.wait().code(), 143);
}

/// An experiment that compares two stores.
const STORES: &str = r#"
    name = "stores"
    repetitions = 2
    stores = [
        { name = "Raft", options = { backend = "raft", durability = "disk" } },
        { name = "Gossip", options = { backend = "gossip" } },
    ]
    [options]
    workload = "kv"
    clients = 4
    entries = 20
    duration = "1s"
    nodes = 3
    network = "NETWORK"
"#;

/// Runs the experiment [`STORES`] in `dir`.
fn experiment(dir: &Path) {
    let output = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(["experiment", "run", "stores.toml"])
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = [output.stderr, output.stdout].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
    assert!(output.status.success(), "{text}");
}

#[test]
fn an_experiment_compares_stores_under_load() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("stores.toml"), STORES.replace("NETWORK", &network())).unwrap();
    experiment(dir.path());
    let folder =
        std::fs::read_dir(dir.path().join("results/stores")).unwrap().next().unwrap().unwrap().path();
    let rows = crate::rows(&folder.join("trials.csv"));
    let of = |backend: &str| rows.iter().filter(|row| row["backend"] == backend).collect::<Vec<_>>();
    assert_eq!((of("raft").len(), of("gossip").len()), (2, 2), "{rows:?}");
    for row in &rows {
        let columns = ["outcome", "valid", "nodes", "reason"];
        assert_eq!(columns.map(|name| &*row[name]), ["completed", "true", "3", ""], "{row:?}");
        for column in ["requests_per_s", "latency_p99_ns"] {
            assert!(row[column].parse::<u64>().unwrap() > 0, "{row:?}");
        }

        let manifest = folder.join("trials").join(&row["trial"]).join("manifest.json");
        let manifest = std::fs::read_to_string(manifest).unwrap();
        for option in ["--clients 4 ", "--entries 20 ", "--value-size 100 "] {
            assert!(manifest.contains(option), "{option} in {manifest}");
        }
    }
}

/// The key-value and leaderboard workloads support the same placements, packet captures and faults as
/// federated jobs.
#[test]
#[ignore = "needs root and iproute2"]
fn services_run_in_namespaces_and_their_packets_are_counted() {
    let wanted = "--nodes 3 --placement netns --network 10.77.3.0 --capture required --duration 4 \
        --election-timeout 300-600ms --heartbeat 60ms --fault partition@aggregator,time:1s,for:2s";
    for workload in
        ["--workload kv --clients 4 --entries 20", "--workload leaderboard --rate 50 --balancer none"]
    {
        let words: Vec<&str> = workload.split(' ').chain(wanted.split_whitespace()).collect();
        let run = start_in(tempfile::tempdir().unwrap(), &words).wait();
        let summary = completed(&run);
        assert_eq!(
            (&summary["faults_injected"], &summary["nodes_alive"]),
            (&1.into(), &3.into()),
            "{summary}"
        );
        let traffic = &summary["traffic"];
        assert_eq!((&traffic["source"], &traffic["valid"]), (&"capture".into(), &true.into()), "{traffic}");
        for plane in ["learning_bytes", "replication_bytes"] {
            assert!(traffic[plane].as_u64().unwrap() > 10_000, "{workload}: {traffic}");
        }
        assert_eq!(run.rows("failovers.csv").len(), 1, "another node took over");
    }
}
