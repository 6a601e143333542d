//! Checks that commands sync all that they write, from a trace of their system calls.
//!
//! A real power cut shows less, because on ext4 one sync also commits the earlier changes of other files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::backup::put_jobs;
use crate::hosts::Hosts;

const STRACE: &str = "strace --follow-forks --successful-only --decode-fds=path --string-limit=0 --output=trace \
                      --trace=%file,write,pwrite64,fsync,fdatasync,syncfs";

/// Returns the files and folders in `root` that have unsynced changes at the end of `trace`.
fn unsynced(trace: &str, root: &Path) -> BTreeSet<PathBuf> {
    let mut changed = BTreeSet::new();
    let mut writes = 0;

    for line in trace.lines().filter(|line| line.contains(root.to_str().unwrap())) {
        let (start, arguments) = line.split_once('(').unwrap();
        let call = start.rsplit(' ').next().unwrap();
        let descriptor = Path::new(arguments.split(['<', '>']).nth(1).unwrap_or_default());
        let paths: Vec<&Path> = arguments.split('"').skip(1).step_by(2).map(Path::new).collect();

        if call.contains("write") {
            changed.insert(descriptor.to_owned());
            writes += 1;
        } else if call.starts_with("mkdir") || arguments.contains("O_CREAT") {
            changed.insert(paths[0].parent().unwrap().to_owned());
        } else if call.starts_with("rename") {
            assert!(!changed.iter().any(|path| path.starts_with(paths[0])), "renamed before a sync: {line}");
            changed.insert(paths[1].parent().unwrap().to_owned());
        } else if call == "syncfs" {
            changed.clear();
        } else if call.ends_with("sync") {
            changed.remove(descriptor);
        }
    }

    assert!(writes > 0, "the trace has no write to {}", root.display());
    changed.retain(|path| path.starts_with(root) && path.exists());
    changed
}

#[test]
#[ignore = "needs strace"]
fn a_command_syncs_every_file_and_folder_that_it_changes() {
    let hosts = Hosts::single();
    hosts.ok(1, "mkdir -p out folder/inner many && seq 1000 | tee file > folder/inner/model");
    hosts.ok(1, "split --lines 8 file many/part");
    for job in ["file", "folder", "many"] {
        hosts.ok(1, &format!("checkpoint-store put --job {job} {job}"));
    }
    let root = hosts.dir(1).join("out").canonicalize().unwrap();

    for command in [
        "get --job file $OUT/file",
        "get --job folder $OUT/folder",
        "get --job many $OUT/many",
        "cluster --out $OUT/cluster.toml 10.0.0.1",
        "backup $OUT/new/backup",
    ] {
        hosts.ok(1, &format!("OUT=$(realpath out); {STRACE} checkpoint-store {command}"));
        assert_eq!(unsynced(&hosts.read(1, "trace"), &root), BTreeSet::new(), "{command}");
    }
}

#[test]
#[ignore = "needs strace"]
fn the_syncs_of_a_backup_do_not_grow_with_the_number_of_small_jobs() {
    let hosts = Hosts::single();
    let root = hosts.dir(1).canonicalize().unwrap();
    let [some, more] = [35, 50].map(|jobs| {
        put_jobs(&hosts, jobs);
        let backup = root.join(format!("backup-{jobs}"));
        hosts.ok(1, &format!("{STRACE} checkpoint-store backup {}", backup.display()));

        let trace = hosts.read(1, "trace");
        assert_eq!(unsynced(&trace, &backup), BTreeSet::new());
        trace.lines().filter(|line| line.contains("sync(") || line.contains("syncfs(")).count()
    });
    assert_eq!(some, more);
}

#[test]
#[ignore = "needs strace"]
fn a_daemon_syncs_its_store() {
    let hosts = Hosts::new();
    hosts.ok(1, "mkdir store && seq 10000 >file");
    let store = hosts.dir(1).join("store").canonicalize().unwrap();
    let options =
        format!("--listen $CHECKPOINT_STORE_URL --advertise {}1 --store {}", hosts.network, store.display());
    // With --daemonize, the daemon itself is the child of this process.
    let mut daemon =
        hosts.spawn(1, &format!("{STRACE} --daemonize checkpoint-store serve {options}"), "serve.log");

    hosts.ok(1, "checkpoint-store status --wait 60 && checkpoint-store put --job file file");
    daemon.signal(Signal::TERM);
    assert!(daemon.wait().success());

    // The file for test writes need not survive.
    let trace = hosts.read(1, "trace");
    let trace: String = trace.split_inclusive('\n').filter(|line| !line.contains(".probe")).collect();
    assert_eq!(unsynced(&trace, &store), BTreeSet::new());

    // The daemon syncs the folder again when it writes its roster. The library must not rely on that.
    let before_roster: String =
        trace.split_inclusive('\n').take_while(|line| !line.contains("store/.checkpoint-write")).collect();
    assert!(before_roster.contains(".chunks"), "the roster was written before the store was opened");
    assert!(!unsynced(&before_roster, &store).contains(&store), "the new store's folder was not synced");
}
