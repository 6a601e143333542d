//! The CSV file that lists the finished trials of an experiment. A trial counts as recorded once its line is
//! complete.

use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use schema::exit::Usage;

/// A table that is open for appending. It is locked, so that two controllers never write to the same folder.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    file: File,
}

impl Journal {
    /// Opens or creates the table `name` in `dir`. Removes an incomplete
    /// last line, which a crash may have left behind.
    ///
    /// # Errors
    /// Returns [`Usage`] if another process has opened the table. Also fails on I/O errors.
    pub(crate) fn open(dir: &Path, name: &str) -> anyhow::Result<Self> {
        let path = dir.join(name);
        let context = || format!("cannot use {}", path.display());
        files::decompress_table(dir, name)?;
        let file = File::options().create(true).append(true).open(&path).with_context(context)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let problem = "another process is running these trials";
                return Err(
                    Usage::option("experiment", dir.display(), problem, "wait for it to finish").into()
                );
            }
            locked => locked.with_context(context)?,
        }
        let text = files::table(&path).with_context(context)?;
        // Truncate the file instead of replacing it, because a new file would not carry the lock.
        file.set_len(complete_lines(&text).len() as u64).with_context(context)?;
        Ok(Self { path, file })
    }

    /// Appends `lines` and waits until they are on disk.
    pub(crate) fn append(&mut self, lines: &[u8]) -> anyhow::Result<()> {
        let written = self.file.write_all(lines).and_then(|()| self.file.sync_data());
        written.with_context(|| format!("cannot append to {}", self.path.display()))
    }
}

/// Returns `text` up to the end of its last complete line. Each line is one CSV row, because fields never
/// contain line breaks.
pub(crate) fn complete_lines(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1)]
}
