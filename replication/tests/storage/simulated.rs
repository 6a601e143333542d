//! Tests of `SimulatedDisk`.

use futures_util::FutureExt;
use storage::{Batch, DiskFault, SimulatedDisk, Storage};

const ROWS: &str = "rows";

/// Queues a row that is too large for the write-ahead log.
fn write(storage: &Storage, key: u8) {
    let mut batch = Batch::default();
    batch.put(ROWS, vec![key], vec![key; 2 << 20]);
    storage.write(batch);
}

fn keys(disk: &SimulatedDisk) -> Vec<u8> {
    disk.open().unwrap().load(ROWS).unwrap().iter().map(|(key, _)| key[0]).collect()
}

async fn disk_with_one_row() -> (SimulatedDisk, Storage) {
    let disk = SimulatedDisk::default();
    let storage = disk.open().unwrap();
    write(&storage, 1);
    storage.flush().await.unwrap();
    (disk, storage)
}

#[tokio::test]
async fn closing_after_a_power_cut_writes_nothing() {
    let (disk, storage) = disk_with_one_row().await;
    write(&storage, 2);
    disk.cut_power();
    storage.close().await;
    assert_eq!(keys(&disk), [1]);
}

#[tokio::test]
async fn a_power_cut_before_the_sync_loses_the_commit() {
    let (disk, storage) = disk_with_one_row().await;
    disk.cut_power_before_next_sync();
    write(&storage, 2);
    storage.flush().await.unwrap_err();
    assert_eq!(keys(&disk), [1]);
}

#[tokio::test]
async fn a_wipe_erases_the_disk_but_not_its_image() {
    let (disk, storage) = disk_with_one_row().await;
    // Schedule a power cut, to check that it affects neither a copy of the disk (`image`) nor the disk after
    // it is wiped.
    disk.cut_power_before_next_sync();
    let image = disk.image();
    disk.wipe();
    storage.close().await;
    assert!(keys(&disk).is_empty());
    assert_eq!(keys(&image), [1]);
}

#[tokio::test]
async fn a_failed_or_read_only_disk_stores_nothing_until_it_is_repaired() {
    for (fault, message) in [(DiskFault::Failed, "Input/output error"), (DiskFault::ReadOnly, "Read-only")] {
        let (disk, storage) = disk_with_one_row().await;
        disk.set_fault(Some(fault));
        write(&storage, 2);
        let error = storage.flush().await.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
        disk.cut_power();
        disk.open().unwrap_err();
        disk.set_fault(None);
        assert_eq!(keys(&disk), [1]);
    }
}

#[tokio::test]
async fn a_flush_on_a_hung_disk_ends_with_the_repair_or_a_power_cut() {
    let (disk, storage) = disk_with_one_row().await;
    for key in [2, 3] {
        disk.set_fault(Some(DiskFault::Hung));
        write(&storage, key);
        let mut flushed = Box::pin(storage.flush());
        assert_eq!((&mut flushed).now_or_never(), None);
        if key == 2 {
            disk.set_fault(None)
        } else {
            disk.cut_power()
        }
        assert_eq!(flushed.await.is_ok(), key == 2);
    }
    storage.close().await;
    assert_eq!(disk.fault(), Some(DiskFault::Hung));
    assert_eq!(keys(&disk.image()), [1, 2]);
}
