//! Tests failed syncs, on the simulated disk and on a real ext4 file system.
//!
//! Linux marks a page as clean when its write has failed, but keeps the new content in the page cache (Rebello et al.,
//! "Can Applications Recover from fsync Failures?", USENIX ATC 2020).

use std::process::Command;

use storage::{Batch, SimulatedDisk, Storage, StorageError};
use tempfile::TempDir;

const ROWS: &str = "rows";

/// The file system `store`, whose image is on the small file system `device`.
struct Mounts(TempDir);

impl Mounts {
    fn run(&self, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--lazy", "store", "device"]).current_dir(&self.0).status();
    }
}

async fn commit(storage: &Storage, key: &'static str) -> Result<(), StorageError> {
    let mut batch = Batch::default();
    batch.put(ROWS, key, "value");
    storage.write(batch);
    storage.flush().await
}

#[tokio::test]
async fn a_restart_recovers_from_the_failure_of_any_sync() {
    let used = SimulatedDisk::default();
    commit(&used.open().unwrap(), "first").await.unwrap();

    for skipped in 0.. {
        let disk = used.image();
        disk.fail_one_sync(skipped);
        // The sync fails while the file is opened, appended to or closed.
        if let Ok(storage) = disk.open() {
            let _ = commit(&storage, "uncertain").await;
            storage.close().await;
        }
        if disk.syncs() < skipped {
            assert!(skipped > 5, "{skipped} syncs");
            break;
        }

        disk.kill_process();
        let storage = disk.open().unwrap();
        commit(&storage, "acknowledged").await.unwrap();
        let before = storage.load(ROWS).unwrap();
        disk.cut_power();

        assert_eq!(disk.open().and_then(|storage| storage.load(ROWS)), Ok(before), "sync {skipped}");
    }
}

#[tokio::test]
#[ignore = "needs root, loop devices and e2fsprogs"]
async fn commits_after_a_failed_sync_and_a_restart_survive_a_power_cut() {
    let mounts = Mounts(TempDir::new().unwrap());
    let path = mounts.0.path().join("store/node.redb");
    mounts.run(
        "mkdir device store
         mount -t tmpfs -o size=64M none device
         mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 device/image 48M
         fallocate --length 48M device/image
         mount -o loop device/image store",
    );
    Storage::make(&path).unwrap();

    // The log's first free page becomes a hole in an image that cannot grow, so only writes to that page fail.
    mounts.run(
        "umount store
         debugfs -R 'bmap node.redb 1' device/image | cut -d ' ' -f 1 >block
         mount -o loop device/image store",
    );
    let storage = Storage::open(&path).unwrap();
    mounts.run(
        "fallocate --punch-hole --offset $(($(cat block) * 4096)) --length 4096 device/image
         cat /dev/zero >device/filler || true",
    );
    commit(&storage, "failed").await.unwrap_err();
    storage.close().await;

    mounts.run("rm device/filler");
    let storage = Storage::open(&path).unwrap();
    commit(&storage, "acknowledged").await.unwrap();
    mounts.run("cp device/image after-power-cut");
    storage.close().await;

    mounts.run("umount --lazy store; mount -o loop after-power-cut store");
    let storage = Storage::open(&path).unwrap();
    assert!(storage.load(ROWS).unwrap().iter().any(|(key, _)| key == "acknowledged"));
    storage.close().await;
}
