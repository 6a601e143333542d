//! Tests that a run leaves no process or file on its hosts, however it ends.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use super::ended;
use crate::side_by_side;
use crate::testbed::Testbed;

const HOSTS: u64 = 5;

/// The run is ended in four ways. Each time, one node is paused with SIGSTOP, so that it cannot clean up
/// after itself.
#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn nothing_is_left_behind_when_a_run_is_interrupted_killed_or_cut_off() {
    type End = fn(&Testbed, &mut Child);
    let endings: [(&str, End, u64); 4] = [
        ("int", |_, run| signal(run, rustix::process::Signal::INT), 20),
        ("kill", |_, run| run.kill().unwrap(), 20),
        ("shutdown", |testbed, _| (1..=HOSTS).for_each(|host| testbed.shut_down(host)), 20),
        ("cut", |testbed, _| cut(testbed), 60),
    ];
    // Run the cases concurrently, because the last ones spend most of their time waiting for timeouts.
    side_by_side(endings, |(name, end, within_s)| {
        let mut testbed = Testbed::new(HOSTS);
        testbed.inventory = "hosts.yml";
        fs::write(testbed.path(testbed.inventory), testbed.yaml_inventory(HOSTS)).unwrap();
        let options = ["--rounds", "500", "--fault", "stop@node:3,round:2", "--durability", "disk"];
        let mut run = testbed.run(&[&options[..], &["--min-fit-clients", "1", "--out", name]].concat());
        let results = testbed.await_results(name, &mut run);
        testbed.await_rounds(&results, 2);
        for host in 1..=HOSTS {
            assert_eq!(testbed.files(host).len(), 2, "{name}: the store and the models of host {host}");
        }
        end(&testbed, &mut run);
        let expected = match name {
            "int" => Some(130),
            "kill" => None,
            // Exit code 3: too many nodes are dead or unreachable.
            _ => Some(3),
        };
        if name == "int" {
            // After SIGINT the controller waits for its hosts to clean up, so nothing may be left once it has
            // exited.
            let (code, _, printed) = ended(run);
            assert_eq!(code, expected, "{printed}");
            testbed.assert_nothing_left_now(1..=HOSTS);
            return;
        }
        // Give the hosts time to clean up by themselves, because a killed or disconnected controller cannot
        // wait for them.
        testbed.assert_nothing_left(1..=HOSTS, Duration::from_secs(within_s));
        let (code, _, printed) = ended(run);
        assert_eq!(code, expected, "{name}: {printed}");
    });
}

fn signal(run: &Child, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(run.id() as i32).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

/// Cuts the controller's network link, so that its connections to the hosts go silent without being closed.
fn cut(testbed: &Testbed) {
    let mut command = Command::new("ip");
    command.args(["link", "set", "eth0", "down"]);
    assert!(testbed.inside(0, || command.status()).success());
}
