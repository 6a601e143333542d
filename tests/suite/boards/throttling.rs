//! Tests that throttling is noticed, on hosts that have the files of a Raspberry Pi's kernel.

use std::fs;
use std::io::Write as _;

use super::{ended, json};
use crate::testbed::Testbed;

const FLAGS: &str = "/sys/devices/platform/soc/soc:firmware/get_throttled";

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn a_short_episode_of_throttling_is_noticed() {
    let testbed = Testbed::new(2);
    let flags = [1, 2].map(|host| {
        testbed.mount(host, &["-t", "tmpfs", "tmpfs", "/sys/devices/platform"]);
        let flags = testbed.relative_to(host, FLAGS);
        fs::create_dir_all(flags.parent().unwrap()).unwrap();
        fs::write(&flags, "00000\n").unwrap();
        flags
    });
    fs::write(testbed.path("hosts.ini"), testbed.inventory(2, |_| String::new())).unwrap();
    let mut run = testbed.run(&["--engine", "none", "--fit-time", "1s", "--rounds", "4", "--out", "out"]);
    let results = testbed.await_results("out", &mut run);

    // The kernel shows an episode for 2 s, which is two rounds. The file is overwritten in place, so that it is never empty.
    for (rounds, bits) in [(1, "50000"), (3, "00000")] {
        testbed.await_rounds(&results, rounds);
        fs::File::options().write(true).open(&flags[1]).unwrap().write_all(bits.as_bytes()).unwrap();
    }

    let (code, summary, printed) = ended(run);
    assert_eq!((code, &summary["throttled_nodes"]), (Some(0), &1.into()), "{printed}");
    assert_eq!(json(&results.join("manifest.json"))["hosts"][1]["throttled"], true);
}
