//! Tests that `checkpoint-store run` does no harm: to files, to a job that is preempted, or to a trainer whose
//! put fails.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::hosts::{Hosts, Process, wait_for};
use crate::run::single;

/// Saves and exits with 0 on any signal, as a well-behaved trainer does on a spot machine.
pub(crate) const PREEMPTIBLE: &str = r#"
save() { echo "$1" >> ckpt/saves; checkpoint-store put ckpt; exit 0; }
for signal in TERM INT USR1; do trap "save $signal" $signal; done
echo $$ > pid
while :; do sleep 0.05; done
"#;

pub(crate) fn start(hosts: &Hosts, host: u8, options: &str, script: &str) -> Process {
    fs::write(hosts.dir(host).join("script"), script).unwrap();
    // If the tests run under `nohup`, `run` would inherit an ignored SIGHUP and keep ignoring it.
    let run = "env --default-signal=HUP checkpoint-store run";
    hosts.spawn(host, &format!("{run} --job j --dir ckpt {options} -- sh script"), "run.log")
}

fn finishes(hosts: &Hosts, options: &str, script: &str) {
    assert!(start(hosts, 1, options, script).wait().success());
}

/// Waits until a script has written a process id to `file`, and removes the file.
pub(crate) fn take_pid(hosts: &Hosts, host: u8, file: &str) -> Pid {
    let pid = wait_for(file, || hosts.read(host, file).strip_suffix('\n')?.parse().ok());
    fs::remove_file(hosts.dir(host).join(file)).unwrap();
    Pid::from_raw(pid).unwrap()
}

fn is_running(pid: Pid) -> bool {
    !fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default().is_empty()
}

pub(crate) fn logs(hosts: &Hosts, host: u8, text: &str) {
    wait_for(text, || hosts.read(host, "run.log").contains(text).then_some(()));
}

/// Waits until `jobs --json` shows the `wanted` fields for the only job.
fn shows(hosts: &Hosts, wanted: &Value) {
    wait_for(&wanted.to_string(), || {
        let jobs: Value = serde_json::from_str(&hosts.output(1, "checkpoint-store jobs --json")).ok()?;
        wanted.as_object().unwrap().iter().all(|(field, value)| jobs[0][field] == *value).then_some(())
    });
}

/// Returns the command that `message` recommends between backticks after `lead`.
fn remedy<'a>(message: &'a str, lead: &str) -> &'a str {
    message.split_once(&format!("{lead} `")).unwrap().1.split('`').next().unwrap()
}

#[test]
fn files_that_the_store_lacks_are_moved_aside_and_a_failing_command_cannot_push_them_out() {
    let hosts = single();
    hosts.ok(1, "mkdir old && touch old/log && date > old/epoch-1.pt && checkpoint-store put --job j old");
    let script = "echo >> starts; start=$(wc -l < starts); date > ckpt/log; date > ckpt/epoch-1$start.pt
        case $start in 1) head -c 9999 /dev/zero > ckpt/epoch-11.pt;; 2) date > ckpt/notes;; esac; exit 1";
    assert_eq!(start(&hosts, 1, "--max-failures 5 --keep-aside 1", script).wait().code(), Some(1));
    assert_eq!(
        hosts.ok(1, "ls ckpt.aside/*/*"),
        "ckpt.aside/1/epoch-11.pt\nckpt.aside/1/log\nckpt.aside/2/notes\nckpt.aside/4/epoch-14.pt\nckpt.aside/4/log\n"
    );
    logs(&hosts, 1, "host1/ckpt.aside/1\n");
    shows(
        &hosts,
        &json!({ "state": "failed", "restarts": 4, "last_error": "the command failed (exit status: 1)" }),
    );
}

#[test]
fn a_restore_keeps_excluded_files_and_moves_only_what_differs() {
    let hosts = single();
    let save = "cd ckpt; mkdir a logs; echo 1 > a/same; echo 1 > a/changed; ln -s a latest; touch -d 2020-01-01 a; \
                checkpoint-store put .; echo 2 > a/changed; date > logs/train.log; date > logs/other; exit 1";
    assert_eq!(start(&hosts, 1, "--exclude '*.log' --max-failures 1", save).wait().code(), Some(1));
    finishes(&hosts, "--exclude '*.log'", "true");
    let files =
        "ckpt.aside/1/a/changed ckpt.aside/1/logs/other ckpt/a/changed ckpt/a/same ckpt/logs/train.log ";
    assert_eq!(hosts.ok(1, "find ckpt ckpt.aside -type f | LC_ALL=C sort | tr '\\n' ' '"), files);
    assert_eq!(
        hosts.ok(1, "cat ckpt/latest/changed ckpt.aside/1/a/changed; date -r ckpt/a +%Y"),
        "1\n2\n2020\n"
    );
}

#[test]
fn a_restore_that_fails_changes_nothing() {
    let hosts = single();
    finishes(&hosts, "", "for f in a b c d; do echo 1 > ckpt/$f; done; checkpoint-store put ckpt");
    hosts
        .ok(1, "echo 2 > ckpt/c && checkpoint-store resume --job j && cp -a ckpt before && touch ckpt.aside");
    hosts.exits(
        1,
        "checkpoint-store run --job j --dir ckpt --max-failures 1 -- true",
        1,
        "which is unchanged",
    );
    hosts.ok(1, "diff -r before ckpt");
}

#[test]
fn a_folder_of_another_cluster_is_refused_and_the_remedy_works() {
    let mut hosts = single();
    finishes(&hosts, "", "echo 90 > ckpt/epoch; checkpoint-store put ckpt");
    hosts.stop(1);
    hosts.ok(1, "rm -r store cluster.toml node-1.key");
    hosts.start(1, &format!("--advertise {}1", hosts.network));
    let run = "checkpoint-store run --job j --dir ckpt --exclude '*.log' -- cat ckpt/epoch";
    let message = hosts.exits(1, &format!("date > ckpt/train.log; {run}"), 2, "belongs to cluster");
    hosts.ok(1, remedy(&message, "first run"));
    hosts.exits(1, run, 0, "90\n");
    hosts.ok(1, "test ! -e ckpt.aside");
}

#[test]
fn no_host_starts_from_nothing_after_all_stores_were_wiped() {
    let mut hosts = Hosts::running("");
    finishes(&hosts, "", "echo 500 > ckpt/step; checkpoint-store put ckpt");
    let run = "checkpoint-store run --job j --dir ckpt -- cat ckpt/step";
    hosts.exits(2, run, 0, "is finished");

    hosts.daemons.clear();
    for host in 1..=3 {
        hosts.ok(host, "rm -r store");
        hosts.start(host, &format!("--node {host}"));
    }
    hosts.exits(2, run, 2, "has lost its stores");
    let message = hosts.exits(1, run, 2, "has lost its stores");

    // A host that never had the job starts it anew, with a checkpoint of the same size.
    assert!(start(&hosts, 3, "", "echo 001 > ckpt/step; checkpoint-store put ckpt").wait().success());
    hosts.exits(1, run, 2, "before the cluster lost its stores");

    hosts.ok(1, remedy(&message, "first run"));
    for host in [1, 2] {
        hosts.exits(host, &format!("checkpoint-store resume --job j && {run}"), 0, "500\n");
    }
    hosts.ok(1, "test ! -e ckpt.aside");
}

#[test]
fn a_failure_is_forgotten_only_after_its_window_and_a_new_round() {
    let save = "date +%N > ckpt/saved-at; checkpoint-store put ckpt";
    let short_window = "--failure-window 0.5";

    for (options, work, code, starts) in
        [("", save, 1, 3), (short_window, "true", 1, 3), (short_window, save, 0, 5)]
    {
        let hosts = single();
        let script = format!("echo >> starts; {work}; [ $(wc -l < starts) = 5 ]");
        assert_eq!(start(&hosts, 1, options, &script).wait().code(), Some(code), "{options} {work}");
        assert_eq!(hosts.read(1, "starts").len(), starts, "{options} {work}");
    }
}

#[test]
fn a_metric_that_is_no_finite_number_costs_no_checkpoint_and_is_never_the_best() {
    let hosts = single();
    let script = r#"set -e; checkpoint-store retain --last 1 --best 1
        for loss in 0.5 nan -nan -inf 1e999 None ''; do
            echo "$loss" > ckpt/model; checkpoint-store put --metric "$loss" ckpt
        done"#;
    finishes(&hosts, "--max-failures 1", script);
    assert!(hosts.http(1, "PUT", "/v1/jobs/j/checkpoints/next?metric=-inf").contains("\"metric\":null"));
    hosts.exits(1, "checkpoint-store get --job j --round 2 out", 1, "it retains 8, 1");
}

#[test]
fn a_damaged_round_is_skipped_with_a_warning() {
    let mut hosts = single();
    let save = "for r in 1 2; do yes round$r | head -c 600000 > ckpt/model; checkpoint-store put ckpt; done";
    finishes(&hosts, "", save);
    hosts.stop(1);
    hosts.ok(1, "LC_ALL=C sed -i s/round2/damage/ store/node-1.chunks");
    hosts.start(1, "");
    hosts.ok(1, "checkpoint-store resume --job j");
    finishes(&hosts, "", "head -1 ckpt/model > resumed; date > ckpt/new; checkpoint-store put ckpt");
    assert_eq!(hosts.read(1, "resumed"), "round1\n");
    logs(&hosts, 1, "warning: round 2 is lost");
    hosts.ok(1, "grep -q round2 ckpt.aside/1/model");
    shows(&hosts, &json!({ "state": "finished", "round": 3 }));
}

#[test]
fn a_preempted_command_saves_and_its_job_is_not_finished() {
    let hosts = single();
    for (round, signal) in (1..).zip([Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1]) {
        let mut run = start(&hosts, 1, "", PREEMPTIBLE);
        take_pid(&hosts, 1, "pid");
        run.signal(signal);
        assert_eq!(run.wait().code(), Some(128 + signal.as_raw()));
        shows(&hosts, &json!({ "state": "stopped", "round": round, "last_error": null }));
    }
    assert_eq!(hosts.read(1, "ckpt/saves"), "TERM\nINT\nTERM\nUSR1\n");

    // The signal kills a wrapper, and must still reach the trainer inside.
    fs::write(hosts.dir(1).join("inner"), PREEMPTIBLE).unwrap();
    let mut run = start(&hosts, 1, "", "sh inner; echo done");
    take_pid(&hosts, 1, "pid");
    run.signal(Signal::TERM);
    run.wait();
    shows(&hosts, &json!({ "state": "stopped", "round": 5 }));
}

#[test]
fn a_daemon_that_is_stopped_waits_for_its_trainer_to_save() {
    let mut hosts = Hosts::running("");
    hosts.lead(2);
    let _first = start(&hosts, 2, "", PREEMPTIBLE);
    take_pid(&hosts, 2, "pid");
    let _standby = start(&hosts, 3, "", PREEMPTIBLE);
    hosts.stop(2);
    take_pid(&hosts, 3, "pid");
    assert_eq!(hosts.read(3, "ckpt/saves"), "TERM\n");
    shows(&hosts, &json!({ "state": "running", "host": 3, "last_error": null }));
}

#[test]
fn a_command_continues_after_a_notice_and_is_killed_after_the_grace_period() {
    let hosts = single();
    let script = "trap 'echo $$ > noticed' USR1; trap '' TERM; echo $$ > pid; while :; do sleep 0.05; done";
    let mut run = start(&hosts, 1, "--grace 0.5", script);
    let command = take_pid(&hosts, 1, "pid");
    run.signal(Signal::USR1);
    take_pid(&hosts, 1, "noticed");
    run.signal(Signal::TERM);
    assert_eq!((run.wait().code(), is_running(command)), (Some(143), false));
}

#[test]
fn with_an_explicit_finish_a_signal_to_the_command_alone_does_not_finish_the_job() {
    let hosts = single();
    let script = format!("[ -e ckpt/saves ] && exec checkpoint-store finish\n{PREEMPTIBLE}");
    let mut run = start(&hosts, 1, "--explicit-finish", &script);
    kill_process(take_pid(&hosts, 1, "pid"), Signal::TERM).unwrap();
    assert!(run.wait().success());
    shows(&hosts, &json!({ "state": "finished", "round": 1, "restarts": 1 }));
}

#[test]
fn no_descendant_survives_even_in_its_own_session() {
    let hosts = single();
    let script = |env| {
        format!("({env} setsid sh -c 'echo $$ > pid; exec sleep 600' &); echo $PPID > keeper; sleep 600")
    };
    let run = start(&hosts, 1, "", &script("env -i"));
    let worker = take_pid(&hosts, 1, "pid");
    take_pid(&hosts, 1, "keeper");
    drop(run);
    wait_for("the worker to be killed", || (!is_running(worker)).then_some(()));

    // If the keeper dies with `run`, the next `run` cleans up.
    let run = start(&hosts, 1, "", &script(""));
    let worker = take_pid(&hosts, 1, "pid");
    let keeper = take_pid(&hosts, 1, "keeper");
    run.signal(Signal::STOP);
    kill_process(keeper, Signal::KILL).unwrap();
    drop(run);
    hosts.ok(1, "date > ckpt/orphaned; touch ckpt/.checkpoint-ready");
    assert!(is_running(worker));
    finishes(&hosts, "", "touch ckpt/.checkpoint-ready-$((CHECKPOINT_STORE_LEASE - 1))");
    assert!(!is_running(worker));
    logs(&hosts, 1, "warning: the command has written nothing to ckpt");
    assert!(!hosts.read(1, "run.log").contains("was not stored"));
}

#[test]
fn a_put_that_would_break_the_next_start_is_refused() {
    let hosts = single();
    let script = "try() { checkpoint-store put $1; echo $? >> codes; }
        try ckpt; mkdir ckpt/checkpoint-500 other; date | tee other/a ckpt/checkpoint-500/a > ckpt/model.pt
        try ckpt/model.pt; try ckpt/checkpoint-500; try other
        (unset CHECKPOINT_STORE_DIR; try ckpt/model.pt); (export GROUP_WORLD_SIZE=2; try ckpt); try ./ckpt/";
    finishes(&hosts, "", script);
    assert_eq!(hosts.read(1, "codes"), "2\n2\n2\n2\n2\n2\n0\n");
    shows(&hosts, &json!({ "round": 1 }));
}

#[test]
fn a_failed_put_does_not_stop_the_trainer_but_keeps_the_job_from_finishing() {
    let hosts = single();
    let script = r#"set -e; date > ckpt/model; ln -s /etc ckpt/outside
        checkpoint-store put ckpt
        touch "$CHECKPOINT_STORE_MARKER"; while [ -e "$CHECKPOINT_STORE_MARKER" ]; do sleep 0.02; done"#;
    assert_eq!(start(&hosts, 1, "", script).wait().code(), Some(1));
    let log = hosts.read(1, "run.log");
    assert!(log.matches("was not stored").count() == 2 && log.contains("is only in ckpt"), "{log}");
    shows(&hosts, &json!({ "state": "failed", "restarts": 0 }));

    finishes(&hosts, "", &format!("{script}; rm ckpt/outside"));
    shows(&hosts, &json!({ "state": "finished", "round": 1 }));
}

#[test]
fn a_trainer_continues_without_a_quorum_and_its_checkpoint_is_stored_later() {
    let mut hosts = Hosts::running("");
    let script = "echo $$ > pid; until [ -e go ]; do sleep 0.05; done
        for round in 1 2 3; do echo $round > ckpt/round; checkpoint-store put --round $round ckpt || exit 1; done
        echo $$ > pid";
    let mut run = start(&hosts, 1, "", script);
    take_pid(&hosts, 1, "pid");
    hosts.daemons.retain(|host, _| *host == 1);
    hosts.ok(1, "touch go");
    take_pid(&hosts, 1, "pid");
    logs(&hosts, 1, "the cluster is unavailable");
    hosts.start(2, "");
    assert!(run.wait().success());
    shows(&hosts, &json!({ "state": "finished", "round": 3, "restarts": 0 }));
}

#[test]
fn a_checkpoint_that_is_saved_on_a_signal_during_an_outage_is_stored_after_run_has_exited() {
    let mut hosts = Hosts::running("");
    let mut run = start(&hosts, 1, "--grace 3", PREEMPTIBLE);
    take_pid(&hosts, 1, "pid");
    hosts.daemons.retain(|host, _| *host == 1);
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code(), Some(143));
    hosts.start(2, "");
    shows(&hosts, &json!({ "state": "stopped", "round": 1, "last_error": null }));
}

#[test]
fn a_job_does_not_finish_before_a_put_that_is_under_way() {
    let hosts = single();
    let background = "head -c 9000000 /dev/urandom > ckpt/model; checkpoint-store put ckpt &
        until ls -l /proc/$!/fd | grep -q socket: || [ ! -e /proc/$!/exe ]; do :; done";
    let marker = r#"echo 2 > ckpt/model; touch "$CHECKPOINT_STORE_MARKER"; checkpoint-store finish"#;
    for (round, (options, script)) in (1..).zip([("", background), ("--explicit-finish", marker)]) {
        finishes(&hosts, &format!("--max-failures 1 {options}"), script);
        shows(&hosts, &json!({ "state": "finished", "round": round }));
        hosts.ok(1, "checkpoint-store resume --job j");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn a_read_only_folder_is_moved_aside_and_a_mount_point_gets_a_remedy() {
    let hosts = single();
    let run = "checkpoint-store run --job j --dir ckpt --max-failures 2";
    // Without capabilities, root is bound by the modes of its files like any other user.
    let unprivileged = "unshare --map-root-user setpriv --bounding-set -all";
    let script = "sh -c 'mkdir ckpt/a ckpt/b; date > ckpt/b/file; chmod 555 ckpt/b; exit 1'";
    hosts.exits(1, &format!("{unprivileged} {run} -- {script}"), 1, "moved the files");
    let mounted = |options| {
        format!(
            "unshare --map-root-user --mount sh -c 'mount -t tmpfs none ckpt/a && {run} {options} -- true'"
        )
    };
    hosts.exits(1, &mounted(""), 1, "leave it out with --exclude");
    assert_eq!(hosts.ok(1, "ls ckpt.aside; stat -c %a ckpt/b"), "1\n555\n");
    hosts.ok(1, &mounted("--exclude a"));
}

#[test]
fn an_operator_sees_stops_resumes_and_deletes_a_job() {
    let hosts = Hosts::running("");
    let first = start(&hosts, 2, "", PREEMPTIBLE);
    take_pid(&hosts, 2, "pid");
    let standby = start(&hosts, 3, "", PREEMPTIBLE);
    shows(&hosts, &json!({ "state": "running", "host": 2, "standbys": [3], "round": null }));
    hosts.exits(1, "checkpoint-store rm --job j", 1, "has training programs (nodes: 2, 3)");

    let stopped = hosts.exits(1, "checkpoint-store stop --job j", 0, "is stopped at round 1");
    shows(&hosts, &json!({ "state": "stopped", "host": null, "standbys": [2, 3] }));
    let table = hosts.exits(1, "checkpoint-store jobs", 0, " s ago");
    assert!(table.lines().all(|line| line.len() <= 80), "{table}");
    assert!(hosts.http(3, "GET", "/").contains(">stopped</td>"));
    let metrics = hosts.http(3, "GET", "/metrics");
    let rules = include_str!("../../daemon/alerts.yml");
    assert!(metrics.contains("job_state{name=\"j\",state=\"stopped\"} 1"), "{metrics}");
    for name in
        rules.split([' ', '{', '[', '(', ')', '\n']).filter(|word| word.starts_with("checkpoint_store_"))
    {
        assert!(metrics.contains(&format!("\n{name}")), "{name}: {metrics}");
    }

    drop(first);
    shows(&hosts, &json!({ "standbys": [3] }));
    hosts.ok(1, remedy(&stopped, ";"));
    take_pid(&hosts, 3, "pid");
    assert_eq!(hosts.read(3, "ckpt/saves"), "TERM\n");
    drop(standby);
    shows(&hosts, &json!({ "state": "failed", "restarts": 1 }));
    hosts.exits(1, "checkpoint-store pin --job j 1 && checkpoint-store rm --job j", 1, "pinned rounds (1)");
    hosts.exits(1, "checkpoint-store rm --job j --force && checkpoint-store jobs", 0, "no jobs");
}

#[test]
#[ignore = "needs user namespaces"]
fn a_fresh_volume_carries_its_own_state() {
    let hosts = single();
    let script = "mkdir ckpt; mount -t tmpfs none ckpt; mkdir ckpt/lost+found
        for attempt in 1 2; do checkpoint-store run --job j --dir ckpt --max-failures 1 -- sh -c 'date > ckpt/model; exit 1'; done
        ls -d ckpt/lost+found ckpt/.checkpoint-aside/1/model && ! ls -a | grep checkpoint-";
    fs::write(hosts.dir(1).join("script"), script).unwrap();
    hosts.ok(1, "unshare --map-root-user --mount sh script");
}

#[test]
fn putting_an_unchanged_folder_again_and_again_is_no_progress() {
    let hosts = Hosts::single();
    let script = "date > ckpt/model; while :; do checkpoint-store put ckpt; done";
    let _run = start(&hosts, 1, "--progress-timeout 1", script);
    logs(&hosts, 1, "the training program made no progress");
}

#[test]
fn a_folder_is_kept_although_run_was_killed_before_it_recorded_the_lineage() {
    let mut hosts = Hosts::single();
    let script = "echo $$ > pid; until [ -e go ]; do sleep 0.05; done
        echo 1 > ckpt/model; checkpoint-store put ckpt; echo 2 > ckpt/model; echo $$ > pid";
    let run = start(&hosts, 1, "", script);
    take_pid(&hosts, 1, "pid");
    run.signal(Signal::STOP);
    hosts.ok(1, "touch go");
    take_pid(&hosts, 1, "pid");
    drop(run);

    hosts.stop(1);
    hosts.ok(1, "rm -r store serve.log");
    hosts.start(1, "");
    hosts.logs(1, "ready for jobs");

    let run = "checkpoint-store run --job j --dir ckpt -- grep 2 ckpt/model";
    hosts.exits(1, run, 2, "`checkpoint-store put --job j ckpt`");
    hosts.ok(1, &format!("checkpoint-store put --job j ckpt && {run}"));
}
