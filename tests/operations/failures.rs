//! Tests what a job that fails leaves behind: a good round, and a log that says what has happened.

use std::fs;

use crate::hosts::{Hosts, wait_for};

fn run(hosts: &Hosts, script: &str, options: &str, code: i32) -> String {
    fs::write(hosts.dir(1).join("trainer"), script).unwrap();
    hosts.exits(1, &format!("checkpoint-store run --job plates --dir ckpt {options} -- sh trainer"), code, "")
}

const SAVES_AS_IT_FAILS: &str = r#"
save() { echo "$1" > ckpt/model; checkpoint-store put --wait ckpt; }
[ -e ckpt/model ] || { save 1; save 2; save good; }
[ -e mended ] && { save 4; save 5; save 6; exit 0; }
save "bad $CHECKPOINT_STORE_LEASE"
echo "on standard output"
printf '\033[31mon standard error\n' >&2
printf 'a long line %0100000d\n' 0
exit 7
"#;

#[test]
fn a_crash_loop_leaves_its_output_and_a_good_round_that_survives_a_backup() {
    let mut hosts = Hosts::single();
    run(&hosts, SAVES_AS_IT_FAILS, "", 1);

    let log = hosts.ok(1, "checkpoint-store logs --job plates");
    let failure = "UTC: failed on node 1: the command failed (exit status: 7) ---";
    for line in [failure, "\non standard output\n", "\non standard error\n", "\na long line 00", "00 [...]\n"]
    {
        assert_eq!(log.matches(line).count(), 3, "{log}");
    }
    let page = hosts.http(1, "GET", "/");
    assert!(page.contains("restarted on node 1") && page.contains("on standard error"), "{page}");

    hosts.exits(1, "checkpoint-store jobs", 0, "checkpoint-store rollback --job plates 3");
    hosts.ok(1, "checkpoint-store backup backup");
    hosts.start_alone(2);
    hosts.ok(
        2,
        "checkpoint-store restore ../host1/backup && checkpoint-store get --job plates --round 3 model",
    );
    assert_eq!(hosts.read(2, "model/model"), "good\n");
    hosts.exits(
        2,
        "checkpoint-store rollback --job plates 3 >&- && checkpoint-store logs --job plates",
        0,
        "rolled back",
    );

    hosts.ok(1, "touch mended");
    run(&hosts, SAVES_AS_IT_FAILS, "", 0);
    let rounds = || hosts.ok(1, "checkpoint-store ls --job plates").matches("plates").count();
    wait_for("the good round to be freed", || (rounds() == 2).then_some(()));
}

#[test]
fn a_loss_that_turns_nan_leaves_the_last_finite_round() {
    let hosts = Hosts::single();
    let script = "for loss in 0.2 0.1 nan inf nan; do echo $loss > ckpt/model; checkpoint-store put ckpt --metric $loss; done";
    run(&hosts, script, "", 0);

    hosts.exits(1, "checkpoint-store jobs", 0, "checkpoint-store rollback --job plates 2");
    hosts.ok(1, "checkpoint-store rollback --job plates 2 && checkpoint-store get --job plates model");
    assert_eq!(hosts.read(1, "model/model"), "0.1\n");
    assert!(!hosts.ok(1, "checkpoint-store jobs").contains("rollback"));
}

#[test]
fn the_output_of_a_command_reaches_the_same_files_whole_and_in_order() {
    let hosts = Hosts::single();
    let script = "for n in $(seq 500); do echo out $n; echo err $n >&2; done; seq 200000";
    fs::write(hosts.dir(1).join("trainer"), script).unwrap();
    hosts.ok(1, "sh trainer > expected 2>&1; sh trainer > expected-out 2> expected-err");

    let run = "checkpoint-store run --dir $job --job $job -- sh trainer";
    hosts.ok(1, &format!("job=a; {run} 2>&1 | grep -v ^checkpoint-store: | cmp - expected"));
    hosts.ok(1, &format!("job=b; {run} 2> err | cmp - expected-out && grep ^err err | cmp - expected-err"));
}

#[test]
fn a_command_has_a_terminal_if_run_has_one() {
    let hosts = Hosts::single();
    fs::write(hosts.dir(1).join("trainer"), "[ -t 1 ] && [ ! -t 2 ] && echo size $(stty size <&3)").unwrap();
    let run = "stty rows 11 cols 77; checkpoint-store run --job a --dir a -- sh -c 'sh trainer 3>&1' 2> err";
    hosts.exits(1, &format!("script --quiet --return --command \"{run}\" /dev/null"), 0, "size 11 77\r\n");
}
