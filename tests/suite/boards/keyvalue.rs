//! Tests the key-value workload on boards, with clients on other hosts.

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{ended, json};
use crate::netns::await_some_for;
use crate::testbed::{LONG, PROGRAM, Testbed};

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
    let served = ["--clients", "0", "--cluster", "cluster.json", "--out", "served"];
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
    let controller = Pid::from_raw(run.id().try_into().unwrap()).unwrap();
    kill_process(controller, Signal::INT).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(130));
    testbed.assert_nothing_left_now(1..=3);
    assert!(printed.contains(" operations by 3 clients in 2.0"), "{printed}");
}
