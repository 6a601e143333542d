//! Tests that opening a damaged database file either fails or yields the correct rows, but never wrong ones.

use bytes::Bytes;
use proptest::prelude::*;
use replication::blobs::storage::{Batch, SimulatedDisk};
use replication::testkit::conformance::parameters;
use replication::{ConfigError, NodeError, Payload, Storage, StorageError};

use super::restart::{ALONE, bytes, raft_on_disks};

const ROWS: &str = "rows";

/// The size of the write-ahead log, which precedes redb's header in the file.
const LOG_BYTES: usize = 1024 * 1024;

fn rows() -> Vec<(Bytes, Bytes)> {
    (0..40_u64)
        .map(|row| (row.to_be_bytes().to_vec().into(), parameters(row, if row % 7 == 0 { 9000 } else { 60 })))
        .collect()
}

/// Returns the bytes of an undamaged database file that was closed properly.
fn file() -> Vec<u8> {
    let (disk, storage) = written();
    drop(storage);
    disk.database_file()
}

fn written() -> (SimulatedDisk, Storage) {
    let disk = SimulatedDisk::default();
    let storage = Storage::inline_on(disk.clone()).unwrap();
    for (key, value) in rows() {
        let mut batch = Batch::default();
        batch.put(ROWS, key, value);
        storage.write(batch);
        storage.flush_then(|result| result.unwrap());
    }
    (disk, storage)
}

fn opens_right_or_not_at_all(content: Vec<u8>) -> Result<(), TestCaseError> {
    match Storage::inline_on(SimulatedDisk::with_database_file(content))
        .and_then(|storage| storage.load(ROWS))
    {
        Ok(found) => prop_assert_eq!(found, rows()),
        Err(StorageError::Damaged { .. } | StorageError::OtherFormat { .. }) => {}
        Err(other) => prop_assert!(false, "{other}"),
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn flipped_bits_are_found(flips in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..8), 1..4)) {
        let mut content = file();
        for (at, bit) in flips {
            let at = at.index(content.len());
            content[at] ^= 1 << bit;
        }
        opens_right_or_not_at_all(content)?;
    }

    #[test]
    fn flipped_bits_of_the_header_are_found(at in 0_usize..512, bit in 0_u8..8) {
        let mut content = file();
        content[LOG_BYTES + at] ^= 1 << bit;
        opens_right_or_not_at_all(content)?;
    }

    #[test]
    fn files_cut_short_are_found(length in any::<prop::sample::Index>()) {
        let mut content = file();
        // Keep at least one byte. Storage opened directly on a device treats an empty file as new; only
        // `Storage::open` recognises an empty file as damaged.
        content.truncate(1 + length.index(content.len() - 1));
        opens_right_or_not_at_all(content)?;
    }
}

/// Only the last commit may be discarded, because a power failure may have interrupted it.
#[test]
fn damage_in_the_write_ahead_log_is_not_mistaken_for_its_end() {
    let (disk, _storage) = written();
    let content = disk.database_file();
    let last = content[..LOG_BYTES].iter().rposition(|byte| *byte != 0).unwrap() / 4096;
    assert!(last >= rows().len(), "all commits are in the log");
    for page in 0..=last {
        let mut content = content.clone();
        content[page * 4096 + 1 + page % 60] ^= 1;
        let found = Storage::inline_on(SimulatedDisk::with_database_file(content))
            .and_then(|storage| storage.load(ROWS));
        match found {
            Ok(found) => assert!(page == last && found == rows()[..rows().len() - 1], "page {page}"),
            Err(error) => assert!(page < last && matches!(error, StorageError::Damaged { .. }), "{error}"),
        }
    }
}

#[test]
fn an_empty_file_is_reported_as_damaged() {
    let folder = tempfile::tempdir().unwrap();
    for content in [&b""[..], b"not a database", &[0; 5000]] {
        let path = folder.path().join("node.redb");
        std::fs::write(&path, content).unwrap();
        let error = Storage::open(&path).unwrap_err();
        assert!(matches!(error, StorageError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains("node.redb") && error.to_string().contains("refilled"), "{error}");
    }
}

#[tokio::test]
async fn a_later_format_is_refused_without_a_write() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.redb");
    let storage = Storage::open(&path).unwrap();
    let mut batch = Batch::default();
    batch.put("meta", &b"format"[..], vec![9, 0, 0, 0]);
    storage.write(batch);
    storage.close().await;
    let before = std::fs::read(&path).unwrap();

    let error = Storage::open(&path).unwrap_err();

    assert!(error.to_string().contains("has format 9, this program reads and writes format 3"), "{error}");
    assert!(std::fs::read(&path).unwrap() == before, "the file was changed");
}

#[tokio::test(start_paused = true)]
async fn bytes_that_changed_under_a_valid_checksum_are_not_served() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_on_disks(1, payload).start().await;
        cluster.put_next(bytes(1)).await.unwrap();
        cluster.stop(ALONE).await;
        let disk = &cluster.disks[&ALONE];
        let storage = Storage::inline_on(disk.clone()).unwrap();
        let (key, mut value) = storage
            .load("blobs")
            .unwrap()
            .into_iter()
            .map(|(key, value)| (key, value.to_vec()))
            .next()
            .unwrap();
        assert_eq!(value, bytes(1));
        value[100] ^= 1;
        let mut batch = Batch::default();
        batch.put("blobs", key, value);
        storage.write(batch);
        drop(storage);
        let error = cluster.try_start_nodes([ALONE]).await.unwrap_err();
        assert!(
            matches!(&error, NodeError::Store(ConfigError::Storage(StorageError::Damaged { reason, .. })) if reason.contains("digest")),
            "{error}"
        );
    }
}
