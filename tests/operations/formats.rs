//! The files of each release stay readable, and files of another format are refused.
//!
//! `formats/VERSION.tar.gz` has what that release wrote: the folder of a host, and a backup of its jobs.
//! Never replace such an archive. `formats/write.sh` makes the one of a new release.
//!
//! `0.1.0.tar.gz` has a store of format 3 with two jobs. Revision d2c26fb1 wrote `0.1.0-store-4.tar.gz`.

use std::fs;

use checkpoint_store::cluster::{ClusterFile, TrainerFile};
use serde_json::{Value, json};

use crate::hosts::{Hosts, wait_for};

const STORE_4: &[u8] = include_bytes!("formats/0.1.0-store-4.tar.gz");
const RELEASES: [&[u8]; 2] = [include_bytes!("formats/0.1.0.tar.gz"), STORE_4];
const CHECKSUMS: &str = "find . -type f | sort | xargs sha256sum";

/// Unpacks an archive of a release on host 1.
fn unpacked(archive: &[u8]) -> Hosts {
    let hosts = Hosts::new();
    fs::write(hosts.dir(1).join("archive"), archive).unwrap();
    hosts.ok(1, "tar --extract --gzip --no-same-owner --file archive");
    hosts
}

fn assert_has_the_jobs(hosts: &Hosts, host: u8) {
    hosts.ok(
        host,
        "checkpoint-store get --job file --round 1 first && checkpoint-store get --job file second",
    );
    hosts.ok(host, "checkpoint-store get --job folder folder");

    assert_eq!(hosts.read(host, "first"), "first\n");
    assert_eq!(hosts.read(host, "second"), "second\n");
    assert_eq!(hosts.read(host, "folder/state/step"), "7\n");
    hosts.ok(host, "yes weights | head --bytes 600000 | cmp - folder/model");
    hosts.exits(host, "checkpoint-store ls --job file", 0, " yes ");
}

#[test]
fn the_store_of_every_release_is_read_and_continued() {
    for archive in RELEASES {
        let mut hosts = unpacked(archive);
        hosts.start(1, &format!("--advertise {}1", hosts.network));
        hosts.logs(1, "ready for jobs");

        assert_has_the_jobs(&hosts, 1);
        hosts.exits(1, "checkpoint-store put --job file first", 0, "round 3");
    }
}

#[test]
fn the_backup_of_every_release_is_restored() {
    for archive in RELEASES {
        let mut hosts = unpacked(archive);
        hosts.start_alone(2);

        hosts.ok(2, "checkpoint-store restore ../host1/backup");

        assert_has_the_jobs(&hosts, 2);
    }
}

/// Returns the `fields` of each row that `command` prints as JSON.
fn rows(hosts: &Hosts, host: u8, command: &str, fields: &[&str]) -> Value {
    let rows: Vec<Value> =
        serde_json::from_str(&hosts.ok(host, &format!("checkpoint-store {command} --json"))).unwrap();
    rows.iter().map(|row| fields.iter().map(|field| row[field].clone()).collect::<Value>()).collect()
}

fn assert_has_the_metrics_and_the_policy(hosts: &Hosts, host: u8) {
    assert_eq!(rows(hosts, host, "ls --job finished", &["round", "metric"]), json!([[4, 0.125], [2, 0.75]]));
    hosts.ok(host, "checkpoint-store get --job finished --round 2 best && grep -x 0.75 best/metric");

    let policy = hosts.exits(host, "checkpoint-store retain --job finished", 0, "no round is skipped");
    assert!(policy.contains("its last 1, the 1 with the highest metric"), "{policy}");
}

#[test]
fn a_store_of_format_4_keeps_its_leases_metrics_and_policies() {
    let mut hosts = unpacked(STORE_4);
    hosts.start(1, &format!("--advertise {}1", hosts.network));
    hosts.logs(1, "ready for jobs");

    assert_has_the_metrics_and_the_policy(&hosts, 1);
    assert_eq!(
        rows(&hosts, 1, "jobs", &["job", "state", "round", "restarts", "needs_resume", "last_error"]),
        json!([
            ["failed", "failed", 2, 1, false, "the command failed (exit status: 7)"],
            ["file", "waiting", 2, 0, false, null],
            ["finished", "finished", 4, 0, false, null],
            ["folder", "waiting", 1, 0, false, null],
            ["stopped", "stopped", 1, 0, true, null],
        ])
    );

    // The backup and the folder of `run` still belong to these jobs.
    hosts.exits(1, "checkpoint-store backup backup", 0, "job finished: rounds 4, 2; copied 0 ");
    hosts.ok(1, "echo unstored > finished/notes && checkpoint-store resume --job finished");
    hosts.exits(1, "checkpoint-store run --job finished --dir finished -- cat finished/metric", 0, "0.125\n");
}

#[test]
fn a_store_of_format_4_keeps_its_roster_and_the_key_of_a_trainer_file() {
    let mut hosts = unpacked(STORE_4);
    let trainers = |hosts: &Hosts| {
        ClusterFile::read(&hosts.dir(1).join("cluster.toml")).unwrap().roster.trainers.public_keys
    };
    let trainer = TrainerFile::read(&hosts.dir(1).join("trainer-1.toml")).unwrap();
    let expected = [(trainer.number, trainer.private_key.public_key())].into();
    assert_eq!(trainers(&hosts), expected);

    // Now only the database knows the trainer.
    hosts.ok(1, "mv first-cluster.toml cluster.toml && rm store/node-1.roster");
    assert!(trainers(&hosts).is_empty());
    hosts.start(1, &format!("--advertise {}1", hosts.network));

    wait_for("the stored roster", || (trainers(&hosts) == expected).then_some(()));
    hosts.logs(1, "ready for jobs");
    hosts.exits(1, "checkpoint-store trainer add", 0, "trainer-3.toml");
}

#[test]
fn a_backup_of_format_2_keeps_its_states_metrics_and_policies() {
    let mut hosts = unpacked(STORE_4);
    hosts.start_alone(2);

    hosts.ok(2, "checkpoint-store restore ../host1/backup");

    assert_has_the_metrics_and_the_policy(&hosts, 2);
    assert_eq!(
        rows(&hosts, 2, "jobs", &["job", "state", "round"]),
        json!([
            ["failed", "waiting", 2],
            ["file", "waiting", 2],
            ["finished", "finished", 4],
            ["folder", "waiting", 1],
            ["stopped", "stopped", 1],
        ])
    );
}

/// Asserts that `command` fails with `message` on host 1, and changes none of its files.
#[track_caller]
fn assert_refused(hosts: &Hosts, command: &str, code: i32, message: &str) {
    let before = hosts.ok(1, CHECKSUMS);
    hosts.exits(1, command, code, message);
    assert_eq!(hosts.ok(1, CHECKSUMS), before);
}

/// The test's store file has format 1. Revision 3f31e44 wrote it.
#[test]
fn a_store_of_format_1_is_refused_untouched() {
    let hosts = Hosts::three("");
    fs::write(hosts.dir(1).join("old.gz"), include_bytes!("formats/store-format-1.redb.gz")).unwrap();
    hosts.ok(1, "gunzip old.gz && mkdir store && cp old store/node-1.redb");
    hosts.exits(1, "checkpoint-store serve --listen $CHECKPOINT_STORE_URL --node 1", 1, "has format 1");
    assert_eq!(hosts.ok(1, "cmp old store/node-1.redb && ls -A store"), "node-1.redb\n");
}

#[test]
fn a_later_cluster_file_key_or_trainer_file_is_refused() {
    for (file, options) in [
        ("cluster.toml", "--node 1"),
        ("node-1.key", "--node 1"),
        ("trainer-1.toml", "--accept-runs --trainer trainer-1.toml"),
    ] {
        let hosts = Hosts::three("--trainers 1");
        hosts.ok(1, &format!("sed -i 's/^format = 1$/format = 99\\nnew_key = true/' {file}"));

        let message = "has format 99, but this program reads format 1";
        assert_refused(&hosts, &format!("checkpoint-store serve {options}"), 2, message);
    }
}

#[test]
fn an_unknown_key_in_a_trainer_file_is_refused() {
    let hosts = Hosts::three("--trainers 1");
    let text = hosts.read(1, "trainer-1.toml");
    assert!(TrainerFile::parse(&text).is_ok());

    let error = TrainerFile::parse(&format!("numbr = 2\n{text}")).unwrap_err();

    assert!(error.contains("unknown field `numbr`"), "{error}");
}

#[test]
fn a_later_backup_is_neither_restored_nor_updated() {
    let mut hosts = unpacked(RELEASES[0]);
    hosts.start_alone(2);
    hosts.ok(1, r#"echo '{"checkpoint_store_backup": 99, "jobs": []}' > backup/backup.json"#);

    for command in ["restore", "backup"] {
        let command = format!("checkpoint-store {command} --url unix:../host2/api.sock backup");
        assert_refused(&hosts, &command, 2, "backup has format 99, but this program reads format 2");
    }
}
