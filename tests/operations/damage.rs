//! Stores whose files are damaged, and the metrics of disks.

use crate::hosts::{Hosts, wait_for};

const DESTROY: &str = "truncate --size 100000 store/node-1.redb";

/// Stores the file `name`, which has the size of the paper's model, as a job of that name.
fn put(hosts: &Hosts, name: &str) {
    hosts.ok(
        1,
        &format!("head --bytes 248024 /dev/urandom >{name} && checkpoint-store put --job {name} {name}"),
    );
}

#[test]
fn a_damaged_store_is_kept_unchanged_while_its_host_refills() {
    let mut hosts = Hosts::running("");
    put(&hosts, "model");

    for number in 1..=2 {
        hosts.stop(1);
        hosts.ok(1, &format!("{DESTROY} && cd store && sha256sum *.redb *.chunks >../checksums"));

        hosts.start(1, "--node 1");

        hosts.ok(1, "checkpoint-store status --wait 60 && checkpoint-store get --job model copy");
        hosts.ok(1, "cmp model copy && rm copy");
        let folder = format!("store/node-1.damaged/{number}");
        hosts.logs(1, &format!("moved the store to {folder}"));
        hosts.ok(1, &format!("cd {folder} && sha256sum --check ../../../checksums"));
    }
}

#[test]
fn a_host_without_peers_leaves_its_damaged_store_in_place() {
    let mut hosts = Hosts::single();
    hosts.stop(1);
    let before = hosts.ok(1, &format!("{DESTROY} && sha256sum store/node-*"));

    hosts.exits(1, "checkpoint-store serve --listen $CHECKPOINT_STORE_URL", 1, "restore a backup");

    assert_eq!(hosts.ok(1, "sha256sum store/node-*"), before);
}

#[test]
fn a_rescue_returns_every_intact_checkpoint() {
    let mut hosts = Hosts::single();
    put(&hosts, "first");
    put(&hosts, "second");
    hosts.stop(1);
    // Erase the first page of the first checkpoint, and one copy of all the database's tables.
    hosts.ok(1, "dd if=/dev/zero of=store/node-1.chunks bs=4096 count=1 conv=notrunc");
    hosts.ok(1, "dd if=/dev/zero of=store/node-1.redb bs=4096 seek=513 count=256 conv=notrunc");
    let before = hosts.ok(1, "sha256sum store/node-*");

    hosts.exits(1, "checkpoint-store backup rescued --store store", 1, "incomplete: first");

    assert_eq!(hosts.ok(1, "sha256sum store/node-*"), before);
    hosts.start_alone(2);
    hosts.ok(2, "checkpoint-store restore ../host1/rescued && checkpoint-store get --job second second");
    hosts.ok(2, "cmp second ../host1/second");
}

#[test]
fn a_rescue_from_a_database_beyond_repair_does_not_claim_to_be_complete() {
    let mut hosts = Hosts::single();
    put(&hosts, "model");
    hosts.stop(1);
    // Erase both copies of the write-ahead log.
    hosts.ok(1, "dd if=/dev/zero of=store/node-1.redb bs=4096 count=513 conv=notrunc");

    hosts.exits(1, "checkpoint-store backup rescued --store store", 1, "may lack newer checkpoints");

    hosts.start_alone(2);
    hosts.ok(2, "checkpoint-store restore ../host1/rescued && checkpoint-store get --job model model");
    hosts.ok(2, "cmp model ../host1/model");
}

#[test]
fn a_missing_database_is_reported_and_its_chunks_are_kept() {
    let mut hosts = Hosts::single();
    put(&hosts, "model");

    hosts.ok(1, "mv store/node-1.redb elsewhere");

    hosts.logs(1, "this host cannot store checkpoints: store/node-1.redb: No such file");
    hosts.stop(1);
    hosts.exits(1, "checkpoint-store serve --listen $CHECKPOINT_STORE_URL", 1, "it is missing");
    hosts.ok(1, "mv elsewhere store/node-1.redb && checkpoint-store backup rescued --store store");
}

#[test]
fn the_metrics_show_puts_flushes_and_the_space_that_rm_frees() {
    let hosts = Hosts::single();
    let metric = |name: &str| -> Option<u64> {
        let prefix = format!("checkpoint_store_{name} ");
        hosts.http(1, "GET", "/metrics").lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    };
    let store_bytes = || metric(r#"host_store_bytes{node="1"}"#);
    let empty = wait_for("the size of the store", store_bytes);

    put(&hosts, "model");

    assert_eq!(metric("put_seconds_count"), Some(1));
    assert!(metric(r#"host_flush_microseconds{node="1"}"#) > Some(0));
    wait_for("the store to grow", || store_bytes().filter(|bytes| *bytes > empty + 200_000));
    hosts.ok(1, "checkpoint-store rm --job model");
    wait_for("the store to shrink", || store_bytes().filter(|bytes| *bytes < empty + 100_000));
}
