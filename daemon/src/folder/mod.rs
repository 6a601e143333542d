//! Checkpoints as files and folders on a local disk, and as the tar streams that carry folders over HTTP.
//!
//! ```text
//!   exclude   which paths are left out     source   reads a file or folder that may be in use
//!   tar       the archive format           unpack   writes a file or folder
//!   checksums compares folders by content  parts    writes a stream as files that fit any disk
//!   spool     collects files to upload     listing  tells whether a folder has changed
//!   capture   copies files that never rest
//! ```

mod capture;
mod checksums;
mod exclude;
mod listing;
mod parts;
mod source;
mod spool;
pub(crate) mod tar;
mod unpack;

use std::io::{self, Read};
use std::path::Path;

use support::private;

pub(crate) use self::checksums::Checksums;
pub(crate) use self::exclude::{Exclude, OWN_FILES};
pub(crate) use self::listing::{Change, ChangeKind, Listing, is_log, walk, without_numbers};
pub(crate) use self::parts::{Part, part_path, write_parts};
pub(crate) use self::source::{Changed, Source, modified_ns};
pub(crate) use self::spool::Spool;
pub(crate) use self::unpack::{unpack, write_file};

/// Size of the buffer for reading and writing checkpoint files.
pub(crate) const PIECE_BYTES: usize = 256 * 1024;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Returns the size of the buffer for a file of `bytes`. A larger one would cost more to clear than the file to copy.
fn buffer_bytes(bytes: u64) -> usize {
    // `io::copy` uses no smaller buffer.
    bytes.clamp(8 * 1024, PIECE_BYTES as u64) as usize
}

/// Creates a private temporary folder in `parent`, which no checkpoint includes.
pub(crate) fn staging_in(parent: &Path) -> io::Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix(OWN_FILES).permissions(private::owner_only()).tempdir_in(parent)
}

/// A reader that hashes what is read from it.
struct Hashing<'a, R>(R, &'a mut blake3::Hasher);

impl<R: Read> Read for Hashing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.update(&buffer[..length]);
        Ok(length)
    }
}
