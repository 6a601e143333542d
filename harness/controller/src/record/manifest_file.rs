//! Writes manifest.json for any kind of results folder. Disk space for the final version is reserved up
//! front, so the manifest records the outcome even if the disk fills up.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use files::write_whole;
use serde::Serialize;

use super::pretty;

/// Disk space that is reserved for writing the final manifest. It is more than any manifest needs.
const ROOM_BYTES: usize = 1 << 20;

/// The `manifest.json` of a results folder, which is rewritten as the run progresses.
#[derive(Debug)]
pub struct ManifestFile {
    dir: PathBuf,
    /// An unnamed file that holds the reserved space. It disappears when this process exits.
    room: File,
}

impl ManifestFile {
    /// Writes the first manifest in `dir` and reserves space for later ones.
    ///
    /// # Errors
    /// If it cannot be written or the space cannot be reserved.
    pub fn create(dir: &Path, first: &impl Serialize) -> anyhow::Result<Self> {
        let taken = tempfile::tempfile_in(dir).and_then(|mut room| {
            room.write_all(&vec![0; ROOM_BYTES])?;
            Ok(room)
        });
        let room = taken.with_context(|| format!("cannot reserve space for results in {}", dir.display()))?;
        let file = Self { dir: dir.to_owned(), room };
        file.replace(first)?;
        Ok(file)
    }

    /// Replaces the manifest atomically, releasing the reserved space if necessary.
    ///
    /// # Errors
    /// If the manifest cannot be written even after the reserved space is released.
    pub fn replace(&self, manifest: &impl Serialize) -> anyhow::Result<()> {
        let text = pretty(manifest)?;
        let write = || write_whole(&self.dir, "manifest.json", &text);
        write().or_else(|error| {
            self.room.set_len(0).map_err(|_| error)?;
            write()
        })
    }
}
