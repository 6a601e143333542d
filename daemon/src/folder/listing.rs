//! Tells whether a folder has changed, without reading its files. All functions block.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::Exclude;
use super::exclude::Pattern;

/// The files that may grow while they are stored. They are recognised by name, because a half-written
/// checkpoint also only grows, and may be text (JSON), while some logs are binary (TensorBoard).
const LOGS: &str =
    "*.log *.log.[0-9]* *log*.txt *.out *.err *.csv *.tsv *.jsonl *.tfevents.* *.wandb log stdout stderr";

pub(super) fn is_log(relative: &Path) -> bool {
    static PATTERNS: LazyLock<Vec<Pattern>> =
        LazyLock::new(|| LOGS.split(' ').flat_map(str::parse).collect());
    PATTERNS.iter().any(|log| log.matches(relative))
}

/// Lists everything below `root` by its path from there. Follows no links, and skips the paths that `includes`
/// rejects, with all below them.
pub(crate) fn walk(root: &Path, includes: &dyn Fn(&Path) -> bool) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(folder) = pending.pop() {
        for entry in root.join(&folder).read_dir()? {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            if !includes(&path) {
                continue;
            }

            let metadata = entry.metadata()?;
            pending.extend(metadata.is_dir().then(|| path.clone()));
            found.push((path, metadata));
        }
    }
    Ok(found)
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    /// The time of the last change in seconds and nanoseconds. Unlike the modification time, no program can set it.
    changed: (i64, i64),
}

/// The entries of a folder that are not excluded, by their paths from its top.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// A folder has no stamp, because excluded files change its time.
    state: BTreeMap<PathBuf, Option<Stamp>>,
    logs: BTreeMap<PathBuf, Stamp>,
}

impl Listing {
    pub(crate) fn of(root: &Path, exclude: &Exclude) -> io::Result<Self> {
        let mut listing = Self::default();
        for (path, metadata) in walk(root, &|path| !exclude.matches(path))? {
            let stamp = Stamp {
                inode: metadata.ino(),
                bytes: metadata.len(),
                changed: (metadata.ctime(), metadata.ctime_nsec()),
            };
            if metadata.is_dir() {
                listing.state.insert(path, None);
            } else if is_log(&path) {
                listing.logs.insert(path, stamp);
            } else if metadata.is_file() || metadata.is_symlink() {
                listing.state.insert(path, Some(stamp));
            }
        }
        Ok(listing)
    }

    /// Returns an entry other than a log that differs in `other`.
    pub(crate) fn difference<'a>(&'a self, other: &'a Self) -> Option<&'a Path> {
        let mut paths = self.state.keys().chain(other.state.keys());
        paths.find(|path| self.state.get(*path) != other.state.get(*path)).map(PathBuf::as_path)
    }

    /// Returns whether files other than logs have changed since `earlier`, and not only grown, as during one save.
    pub(crate) fn is_rewritten_since(&self, earlier: &Self) -> bool {
        self.state.iter().any(|(path, now)| match (earlier.state.get(path), now) {
            (Some(Some(before)), Some(now)) => {
                now != before && (now.bytes <= before.bytes || now.inode != before.inode)
            }
            (_, now) => now.is_some(),
        })
    }
}
