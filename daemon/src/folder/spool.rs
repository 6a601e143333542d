//! Collects files for an upload. All functions block.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Read, Write as _};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::ensure;
use replication::checkpoint::{FileEntry, Paths};

use super::{PIECE_BYTES, Source, tar};

/// A tar archive in a temporary file. The file has no name, so no other user can open it, and it is gone however
/// this process ends.
pub(crate) struct Spool {
    file: BufWriter<File>,
    paths: Paths,
}

impl Spool {
    pub(crate) fn new() -> io::Result<Self> {
        let file = tempfile::tempfile()?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        Ok(Self { file: BufWriter::with_capacity(PIECE_BYTES, file), paths: Paths::default() })
    }

    /// Adds a file. Fails if its path cannot be stored, or if `content` does not have the size of `entry`.
    pub(crate) fn add(&mut self, entry: &FileEntry, content: impl Read) -> anyhow::Result<()> {
        self.paths.insert(entry)?;
        self.file.write_all(&tar::header(entry))?;

        let bytes = io::copy(&mut content.take(entry.bytes + 1), &mut self.file)?;
        ensure!(bytes == entry.bytes, "it does not have the expected {} bytes", entry.bytes);
        Ok(self.file.write_all(tar::padding(entry))?)
    }

    pub(crate) fn finish(mut self) -> io::Result<Source> {
        self.file.write_all(tar::END)?;
        Source::of_archive(self.file.into_inner()?)
    }
}
