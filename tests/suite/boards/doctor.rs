//! Tests that problems with hosts are reported, with a remedy, before anything starts.

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::{ended, program};
use crate::netns::{TIMEOUT, await_some};
use crate::testbed::{PROGRAM, Testbed};

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn the_doctor_accepts_healthy_hosts_and_leaves_nothing_behind() {
    let testbed = Testbed::new(3);
    let lines: String =
        (1..=3).map(|host| format!("pi{host} ansible_host={}\n", testbed.address(host))).collect();
    let inventory =
        format!("[boards]\n{lines}[boards:vars]\nharness_program={PROGRAM}\nharness_interface=eth0\n");
    let (code, printed) = testbed.doctor(&inventory);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("running a short job") && !printed.contains("its capture"), "{printed}");
    for host in 1..=3 {
        let line = printed.lines().find(|line| line.contains(&format!("pi{host} "))).unwrap();
        assert!(!line.contains("FAILED"), "{printed}");
        await_some("the end of a probe", || testbed.left_behind(host).is_empty().then_some(()));
    }
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn the_doctor_names_each_closed_path_although_a_job_could_complete() {
    let testbed = Testbed::new(3);
    let rule = format!("rule add to {} ipproto udp dport 8080 blackhole", testbed.address(2));
    assert!(testbed.on_host(3, "ip").args(rule.split(' ')).status().unwrap().success());

    let (code, printed) = testbed.doctor(&testbed.inventory(3, |_| String::new()));

    assert_eq!(code, Some(1), "{printed}");
    let closed: Vec<&str> = printed.lines().filter(|line| line.contains("receives nothing")).collect();
    let [line] = closed[..] else { panic!("{printed}") };
    assert!(line.contains(" pi2 ") && line.contains("port 8080 receives nothing from pi3"), "{printed}");
    testbed.assert_nothing_left(1..=3, TIMEOUT);
}

/// Writes a modified copy of the `harness` binary that has the same size, and returns its path.
fn another_build(testbed: &Testbed) -> PathBuf {
    let mut build = fs::read(PROGRAM).unwrap();
    *build.last_mut().unwrap() ^= 1;
    program(testbed, "build", &build)
}

/// Writes a file that looks like a program for another CPU architecture, and returns its path.
fn foreign_program(testbed: &Testbed) -> PathBuf {
    let mut foreign = vec![0; 256];
    foreign[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
    foreign[16..22].copy_from_slice(&[2, 0, 0xff, 0x7f, 1, 0]);
    program(testbed, "foreign", &foreign)
}

/// Writes a program that reports a different version of `harness`, and returns its path.
fn older_program(testbed: &Testbed) -> PathBuf {
    let version = format!(r#""version":"{}""#, env!("CARGO_PKG_VERSION"));
    let script = format!("#!/bin/sh\n'{PROGRAM}' \"$@\" | sed -u 's/{version}/\"version\":\"0.0.9\"/'\n");
    program(testbed, "older", script.as_bytes())
}

fn forget_key(testbed: &Testbed, host: u64) {
    let known = fs::read_to_string(testbed.path("known_hosts")).unwrap();
    let stranger = format!("{} ", testbed.address(host));
    let others: Vec<&str> = known.lines().filter(|line| !line.starts_with(&stranger)).collect();
    fs::write(testbed.path("known_hosts"), others.join("\n") + "\n").unwrap();
}

/// Returns the path of a dataset shard that was made for a different node and a different run.
fn foreign_shard(testbed: &Testbed) -> PathBuf {
    let shard = r#"{"place":2,"cut":{"nodes":9,"partition":"iid","examples_per_node":64,"test_examples_per_node":32,"seed":8}}"#;
    fs::write(testbed.path("shard.json"), shard).unwrap();
    let mut tar = Command::new("tar");
    let tar = tar.args(["-czf", "shard.tar.gz", "shard.json"]).current_dir(testbed.dir.path()).status();
    assert!(tar.unwrap().success());
    testbed.path("shard.tar.gz")
}

/// An inventory host with a known problem.
struct Sick {
    name: &'static str,
    /// The host's line in the inventory.
    line: String,
    problem: &'static str,
    remedy: &'static str,
}

/// Returns ten faulty inventory entries for a testbed of four hosts.
fn sick_hosts(testbed: &Testbed) -> Vec<Sick> {
    let [one, two, three, four] = [1, 2, 3, 4].map(|host| testbed.address(host));
    let own = |address, more: &str| format!("ansible_host={address} {more} harness_program={PROGRAM}");
    let other = |address, program: PathBuf| {
        // Give each entry its own node address. An inventory with duplicate addresses is rejected before any
        // host is checked.
        format!("ansible_host={two} harness_address={address} harness_program={}", program.display())
    };
    let hosts = [
        ("taken", own(one, ""), "UDP port 5000 cannot be used", "ss -ulpn"),
        (
            "elsewhere",
            own(two, "harness_address=10.8.8.99"),
            "none of its interfaces (lo, eth0) has the address 10.8.8.99",
            "harness_address",
        ),
        (
            "otherwise",
            own(two, "harness_interface=wlan0"),
            "is the address of eth0, not of wlan0; it has lo, eth0",
            "harness_interface",
        ),
        (
            "bare",
            other("10.8.8.98", "/nowhere/harness".into()),
            "there is no /nowhere/harness",
            "harness_program",
        ),
        ("foreign", other("10.8.8.97", foreign_program(testbed)), "is for another architecture", "uname -m"),
        ("unknown", own(three, ""), "its host key is not known", "accept it: ssh"),
        ("full", own(four, ""), "of space in /var/tmp are free", "free at least"),
        (
            "differs",
            other("10.8.8.96", another_build(testbed)),
            "its binary differs from the one on taken",
            "copy the same binary",
        ),
        ("older", other("10.8.8.95", older_program(testbed)), "its program is version 0.0.9", "copy version"),
        ("off", own("10.8.8.11".parse().unwrap(), ""), "it cannot be reached", "check that it is up"),
    ];
    hosts.map(|(name, line, problem, remedy)| Sick { name, line, problem, remedy }).into()
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn every_problem_is_named_with_its_host_and_remedy_before_anything_starts() {
    let testbed = Testbed::new(4);
    testbed.mount(4, &["-t", "tmpfs", "-o", "size=1m", "tmpfs", "/var/tmp"]);
    forget_key(&testbed, 3);
    let address = testbed.address(1);
    let taken = testbed.inside(1, || UdpSocket::bind((address, 5000)));
    let hosts = sick_hosts(&testbed);
    let inventory: String = hosts.iter().map(|host| format!("{} {}\n", host.name, host.line)).collect();
    let (code, printed) = testbed.doctor(&inventory);
    assert_eq!(code, Some(1), "{printed}");
    let data = foreign_shard(&testbed);
    let (code, _, refused) = ended(testbed.run(&["--data", data.to_str().unwrap()]));
    drop(taken);
    assert_eq!(code, Some(2), "{refused}");
    assert!(!testbed.path("results").exists(), "nothing was written");
    let other = "holds the shard of node 2 of 9 (seed 8, iid, 64 examples and 32 for tests each), \
                 not of node 3 of 10 (seed 7,";
    let refused_shard = |line: &str| line.contains("host otherwise: --data ") && line.contains(other);
    assert!(refused.lines().any(refused_shard), "{refused}");
    for Sick { name, problem, remedy, .. } in hosts {
        let named = |line: &str| line.contains(problem) && line.contains(remedy);
        let row = format!(" {name} ");
        let found = |line: &str| line.contains(&row) && line.contains("FAILED") && named(line);
        assert!(printed.lines().any(found), "{name}: {problem}:\n{printed}");
        let host = format!("host {name}: ");
        assert!(refused.lines().any(|line| line.contains(&host) && named(line)), "{name}: {refused}");
    }
    testbed.assert_nothing_left(1..=4, TIMEOUT);
}

#[test]
#[ignore = "needs Ansible"]
fn an_invalid_inventory_is_refused_before_any_host_is_contacted() {
    let dir = tempfile::tempdir().unwrap();
    let refused = |words: &[&str], text: &str| {
        fs::write(dir.path().join("hosts.ini"), text).unwrap();
        let mut command = Command::new(PROGRAM);
        command.args(words).args(["--inventory", "hosts.ini"]).current_dir(dir.path()).stdin(Stdio::null());
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(!dir.path().join("results").exists(), "nothing was written");
        String::from_utf8(output.stderr).unwrap()
    };
    for words in [&["doctor"][..], &["run", "--placement", "ssh"]] {
        let printed = refused(words, "a ansible_host=10.0.0.1\nb ansible_host=10.0.0.1\n");
        let named = "hosts.ini: hosts a and b have the same address 10.0.0.1; `harness docs boards`";
        assert!(printed.starts_with("error: --inventory ") && printed.contains(named), "{printed}");
        assert!(refused(words, "").contains("it lists no host"));
    }
}
