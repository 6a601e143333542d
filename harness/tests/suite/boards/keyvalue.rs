//! Tests the key-value workload on boards, with clients on other hosts.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{ended, json};
use crate::netns::await_some_for;
use crate::rows;
use crate::testbed::{LONG, PROGRAM, Testbed};

/// Options that run a key-value load on etcd while its leader is first restarted and later paused.
const ETCD: &str = "--workload kv --peer etcd --clients 4 --entries 20 --rate 200 --duration 10 \
    --fault restart@aggregator,time:500ms --fault stop@aggregator,time:5s,for:3s";

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn clients_on_a_host_of_their_own_load_a_store_on_others() {
    let testbed = Testbed::new(4);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, |_| String::new())).unwrap();
    let test = ["--workload", "kv", "--entries", "20", "--duration", "2"];
    // The controller and its clients run on a separate host.
    let (code, summary, printed) = ended(testbed.run(&[&test[..], &["--clients", "4"]].concat()));
    assert_eq!(code, Some(0), "{printed}");
    assert!(summary["valid"] == true && summary["operations"].as_u64() > Some(0), "{summary}");
    let results = testbed.path(summary["results"].as_str().unwrap());
    let hosts = json(&results.join("manifest.json"))["hosts"].clone();
    assert_eq!(hosts.as_array().unwrap().len(), 3);
    assert!(hosts[2]["after"]["memory_available_bytes"].as_u64() > Some(0), "{hosts}");
    testbed.assert_nothing_left_now(1..=3);

    // Clients on the fourth host fetch the load settings from the cluster.
    let served = ["--clients", "0", "--cluster", "cluster.json", "--metrics", "9464", "--out", "served"];
    let mut run = testbed.run(&[&test[..], &served[..]].concat());
    await_some_for("the cluster", LONG, || testbed.path("cluster.json").exists().then_some(()));
    let printed = await_some_for("a load", LONG, || {
        let load = testbed.inside(4, || {
            let mut command = Command::new(PROGRAM);
            command.args(["kv", "load", "--clients", "3", "--cluster", "cluster.json"]);
            command.current_dir(testbed.dir.path()).stdin(Stdio::null()).output()
        });
        // Retry, because `harness kv load` fails until the nodes are up.
        eprint!("{}", String::from_utf8_lossy(&load.stderr));
        load.status.success().then(|| String::from_utf8_lossy(&load.stdout).into_owned())
    });
    let watched = testbed.harness(&["watch", "--once", "served"]);
    let seen = String::from_utf8(watched.stdout).unwrap();
    assert!(seen.starts_with("kv over raft: 3 of 3 nodes answer; node "), "{seen}");
    let controller = Pid::from_raw(run.id().try_into().unwrap()).unwrap();
    kill_process(controller, Signal::INT).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    testbed.assert_nothing_left_now(1..=3);
    assert!(printed.contains(" operations by 3 clients in 2.0"), "{printed}");
}

#[test]
#[ignore = "needs root, OpenSSH, Ansible and etcd"]
fn etcd_on_other_hosts_has_faults_and_figures_and_leaves_nothing_behind() {
    crate::require("etcd");
    let testbed = Testbed::new(3);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, |_| String::new())).unwrap();
    // Give the controller a PATH with ssh and Ansible but without etcd, so that only the hosts' etcd can be
    // used.
    let programs = testbed.path("programs");
    fs::create_dir(&programs).unwrap();
    symlink("/usr/bin/ssh", programs.join("ssh")).unwrap();
    symlink(crate::require("ansible-inventory"), programs.join("ansible-inventory")).unwrap();
    let mut command = testbed.command("run", &ETCD.split_whitespace().collect::<Vec<_>>());
    command.env("PATH", &programs);
    let (code, summary, printed) = ended(testbed.inside(0, || command.spawn()));
    assert_eq!(code, Some(0), "{printed}");
    testbed.assert_nothing_left_now(1..=3);
    let server = summary["server"].as_str().unwrap();
    assert!(summary["valid"] == true && server.starts_with("etcd 3."), "{summary}");
    let counts = ["faults_injected", "nodes_alive", "unexpected_deaths"].map(|name| summary[name].as_u64());
    assert_eq!(counts, [Some(2), Some(3), Some(0)], "{summary}");
    let results = testbed.path(summary["results"].as_str().unwrap());
    let number = |row: &BTreeMap<String, String>, column: &str| row[column].parse::<u64>().unwrap_or(0);
    let lives = rows(&results.join("nodes.csv"));
    assert_eq!(lives.len(), 4, "one of three has two: {lives:?}");
    assert!(lives.iter().all(|life| number(life, "rss_peak_bytes") > 1_000_000), "{lives:?}");
    // Check that the election times are plausible, although the hosts' clocks are hours ahead of the clock of
    // the controller, which observes the elections.
    let failovers = rows(&results.join("failovers.csv"));
    for fault in ["restart@", "stop@"] {
        let of_fault = |row: &&BTreeMap<String, String>| {
            row["fault"].starts_with(fault) && row["hit_aggregator"] == "true"
        };
        let failover = failovers.iter().find(of_fault).unwrap_or_else(|| panic!("{fault}: {failovers:?}"));
        let elected_ns = number(failover, "elected_ns");
        assert!((1..60_000_000_000).contains(&elected_ns), "{failover:?}");
    }
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn a_host_without_etcd_is_named_before_anything_starts() {
    crate::require("etcd");
    let testbed = Testbed::new(2);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(2, |_| String::new())).unwrap();
    // Hide etcd behind a file that cannot be executed.
    testbed.mount(2, &["--bind", "/dev/null", "/usr/bin/etcd"]);
    let (code, _, printed) = ended(testbed.run(&["--workload", "kv", "--peer", "etcd"]));
    assert_eq!(code, Some(2), "{printed}");
    assert!(printed.contains("host pi2: no program etcd is on its PATH; install it"), "{printed}");
    assert!(!printed.contains("host pi1: no program"), "{printed}");
    assert!(!testbed.path("results").exists(), "nothing was written");
}
