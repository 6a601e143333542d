//! Targets for data on disk: node storage and datasets.

use std::fs::{self, File};
use std::io::{Cursor, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use replication::node::recover::recover_storage;
use replication::store::Survivor;
use replication::{Digest, NodeId};
use storage::{Batch, SimulatedDisk, Storage};
use workloads::federated::{self, SHARD_FILE, Source, Split};

use super::{block_on, scratch, selected};

/// The tables of a node's storage; the input selects one by its index. For `blobs`, the key in the input is
/// replaced by the digest of the value, so that the blob is valid.
const TABLES: [&str; 7] =
    ["raft_state", "raft_log", "raft_ledger", "raft_applied", "ledger", "facts", "blobs"];

/// Fuzzes the reading of a node's storage. The input is a sequence of rows, each with a table index, the
/// lengths of key and value, the key and the value.
pub(crate) fn storage(mut bytes: &[u8]) -> bool {
    let mut batch = Batch::default();
    let mut rows = 0;
    while let Some((&[table, key, low, high], rest)) = bytes.split_first_chunk() {
        let Some((key, rest)) = rest.split_at_checked(usize::from(key)) else { return false };
        let value = usize::from(u16::from_le_bytes([low, high]));
        let Some((value, rest)) = rest.split_at_checked(value) else { return false };
        let Some(table) = TABLES.get(usize::from(table)) else { return false };
        let value = Bytes::copy_from_slice(value);
        let key = if *table == "blobs" {
            Storage::encode(&Digest::of(&value))
        } else {
            Bytes::copy_from_slice(key)
        };
        batch.put(table, key, value);
        bytes = rest;
        rows += 1;
    }
    rows > 0 && block_on(survives(batch))
}

/// Recovers a new cluster from a storage with these rows, as `--accept-loss` does, and reads the result
/// back.
async fn survives(rows: Batch) -> bool {
    let storage = Storage::inline_on(SimulatedDisk::default()).expect("a storage in memory");
    storage.write(rows);
    storage.flush().await.expect("an in-memory write succeeds");
    let Ok(Some(survivor)) = Survivor::read(&storage).await else { return false };
    if survivor.log().is_none() {
        return true;
    }

    match recover_storage(&storage, NodeId(2)).await {
        // Recovery also reads the node's admission, which `Survivor::read` does not.
        Err(storage::StorageError::Damaged { .. }) => return false,
        recovered => recovered.expect("a readable survivor can be recovered"),
    }
    let read = Survivor::read(&storage).await.expect("the recovered storage is readable");
    if let Some(newest) = survivor.newest() {
        let read = read.expect("something was written");
        assert_eq!(read.newest(), Some(newest));
        assert!(read.lacking().is_empty());
    }
    true
}

/// Fuzzes the CIFAR-10 readers. The first byte selects what the remaining bytes are:
///
/// - 0: a compressed archive.
/// - 1: an uncompressed archive.
/// - 2: the file that says which shard of the dataset a folder holds.
/// - 3: the first records of a dataset folder.
/// - 4: patches to a batch file in the Python format, each a two-byte offset and a new byte.
pub(crate) fn cifar(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    match selector {
        0 => archive(rest),
        1 => {
            let mut packed = GzEncoder::new(Vec::new(), Compression::none());
            packed.write_all(rest).expect("an in-memory write succeeds");
            archive(&packed.finish().expect("an in-memory write succeeds"))
        }
        2 => {
            let folder = folder();
            fs::write(folder.join(SHARD_FILE), rest).expect("a file");
            let source = Source::open(&folder).expect("a complete folder");
            source.shard().is_ok_and(|piece| piece.is_some_and(|piece| source.check_shard(piece).is_ok()))
        }
        3 => {
            let folder = folder();
            let test = File::options().write(true).open(folder.join("test_batch.bin")).expect("a file");
            let records = &rest[..rest.len().min(2 * RECORD_BYTES)];
            test.write_all_at(&[0; 2 * RECORD_BYTES], 0).expect("a file");
            test.write_all_at(records, 0).expect("a file");
            let source = Source::open(&folder).expect("a complete folder");
            let examples = source.read(Split::Test, &[1, 0, 9_999]);
            let mut expected = records.to_vec();
            expected.resize(2 * RECORD_BYTES, 0);
            let labels = [expected[RECORD_BYTES], expected[0], 0];
            let Ok(examples) = examples else {
                assert!(labels.iter().any(|label| *label > 9), "{labels:?} are classes");
                return false;
            };
            assert_eq!(examples.labels(), labels);
            assert_eq!(examples.pixels()[..RECORD_BYTES - 1], expected[RECORD_BYTES + 1..]);
            true
        }
        4 => {
            let folder = python_folder();
            let mut head = python_head();
            for &[high, low, byte] in rest.as_chunks().0 {
                let at = usize::from(u16::from_be_bytes([high, low])) % head.len();
                head[at] = byte;
            }
            let test = File::options().write(true).open(folder.join("test_batch")).expect("a file");
            test.write_all_at(&head, 0).expect("a file");
            let Ok(source) = Source::open(&folder) else { return false };
            source.read(Split::Test, &[0, 9_999]).is_ok_and(|examples| examples.len() == 2)
        }
        _ => false,
    }
}

/// Returns the bytes that precede the images in a batch file of CIFAR-10's Python (pickle) format.
fn python_head() -> Vec<u8> {
    let labels = [&b"("[..], &b"K\x07".repeat(1000), b"e"].concat().repeat(10);
    let array = b"U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01M\x10'M\x00\x0c\x86cnumpy\n\
                  dtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89T\x00\xc0\xd4\x01";
    [&b"\x80\x02}(U\x06labels]"[..], &labels, array].concat()
}

/// Like [`folder`], but in CIFAR-10's Python (pickle) format.
fn python_folder() -> PathBuf {
    let folder = scratch("cifar-python");
    if !folder.join("test_batch").exists() {
        for name in
            ["data_batch_1", "data_batch_2", "data_batch_3", "data_batch_4", "data_batch_5", "test_batch"]
        {
            let file = File::create(folder.join(name)).expect("a file");
            file.write_all_at(&python_head(), 0).expect("a file");
            file.set_len(31_000_000).expect("a file");
        }
    }
    folder
}

/// Size of one CIFAR-10 record: a label byte and a 32 x 32 RGB image.
const RECORD_BYTES: usize = 1 + 3 * 32 * 32;

/// Returns a folder of sparse files with a complete CIFAR-10 of black images.
fn folder() -> PathBuf {
    let folder = scratch("cifar");
    if !folder.join("test_batch.bin").exists() {
        for name in
            ["data_batch_1", "data_batch_2", "data_batch_3", "data_batch_4", "data_batch_5", "test_batch"]
        {
            let file = File::create(folder.join(name).with_extension("bin")).expect("a file");
            file.set_len(10_000 * RECORD_BYTES as u64).expect("a file");
        }
    }
    folder
}

/// Exercises both reading images from an archive and unpacking it.
fn archive(bytes: &[u8]) -> bool {
    let folder = scratch("archive");
    let file = folder.join("cifar.tar.gz");
    let unpacked = folder.join("unpacked");
    fs::write(&file, bytes).expect("a file");
    let status = federated::status(&file);
    if let Ok(source) = Source::open(&file) {
        let _ = source.shard();
        let read = source.read(Split::Test, &[0]);
        assert!(read.is_err() || status.is_ok_and(|status| status.files[5].is_complete()));
    }
    let _ = fs::remove_dir_all(&unpacked);
    fs::create_dir(&unpacked).expect("a folder");
    let taken = controller::data::unpack(Cursor::new(bytes), &unpacked).is_ok();
    for entry in fs::read_dir(&unpacked).expect("a folder") {
        let kind = entry.expect("an entry").file_type().expect("a type");
        assert!(kind.is_file(), "only files are unpacked");
    }
    assert_eq!(fs::read_dir(&folder).expect("a folder").count(), 2, "nothing is unpacked elsewhere");
    taken
}
