//! Tests the leaderboard: votes through HAProxy while nodes die, and the page in a browser.
//!
//! HAProxy and Chromium come from Debian's packages (haproxy, chromium), which CI installs. The tests that
//! need them are marked `#[ignore]`, and fail if the program is missing.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::browser::Browser;
use crate::federated::{Run, start, start_in};
use crate::network;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs three nodes at 200 votes per second.
fn votes(options: &[&str]) -> Run {
    let load = "--workload leaderboard --nodes 3 --rate 200 --duration 4".split(' ');
    let words: Vec<&str> = load.chain(options.iter().copied()).collect();
    start(&words).wait()
}

#[test]
#[ignore = "needs haproxy"]
fn no_vote_is_lost_or_doubled_when_the_leader_is_killed_behind_haproxy() {
    every_vote_counts_once_when_the_leader_is_killed("raft");
}

#[test]
#[ignore = "needs haproxy"]
fn under_gossip_no_vote_is_lost_or_doubled_when_the_leader_is_killed_behind_haproxy() {
    every_vote_counts_once_when_the_leader_is_killed("gossip");
}

fn every_vote_counts_once_when_the_leader_is_killed(backend: &str) {
    crate::require("haproxy");
    let fault = "kill@aggregator,time:1500ms";
    let run = votes(&["--backend", backend, "--fault", fault, "--operation-timeout", "60s"]);
    assert_eq!(run.code(), 0, "{backend}: {}", run.text());
    let summary = run.summary();
    let count = |name: &str| summary[name].as_u64().unwrap();
    assert_eq!((count("operations"), count("faults_injected")), (800, 1), "{summary}");
    assert!(count("votes_repeated") > 40 && count("epochs") >= 2, "{summary}");
    assert_eq!(
        (count("failed"), count("unknown")),
        (0, 0),
        "every vote is acknowledged in the end: {summary}"
    );
    // The longest gap in service includes the election. With gossip it also includes the time until the dead
    // aggregator's last batch of writes is abandoned.
    assert!((100_000_000..60_000_000_000).contains(&count("longest_gap_ns")), "{summary}");
    assert!(summary["balancer"].as_str().unwrap().starts_with("haproxy "), "{summary}");
    let votes = run.rows("operations.csv");
    let nodes: std::collections::BTreeSet<&str> =
        votes.iter().filter(|vote| vote["ended"] == "ok").map(|vote| vote["node"].as_str()).collect();
    assert_eq!(nodes.len(), 3, "round robin: {nodes:?}");
    assert!(run.results().join("haproxy.cfg").exists());
}

#[test]
fn a_vote_from_outside_the_load_fails_the_run() {
    let network = network();
    let load = "--workload leaderboard --nodes 3 --rate 100 --duration 3 --operation-timeout 60 --balancer none --seed 7 --network";
    let words: Vec<&str> = load.split(' ').chain([network.as_str()]).collect();
    let running = start_in(tempfile::tempdir().unwrap(), &words);
    let vote =
        || agent().post(format!("{}/add_vote", node(&network, 2))).send(r#"{"player": "player-0003"}"#).ok();
    wait_for("a vote from outside", vote);
    let run = running.wait();
    assert_eq!(run.code(), 1, "{}", run.text());
    let summary = run.summary();
    assert_eq!((&summary["valid"], &summary["outcome"]), (&false.into(), &"failed".into()));
    let failure = summary["checks"]["failure"].as_str().unwrap();
    assert!(failure.contains("1 votes for player-0003 were counted but never cast"), "{failure}");
    assert_eq!(summary["message"], failure);
}

/// Returns an HTTP client with a short timeout.
pub(crate) fn agent() -> ureq::Agent {
    ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(2))).build().into()
}

/// Returns the address at which a node serves.
fn node(network: &str, number: u8) -> String {
    format!("http://{}{}:8080", network.strip_suffix('0').unwrap(), 10 + number)
}

/// A child process that is killed when its test ends.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    /// Starts the binary under test with these arguments and discards its output.
    pub(crate) fn harness(dir: &Path, words: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.args(words).current_dir(dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the process id of the leader among the children of `controller`.
pub(crate) fn leader(controller: &Child, network: &str) -> i32 {
    let leads = |number: u8| {
        let health = agent().get(format!("{}/healthz", node(network, number))).call().ok()?;
        let text = health.into_body().read_to_string().ok()?;
        let health: Value = serde_json::from_str(&text).ok()?;
        (health["role"] == "leader").then_some(number)
    };
    let leader = wait_for("a leader", || (1..=3).find_map(leads));
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", controller.id())).unwrap();
    let log = format!("/nodes/{leader}.log");
    let logs_there = |pid: &i32| {
        fs::read_link(format!("/proc/{pid}/fd/2")).is_ok_and(|to| to.to_string_lossy().ends_with(&log))
    };
    children.split_whitespace().filter_map(|pid| pid.parse().ok()).find(logs_there).unwrap()
}

pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < until, "waited {TIMEOUT:?} in vain for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Browser {
    /// Votes through the page's form.
    fn vote(&mut self, player: &str) {
        let script = format!(
            "document.getElementById('player').value = '{player}'; document.querySelector('button').click()"
        );
        self.evaluate(&script);
    }

    /// Waits until the leaderboard on the page contains `line`.
    fn await_line(&mut self, line: &str) {
        wait_for(line, || {
            let rows = self.evaluate(
                "[...document.querySelectorAll('#board tr')].map(row => [...row.cells].map(cell => cell.textContent).join(' ')).join('\\n')",
            );
            rows.as_str()?.lines().any(|row| row == line).then_some(())
        });
    }
}

#[test]
#[ignore = "needs haproxy and chromium"]
fn the_page_shows_votes_and_survives_the_leader() {
    crate::require("haproxy");
    let dir = tempfile::tempdir().unwrap();
    let network = network();
    let serve = ["leaderboard", "serve", "--quiet", "--network", &network];
    let mut serving = Process::harness(dir.path(), &serve);
    let leads = leader(&serving.0, &network);
    let address = format!("http://{}254:8000/", network.strip_suffix('0').unwrap());
    let profile = tempfile::tempdir().unwrap();
    let mut page = Browser::open(&address, profile.path());
    wait_for("the page", || {
        (page.evaluate("document.getElementById('state')?.textContent") == "live").then_some(())
    });
    // Set a JavaScript variable that a reload would clear, to check later that the page updated without
    // reloading.
    page.evaluate("window.mark = 1");
    page.vote("ada");
    page.await_line("1 ada 1");
    page.vote("bob <b>");
    page.await_line("1 bob <b> 1");

    kill_process(Pid::from_raw(leads).unwrap(), Signal::KILL).unwrap();
    page.vote("ada");
    page.await_line("1 ada 2");
    page.await_line("2 bob <b> 1");
    assert_eq!(page.evaluate("window.mark"), 1);
    drop(page);

    let controller = Pid::from_raw(serving.0.id() as i32).unwrap();
    kill_process(controller, Signal::TERM).unwrap();
    let status = wait_for("the end", || serving.0.try_wait().unwrap());
    assert_eq!(status.code(), Some(143));
}

#[test]
#[ignore = "needs haproxy"]
fn the_configuration_of_the_start_script_is_valid() {
    crate::require("haproxy");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/haproxy/start");
    let run = |words: &[&str]| Command::new(&script).args(words).output().unwrap();
    let checked = run(&["--check", "127.0.0.1:8000", "127.0.0.1:8080", "127.0.0.2:8080"]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    assert_eq!(run(&["127.0.0.1:8000"]).status.code(), Some(2), "no node");
}
