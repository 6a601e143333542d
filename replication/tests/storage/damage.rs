//! Tests that one bad page of the database file costs nothing, and that worse damage never yields wrong or old rows.

use std::sync::LazyLock;

use bytes::Bytes;
use proptest::prelude::*;
use replication::NodeError;
use replication::config::{ConfigError, Payload};
use replication::testkit::conformance::parameters;
use storage::{Batch, SimulatedDisk, Storage, StorageError};

use super::restart::{ALONE, bytes, raft_on_disks};

const ROWS: &str = "rows";

const PAGE_BYTES: usize = 4096;
/// The size of a page's copy, and of 256 pages with their copies. The first such group is the write-ahead log.
const COPY_BYTES: usize = 16 + PAGE_BYTES;
const GROUP_BYTES: usize = 256 * (PAGE_BYTES + COPY_BYTES);

/// Returns the offsets of the page `number`, and of the content of its copy.
fn places(number: usize) -> [usize; 2] {
    let group = number / 256 * GROUP_BYTES;
    [group + number % 256 * PAGE_BYTES, group + 256 * PAGE_BYTES + number % 256 * COPY_BYTES + 16]
}

fn rows() -> Vec<(Bytes, Bytes)> {
    (0..40_u64)
        .map(|row| (row.to_be_bytes().to_vec().into(), parameters(row, if row % 7 == 0 { 9000 } else { 60 })))
        .collect()
}

/// Returns the bytes of an undamaged database file that was closed properly.
fn file() -> Vec<u8> {
    static FILE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let (disk, storage) = written();
        drop(storage);
        disk.database_file()
    });
    FILE.clone()
}

/// Like [`file`], after a crash. The first rows are in redb's tables, and the others in the log.
fn crashed_file() -> Vec<u8> {
    let (disk, _storage) = written();
    disk.database_file()
}

fn used_pages(content: &[u8]) -> Vec<usize> {
    let pages = (0..).take_while(|number| places(*number)[1] < content.len());
    pages.filter(|number| content[places(*number)[0]..][..PAGE_BYTES] != [0; PAGE_BYTES]).collect()
}

fn written() -> (SimulatedDisk, Storage) {
    let disk = SimulatedDisk::default();
    let mut storage = disk.open().unwrap();
    for (number, (key, value)) in rows().into_iter().enumerate() {
        if number == 25 {
            drop(storage);
            storage = disk.open().unwrap();
        }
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
        places(256).into_iter().for_each(|place| content[place + at] ^= 1 << bit);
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

/// Damages both places of each page in turn, with a restart in between that must repair the first.
#[test]
fn one_bad_page_costs_nothing_and_is_repaired() {
    for (content, is_unreadable) in [(file(), true), (crashed_file(), false)] {
        let intact = SimulatedDisk::with_database_file(content.clone());
        for page in used_pages(&content) {
            let disk = intact.image();
            let mut places = places(page);
            places.rotate_left(page % 2);
            for place in places {
                // Opening may have shortened the file.
                let offset = (place + page % 20).min(disk.database_file().len() - 1);
                if is_unreadable {
                    disk.spoil_database_sector(offset)
                } else {
                    disk.flip_database_bit(offset)
                }

                let storage = disk.open().unwrap_or_else(|error| panic!("page {page}: {error}"));
                assert!(storage.load(ROWS).unwrap() == rows(), "page {page}");
                disk.cut_power();
            }
        }
    }
}

#[test]
fn a_write_that_the_device_has_lost_costs_nothing() {
    for is_closed in [false, true] {
        let (disk, storage) = written();
        let before = disk.database_file();
        let mut batch = Batch::default();
        batch.put("last", "key", "value");
        storage.write(batch);
        storage.flush_then(|result| result.unwrap());
        if is_closed {
            drop(storage);
        }
        let after = disk.database_file();

        let blocks = before.as_chunks::<PAGE_BYTES>().0.iter().zip(after.as_chunks().0).enumerate();
        for (block, (old, _)) in blocks.filter(|(_, (old, new))| old != new) {
            let mut content = after.clone();
            content[block * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(old);
            let found =
                SimulatedDisk::with_database_file(content).open().and_then(|storage| storage.load("last"));
            assert_eq!(found.map(|rows| rows.len()), Ok(1), "block {block}");
        }
    }
}

#[test]
fn a_misplaced_header_is_not_mistaken_for_an_old_format() {
    let mut content = file();
    content.copy_within(GROUP_BYTES..GROUP_BYTES + PAGE_BYTES, 0);
    assert!(SimulatedDisk::with_database_file(content).open().unwrap().load(ROWS).unwrap() == rows());
}

#[tokio::test]
async fn a_file_that_is_truncated_while_it_is_open_takes_no_commit() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.redb");
    let storage = Storage::open(&path).unwrap();
    std::fs::write(&path, "").unwrap();

    let claimed = storage.claim(ALONE, "a cluster").await;

    assert!(matches!(claimed, Err(StorageError::Damaged { .. })), "{claimed:?}");
}

#[test]
fn any_megabyte_of_the_file_can_be_lost() {
    let intact = crashed_file();
    for start in (0..intact.len()).step_by(150_000) {
        let mut content = intact.clone();
        content[start..intact.len().min(start + 1_000_000)].fill(0);
        let storage = SimulatedDisk::with_database_file(content).open().unwrap();
        assert!(storage.load(ROWS).unwrap() == rows(), "{start}");
    }
}

#[test]
fn a_file_that_has_lost_only_its_last_copies_is_repaired() {
    let mut content = file();
    content.truncate(content.len() - 10_000);
    assert!(SimulatedDisk::with_database_file(content).open().unwrap().load(ROWS).unwrap() == rows());
}

/// The exception is the last commit before a crash, because a power failure may have torn both of its copies.
#[test]
fn the_loss_of_both_copies_is_not_mistaken_for_an_older_state() {
    for (intact, has_crashed) in [(file(), false), (crashed_file(), true)] {
        let pages = used_pages(&intact);
        let (_, last_value) = rows().pop().unwrap();
        let has_last_value = |page: usize| {
            memchr::memmem::find(&intact[places(page)[0]..][..PAGE_BYTES], &last_value).is_some()
        };
        for page in pages.into_iter().filter(|page| !(has_crashed && has_last_value(*page))) {
            let mut content = intact.clone();
            places(page).into_iter().for_each(|place| content[place + 1 + page % 16] ^= 1);
            opens_right_or_not_at_all(content).unwrap_or_else(|_| panic!("page {page}"));
        }
    }
}

#[test]
fn an_erased_log_is_not_mistaken_for_an_empty_one() {
    let mut content = crashed_file();
    content[..GROUP_BYTES].fill(0);
    let error = SimulatedDisk::with_database_file(content).open().unwrap_err();
    assert!(error.to_string().contains("its write-ahead log is lost"), "{error}");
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

    assert!(error.to_string().contains("has format 9, this program reads and writes format 4"), "{error}");
    assert!(std::fs::read(&path).unwrap() == before, "the file was changed");
}

#[tokio::test(start_paused = true)]
async fn bytes_that_changed_under_a_valid_checksum_are_not_served() {
    for payload in [Payload::Inline, Payload::Digest] {
        let mut cluster = raft_on_disks(1, payload).start().await;
        let row = bytes(1).slice(..1000);
        cluster.put_next(row.clone()).await.unwrap();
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
        assert_eq!(value, row);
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
