//! Tests that "0 lost" means something: `harness check` and the experiment `systems` expose dishonest stores, and
//! pass honest ones.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::external::example;
use crate::federated::start;
use crate::netns::need_root;
use crate::{rows, side_by_side};

const HARNESS: &str = env!("CARGO_BIN_EXE_harness");
const NOBODY: u32 = 65534;

fn dishonest(name: &str) -> String {
    format!("{}/external/dishonest/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Returns the exit code and all output of `command`.
fn outcome(command: &mut Command) -> (i32, String) {
    need_root();
    let output = command.env("PYTHONDONTWRITEBYTECODE", "1").output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_caught(variant: &str, property: &str, observed: &str) {
    let (code, text) = outcome(Command::new(HARNESS).args(["check", &dishonest(variant)]));
    let mut failure = text.lines().skip_while(|line| !line.starts_with("FAILED"));
    assert!(code == 1 && failure.next().is_some_and(|line| line.contains(property)), "{variant}: {text}");
    assert!(failure.next().unwrap().contains(observed), "{variant}: {text}");
}

/// Runs a `setting` of the experiment `systems` once. Asserts that `honest` loses no checkpoint, and returns how
/// many `variant` loses.
fn losses(setting: &str, honest: &str, variant: &str) -> u64 {
    let out = tempfile::tempdir().unwrap();
    let backends = format!("backend={honest},external:{}", dishonest(variant));
    let mut command = Command::new(HARNESS);
    command.args([
        "experiment",
        "run",
        "systems",
        "--repetitions",
        "1",
        "--only",
        setting,
        "--set",
        &backends,
    ]);
    let (_, text) = outcome(command.arg("--out").arg(out.path()));

    let results = fs::read_dir(out.path().join("systems")).expect(&text).next().unwrap().unwrap().path();
    let trials = rows(&results.join("trials.csv"));
    let trial = |backend: &str| trials.iter().find(|row| row["backend"] == backend).expect(&text);
    let lost = |backend| trial(backend)["checkpoints_lost"].parse::<u64>().expect(&text);
    assert!(trial(honest)["outcome"] == "completed" && trial(honest)["faults_injected"] == "1", "{text}");
    assert_eq!(lost(honest), 0, "{setting}: {text}");
    lost(variant)
}

#[test]
#[ignore = "needs root, loop devices, and etcd from `harness install` in HARNESS_ENTRANTS"]
fn etcd_passes_the_check_and_its_dishonest_variants_do_not() {
    let variants = [
        ("etcd-no-fencing", "fencing: a put with an outdated token", "was stored after token"),
        ("etcd-no-fsync", "durable: a put survives a power cut", ", although put"),
        ("etcd-local-reads", "partition_safe: a node that is cut off", "in the partition: node"),
    ];
    std::thread::scope(|threads| {
        threads
            .spawn(|| side_by_side(variants, |(name, property, seen)| assert_caught(name, property, seen)));
        let (code, text) = outcome(Command::new(HARNESS).args(["check", "etcd"]));
        assert!(code == 0 && text.lines().all(|line| line.starts_with("ok")), "{text}");
    });
}

#[test]
#[ignore = "needs root, loop devices, and etcd from `harness install` in HARNESS_ENTRANTS"]
fn etcd_loses_checkpoints_only_without_fsync_or_fencing() {
    assert!(losses("Power cut", "etcd", "etcd-no-fsync") > 0);
    // The paused put loses a checkpoint in most trials, but not in all. A cell of the table has five trials.
    assert!((0..5).any(|_| losses("Pause", "etcd", "etcd-no-fencing") > 0));
}

#[test]
#[ignore = "needs root, and Valkey from `harness install` in HARNESS_ENTRANTS"]
fn valkey_that_does_not_wait_fails_the_check_and_loses_checkpoints() {
    assert_caught("valkey-no-wait", "tolerates: a put over slow links", ", although put");
    assert!(losses("Partition", "valkey", "valkey-no-wait") > 0);
}

#[test]
#[ignore = "needs root and loop devices"]
fn our_stores_survive_power_cuts_around_a_put() {
    need_root();
    side_by_side(["raft", "gossip"], |backend| {
        let options = "--nodes 3 --rounds 5 --engine none --fit-time 300ms \
                       --fault power-cycle@all,ack:2 --fault power-cycle@all,put:4 --backend";
        let mut running = start(&options.split(' ').chain([backend]).collect::<Vec<_>>());
        running.await_events("a put", |events| events.iter().any(|event| event["event"] == "checkpoint_put"));
        // The files are on the volumes, which this process cannot see.
        for entry in fs::read_dir(running.results().join("store")).unwrap() {
            assert_eq!(fs::read_dir(entry.unwrap().path()).unwrap().count(), 0);
        }

        let run = running.wait();
        assert!(run.code() == 0 && run.summary()["faults_injected"] == 2, "{}", run.text());
        run.assert_restored_the_newest();
        assert!(!run.results().join("store").exists());
    });
}

#[test]
#[ignore = "needs root and python3"]
fn without_root_the_check_says_what_it_could_not_test() {
    // The user may have no access to the build folder.
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let files = [HARNESS.into(), example().join("adapter.py"), example().join("store.toml")];
    assert!(Command::new("install").args(files).arg(dir.path()).status().unwrap().success());

    let mut command = Command::new(dir.path().join("harness"));
    let (code, text) = outcome(command.args(["check", "."]).current_dir(&dir).uid(NOBODY).gid(NOBODY));
    let untested = text.lines().filter(|line| line.starts_with("UNTESTED") && line.ends_with("need root)"));
    assert!(code == 1 && untested.count() == 6 && text.contains("could not test 6 of"), "{text}");
}

/// Returns the number of loop devices whose image is below `dir`.
fn loop_devices(dir: &Path) -> usize {
    let image = |device: fs::DirEntry| fs::read_to_string(device.path().join("loop/backing_file")).ok();
    let images = fs::read_dir("/sys/block").unwrap().flatten().filter_map(image);
    images.filter(|image| image.contains(dir.file_name().unwrap().to_str().unwrap())).count()
}

#[test]
#[ignore = "needs root, loop devices and python3"]
fn an_interrupted_check_leaves_nothing_behind() {
    need_root();
    side_by_side([Signal::INT, Signal::KILL], |signal| {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(HARNESS);
        command.arg("check").arg(example()).env("TMPDIR", dir.path()).process_group(0);
        let mut check = command.stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(check.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        assert_eq!(loop_devices(dir.path()), 4);

        // Ctrl-C reaches the whole group.
        let send = if signal == Signal::INT { kill_process_group } else { kill_process };
        send(Pid::from_child(&check), signal).unwrap();
        assert!(!check.wait().unwrap().success());

        let deadline = Instant::now() + Duration::from_secs(30);
        while loop_devices(dir.path()) + fs::read_dir(&dir).unwrap().count() > 0 {
            assert!(Instant::now() < deadline, "{signal:?} left files or loop devices behind");
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}
