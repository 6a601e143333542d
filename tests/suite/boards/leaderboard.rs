//! Tests the leaderboard with nodes on boards, and the load balancer and the voting clients on the
//! controller's machine.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;

use super::ended;
use crate::rows;
use crate::testbed::Testbed;

const VOTES: &str = "--workload leaderboard --rate 100 --duration 4 --operation-timeout 60s --capture off";

#[test]
#[ignore = "needs root, OpenSSH, Ansible and haproxy"]
fn no_vote_is_lost_or_doubled_when_the_leader_is_killed_on_its_board() {
    let testbed = Testbed::new(3);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, |_| String::new())).unwrap();
    crate::require("haproxy");
    let fault = ["--balancer", "haproxy", "--fault", "kill@aggregator,time:1500ms"];
    let options: Vec<&str> = VOTES.split(' ').chain(fault).collect();
    let (code, summary, printed) = ended(testbed.run(&options));
    assert_eq!(code, Some(0), "{printed}");
    let count = |name: &str| summary[name].as_u64().unwrap();
    assert_eq!((count("operations"), count("faults_injected")), (400, 1), "{summary}");
    assert_eq!((count("failed"), count("unknown")), (0, 0), "{summary}");
    assert!(summary["valid"] == true && count("votes_repeated") > 20, "{summary}");
    let results = testbed.path(summary["results"].as_str().unwrap());
    let votes = rows(&results.join("operations.csv"));
    let nodes: BTreeSet<&str> =
        votes.iter().filter(|vote| vote["ended"] == "ok").map(|vote| vote["node"].as_str()).collect();
    assert_eq!(nodes, BTreeSet::from(["1", "2", "3"]), "round robin");
    let configuration = fs::read_to_string(results.join("haproxy.cfg")).unwrap();
    assert!(configuration.contains(&format!("bind {}:8000\n", testbed.address(0))), "{configuration}");
    testbed.assert_nothing_left_now(1..=3);
}

#[test]
#[ignore = "needs root, OpenSSH, Ansible and haproxy"]
fn a_port_in_use_is_named_before_anything_starts() {
    let testbed = Testbed::new(2);
    fs::write(testbed.path("hosts.ini"), testbed.inventory(2, |_| String::new())).unwrap();
    let refused = |balancer: &str, host: u64, port: u16| {
        let address = testbed.address(host);
        let _taken = testbed.inside(host, || TcpListener::bind((address, port)));
        let options: Vec<&str> = VOTES.split(' ').chain(["--balancer", balancer]).collect();
        let (code, _, printed) = ended(testbed.run(&options));
        assert_eq!(code, Some(2), "{printed}");
        assert!(!testbed.path("results").exists(), "nothing was written");
        printed
    };
    let printed = refused("none", 2, 8080);
    assert!(
        printed.contains("host pi2: TCP port 8080 cannot be used") && printed.contains("ss -tlpn"),
        "{printed}"
    );
    crate::require("haproxy");
    let printed = refused("haproxy", 0, 8000);
    let problem = format!("--balancer haproxy: TCP address {}:8000 cannot be used", testbed.address(0));
    assert!(printed.contains(&problem), "{printed}");
}
