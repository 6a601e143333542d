//! Tests saves that do not wait for the replicas, and those that `run` makes unasked.

use rustix::process::Signal;

use crate::hosts::{Hosts, wait_for};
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

/// Starts three hosts, of which any two have a leader, but cannot make the three copies of a checkpoint.
fn with_three_replicas() -> Hosts {
    let mut hosts = Hosts::three("");
    for host in 1..=3 {
        hosts.ok(host, "sed -i '/^\\[store]/a replicas = 3' cluster.toml");
        hosts.start(host, &format!("--node {host}"));
    }
    hosts.logs(1, "healthy");
    hosts.lead(1);
    hosts
}

#[test]
fn an_overdue_put_without_a_lease_is_in_the_log() {
    let mut hosts = Hosts::running("");
    // A leader that knows of a lost host may refuse at once, but a follower always waits for a new leader.
    hosts.lead(2);
    hosts.logs(1, "node 2 is the leader");
    hosts.daemons.retain(|host, _| *host == 1);

    hosts.exits(1, "seq 10000 > file; checkpoint-store put --job plain file", 3, "error");
    hosts.logs(1, "the replication is overdue: a put has waited for 10 s");
    hosts.logs(1, "the overdue put has failed");
}

#[test]
fn a_put_that_the_leader_cannot_store_says_where_to_look() {
    let mut hosts = with_three_replicas();
    hosts.daemons.remove(&3);
    hosts.exits(
        1,
        "seq 10000 > file; checkpoint-store put --job plain file",
        3,
        "; see `checkpoint-store status`",
    );
}

#[test]
fn an_overdue_save_is_in_the_log_and_in_jobs() {
    let mut hosts = with_three_replicas();
    let script = format!("{UNTIL_GO}; rm go; seq 10000 > ckpt/step; checkpoint-store put ckpt; {UNTIL_GO}");
    let mut run = start(&hosts, 1, "", &script);
    logs(&hosts, 1, "starting");
    hosts.daemons.remove(&3);
    hosts.ok(1, "touch go");

    hosts.logs(1, "the replication is overdue: saves have been only on this host for 1");
    let note = " s (overdue); round 1 is only on node 1, and the replicas have none";
    wait_for("the note", || hosts.output(2, "checkpoint-store jobs").contains(note).then_some(()));

    hosts.start(3, "--node 3");
    hosts.logs(1, "the replication has caught up job=");
    hosts.ok(1, "touch go");
    assert!(run.wait().success());
    logs(&hosts, 1, "stored round 1");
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

/// Runs `script` until job `j` is finished, and returns its rounds and the files of the newest with their content.
fn result_of(hosts: &Hosts, options: &str, script: &str) -> String {
    assert!(
        start(hosts, 1, &format!("--max-failures 1 {options}"), &format!("set -e; {script}"))
            .wait()
            .success()
    );
    hosts.exits(1, "checkpoint-store jobs", 0, "finished");
    let rounds = "checkpoint-store ls --job j | awk 'NR > 1 { print $2 }'";
    let files = "rm -rf got; checkpoint-store get --job j got > /dev/null; cd got; grep -r . | LC_ALL=C sort";
    hosts.ok(1, &format!("({rounds}; {files}) | xargs")).trim().into()
}

#[test]
fn files_after_the_last_put_are_stored_and_take_nothing_from_its_round() {
    let hosts = Hosts::single();
    let put = "echo 1 > ckpt/step; checkpoint-store put ckpt";
    let marker =
        r#"echo 1 > ckpt/step; m=$CHECKPOINT_STORE_MARKER; touch $m; while [ -e $m ]; do sleep 0.02; done"#;
    let last = "echo w > ckpt/final.pt";

    for (script, result) in [
        (put.to_owned(), "1 step:1"),
        (last.to_owned(), "1 final.pt:w"),
        ("echo 9 > ckpt/results.csv".to_owned(), "1 results.csv:9"),
        (format!("{put}; {last}"), "1 final.pt:w step:1"),
        (format!("{marker}; {last}"), "1 final.pt:w step:1"),
        (format!("{put}; checkpoint-store finish; {last}"), "1 final.pt:w step:1"),
        (format!("echo a > ckpt/x.log; {put}; echo b >> ckpt/x.log"), "1 step:1 x.log:a x.log:b"),
        (format!("{put}; echo 2 > ckpt/step"), "2 1 step:2"),
        (format!("{put} --round 7; echo 2 > ckpt/step; {last}"), "7 after-round-7/step:2 final.pt:w step:1"),
        (format!("{put}; rm -r ckpt"), "1 step:1"),
        (format!("{put}; rm ckpt/step; {last}"), "1 final.pt:w step:1"),
        (format!("{put} --exclude '*.tmp'; date > ckpt/cache.tmp; {last}"), "1 final.pt:w step:1"),
    ] {
        assert_eq!(result_of(&hosts, "", &script), result, "{script}");
        hosts.ok(1, "checkpoint-store rm --job j && rm -rf ckpt");
    }
}

#[test]
fn the_final_model_of_a_resumed_job_replaces_that_of_its_first_run() {
    let hosts = Hosts::single();
    let script =
        |n| format!("echo {n} > ckpt/step; checkpoint-store put ckpt --round {n}; echo w{n} > ckpt/final.pt");
    assert_eq!(result_of(&hosts, "", &script(1)), "1 final.pt:w1 step:1");

    hosts.ok(1, "checkpoint-store resume --job j");
    assert_eq!(result_of(&hosts, "", &script(22)), "22 1 final.pt:w22 step:22");
}

#[test]
fn a_program_that_numbers_its_rounds_goes_on_after_its_late_files() {
    let hosts = Hosts::single();
    let script = "round=$((CHECKPOINT_STORE_ROUND + 1)); echo $round > ckpt/step
        checkpoint-store put --round $round --metric 0.5 --pin --wait ckpt; echo $round > ckpt/final-$round";
    assert_eq!(result_of(&hosts, "", script), "1 final-1:1 step:1");
    hosts.ok(1, "checkpoint-store ls --job j | grep '0.5  *yes' && checkpoint-store resume --job j");
    assert_eq!(result_of(&hosts, "", script), "2 1 final-1:1 final-2:2 step:2");
}

#[test]
fn late_files_join_a_checkpoint_that_an_adapter_has_not_taken_from_the_folder() {
    let hosts = Hosts::single();
    let adapter =
        "date > ckpt/earlier; mkdir own; until [ own/state -nt ckpt/earlier ]; do echo 5 > own/state; done
        env -u CHECKPOINT_STORE_DIR -u CHECKPOINT_STORE_LAST_PUT checkpoint-store put --round 5 own
        env -u CHECKPOINT_STORE_DIR checkpoint-store finish; echo w > ckpt/final.pt";
    assert_eq!(result_of(&hosts, "", adapter), "5 final.pt:w state:5");
}

#[test]
fn an_explicit_finish_waits_for_the_late_files() {
    let hosts = Hosts::single();
    let script = "echo 1 > ckpt/step; checkpoint-store put ckpt; echo w > ckpt/final.pt
        checkpoint-store finish; env -u CHECKPOINT_STORE_LEASE checkpoint-store get --job j at-finish; kill -9 $$";
    start(&hosts, 1, "--explicit-finish", script).wait();
    assert_eq!(hosts.read(1, "at-finish/final.pt"), "w\n");
}

#[test]
fn the_files_of_a_failed_put_do_not_join_the_round_before_it() {
    let hosts = Hosts::single();
    let script = "echo 1 > ckpt/1; checkpoint-store put ckpt
        echo 2 > ckpt/2; ln -s /outside ckpt/link; checkpoint-store put ckpt; rm ckpt/link";
    assert_eq!(result_of(&hosts, "", script), "2 1 1:1 2:2");
    assert_eq!(hosts.ok(1, "checkpoint-store get --job j --round 1 first > /dev/null; ls first"), "1\n");
}

#[test]
fn late_files_that_cannot_be_stored_keep_the_job_from_finishing() {
    let hosts = Hosts::single();
    let script = "echo 1 > ckpt/step; checkpoint-store put ckpt; ln -s /outside ckpt/final.pt";
    assert_eq!(start(&hosts, 1, "", script).wait().code(), Some(1));
    logs(&hosts, 1, "its result is only in ckpt");
    hosts.exits(1, "checkpoint-store jobs", 0, "failed");
}

#[test]
fn every_does_not_store_a_file_whose_write_a_stop_has_cut_off() {
    let write = "exec 3> ckpt/model; echo writing; while :; do echo piece >&3; sleep 0.01; done";
    for (options, script) in [
        ("", write.to_owned()),
        ("", format!("trap 'exit 0' TERM; {write}")),
        // Only the wrapper obeys, and its program is killed after the grace period.
        ("--grace 2", format!("(trap '' TERM; {write}); true")),
    ] {
        let hosts = Hosts::single();
        hosts.ok(1, "mkdir old && echo whole > old/model && checkpoint-store put --job j old");
        let mut run = start(&hosts, 1, &format!("--every 600 {options}"), &script);
        logs(&hosts, 1, "writing");
        run.signal(Signal::TERM);
        assert_eq!(run.wait().code(), Some(143));
        hosts.ok(1, "checkpoint-store get --job j last && grep whole last/model");
    }
}

#[test]
fn every_stores_a_folder_with_a_file_that_never_rests() {
    let hosts = Hosts::single();
    let script = "echo 1 > ckpt/step; while :; do echo $((n += 1)) > ckpt/progress.json; sleep 0.01; done";
    let _run = start(&hosts, 1, "--every 0.1", script);
    logs(&hosts, 1, "saved round 2");
    hosts.ok(1, "checkpoint-store get --job j last && grep 1 last/step && test -s last/progress.json");
}
