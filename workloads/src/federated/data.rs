//! Labelled examples in the shape of CIFAR-10, and the errors of reading and writing them.

use std::io;
use std::path::{Path, PathBuf};

use super::shard::ShardId;

/// Size of one image in bytes. An image consists of a red, a green and a blue plane of 32 x 32 pixels, each
/// stored row by row.
pub const PIXELS: usize = 3 * 32 * 32;

/// Size of an example in a file of the binary version: its label and its image.
pub(super) const RECORD_BYTES: usize = 1 + PIXELS;
pub(super) const FILE_RECORDS: u32 = 10_000;
pub(super) const FILE_BYTES: u64 = FILE_RECORDS as u64 * RECORD_BYTES as u64;

/// URL of the official archive.
pub const ARCHIVE_URL: &str = "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz";
/// Size of the official archive in bytes.
pub const ARCHIVE_BYTES: u64 = 170_052_171;
/// MD5 of the official archive, as published on its download page.
pub const ARCHIVE_MD5: &str = "c32a1d4ab5d03f1284b67883e8d87530";
/// SHA-256 of the official archive.
pub const ARCHIVE_SHA256: &str = "c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd";

/// The training or the test part of the dataset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Split {
    /// 50,000 examples to train on.
    Train,
    /// 10,000 examples to evaluate with.
    Test,
}

impl Split {
    const fn name(self) -> &'static str {
        match self {
            Split::Train => "training",
            Split::Test => "test",
        }
    }

    /// Returns the number of examples in this split.
    pub const fn examples(self) -> u32 {
        match self {
            Split::Train => 50_000,
            Split::Test => 10_000,
        }
    }
}

/// An error while reading or writing a dataset.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
    #[error("there is no CIFAR-10 at {path}: no such folder or archive. Get it from {ARCHIVE_URL}, or leave the \
             path out to use the built-in synthetic dataset", path = .path.display())]
    NotFound { path: PathBuf },
    #[error("{file} is missing: a CIFAR-10 folder holds data_batch_1.bin to data_batch_5.bin and test_batch.bin. \
             Unpack {ARCHIVE_URL} there", file = .file.display())]
    Missing {
        /// Path of the file. For an archive, the archive's path joined with the entry name.
        file: PathBuf,
    },
    #[error("{file} is truncated: it has {bytes} bytes and ends in record {record} (from 0) of 10,000. Copy or unpack \
             it again", file = .file.display())]
    Truncated {
        file: PathBuf,
        bytes: u64,
        /// The first record that is not complete, from 0.
        record: u64,
    },
    #[error("{file} has {bytes} bytes, more than the {expected} of a CIFAR-10 file: it is another format (the \
             MATLAB version?). Get the binary version from {ARCHIVE_URL}",
            file = .file.display(), expected = FILE_BYTES)]
    TooLong { file: PathBuf, bytes: u64 },
    /// A file without an extension is not a batch file of CIFAR-10's Python version.
    #[error("{file} is not a CIFAR-10 Python batch file. Download it again, or get the binary version from \
             {ARCHIVE_URL}", file = .file.display())]
    Unpickled { file: PathBuf },
    #[error("{file}, record {record} (from 0): label {label} is not a class (0 to 9). The file is damaged or of another \
             format; get it again from {ARCHIVE_URL}", file = .file.display())]
    Label {
        file: PathBuf,
        /// The record, from 0.
        record: u64,
        label: u8,
    },
    #[error("{path} is not a readable .tar.gz archive. Get it again from {ARCHIVE_URL} ({ARCHIVE_BYTES} bytes)",
            path = .path.display())]
    Archive { path: PathBuf, source: io::Error },
    #[error("{path} holds the shard of {has}, not of {wants}: use the options it was created with, or \
             create it again", path = .path.display())]
    OtherShard { path: PathBuf, has: Box<ShardId>, wants: Box<ShardId> },
    #[error("{path} is not a valid shard file: create the shard again", path = .path.display())]
    ShardFileInvalid { path: PathBuf, source: serde_json::Error },
    #[error("example {index} is out of range: the {} split has {} examples", .split.name(), .split.examples())]
    Index { split: Split, index: u32 },
    #[error("got {labels} labels and {pixels} pixel bytes; expected labels 0 to 9 with {PIXELS} bytes each")]
    Shape {
        labels: usize,
        /// Number of pixel bytes that the caller passed.
        pixels: usize,
    },
    #[error("{file} exists and would be overwritten: choose another folder, or allow overwriting",
            file = .file.display())]
    Exists { file: PathBuf },
    #[error("cannot {action} {path}", path = .path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
}

impl DataError {
    /// Adds the action and the path to an error of the file system.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// Labelled images in memory, one byte per pixel and channel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Examples {
    labels: Vec<u8>,
    pixels: Vec<u8>,
}

impl Examples {
    /// Creates examples from their labels (0 to 9) and their pixels, [`PIXELS`] bytes each.
    ///
    /// # Errors
    /// Returns [`DataError::Shape`] if the lengths do not match or a label is out of range.
    pub fn new(labels: Vec<u8>, pixels: Vec<u8>) -> Result<Self, DataError> {
        if labels.len().checked_mul(PIXELS) != Some(pixels.len()) || labels.iter().any(|label| *label > 9) {
            return Err(DataError::Shape { labels: labels.len(), pixels: pixels.len() });
        }
        Ok(Self { labels, pixels })
    }

    pub fn len(&self) -> usize {
        self.labels.len()
    }

    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// Returns the class of each example, 0 to 9.
    pub fn labels(&self) -> &[u8] {
        &self.labels
    }

    /// Returns the pixels in row-major order, with shape `[len, 3, 32, 32]`.
    pub fn pixels(&self) -> &[u8] {
        &self.pixels
    }
}
