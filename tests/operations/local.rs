//! `local`, the cluster of three hosts on one machine.

use std::fs;

use rustix::process::Signal;

use crate::hosts::{Hosts, Process, wait_for};

/// Counts to four. The first trainer stays in step 2, so the job can finish only through a failover.
const TRAINER: &str = "step=$(cat ckpt/step 2>/dev/null || echo 0)
echo starts after step $step
while [ $step -lt 4 ]; do
    step=$((step + 1))
    echo $step > ckpt/step
    checkpoint-store put ckpt
    [ $step != 2 ] || sleep 1000
done";

fn start(hosts: &Hosts, options: &str, ready: &str) -> Process {
    fs::write(hosts.dir(1).join("run.log"), "").unwrap();
    let local = hosts.spawn(1, &format!("checkpoint-store local {options}"), "run.log");
    wait_for(ready, || hosts.read(1, "run.log").contains(ready).then_some(()));
    local
}

/// Returns the URL and the process id that `local` has printed for `host`.
fn announced(hosts: &Hosts, host: u8) -> (String, String) {
    let log = hosts.read(1, "run.log");
    let line = log.lines().find_map(|line| line.strip_prefix(&format!("host {host}: "))).unwrap();
    let (url, process) = line.split_once(", process ").unwrap();
    (url.into(), process.into())
}

fn has_processes(hosts: &Hosts) -> bool {
    let root = hosts.dir(1).join("local-cluster");
    let mut processes = fs::read_dir("/proc").unwrap().flatten();
    processes.any(|process| fs::read_link(process.path().join("cwd")).is_ok_and(|dir| dir.starts_with(&root)))
}

#[test]
fn a_standby_resumes_the_job_and_the_users_own_checkpoint_is_untouched() {
    let hosts = Hosts::new();
    fs::write(hosts.dir(1).join("train"), TRAINER).unwrap();
    hosts.ok(1, "mkdir ckpt && echo 3 > ckpt/step");

    let output = hosts.ok(1, "timeout 60 checkpoint-store local --kill-after 2 -- sh train");

    let starts: Vec<_> = output.lines().filter_map(|line| line.split_once(": starts after step ")).collect();
    let [(first, "0"), (second, "2")] = starts[..] else { panic!("{output}") };
    assert!(first != second && output.contains(&format!("{first} is down")), "{output}");
    assert_eq!(hosts.ok(1, "cat ckpt/step; ls -A"), "3\nckpt\nlocal-cluster\ntrain\n");
    assert!(!has_processes(&hosts));
}

#[test]
fn hosts_share_the_neighbours_of_a_nested_checkpoint_folder_but_never_the_folder() {
    let hosts = Hosts::new();
    fs::write(hosts.dir(1).join("train"), "cp model/config model/ckpt/step").unwrap();
    hosts.ok(1, "mkdir -p model/ckpt && echo theirs > model/config && echo mine > model/ckpt/step");
    // This job shares all of `model`.
    hosts.ok(1, "timeout 60 checkpoint-store local --job earlier -- true");

    hosts.ok(1, "timeout 60 checkpoint-store local --dir model/ckpt -- sh train");

    assert_eq!(hosts.ok(1, "cat model/ckpt/step; ls -A model"), "mine\nckpt\nconfig\n");
}

#[test]
fn the_cluster_outlives_a_host_and_keeps_its_checkpoints_across_a_restart() {
    let hosts = Hosts::new();
    let mut local = start(&hosts, "", "export CHECKPOINT_STORE_URL=");
    let (url, _) = announced(&hosts, 2);
    let (_, process) = announced(&hosts, 1);
    hosts.exits(1, "checkpoint-store local", 2, "is running already");

    hosts.ok(1, &format!("kill -9 {process}; date > model; checkpoint-store put --url {url} --job j model"));
    local.signal(Signal::INT);
    assert_eq!(local.wait().code(), Some(130));
    assert!(!has_processes(&hosts));

    let _local = start(&hosts, "", "export CHECKPOINT_STORE_URL=");
    hosts.ok(1, &format!("checkpoint-store get --url {url} --job j copy && cmp model copy"));
}

#[test]
fn no_host_outlives_a_killed_local() {
    let hosts = Hosts::new();
    fs::write(hosts.dir(1).join("train"), TRAINER).unwrap();
    let local = start(&hosts, "-- sh train", "saved round 2");

    local.signal(Signal::KILL);

    wait_for("the hosts to exit", || (!has_processes(&hosts)).then_some(()));
}

#[test]
fn a_command_that_keeps_failing_ends_the_cluster() {
    let hosts = Hosts::new();
    hosts.exits(1, "timeout 60 checkpoint-store local -- false", 1, "giving up");
}

#[test]
fn bad_input_creates_nothing() {
    let hosts = Hosts::new();
    hosts.ok(1, "touch mine");
    for (options, message) in [
        ("-- no-such-program", "is not an executable program"),
        ("--dir /ckpt -- true", "each host needs its own"),
        ("--dir ../ckpt -- true", "each host needs its own"),
        ("--dir . -- true", "each host needs its own"),
        ("--root .", "it is not empty"),
        ("--kill-after 1", "COMMAND"),
    ] {
        hosts.exits(1, &format!("checkpoint-store local {options}"), 2, message);
        assert_eq!(hosts.ok(1, "ls -A"), "mine\n");
    }
}
