//! Tests full disks. Writes that do not fit must fail, nothing acknowledged may be lost, and the node must
//! continue once there is space.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::FutureExt;
use replication::config::Payload;
use replication::testkit::TestCluster;
use replication::testkit::conformance::parameters;
use replication::{Checkpoint, CheckpointStoreExt, Metadata, NodeId, StoreConfig, StoreError};
use storage::{Batch, SimulatedDisk, Storage, StorageError};

use super::nodes::{after_blackout, assert_resumes, gossip, ledger, local, on_disks, raft, write_next};
use super::restart::{bytes, id};

const ROWS: &str = "rows";
const VOTES: &str = "votes";
const STEPS: u64 = 8;

/// Every third value is too large for the write-ahead log, so the log is also emptied on a full disk.
fn value(number: u64) -> Bytes {
    parameters(number, if number % 3 == 2 { 140_000 } else { 20_000 })
}

fn step(number: u64) -> Batch {
    let mut batch = Batch::default();
    batch.put(ROWS, (number % 5).to_be_bytes().to_vec(), value(number));
    batch
}

fn rows(steps: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let row = |number: u64| ((number % 5).to_be_bytes().to_vec(), value(number).to_vec());
    (0..steps).map(row).collect()
}

fn found(storage: &Storage) -> BTreeMap<Vec<u8>, Vec<u8>> {
    storage.load(ROWS).unwrap().into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

#[tokio::test]
async fn writes_that_do_not_fit_stay_queued_in_order() {
    let mut points = 0;
    for full_from in 0.. {
        let disk = SimulatedDisk::default();
        disk.full_from(full_from);
        let storage = match Storage::inline_on(disk.clone()) {
            Ok(storage) => storage,
            Err(error) => {
                assert!(matches!(error, StorageError::Full { .. }), "{full_from}: {error}");
                continue;
            }
        };
        let mut flushed = 0;
        let mut failed = 0;
        for number in 0..STEPS {
            storage.write(step(number));
            match storage.flush().await {
                Ok(()) => flushed = number + 1,
                Err(StorageError::Full { .. }) => failed += 1,
                Err(error) => panic!("{full_from}: {error}"),
            }
        }
        if failed == 0 {
            break;
        }
        points += 1;
        assert!(storage.is_full(), "{full_from}");
        for seed in 0..3 {
            let left = Storage::inline_on(disk.after_power_loss(seed)).unwrap();
            // A step whose flush failed may still have been committed, so accept the state after any step
            // from the last flushed one on.
            let kept = found(&left);
            let some = (flushed..=STEPS).any(|steps| kept == rows(steps));
            assert!(some, "{full_from}, seed {seed}: {flushed} flushed");
        }
        disk.make_room();
        storage.flush().await.unwrap_or_else(|error| panic!("{full_from}: {error}"));
        assert!(!storage.is_full() && found(&storage) == rows(STEPS), "{full_from}");
        storage.close().await;
        let again = Storage::inline_on(disk.after_power_loss(0)).unwrap();
        assert!(found(&again) == rows(STEPS), "{full_from}");
    }
    assert!(points > 20, "{points} points");
}

#[tokio::test]
async fn priority_writes_overtake_writes_that_do_not_fit() {
    let disk = SimulatedDisk::default();
    let storage = Storage::on(disk.clone()).unwrap();
    storage.write(step(0));
    storage.flush().await.unwrap();
    disk.fill();
    let mut large = Batch::default();
    large.put(ROWS, &b"large"[..], parameters(1, 4 * 1024 * 1024));
    storage.write(large);
    assert!(matches!(storage.flush().await, Err(StorageError::Full { .. })));
    let waiting = storage.flush_retrying();
    tokio::pin!(waiting);
    for vote in 0..20_u64 {
        let mut row = Batch::default();
        row.put(VOTES, &b"vote"[..], vote.to_be_bytes().to_vec());
        storage.write_priority(row);
        storage.flush_priority().await.unwrap();
        let left = Storage::inline_on(disk.after_power_loss(0)).unwrap();
        assert_eq!(left.load(VOTES).unwrap()[0].1[..], vote.to_be_bytes());
        assert_eq!(found(&left), rows(1));
    }
    assert!(waiting.as_mut().now_or_never().is_none(), "there is no space yet");
    disk.make_room();
    waiting.await.unwrap();
    assert_eq!(storage.load(ROWS).unwrap().len(), 2);
}

#[tokio::test]
async fn priority_writes_fit_when_the_write_ahead_log_cannot_be_emptied() {
    let disk = SimulatedDisk::default();
    let storage = Storage::inline_on(disk.clone()).unwrap();
    disk.fill();
    for number in 0_u64.. {
        assert!(number < 10_000, "it never fills up");
        let mut batch = Batch::default();
        batch.put(ROWS, number.to_be_bytes().to_vec(), parameters(number, 3000));
        storage.write(batch);
        if storage.flush().await.is_err() {
            break;
        }
    }
    let mut vote = Batch::default();
    vote.put(VOTES, &b"vote"[..], vec![1]);
    storage.write_priority(vote);
    storage.flush_priority().await.unwrap();
    assert!(storage.is_full());
    assert_eq!(Storage::inline_on(disk.after_power_loss(0)).unwrap().load(VOTES).unwrap().len(), 1);
}

#[tokio::test]
async fn a_priority_flush_succeeds_if_another_flush_has_committed_its_rows() {
    let disk = SimulatedDisk::default();
    let storage = Storage::inline_on(disk.clone()).unwrap();
    storage.write(step(0));
    storage.flush().await.unwrap();
    disk.fill();
    let mut large = Batch::default();
    let mut vote = Batch::default();
    large.put(ROWS, &b"large"[..], parameters(1, 4 * 1024 * 1024));
    vote.put(VOTES, &b"vote"[..], vec![1]);
    storage.write(large);
    storage.write_priority(vote);
    assert!(matches!(storage.flush().await, Err(StorageError::Full { .. })));
    let left = Storage::inline_on(disk.after_power_loss(0)).unwrap();
    assert_eq!(left.load(VOTES).unwrap().len(), 1);
    storage.flush_priority().await.unwrap();
    assert!(storage.is_full());
}

#[tokio::test]
async fn a_failed_sync_is_permanent_even_if_the_disk_is_only_full() {
    let disk = SimulatedDisk::default();
    let storage = Storage::inline_on(disk.clone()).unwrap();
    disk.fail_syncs();
    storage.write(step(0));
    assert!(matches!(storage.flush().await, Err(StorageError::Io { .. })));
    disk.make_room();
    assert!(matches!(storage.flush().await, Err(StorageError::Io { .. })));
}

/// Fills the disk of the node `full` while the cluster writes checkpoints, and then frees it. `aggregates`
/// says whether that node is the aggregator, in which case the writes must fail.
async fn fills_up(backend: StoreConfig, full: NodeId, aggregates: bool) {
    let mut cluster = on_disks(&backend).start().await;
    let disk = cluster.disks[&full].clone();
    assert!(matches!(write_next(&cluster, bytes).await, Some(Ok(_))));
    disk.full_from(0);
    let mut acknowledged = 1;
    for _ in 0..3 {
        match write_next(&cluster, bytes).await {
            Some(Ok(receipt)) => {
                assert!(!receipt.replicas.contains(&full), "{receipt:?}");
                acknowledged = receipt.id.round;
            }
            Some(Err(error)) => assert!(matches!(error, StoreError::DiskFull { .. }), "{error}"),
            None => panic!("no answer"),
        }
    }
    assert_eq!(acknowledged == 1, aggregates, "{backend:?}: the group continues without a full follower");
    let epoch = cluster.await_epoch(None).await;
    let read = cluster.store(epoch.node).latest().await.unwrap().unwrap();
    assert!(read.id().round >= acknowledged, "acknowledged checkpoints are served");
    disk.make_room();
    let written = write_next(&cluster, bytes).await;
    assert!(matches!(written, Some(Ok(_))), "{written:?}");
    let acknowledged = written.unwrap().unwrap().id.round;
    let cluster = after_blackout(&mut cluster, 1).await.start().await;
    assert_resumes(&cluster, bytes, acknowledged, "after a full disk").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_full_disk_keeps_running_and_recovers() {
    for backend in [local(), gossip(), ledger()] {
        let mut cluster = on_disks(&backend).start().await;
        let aggregator = cluster.await_epoch(None).await.node;
        let other = cluster.running().into_iter().find(|node| *node > aggregator).unwrap_or(NodeId(1));
        cluster.crash_all().await;
        fills_up(backend.clone(), aggregator, true).await;
        fills_up(backend, other, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn raft_needs_only_a_majority_with_space() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = on_disks(&raft(payload)).start().await;
        let leader = cluster.await_epoch(None).await.node;
        let follower = cluster.others(leader)[0];
        assert!(matches!(write_next(&cluster, bytes).await, Some(Ok(_))));
        cluster.disks[&follower].full_from(0);
        let written = write_next(&cluster, bytes).await;
        assert!(matches!(written, Some(Ok(_))), "{payload}: {written:?}");
        cluster.disks[&leader].full_from(0);
        let failed = write_next(&cluster, bytes).await;
        assert!(matches!(failed, Some(Err(StoreError::DiskFull { .. }))), "{payload}: {failed:?}");
        let latest = cluster.store(leader).latest().await.unwrap().unwrap();
        assert_eq!(latest.id().round, 2, "{payload}: acknowledged checkpoints are served");
        cluster.disks.values().for_each(SimulatedDisk::make_room);
        let written = write_next(&cluster, bytes).await;
        let Some(Ok(receipt)) = written else { panic!("{payload}: {written:?}") };
        let acknowledged = receipt.id.round;
        let cluster = after_blackout(&mut cluster, 1).await.start().await;
        assert_resumes(&cluster, bytes, acknowledged, "after full disks").await;
    }
}

/// Mounts a file system of `bytes` bytes on `folder`, visible only to this thread and the threads it starts.
fn mount_tmpfs(folder: &std::path::Path, bytes: usize) -> std::io::Result<()> {
    let c = |text: &str| std::ffi::CString::new(text).map_err(std::io::Error::other);
    let ok = |result: libc::c_int| if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) };
    let root = c("/")?;
    let tmpfs = c("tmpfs")?;
    let folder = c(&folder.display().to_string())?;
    let size = c(&format!("size={bytes}"))?;
    let none = std::ptr::null();
    // SAFETY: system calls on this thread's own view of the file system, with strings that outlive them.
    unsafe {
        ok(libc::unshare(libc::CLONE_NEWNS))?;
        ok(libc::mount(none, root.as_ptr(), none, libc::MS_REC | libc::MS_PRIVATE, none.cast()))?;
        ok(libc::mount(tmpfs.as_ptr(), folder.as_ptr(), tmpfs.as_ptr(), 0, size.as_ptr().cast()))
    }
}

/// Runs a single aggregator on a file system that fills up and is then freed.
async fn on_a_small_file_system(folder: &std::path::Path) {
    let ballast = folder.join("ballast");
    let mut cluster = TestCluster::new(local()).with_files(folder);
    cluster.start_nodes([NodeId(1)]).await;
    let store = cluster.store(NodeId(1));
    let epoch = store.await_aggregator().await.unwrap();
    let checkpoint = |round| Checkpoint::new(id(epoch, round), parameters(round, 248_024), Metadata::new());
    store.put(checkpoint(1)).await.unwrap();
    // Fills the file system to the last page.
    let mut file = std::fs::File::create(&ballast).unwrap();
    while std::io::Write::write(&mut file, &[1; 4096]).is_ok_and(|written| written == 4096) {}
    let mut round = 1;
    let error = loop {
        round += 1;
        match store.put(checkpoint(round)).await {
            Ok(_) => assert!(round < 50, "it never fills up"),
            Err(error) => break error,
        }
    };
    assert!(matches!(&error, StoreError::DiskFull { reason } if reason.contains("node-1.chunks")), "{error}");
    assert_eq!(store.latest().await.unwrap().unwrap().id().round, round - 1, "it is served");
    assert!(matches!(store.put(checkpoint(round)).await, Err(StoreError::DiskFull { .. })));
    // Restart on the full disk. Recording the new epoch still succeeds: it is a small priority write, which
    // does not wait behind the larger writes that failed to fit.
    cluster.stop(NodeId(1)).await;
    cluster.start_nodes([NodeId(1)]).await;
    let store = cluster.store(NodeId(1));
    let later = store.await_aggregator().await.unwrap();
    assert!(later > epoch);
    let latest = store.latest().await.unwrap().unwrap();
    assert_eq!((latest.id().round, latest.parameters()), (round - 1, &parameters(round - 1, 248_024)));
    drop(file);
    std::fs::remove_file(&ballast).unwrap();
    let next = Checkpoint::new(id(later, round), parameters(round, 248_024), Metadata::new());
    store.put(next).await.unwrap();
    cluster.stop(NodeId(1)).await;
}

#[test]
#[ignore = "needs root"]
fn a_real_disk_that_is_full() {
    let folder = tempfile::tempdir().unwrap();
    let worker = std::thread::spawn({
        let folder = folder.path().to_owned();
        move || {
            mount_tmpfs(&folder, 6 * 1024 * 1024).expect("this test needs root to mount a file system");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(on_a_small_file_system(&folder));
        }
    });
    // The file system disappears with the thread.
    worker.join().unwrap();
}
