//! Tests a failed sync on a real ext4 file system.
//!
//! Linux marks a page as clean when its write has failed, but keeps the new content in the page cache (Rebello et al.,
//! "Can Applications Recover from fsync Failures?", USENIX ATC 2020).

use std::process::Command;

use replication::blobs::storage::Batch;
use replication::{Storage, StorageError};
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

    // The log's first page becomes a hole in an image that cannot grow, so only writes to that page fail.
    mounts.run(
        "umount store
         block=$(debugfs -R 'bmap node.redb 0' device/image | cut -d ' ' -f 1)
         fallocate --punch-hole --offset $((block * 4096)) --length 4096 device/image
         cat /dev/zero >device/filler || true
         mount -o loop device/image store",
    );
    let storage = Storage::open(&path).unwrap();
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
