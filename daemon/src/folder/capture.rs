//! Copies small files that never rest into memory, as they all were at one instant. All functions block.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Changed, Listing, modified_ns};

const ATTEMPTS: u32 = 40;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(1);
/// The caller selects far smaller files, but one may have grown since.
const MAX_BYTES: u64 = 8 << 20;

pub(super) struct Captured {
    /// From the top of the folder.
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    pub(super) content: Vec<u8>,
}

impl Captured {
    fn state(&self) -> (&Path, u64, u64, &[u8]) {
        (&self.path, self.metadata.ino(), modified_ns(&self.metadata), &self.content)
    }
}

/// Returns `None` if there is no such file.
fn read(root: &Path, path: &Path) -> io::Result<Option<Captured>> {
    let whole = root.join(path);
    let metadata = match whole.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        metadata => metadata?,
    };

    let mut content = Vec::new();
    if metadata.is_file() {
        File::open(whole)?.take(MAX_BYTES).read_to_end(&mut content)?;
    }
    if !metadata.is_file() || metadata.len() != content.len() as u64 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(Some(Captured { path: path.into(), metadata, content }))
}

/// Returns those of the files `paths` in `root` that exist.
pub(super) fn capture(
    root: &Path,
    paths: &BTreeSet<PathBuf>,
    listing: &Listing,
) -> Result<Vec<Captured>, Changed> {
    let mut attempt = 1;
    loop {
        match read_twice(root, paths, listing) {
            Err(_) if attempt < ATTEMPTS => attempt += 1,
            outcome => return outcome.map_err(|path| Changed(root.join(path))),
        }
        std::thread::sleep(ATTEMPT_INTERVAL);
    }
}

/// Fails with a file that has changed between the two reads. A file that is overwritten in place is empty for a moment,
/// so that fails too, unless it was already empty in `listing`.
fn read_twice<'a>(
    root: &Path,
    paths: &'a BTreeSet<PathBuf>,
    listing: &Listing,
) -> Result<Vec<Captured>, &'a PathBuf> {
    let first = paths.iter().map(|path| read(root, path).map_err(|_| path)).collect::<Result<Vec<_>, _>>()?;

    for (path, first) in paths.iter().zip(&first) {
        let second = read(root, path).map_err(|_| path)?;
        let is_empty = first.as_ref().is_some_and(|first| first.content.is_empty());
        if first.as_ref().map(Captured::state) != second.as_ref().map(Captured::state)
            || (is_empty && !listing.is_empty_file(path))
        {
            return Err(path);
        }
    }
    Ok(first.into_iter().flatten().collect())
}
