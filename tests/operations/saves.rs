//! Tests saves that do not wait for the replicas, and those that `run --every` makes unasked.

use rustix::process::Signal;

use crate::hosts::Hosts;
use crate::supervisor::{logs, start};

const UNTIL_GO: &str = "until [ -e go ]; do sleep 0.05; done";

#[test]
fn without_a_quorum_a_put_is_only_saved_and_one_that_waits_fails() {
    let mut hosts = Hosts::running("");
    let script = format!(
        "{UNTIL_GO}; echo 1 > ckpt/step; checkpoint-store put ckpt
        echo 2 > ckpt/step; checkpoint-store put --wait ckpt; echo code $?"
    );
    let mut run = start(&hosts, 1, "", &script);
    logs(&hosts, 1, "starting");
    hosts.daemons.retain(|host, _| *host == 1);
    hosts.ok(1, "touch go");

    logs(&hosts, 1, "saved round 1 on this host (2 B); the replicas have none yet");
    logs(&hosts, 1, "round 2 may be only on this host");
    logs(&hosts, 1, "code 3");
    assert!(!hosts.read(1, "run.log").contains("stored round"));

    hosts.start(2, "--node 2");
    assert!(run.wait().success());
    logs(&hosts, 1, "stored round 2");
}

#[test]
fn the_restored_round_does_not_stand_in_for_a_last_save_that_has_failed() {
    let hosts = Hosts::single();
    hosts.ok(1, "mkdir old && echo 1 > old/step && checkpoint-store put --job j old");
    let failing = "ln -s /outside ckpt/link; checkpoint-store put ckpt; rm ckpt/link";
    assert_eq!(start(&hosts, 1, "", failing).wait().code(), Some(1));
    logs(&hosts, 1, "the command has completed, but the job is not finished");
}

#[test]
fn every_stores_a_changed_folder_and_the_last_state() {
    let hosts = Hosts::single();
    let mut run =
        start(&hosts, 1, "--every 0.1", &format!("echo 1 > ckpt/step; {UNTIL_GO}; echo 2 > ckpt/step"));
    logs(&hosts, 1, "saved round 1");
    hosts.ok(1, "touch go");
    assert!(run.wait().success());
    hosts.ok(1, "checkpoint-store get --job j last && grep 2 last/step");

    // A restore is no change.
    hosts.ok(1, "checkpoint-store resume --job j");
    hosts.exits(1, "checkpoint-store run --job j --dir ckpt --every 0.1 -- true", 0, "stored round 2");
}

#[test]
fn every_stores_the_save_of_a_preempted_command_but_not_what_a_crash_has_left() {
    let hosts = Hosts::single();
    let script =
        format!("trap 'echo saved > ckpt/step; trap - TERM; kill $$' TERM; echo trapped; {UNTIL_GO}");
    let mut run = start(&hosts, 1, "--every 600", &script);
    logs(&hosts, 1, "trapped");
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code(), Some(143));

    start(&hosts, 1, "--every 600 --max-failures 1", "echo torn > ckpt/step; exit 1").wait();
    hosts.ok(1, "checkpoint-store get --job j last && grep saved last/step");
}

#[test]
fn every_stores_the_folder_before_an_explicit_finish_and_numbers_the_rounds_alone() {
    let hosts = Hosts::single();
    let script = "echo last > ckpt/step; checkpoint-store put --round 5 ckpt; checkpoint-store finish";
    assert!(start(&hosts, 1, "--every 600 --explicit-finish", script).wait().success());
    logs(&hosts, 1, "numbers the rounds itself");
    hosts.ok(1, "checkpoint-store get --job j --round 1 last && grep last last/step");
}

#[test]
fn every_never_mixes_states_of_a_file_that_is_overwritten_in_place() {
    let hosts = Hosts::single();
    hosts.ok(1, "checkpoint-store retain --job j --last 50");
    // A kill leaves new lines before old ones. A reader that the writer overtakes would see them the other way round.
    let script = "step=1000000; until [ -e go ]; do
        step=$((step + 1))
        yes $step | head -c 8000000 | dd of=ckpt/model bs=64k conv=notrunc status=none
        sleep 0.$((step % 8 + 2))
    done";
    let mut run = start(&hosts, 1, "--every 0.1", script);
    logs(&hosts, 1, "saved round 2");
    hosts.ok(1, "touch go");
    assert!(run.wait().success());

    for round in 1..=2 {
        let get = format!("checkpoint-store get --job j --round {round} {round}");
        hosts.ok(1, &format!("{get} && uniq {round}/model | sort --check --reverse"));
    }
}

#[test]
fn a_folder_that_keeps_changing_without_a_put_gets_a_warning_in_time() {
    let hosts = Hosts::single();
    let _run = start(&hosts, 1, "", "while :; do date > ckpt/model; sleep 0.2; done");
    logs(&hosts, 1, "ckpt keeps changing, but nothing is stored");
}
