//! Tests runs on remote single-board computers (boards) over ssh. The boards are emulated by
//! [`testbed`](crate::testbed).

mod captures;
mod clocks;
mod doctor;
mod elections;
mod endings;
mod keyvalue;
mod leaderboard;
mod playbooks;
mod slurm;
mod throttling;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use serde_json::Value;

use crate::netns::await_some_for;
use crate::rows;
use crate::testbed::{LONG, Testbed};

fn json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Writes an executable file into a testbed.
fn program(testbed: &Testbed, name: &str, bytes: &[u8]) -> PathBuf {
    use std::os::unix::fs::PermissionsExt as _;

    let path = testbed.path(name);
    fs::write(&path, bytes).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Waits for a run and returns its exit code, its summary (null if there is none) and its output.
fn ended(run: Child) -> (Option<i32>, Value, String) {
    let output = run.wait_with_output().unwrap();
    let summary = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), summary, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn hosts_that_are_lost_are_survived_and_one_comes_back_with_what_it_stored() {
    let mut testbed = Testbed::new(5);
    // This script emulates a power-off by killing every process in a host's network namespace. It uses a
    // single `find`, because one command per process would exceed the hook's timeout on a busy machine.
    let script = "#!/bin/sh\nfind /proc/[0-9]*/ns/net -maxdepth 0 -printf '%l/%p\\n' 2>/dev/null |\n\
                  grep -F \"$1/\" | cut -d/ -f4 | xargs -r kill -9\ntrue\n";
    let off = program(&testbed, "off", script.as_bytes());
    let hook = |host| format!("harness_power_off='{} {}'", off.display(), testbed.namespace(host));
    fs::write(testbed.path("hosts.ini"), testbed.inventory(5, hook)).unwrap();
    // Two of the five hosts are lost for good. Raft needs the other three, so the job can finish only if the
    // restarted node 3 comes back.
    let options = ["--rounds", "60", "--durability", "disk", "--out", "out", "--min-fit-clients", "1"];
    let faults = [
        "--fault",
        "stop@node:2,round:2,for:1s",
        "--fault",
        "restart@node:3,round:4,after:0.5s",
        "--fault",
        "power-off@node:4,round:6",
    ];
    let mut run = testbed.run(&[&options[..], &faults[..]].concat());
    let results = testbed.await_results("out", &mut run);
    await_some_for("the power to be cut", LONG, || {
        fs::read_to_string(results.join("events.jsonl")).ok()?.contains("power-off@").then_some(())
    });
    // Kill the sshd listener and the sessions that it serves.
    let sshd = testbed.namespace(5);
    testbed.servers[4].kill().unwrap();
    testbed.servers[4].wait().unwrap();
    assert!(Command::new(&off).arg(&sshd).status().unwrap().success());
    let (code, summary, printed) = ended(run);
    assert_eq!(code, Some(0), "{printed}");
    assert_eq!(
        (&summary["faults_injected"], &summary["unexpected_deaths"]),
        (&3.into(), &1.into()),
        "{printed}"
    );
    let nodes = rows(&results.join("nodes.csv"));
    let state = |node: &str, incarnation: &str| {
        nodes.iter().find(|row| row["node"] == node && row["incarnation"] == incarnation).unwrap()["state"]
            .clone()
    };
    assert_eq!(state("3", "1"), "killed (SIGKILL)");
    assert_eq!(state("3", "2"), "exit code 0");
    assert_eq!(state("4", "1"), "the power of pi4 was cut");
    assert_eq!(state("5", "1"), "the connection to pi5 was lost");
    testbed.assert_nothing_left_now(1..=3);
    // A host that loses power may not have time to clean up.
    for host in [4, 5] {
        assert_eq!(testbed.left_behind(host), testbed.files(host));
    }
}

/// The hook that should inject the fault fails only after the job has completed. The run must still fail,
/// because the requested fault was never injected.
#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn a_run_whose_hook_fails_after_the_last_round_has_failed() {
    let testbed = Testbed::new(3);
    let hook =
        |host| if host == 3 { "harness_power_off='sh -c \"sleep 6; exit 9\"'".into() } else { String::new() };
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, hook)).unwrap();
    let options =
        ["--rounds", "2", "--out", "out", "--capture", "off", "--fault", "power-off@node:3,round:2"];
    let (code, summary, printed) = ended(testbed.run(&options));
    assert_eq!((code, &summary["outcome"]), (Some(1), &"failed".into()), "{printed}");
    let message = summary["message"].as_str().unwrap();
    assert!(message.contains("harness_power_off of pi3: sh failed (exit code 9)"), "{message}");
    assert_eq!(summary["rounds_finished"], 2, "{message}");
    let manifest = json(&testbed.results("out").unwrap().join("manifest.json"));
    assert_eq!((&manifest["outcome"], &manifest["exit_code"]), (&"failed".into(), &1.into()));
    testbed.assert_nothing_left_now(1..=3);
}

#[test]
#[ignore = "needs root, OpenSSH, Ansible, and etcd from `harness install` in HARNESS_ENTRANTS"]
fn an_external_system_runs_on_remote_hosts_and_is_stopped_with_its_node() {
    let testbed = Testbed::new(3);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, |_| String::new())).unwrap();
    let run = |faults: &str| {
        let job = "--backend etcd --engine none --rounds 5 --fit-time 1s --min-fit-clients 1 --capture off";
        ended(testbed.start("run", &job.split(' ').chain(faults.split(' ')).collect::<Vec<_>>()))
    };
    let (code, _, printed) = run("--fault partition@aggregator,round:2");
    assert!(code == Some(2) && printed.contains("not supported with etcd on remote hosts"), "{printed}");
    let (code, _, printed) = run("--quiet");
    assert!(code == Some(1) && printed.contains("run `harness install etcd`"), "{printed}");

    // A host looks for the servers below the folder in which ssh starts the node.
    for host in 1..=3 {
        let target = testbed.path(&format!("own{host}/home/target"));
        fs::create_dir(&target).unwrap();
        std::os::unix::fs::symlink(std::env::var("HARNESS_ENTRANTS").unwrap(), target.join("entrants"))
            .unwrap();
    }
    let (code, summary, printed) =
        run("--fault stop@aggregator,round:2,for:8s --fault restart@aggregator,round:5,after:2s");
    assert_eq!(code, Some(0), "{printed}");
    assert!(summary["epochs"].as_u64() >= Some(3) && summary["checkpoints_lost"] == 0, "{summary}");
    for host in 1..=3 {
        fs::remove_dir_all(testbed.path(&format!("own{host}/home/target"))).unwrap();
    }
    testbed.assert_nothing_left(1..=3, LONG);
}
