//! Writes a stream as a series of files of limited size. All functions block.

use std::fs::File;
use std::io::{self, BufWriter, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use support::private;

use super::unpack::incomplete;
use super::{Hashing, buffer_bytes};

/// One file of the series.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(super) bytes: u64,
    /// The file's checksum, as `b3sum` prints it.
    pub(super) blake3: String,
}

/// Returns the path of a part: `first`, `first.001`, `first.002` and so on, so that `cat first*` joins them.
pub(crate) fn part_path(first: &Path, number: usize) -> PathBuf {
    let mut path = first.as_os_str().to_owned();
    if number > 0 {
        path.push(format!(".{number:03}"));
    }
    path.into()
}

/// Writes `bytes` of `content` to new files of at most `part_bytes` each, whose paths are `path_of` their
/// numbers. The caller must sync the files.
pub(crate) fn write_parts(
    path_of: impl Fn(usize) -> PathBuf,
    mut content: impl Read,
    bytes: u64,
    part_bytes: u64,
) -> io::Result<Vec<(Part, File)>> {
    let write = |number: u64| {
        let left_bytes = bytes - number * part_bytes;
        write_part(&path_of(number as usize), &mut content, left_bytes.min(part_bytes))
    };
    (0..bytes.div_ceil(part_bytes).max(1)).map(write).collect()
}

fn write_part(path: &Path, content: impl Read, bytes: u64) -> io::Result<(Part, File)> {
    let mut file = BufWriter::with_capacity(buffer_bytes(bytes), private::create_new(path)?);
    let mut hasher = blake3::Hasher::new();
    if io::copy(&mut Hashing(content.take(bytes), &mut hasher), &mut file)? != bytes {
        return Err(incomplete());
    }

    Ok((Part { bytes, blake3: hasher.finalize().to_string() }, file.into_inner()?))
}
