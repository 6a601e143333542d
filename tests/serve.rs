//! Tests `harness serve` by running the built binary.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::leaderboard::{Process, agent, wait_for};
use crate::network;

/// A cluster of three `harness serve` hosts on loopback addresses.
struct Hosts {
    dir: tempfile::TempDir,
    network: String,
}

impl Hosts {
    fn new() -> Self {
        let hosts = Self { dir: tempfile::tempdir().unwrap(), network: network() };
        let [a, b, c] = [1, 2, 3].map(|node| hosts.address(node));
        assert!(
            Process::harness(hosts.dir.path(), &["cluster", &a, &b, &c]).child().wait().unwrap().success()
        );
        hosts
    }

    fn address(&self, node: u8) -> String {
        format!("{}{node}", self.network.strip_suffix('0').unwrap())
    }

    fn start(&self, node: u8, options: &[&str]) -> Process {
        let node = node.to_string();
        Process::harness(self.dir.path(), &[&["serve", "--node", &node, "--store", &node], options].concat())
    }

    /// Sends an HTTP request to `node`. Returns the status and body of the response, or `None` if the node
    /// does not answer.
    fn request(&self, node: u8, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
        let url = format!("http://{}:9465/v1/{path}", self.address(node));
        let request = ureq::http::Request::builder().method(method).uri(url).body(body).unwrap();
        let agent = agent();
        let response =
            agent.run(agent.configure_request(request).http_status_as_error(false).build()).ok()?;
        Some((response.status().as_u16(), response.into_body().read_to_string().ok()?))
    }

    /// Writes the checkpoint "round N" for `round` through whichever node is the leader.
    fn put(&self, round: u64) {
        let attempt = |node| {
            let leader: serde_json::Value =
                serde_json::from_str(&self.request(node, "GET", "leader", "")?.1).ok()?;
            let path = format!("jobs/plates/checkpoints/{round}?epoch={}", leader["epoch"].as_str()?);
            self.request(node, "PUT", &path, &format!("round {round}")).filter(|(status, _)| *status == 200)
        };
        wait_for("a put", || (1..=3).find_map(attempt));
    }

    /// Waits until a read on `node` has this status and contains `text`.
    fn reads(&self, node: u8, status: u16, text: &str) {
        let read = || self.request(node, "GET", "jobs/plates/checkpoints/latest", "");
        wait_for(text, || read().filter(|response| response.0 == status && response.1.contains(text)));
    }
}

#[test]
fn two_wiped_hosts_name_the_recovery_command_and_wait_for_it() {
    let hosts = Hosts::new();
    let first = hosts.start(1, &[]);
    hosts.reads(1, 503, "the store is empty; waiting for nodes 2, 3");
    let [second, third] = [2, 3].map(|node| hosts.start(node, &[]));
    (1..=10).for_each(|round| hosts.put(round));
    hosts.reads(3, 200, "round 10");

    drop(first);
    hosts.put(11);
    drop(second);
    let mut wiped = [1, 2].map(|node| {
        fs::remove_dir_all(hosts.dir.path().join(node.to_string())).unwrap();
        hosts.start(node, &[])
    });
    hosts.reads(1, 503, "restart node 3 once with `serve --recover`");

    kill_process(Pid::from_raw(wiped[0].child().id() as i32).unwrap(), Signal::TERM).unwrap();
    assert!(wait_for("a waiting host to end", || wiped[0].child().try_wait().unwrap()).success());
    wiped[0] = hosts.start(1, &[]);

    drop(third);
    let third = hosts.start(3, &["--recover"]);
    (1..=2).for_each(|node| hosts.reads(node, 200, "round 11"));
    drop(third);
    hosts.put(12);
}

/// The test's store file is in the old format 1, written by revision 3f31e44.
#[test]
fn a_store_of_format_1_is_refused_untouched() {
    let hosts = Hosts::new();
    let file = |name: &str| hosts.dir.path().join(name);
    let mut old = Vec::new();
    let packed = &include_bytes!("golden/store-format-1.redb.gz")[..];
    std::io::copy(&mut flate2::read::GzDecoder::new(packed), &mut old).unwrap();
    fs::create_dir(file("store")).unwrap();
    fs::write(file("store/node-1.redb"), &old).unwrap();
    let run = |words: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        let output = command.args(words.split(' ')).current_dir(hosts.dir.path()).output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };

    let (served, said) = run("serve --node 1");
    assert!(!served && said.contains("has format 1"), "{said}");
    assert!(fs::read(file("store/node-1.redb")).unwrap() == old);
    assert_eq!(fs::read_dir(file("store")).unwrap().count(), 1);
}
