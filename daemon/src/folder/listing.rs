//! Tells whether a folder has changed, without reading its files. All functions block.

use std::cmp::Ordering;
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

pub(crate) fn is_log(relative: &Path) -> bool {
    static PATTERNS: LazyLock<Vec<Pattern>> =
        LazyLock::new(|| LOGS.split(' ').flat_map(str::parse).collect());
    PATTERNS.iter().any(|log| log.matches(relative))
}

/// Returns what the versions of a file have in common, such as `step-500/model` and `step-1000/model`.
pub(crate) fn without_numbers(path: &Path) -> Vec<u8> {
    let bytes = path.as_os_str().as_encoded_bytes().iter();
    let mut bytes: Vec<u8> = bytes.map(|byte| if byte.is_ascii_digit() { b'0' } else { *byte }).collect();
    bytes.dedup_by(|next, previous| *next == b'0' && *previous == b'0');
    bytes
}

/// Lists everything below `root` by its path from there. Follows no links, and skips the paths that `includes`
/// rejects, with all below them, and those that disappear meanwhile.
pub(crate) fn walk(root: &Path, includes: &dyn Fn(&Path) -> bool) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(folder) = pending.pop() {
        let entries = match root.join(&folder).read_dir() {
            Err(error) if is_gone(&error) && folder != Path::new("") => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            if !includes(&path) {
                continue;
            }

            let metadata = match entry.metadata() {
                Err(error) if is_gone(&error) => continue,
                metadata => metadata?,
            };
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
    is_file: bool,
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        Self {
            inode: metadata.ino(),
            bytes: metadata.len(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            is_file: metadata.is_file(),
        }
    }
}

/// How an entry differs between two listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// The same file is longer.
    Grown,
    /// The same file is shorter.
    Shrunk,
    /// It was created, replaced, or overwritten with as many bytes.
    Written,
    Removed,
}

/// A change of an entry other than a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) path: PathBuf,
    pub(crate) kind: ChangeKind,
    /// Its last size, if it is a regular file.
    pub(crate) file_bytes: Option<u64>,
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
            let stamp = Stamp::of(&metadata);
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

    /// Returns whether the folder had the file or link `path` just as it is `now`.
    pub(crate) fn has(&self, path: &Path, now: &Metadata) -> bool {
        self.state.get(path).and_then(Option::as_ref).or(self.logs.get(path)) == Some(&Stamp::of(now))
    }

    pub(super) fn is_empty_file(&self, path: &Path) -> bool {
        matches!(self.state.get(path), Some(Some(Stamp { bytes: 0, .. })))
    }

    pub(crate) fn changes_since(&self, earlier: &Self) -> Vec<Change> {
        let change = |path: &PathBuf, kind, stamp: &Option<Stamp>| Change {
            path: path.clone(),
            kind,
            file_bytes: stamp.as_ref().filter(|stamp| stamp.is_file).map(|stamp| stamp.bytes),
        };

        let mut changes = Vec::new();
        for (path, now) in &self.state {
            let kind = match (earlier.state.get(path), now) {
                (Some(before), _) if before == now => continue,
                (Some(Some(before)), Some(now)) if before.inode == now.inode => {
                    match now.bytes.cmp(&before.bytes) {
                        Ordering::Greater => ChangeKind::Grown,
                        Ordering::Less => ChangeKind::Shrunk,
                        Ordering::Equal => ChangeKind::Written,
                    }
                }
                _ => ChangeKind::Written,
            };
            changes.push(change(path, kind, now));
        }

        let removed = earlier.state.iter().filter(|(path, _)| !self.state.contains_key(*path));
        changes.extend(removed.map(|(path, before)| change(path, ChangeKind::Removed, before)));
        changes
    }
}
