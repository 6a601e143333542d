//! Writes new files of a backup in a temporary folder, and moves them into place together. Many small files then share
//! their syncs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use indicatif::ProgressBar;
use rustix::fs::{Advice, fadvise};
use serde::Serialize;
use support::private;
use tempfile::TempDir;

use crate::client::Download;
use crate::durable::{self, Batch};
use crate::folder::{Part, Source, part_path, staging_in, write_parts};

/// The files of the temporary folder are named like the [parts](part_path) of this one.
pub(super) const STAGED: &str = "checkpoint";
pub(super) const NOT_KEPT: &str = "the disk has not kept what was written, so use another one";
/// The largest file of a backup. FAT32 allows 4 GiB, and some network file systems only 2 GiB.
const PART_BYTES: u64 = 2_000_000_000;

/// Files that are written, but not in their places yet. Dropping this deletes them.
pub(super) struct Staging {
    folder: TempDir,
    batch: Batch,
    /// The index of a file is the number of its temporary name.
    files: Vec<Staged>,
}

struct Staged {
    target: PathBuf,
    part: Part,
    is_checkpoint: bool,
}

impl Staging {
    /// Creates the temporary folder in the backup `root`.
    pub(super) fn new(root: &Path) -> io::Result<Self> {
        let folder = staging_in(root)?;
        Ok(Self { batch: Batch::new(folder.path())?, folder, files: Vec::new() })
    }

    /// Returns a function that gives the temporary path of the file with the index `first + number`.
    fn paths_from(&self, first: usize) -> impl Fn(usize) -> PathBuf + use<> {
        let staged = self.folder.path().join(STAGED);
        move |number| part_path(&staged, first + number)
    }

    /// Writes `download` as the parts of the file `target`.
    pub(super) async fn add_download(
        &mut self,
        target: &Path,
        download: Download,
        bar: &ProgressBar,
    ) -> io::Result<Vec<Part>> {
        let path_of = self.paths_from(self.files.len());
        let bytes = download.bytes;
        let written =
            download.read_with(bar, move |body| write_parts(path_of, body, bytes, PART_BYTES)).await;

        let added = self.add(target, written, true)?;
        Ok(self.files[added].iter().map(|file| file.part.clone()).collect())
    }

    pub(super) fn add_json(&mut self, target: &Path, value: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec_pretty(value)?;
        let written =
            write_parts(self.paths_from(self.files.len()), &json[..], json.len() as u64, PART_BYTES);
        self.add(target, written, false).map(drop)
    }

    /// Records the files that were just `written`, and returns their indices.
    fn add(
        &mut self,
        target: &Path,
        written: io::Result<Vec<(Part, File)>>,
        is_checkpoint: bool,
    ) -> io::Result<Range<usize>> {
        let first = self.files.len();
        let written = written.inspect_err(|_| {
            // The next files need these names, and perhaps the space.
            let mut paths = (0..usize::MAX).map(self.paths_from(first));
            let _ = paths.try_for_each(fs::remove_file);
        })?;

        for (number, (part, file)) in written.into_iter().enumerate() {
            self.files.push(Staged { target: part_path(target, number), part, is_checkpoint });
            self.batch.add(file);
        }
        Ok(first..self.files.len())
    }

    /// Moves the files into their places durably, and reads them back. Their folders are created in `parent`.
    pub(super) fn publish(mut self, parent: &Path) -> anyhow::Result<()> {
        let unwritable = |path: &Path| format!("cannot write {}", path.display());
        self.batch.sync().with_context(|| unwritable(parent))?;

        let folders: BTreeSet<&Path> = self.files.iter().filter_map(|file| file.target.parent()).collect();
        for folder in [parent].into_iter().chain(folders.iter().copied()) {
            private::ensure_dir(folder).with_context(|| unwritable(folder))?;
        }
        let path_of = self.paths_from(0);
        for (index, Staged { target, .. }) in self.files.iter().enumerate() {
            fs::rename(path_of(index), target).with_context(|| unwritable(target))?;
        }

        for folder in folders {
            self.batch.add(File::open(folder).with_context(|| unwritable(folder))?);
        }
        self.batch.sync().and_then(|()| durable::sync(parent)).with_context(|| unwritable(parent))?;

        for Staged { target, part, is_checkpoint } in self.files {
            if is_checkpoint && let Ok(file) = File::open(&target) {
                // Drop the file from the page cache, so that the verification reads what the disk has kept.
                let _ = fadvise(&file, 0, None, Advice::DontNeed);
            }
            Source::of_parts(&target, false, vec![part]).verify().context(NOT_KEPT)?;
        }
        Ok(())
    }
}
