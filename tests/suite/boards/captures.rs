//! Tests captures on hosts whose interfaces behave like real ones.

use std::fs;
use std::path::Path;

use node::offload;

use super::ended;
use crate::testbed::Testbed;

/// Runs `ip` on a host, once for each of `lines`.
fn ip(testbed: &Testbed, host: u64, lines: &[&str]) {
    for line in lines {
        assert!(testbed.on_host(host, "ip").args(line.split(' ')).status().unwrap().success(), "{line}");
    }
}

/// Runs the doctor on all `hosts`, and removes the folder that it keeps. Returns its exit code and its output.
fn doctor(testbed: &Testbed, hosts: u64) -> (Option<i32>, String) {
    let (code, printed) = testbed.doctor(&testbed.inventory(hosts, |_| String::new()));
    let kept = printed.lines().find_map(|line| line.strip_prefix("to report a bug, attach the folder "));
    let kept = Path::new(kept.unwrap_or_else(|| panic!("{printed}")));
    assert!(printed.contains(&fs::read_to_string(kept.join("doctor.txt")).unwrap()));
    fs::remove_dir_all(kept).unwrap();
    (code, printed)
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn a_capture_is_valid_with_a_driver_that_counts_no_header_and_across_a_restart() {
    let testbed = Testbed::new(3);
    // A bridge counts received bytes without the Ethernet header, as a Raspberry Pi's Wi-Fi does.
    let address = testbed.address(1);
    ip(&testbed, 1, &["link set eth0 down", "link set eth0 name port0", "address flush dev port0"]);
    ip(&testbed, 1, &["link add eth0 up gso_max_segs 1 type bridge", "link set port0 master eth0 up"]);
    ip(&testbed, 1, &[&format!("address add {address}/24 dev eth0")]);
    testbed.inside(1, || offload::switch("eth0", false));
    fs::write(testbed.path("hosts.ini"), testbed.inventory(3, |_| String::new())).unwrap();

    let job = "--engine none --fit-time 300ms --rounds 8 --durability disk --fault restart@node:2,round:2,after:0.1s";
    let (code, summary, printed) = ended(testbed.run(&job.split(' ').collect::<Vec<_>>()));

    assert_eq!(code, Some(0), "{printed}");
    let traffic = &summary["traffic"];
    assert!(traffic["valid"] == true && traffic["exact"] == true, "{traffic}");
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn the_doctor_finds_merged_segments_although_the_usual_offloads_are_off() {
    let testbed = Testbed::new(2);
    ip(&testbed, 2, &["link set eth0 gso_max_segs 64"]);

    let (code, printed) = doctor(&testbed, 2);

    assert_eq!(code, Some(0), "{printed}");
    let merged: Vec<&str> = printed.lines().filter(|line| line.contains("merged segments")).collect();
    assert!(
        matches!(merged[..], [line] if line.contains(" pi2 ") && line.contains("gso_max_segs 1")),
        "{printed}"
    );
}
