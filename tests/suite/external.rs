//! Tests external systems as stores: `harness check`, and runs in network namespaces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::federated::{Run, start_in};
use crate::netns::need_root;
use crate::{require, side_by_side};

pub(crate) fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/shared-folder")
}

/// Returns a copy of the example, in whose adapter `from` is replaced by `to`.
fn altered(from: &str, to: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let adapter = fs::read_to_string(example().join("adapter.py")).unwrap();
    assert_eq!(adapter.matches(from).count(), 1, "{from}");
    fs::write(dir.path().join("adapter.py"), adapter.replace(from, to)).unwrap();
    fs::copy(example().join("store.toml"), dir.path().join("store.toml")).unwrap();
    dir
}

/// Returns the exit code and all output of `harness`, run in an empty folder that must stay empty.
fn harness(words: &[&str]) -> (i32, String) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    let output = command.args(words).current_dir(&dir).env_remove("HARNESS_ENTRANTS").output().unwrap();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "{words:?}");
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn check(dir: &Path) -> (i32, String) {
    require("python3");
    harness(&["check", dir.to_str().unwrap()])
}

/// Runs five rounds on three nodes in namespaces.
fn run(backend: &str, options: &str) -> Run {
    need_root();
    let job =
        "--placement netns --seed 7 --nodes 3 --rounds 5 --engine none --fit-time 1s --min-fit-clients 1";
    let words = job.split(' ').chain(options.split_whitespace()).chain(["--backend", backend]);
    start_in(tempfile::tempdir().unwrap(), &words.collect::<Vec<_>>()).wait()
}

fn run_in(dir: &Path, options: &str) -> Run {
    run(&format!("external:{}", dir.display()), options)
}

#[test]
fn a_checkpoint_above_the_declared_limit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = fs::read_to_string(example().join("store.toml")).unwrap();
    fs::write(dir.path().join("store.toml"), format!("max_checkpoint_bytes = 1000\n{manifest}")).unwrap();
    let backend = format!("external:{}", dir.path().display());
    let (code, text) = harness(&["run", "--placement", "netns", "--backend", &backend]);
    assert!(code == 2 && text.contains("not supported with shared-folder; use at most 1000"), "{text}");
}

#[test]
fn what_an_external_system_cannot_do_is_refused() {
    let backend = format!("external:{}", example().display());
    for (words, message) in [
        ("simulate", "a real system cannot be simulated; run it on real processes"),
        ("run", "use --placement netns"),
        ("run --placement netns --link lan", "add netem=true, or give only a rate"),
        ("run --placement netns --workload kv", "runs only the federated workload"),
        ("run --placement netns --profile workers", "--profile workers: not supported with shared-folder"),
        ("run --placement netns --fault corrupt:5@node:1,round:2", "use kill, restart, wipe, stop"),
        ("run --placement netns --member join@round:2", "--backend shared-folder has a fixed membership"),
    ] {
        let (code, text) = harness(&words.split(' ').chain(["--backend", &backend]).collect::<Vec<_>>());
        assert!(code == 2 && text.contains(message), "{words}: {text}");
    }
    for (words, message) in [
        ("run --placement netns --backend nats", "run `harness install nats`"),
        ("check valkey", "run `harness install valkey`"),
        ("run --fault power-cycle@all,ack:2 --store kept", "it needs temporary disks"),
        ("run --fault power-cycle@all,ack:2 --durability memory", "there is no store on disk"),
        ("run --backend external:nowhere", "nowhere/store.toml: No such file"),
    ] {
        let (code, text) = harness(&words.split(' ').collect::<Vec<_>>());
        assert!(code == 2 && text.contains(message), "{words}: {text}");
    }
}

#[test]
#[ignore = "needs root, loop devices and python3"]
fn the_example_passes_the_check() {
    let (code, text) = check(&example());
    assert!(code == 0 && text.lines().filter(|line| line.starts_with("ok")).count() == 14, "{text}");
}

#[test]
#[ignore = "needs root, loop devices and python3"]
fn the_check_finds_each_broken_promise() {
    let cases = [
        (
            "is_free = state[\"expires\"] < time.time()",
            "is_free = True",
            "FAILED   a renewed lease is exclusive",
        ),
        ("token=state[\"token\"] + 1", "token=1", "got the token 1, which is not greater than 1"),
        ("held = state[\"token\"] == request[\"token\"] and", "held =", "after another node had acquired it"),
        ("stored = state[\"token\"] == request[\"token\"]", "stored = True", "was stored after token"),
        ("os.fsync(descriptor)", "pass", "FAILED   durable: a put survives a power cut"),
        (
            "shutil.copyfileobj(source, target)",
            "target.write(source.read()[::-1])",
            "other bytes than were stored",
        ),
        (
            "return {\"servers\": []}",
            "(self.dir / 'state.json').unlink(missing_ok=True); return {\"servers\": []}",
            "read no checkpoint",
        ),
        ("return {\"servers\": []}", "return {\"servers\": [[\"false\"]]}", "the server false has exited"),
        ("return {\"stored\": stored}", "return {}", "response to `put` is invalid: missing field `stored`"),
    ];
    side_by_side(cases, |(from, to, message)| {
        let (code, text) = check(altered(from, to).path());
        assert!(code == 1 && text.contains(message) && text.matches("FAILED").count() == 1, "{to}: {text}");
    });
}

#[test]
#[ignore = "needs root and python3"]
fn an_adapter_that_crashes_hangs_or_writes_garbage_ends_the_run_with_its_cause() {
    let cases = [
        ("os._exit(7)", "shared-folder: the adapter has exited (exit status: 7)"),
        ("time.sleep(1000)", "shared-folder: the adapter hangs: no response to `put`"),
        (
            "print('hello', flush=True)",
            "shared-folder: the adapter wrote `hello`, which is not a JSON response",
        ),
    ];
    side_by_side(cases, |(misdeed, message)| {
        let dir = altered("name = uuid.uuid4().hex", &format!("{misdeed}; name = 'x'"));
        let run = run_in(dir.path(), "--parameter-bytes 1000");
        let summary = run.summary();
        assert!(run.code() != 0 && summary["message"].as_str().unwrap().contains(message), "{}", run.text());
    });
}

#[test]
#[ignore = "needs root and python3"]
fn a_checkpoint_that_the_system_forgets_counts_as_lost() {
    let dir = altered("if state[\"record\"] is None:", "if True:");
    let run = run_in(dir.path(), "--fault kill@aggregator,round:3");
    assert!(run.summary()["checkpoints_lost"].as_u64() >= Some(2), "{}", run.text());
}

#[test]
#[ignore = "needs root, and etcd from `harness install` in HARNESS_ENTRANTS"]
fn etcd_survives_faults_and_is_measured() {
    // Nodes that are killed, stopped and cut off, and a model that is larger than one request of etcd.
    for fault in [
        "restart@aggregator,round:3,after:4s",
        "stop@aggregator,round:3,for:8s",
        "partition@aggregator,round:3,for:8s",
    ] {
        let run = run("etcd", &format!("--parameter-bytes 2MB --fault {fault}"));
        run.assert_completed(5);
        run.assert_restored_the_newest();
        let summary = run.summary();
        let figure = |pointer: &str| summary.pointer(pointer).unwrap().as_u64().unwrap();
        assert!(summary["backend"] == "etcd" && figure("/epochs") >= 2, "{summary}");
        // etcd restarts a lease of 2 s after its election, so the new leader must have revoked it.
        assert!(figure("/failovers/configured_wait_ns") < 1_000_000_000, "{summary}");
        // Each checkpoint reaches at least one other node. The counters agree with the packet capture.
        let counted = figure("/cost/replication_bytes");
        let captured = figure("/traffic/replication_bytes");
        assert!(counted > 5 * 2_000_000 && counted.abs_diff(captured) < captured / 5, "{summary}");
        assert!(!run.results().join("store").exists());
    }
}
