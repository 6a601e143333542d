//! Tests that a damaged or oversized checkpoint of one job harms neither other jobs nor the cluster.

use crate::hosts::{Hosts, wait_for};

/// Returns a command that stores `megabytes` of new data as the next round of the job `large`.
fn put_large(megabytes: u32) -> String {
    format!("head -c {megabytes}000000 /dev/urandom > large && checkpoint-store put --job large large")
}

fn status_shows(hosts: &Hosts, host: u8, text: &str) {
    wait_for(text, || hosts.output(host, "checkpoint-store status").contains(text).then_some(()));
}

#[test]
fn hosts_join_and_leave_although_a_round_is_lost() {
    let mut hosts = Hosts::single();
    hosts.ok(
        1,
        "for r in 1 2; do yes round$r | head -c 600000 > model; checkpoint-store put --job a model; done",
    );
    hosts.stop(1);
    hosts.ok(1, "LC_ALL=C sed -i s/round1/damage/ store/node-1.chunks && rm serve.log");
    hosts.start(1, "");
    hosts.logs(1, "ready for jobs");

    for host in [2, 3] {
        hosts.ok(1, &format!("checkpoint-store member add {}{host}", hosts.network));
        hosts.provision(1, host, host);
        hosts.start(host, &format!("--node {host}"));
    }
    let followers = || hosts.output(2, "checkpoint-store status").matches("follower").count();
    wait_for("the new hosts to vote", || (followers() == 2).then_some(()));

    hosts.ok(2, "checkpoint-store member remove 1");
    hosts.ok(3, "checkpoint-store get --job a model && cmp model ../host1/model");
    status_shows(&hosts, 3, "no working host has round 1 of job a");
}

#[test]
#[ignore = "needs user namespaces"]
fn a_host_goes_without_a_checkpoint_that_would_leave_its_own_job_no_room() {
    // The first checkpoint would just fit on the small disk.
    for (leader, megabytes) in [(2, 9), (2, 30), (1, 30)] {
        let mut hosts = Hosts::three("");
        let _small = hosts.start_on_small_disk(1, "--node 1");
        (2..=3).for_each(|host| hosts.start(host, &format!("--node {host}")));
        hosts.ok(1, "checkpoint-store status --wait 60");
        hosts.lead(leader);

        let script = "save() { head -c 2500000 /dev/urandom > ckpt/model; checkpoint-store put $1 ckpt; }
            save --wait; until [ -e go ]; do sleep 0.05; done; save; save";
        let run = format!("checkpoint-store run --job own --dir ckpt -- sh -c '{script}'");
        let mut run = hosts.spawn(1, &run, "run.log");
        wait_for("a checkpoint", || hosts.read(1, "run.log").contains("stored round 1").then_some(()));

        hosts.ok(2, &put_large(megabytes));
        status_shows(&hosts, 2, "degraded: node 1 has no room for job large; tolerates no failure");
        hosts.ok(1, "touch go");
        assert!(run.wait().success());
        let logs = hosts.read(1, "run.log") + &hosts.read(1, "serve.log");
        assert!(logs.contains("stored round 3") && !logs.contains("is full"), "{logs}");

        hosts.ok(2, &format!("checkpoint-store rm --job own && {0} && {0}", put_large(1)));
        hosts.ok(2, "checkpoint-store status --wait 60");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn a_new_disk_is_refilled_without_the_checkpoint_that_does_not_fit() {
    let mut hosts = Hosts::running("");
    hosts.ok(2, &format!("checkpoint-store put --job own cluster.toml && {}", put_large(30)));
    hosts.ok(2, "checkpoint-store status --wait 60");
    hosts.stop(1);
    hosts.ok(1, "rm -r store");

    let _small = hosts.start_on_small_disk(1, "--node 1");
    status_shows(&hosts, 2, "node 1 has no room for job large");
    hosts.exits(1, "date > model && checkpoint-store put --job own model", 0, "stored round 2");

    for read in ["get --job large large", "backup backup"] {
        hosts.exits(1, &format!("checkpoint-store {read}"), 1, "read it on another host");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn a_large_put_leaves_room_for_the_job_that_trains_on_its_host() {
    let hosts = Hosts::new();
    let _small = hosts.start_on_small_disk(1, &format!("--advertise {}1", hosts.network));
    let script = "head -c 2500000 /dev/urandom > ckpt/model; checkpoint-store put --wait ckpt
        until [ -e go ]; do sleep 0.05; done";
    let mut run =
        hosts.spawn(1, &format!("checkpoint-store run --job own --dir ckpt -- sh -c '{script}'"), "run.log");
    wait_for("a checkpoint", || hosts.read(1, "run.log").contains("stored round 1").then_some(()));

    hosts.exits(1, &put_large(9), 1, "is full");

    hosts.ok(1, "touch go");
    assert!(run.wait().success());
    wait_for("the room to be released", || hosts.succeeds(1, &put_large(9)).then_some(()));
}
