//! Tests elections on boards whose clocks differ by hours.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

use super::ended;
use crate::netns::await_some_for;
use crate::testbed::{LONG, Testbed};
use crate::{rows, side_by_side};

const HOSTS: u64 = 3;
const OUT: &str = "results/election";
/// Timers that are long enough to avoid false suspicions on a busy machine.
const CALM: [&str; 4] = ["--election-timeout", "1500-3000ms", "--heartbeat", "150ms"];
const LOW_NS: u64 = 1_500_000_000;
const HEARTBEAT_NS: u64 = 150_000_000;

fn testbed() -> Testbed {
    let testbed = Testbed::new(HOSTS);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(HOSTS, |_| String::new())).unwrap();
    testbed
}

fn number(row: &BTreeMap<String, String>, column: &str) -> u64 {
    row[column].parse().unwrap_or_else(|_| panic!("{column} of {row:?}"))
}

/// Asserts that all recorded times were converted to the same clock, and that failovers.csv states the
/// uncertainty of the conversion. Returns the number of elections.
fn assert_right(results: &Path) -> usize {
    let elections = rows(&results.join("elections.csv"));
    let failovers = rows(&results.join("failovers.csv"));
    for row in &elections {
        assert_ne!(row["killed_node"], row["new_node"], "{row:?}");
        let stages = ["suspected_ns", "elected_ns", "agreed_ns"].map(|stage| number(row, stage));
        assert!(stages.is_sorted() && stages[2] < 60_000_000_000, "{row:?}");
        assert!(stages[0] + number(row, "heartbeat_age_ns") + HEARTBEAT_NS >= LOW_NS, "{row:?}");
        let same = |failover: &&BTreeMap<String, String>| {
            failover["injected_at_ns"] == row["injected_at_ns"]
                && failover["to_epoch_node"] == row["new_node"]
        };
        let failover = failovers.iter().find(same).unwrap_or_else(|| panic!("{row:?} in {failovers:?}"));
        assert!(number(failover, "uncertainty_ns") > 0, "{failover:?}");
    }
    elections.len()
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn a_stopped_aggregator_and_one_that_is_cut_off_are_replaced_on_other_hosts() {
    side_by_side(["stop", "partition"], |fault| {
        let testbed = testbed();
        let options = [&CALM[..], &["--trials", "2", "--fault", fault]].concat();
        let (code, summary, printed) = ended(testbed.start("election", &options));
        assert_eq!((code, &summary["nodes"]), (Some(0), &HOSTS.into()), "{printed}");
        assert_eq!(assert_right(&testbed.results(OUT).unwrap()), 2);
        testbed.assert_nothing_left_now(1..=HOSTS);
    });
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn repeatedly_killed_aggregators_come_back_and_leave_no_connections() {
    let testbed = testbed();
    let options = [&CALM[..], &["--trials", "100"]].concat();
    let mut run = testbed.start("election", &options);
    let results = testbed.await_results(OUT, &mut run);
    // Wait for four elections, so that at least one of the three hosts has had its node killed twice.
    await_some_for("four elections", 2 * LONG, || {
        let table = fs::read_to_string(results.join("elections.csv")).ok()?;
        (table.lines().count() > 4).then_some(())
    });
    // Restarts must not accumulate `harness agent` processes (which run a node on a remote host). Two may
    // remain per host: the first agent, which keeps the node's store on disk, and the current agent.
    await_some_for("connections to end", LONG, || {
        let agents = |host| testbed.left_behind(host).iter().filter(|left| left.contains("\0agent")).count();
        (1..=HOSTS).all(|host| agents(host) <= 2).then_some(())
    });
    kill_process(Pid::from_raw(run.id().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
    let (code, _, printed) = ended(run);
    assert_eq!(code, Some(130), "{printed}");
    assert!(assert_right(&results) >= 4, "{printed}");
    testbed.assert_nothing_left_now(1..=HOSTS);
}
