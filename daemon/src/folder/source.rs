//! Reads a file or a folder for an upload, and detects files that change meanwhile. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, BufReader, Read, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use indicatif::ProgressBar;
use replication::checkpoint::{FileEntry, FileKind, Paths};

use super::capture::{Captured, capture};
use super::listing::{Listing, is_log};
use super::{Exclude, Hashing, NANOS_PER_SECOND, Part, buffer_bytes, part_path, tar};
use crate::BadInput;

const EXCLUDE_IT: &str = "leave it out with --exclude";

/// A file changed between the scan of its folder and the end of the upload. Nothing was stored.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} changed while it was read; store a checkpoint only when it is complete, or if the file is not part of it, \
     {EXCLUDE_IT}", .0.display()
)]
pub(crate) struct Changed(pub(crate) PathBuf);

/// A file or a folder as it was at one time. Every upload of it sends the same bytes, so a retry is safe.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) is_folder: bool,
    /// Whether the items are the entries of a tar archive. Otherwise their bytes are sent as they are.
    needs_headers: bool,
    /// Sorted by path, so that equal folders get equal digests.
    items: Vec<Item>,
    /// Keeps an item open that has no name.
    _unnamed: Option<File>,
    /// Set if the folder's program does not pause for the upload.
    live: Option<Live>,
}

#[derive(Debug)]
struct Live {
    root: PathBuf,
    exclude: Exclude,
    listing: Listing,
    restless: BTreeSet<PathBuf>,
}

#[derive(Debug)]
struct Item {
    path: PathBuf,
    entry: FileEntry,
    check: Check,
}

/// How to tell that the bytes that were read from a file are the right ones.
#[derive(Debug)]
enum Check {
    /// The file still has this inode, and the size and time of its entry.
    Unchanged(u64),
    /// The file still begins with them.
    Log,
    /// They have this BLAKE3 hash.
    Checksum(String),
    /// They were read earlier, and are these.
    Captured(Vec<u8>),
}

pub(crate) fn modified_ns(metadata: &Metadata) -> u64 {
    let seconds = u64::try_from(metadata.mtime()).unwrap_or(0);
    seconds.saturating_mul(NANOS_PER_SECOND).saturating_add(metadata.mtime_nsec().unsigned_abs())
}

impl Source {
    /// Lists the file or folder `root`. Sockets, FIFOs and devices in a folder are left out.
    ///
    /// # Errors
    /// [`BadInput`] for a path that cannot be read or stored, and [`Changed`] for one that disappears.
    pub(crate) fn scan(root: &Path, exclude: &Exclude) -> anyhow::Result<Self> {
        Self::scan_where(root, &|path| !exclude.matches(path))
    }

    /// Like [`scan`](Self::scan), for only these `files` of the folder, and the folders above them.
    pub(crate) fn scan_files<'a>(root: &Path, files: impl Iterator<Item = &'a Path>) -> anyhow::Result<Self> {
        let paths: BTreeSet<&Path> = files.flat_map(Path::ancestors).collect();
        Self::scan_where(root, &|path| paths.contains(path))
    }

    fn scan_where(root: &Path, includes: &dyn Fn(&Path) -> bool) -> anyhow::Result<Self> {
        let unreadable = |path: &Path, error: io::Error| -> anyhow::Error {
            match error.kind() {
                _ if path == root => BadInput(format!("{} cannot be read: {error}", path.display())).into(),
                io::ErrorKind::NotFound => Changed(path.into()).into(),
                _ => BadInput(format!("{} cannot be read: {error}; {EXCLUDE_IT}", path.display())).into(),
            }
        };

        let metadata = root.metadata().map_err(|error| unreadable(root, error))?;
        if !metadata.is_dir() {
            ensure!(metadata.is_file(), BadInput(format!("{} is not a file or a folder", root.display())));
            let item = Item::new(root.into(), String::new(), FileKind::File, &metadata);
            return Ok(Self {
                is_folder: false,
                needs_headers: false,
                items: vec![item],
                _unnamed: None,
                live: None,
            });
        }

        let mut items = Vec::new();
        let mut paths = Paths::default();
        let mut pending = vec![root.to_owned()];
        while let Some(folder) = pending.pop() {
            for found in folder.read_dir().map_err(|error| unreadable(&folder, error))? {
                let path = found.map_err(|error| unreadable(&folder, error))?.path();
                let relative = path.strip_prefix(root)?;
                if !includes(relative) {
                    continue;
                }

                let refuse =
                    |problem| BadInput(format!("{} {problem}; change it, or {EXCLUDE_IT}", path.display()));
                let text =
                    |path: &Path| path.to_str().map(str::to_owned).ok_or_else(|| refuse("is not UTF-8"));
                let metadata = path.symlink_metadata().map_err(|error| unreadable(&path, error))?;
                let kind = if metadata.is_dir() {
                    pending.push(path.clone());
                    FileKind::Folder
                } else if metadata.is_symlink() {
                    let target = path.read_link().map_err(|error| unreadable(&path, error))?;
                    FileKind::Symlink(text(&relative_target(root, relative, &target).unwrap_or(target))?)
                } else if !metadata.is_file() {
                    continue;
                } else {
                    kind_of_file(&metadata)
                };

                let mut item = Item::new(path.clone(), text(relative)?, kind, &metadata);
                if is_log(relative) {
                    item.check = Check::Log;
                }
                paths.insert(&item.entry).map_err(|invalid| refuse(invalid.problem))?;
                items.push(item);
            }
        }

        items.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Self { is_folder: true, needs_headers: true, items, _unnamed: None, live: None })
    }

    /// Like [`scan`](Self::scan), for a folder that a program may change at any time. An upload succeeds only with a
    /// state that the whole folder had at one instant, and whose files other than logs are as in `listing`.
    ///
    /// The `restless` files are copied now, and may change afterwards. Logs may be a moment ahead of them.
    pub(crate) fn scan_live(
        root: &Path,
        exclude: &Exclude,
        listing: Listing,
        restless: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<Self> {
        let captured = capture(root, restless, &listing)?;
        let mut source = Self::scan_where(root, &|path| !exclude.matches(path) && !restless.contains(path))?;
        // The lengths of two logs that have both grown during the scan may not belong together.
        let has_grown = |item: &&Item| item.path.metadata().is_ok_and(|now| now.len() != item.entry.bytes);
        if let Some(item) = source.files().filter(has_grown).nth(1) {
            return Err(Changed(item.path.clone()).into());
        }

        let mut paths = Paths::default();
        for Captured { path, metadata, content } in captured {
            let refuse =
                |problem| BadInput(format!("{} {problem}; change it, or {EXCLUDE_IT}", path.display()));
            let name = path.to_str().ok_or_else(|| refuse("is not UTF-8"))?;
            let item = Item::new(root.join(&path), name.into(), kind_of_file(&metadata), &metadata);
            paths.insert(&item.entry).map_err(|invalid| refuse(invalid.problem))?;
            source.items.push(Item { check: Check::Captured(content), ..item });
        }
        source.items.sort_by(|a, b| a.path.cmp(&b.path));

        let live = Live { root: root.into(), exclude: exclude.clone(), listing, restless: restless.clone() };
        Ok(Self { live: Some(live), ..source })
    }

    /// Returns this folder with the entries of the folder `top`, which replace those with the same path. `place` gives
    /// their new paths.
    pub(crate) fn overlaid(self, top: Self, place: impl Fn(&Path) -> PathBuf) -> Self {
        let placed = top.items.into_iter().map(|mut item| {
            item.entry.path = place(Path::new(&item.entry.path)).to_string_lossy().into();
            item
        });
        let items = self.items.into_iter().chain(placed);
        let items: BTreeMap<PathBuf, Item> =
            items.map(|item| (item.entry.path.clone().into(), item)).collect();
        Self { items: items.into_values().collect(), ..self }
    }

    /// Describes a file, or the tar archive of a folder, that was written as `parts` from the path `first` on.
    pub(crate) fn of_parts(first: &Path, is_folder: bool, parts: Vec<Part>) -> Self {
        let item = |(number, Part { bytes, blake3 })| Item {
            path: part_path(first, number),
            entry: FileEntry { bytes, ..FileEntry::default() },
            check: Check::Checksum(blake3),
        };
        Self {
            is_folder,
            needs_headers: false,
            items: parts.into_iter().enumerate().map(item).collect(),
            _unnamed: None,
            live: None,
        }
    }

    /// Describes the tar archive of a folder in a file that has no name.
    pub(super) fn of_archive(file: File) -> io::Result<Self> {
        // Each upload opens the file anew, and so has its own position in it.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let item = Item::new(path.into(), String::new(), FileKind::File, &file.metadata()?);
        Ok(Self {
            is_folder: true,
            needs_headers: false,
            items: vec![item],
            _unnamed: Some(file),
            live: None,
        })
    }

    /// Reads all files, and fails if one is not intact.
    pub(crate) fn verify(&self) -> anyhow::Result<()> {
        self.write(io::sink(), &ProgressBar::hidden())
    }

    fn files(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(|item| item.entry.kind.has_content())
    }

    /// Returns the total size of the files.
    pub(crate) fn bytes(&self) -> u64 {
        self.items.iter().map(|item| item.entry.bytes).sum()
    }

    /// Writes the file to `to`, or a tar archive if the source is a folder. After an error, the caller must
    /// discard what was written.
    ///
    /// # Errors
    /// [`Changed`], or an I/O error.
    pub(crate) fn write(&self, mut to: impl Write, bar: &ProgressBar) -> anyhow::Result<()> {
        let mut hashes = Vec::new();
        for item in &self.items {
            if self.needs_headers {
                to.write_all(&tar::header(&item.entry))?;
            }
            if item.entry.kind.has_content() {
                let shown = item.path.display();
                let mut sent = blake3::Hasher::new();
                let is_intact = item
                    .copy(&mut to, &mut sent, self.live.is_some(), bar)
                    .with_context(|| format!("cannot read {shown}"))?;
                hashes.push(sent.finalize());
                match item.check {
                    Check::Checksum(_) => {
                        ensure!(is_intact, "{shown} is missing or does not match its checksum")
                    }
                    _ => ensure!(is_intact, Changed(item.path.clone())),
                }
            }
            if self.needs_headers {
                to.write_all(tar::padding(&item.entry))?;
            }
        }

        if let Some(live) = &self.live {
            self.require_still(live, &hashes)?;
        }
        // The writer of a file may only have paused while that file was read.
        if let Some(item) = self.files().find(|item| item.has_changed()) {
            return Err(Changed(item.path.clone()).into());
        }

        if self.needs_headers {
            to.write_all(tar::END)?;
        }
        Ok(to.flush()?)
    }

    /// Fails unless the folder still has the same entries, and its files still have the `hashes`. The time of a file
    /// would miss a write through a memory map, or one long write that began before the scan.
    fn require_still(&self, live: &Live, hashes: &[blake3::Hash]) -> Result<(), Changed> {
        for (item, sent) in self.files().zip(hashes) {
            if matches!(item.check, Check::Captured(_)) {
                continue;
            }
            let hash =
                |file: File| Ok(blake3::Hasher::new().update_reader(file.take(item.entry.bytes))?.finalize());
            if !File::open(&item.path).and_then(hash).is_ok_and(|now| now == *sent) {
                return Err(Changed(item.path.clone()));
            }
        }

        let now = Listing::of(&live.root, &live.exclude).map_err(|_| Changed(live.root.clone()))?;
        let mut changes = now.changes_since(&live.listing).into_iter();
        let change = changes.find(|change| !live.restless.contains(&change.path));
        change.map_or(Ok(()), |change| Err(Changed(live.root.join(change.path))))
    }
}

fn kind_of_file(metadata: &Metadata) -> FileKind {
    if metadata.mode() & 0o100 != 0 { FileKind::Executable } else { FileKind::File }
}

/// If the absolute `target` of the symbolic link `link` is inside `root`, returns it relative to the link, so
/// that it still works on a host where the folder has another path.
fn relative_target(root: &Path, link: &Path, target: &Path) -> Option<PathBuf> {
    let root = root.canonicalize().ok()?;
    let is_root = |path: &&Path| path.is_absolute() && path.canonicalize().is_ok_and(|path| path == root);
    let inside = target.strip_prefix(target.ancestors().filter(is_root).last()?).ok()?;
    let relative: PathBuf = link.iter().skip(1).map(|_| "..".as_ref()).chain(inside).collect();
    Some(if relative.as_os_str().is_empty() { ".".into() } else { relative })
}

impl Item {
    fn new(path: PathBuf, name: String, kind: FileKind, metadata: &Metadata) -> Self {
        let bytes = if kind.has_content() { metadata.len() } else { 0 };
        let entry = FileEntry { path: name, bytes, kind, modified_ns: modified_ns(metadata) };
        Self { path, entry, check: Check::Unchanged(metadata.ino()) }
    }

    fn has_changed(&self) -> bool {
        let Check::Unchanged(inode) = self.check else { return false };
        let scanned = (inode, self.entry.bytes, self.entry.modified_ns);
        !self.path.metadata().is_ok_and(|now| (now.ino(), now.len(), modified_ns(&now)) == scanned)
    }

    /// Copies as many bytes as the entry has. Returns whether they pass the item's check. They are added to `sent` if
    /// that check needs it, or the folder `is_live`.
    fn copy(
        &self,
        to: &mut impl Write,
        sent: &mut blake3::Hasher,
        is_live: bool,
        bar: &ProgressBar,
    ) -> io::Result<bool> {
        if let Check::Captured(content) = &self.check {
            return to.write_all(content).map(|()| true);
        }

        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        if is_live && matches!(self.check, Check::Unchanged(_)) {
            // Only after a sync does the next write through a memory map change the file's time.
            let _ = file.sync_data();
        }
        let content = bar.wrap_read((&file).take(self.entry.bytes));
        let capacity = buffer_bytes(self.entry.bytes);
        let length = match self.check {
            Check::Unchanged(_) if !is_live => {
                io::copy(&mut BufReader::with_capacity(capacity, content), to)?
            }
            _ => io::copy(&mut BufReader::with_capacity(capacity, Hashing(content, sent)), to)?,
        };
        Ok(match &self.check {
            _ if length < self.entry.bytes => false,
            Check::Unchanged(_) => !self.has_changed(),
            Check::Log => {
                file.rewind()?;
                blake3::Hasher::new().update_reader(file.take(length))?.finalize() == sent.finalize()
            }
            Check::Checksum(expected) => sent.finalize().to_string() == *expected,
            Check::Captured(_) => true,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::write_parts;

    #[test]
    fn a_live_folder_may_change_only_by_growing_logs() {
        for (name, is_stored) in [("train.log", true), ("model", false), ("new", false)] {
            let folder = tempfile::tempdir().unwrap();
            let root = folder.path();
            let append =
                |name| File::options().create(true).append(true).open(root.join(name))?.write_all(b"x");
            ["train.log", "model"].into_iter().try_for_each(append).unwrap();

            let exclude = Exclude::default();
            let source =
                Source::scan_live(root, &exclude, Listing::of(root, &exclude).unwrap(), &BTreeSet::new())
                    .unwrap();
            append(name).unwrap();
            assert_eq!(source.verify().is_ok(), is_stored, "{name}");
        }
    }

    #[test]
    fn a_restless_file_is_not_copied_while_it_is_being_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let exclude = Exclude::default();
        let restless = BTreeSet::from(["state.json".into()]);
        let scan = |listing| Source::scan_live(root, &exclude, listing, &restless);

        std::fs::write(root.join("state.json"), "{}").unwrap();
        let before = Listing::of(root, &exclude).unwrap();
        File::create(root.join("state.json")).unwrap();
        assert!(scan(before).is_err_and(|error| error.is::<Changed>()));
        assert!(scan(Listing::of(root, &exclude).unwrap()).is_ok());
    }

    #[test]
    fn a_live_file_is_compared_with_what_was_sent_although_its_time_is_the_same() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        std::fs::write(root.join("model"), "new").unwrap();
        let exclude = Exclude::default();
        let source =
            Source::scan_live(root, &exclude, Listing::of(root, &exclude).unwrap(), &BTreeSet::new())
                .unwrap();

        let is_still =
            |sent| source.require_still(source.live.as_ref().unwrap(), &[blake3::hash(sent)]).is_ok();
        assert!(is_still(b"new"));
        assert!(!is_still(b"old"));
    }

    #[test]
    fn parts_respect_their_limit_and_are_read_as_one_stream() {
        for (bytes, count) in [(0, 1), (4, 1), (5, 2), (12, 3)] {
            let folder = tempfile::tempdir().unwrap();
            let first = folder.path().join("round.tar");
            let content: Vec<u8> = (0..bytes).collect();
            let written = write_parts(|number| part_path(&first, number), &content[..], bytes.into(), 4);
            let parts = written.unwrap().into_iter().map(|(part, _)| part).collect();
            assert_eq!(folder.path().read_dir().unwrap().count(), count);

            let source = Source::of_parts(&first, true, parts);
            let mut joined = Vec::new();
            source.write(&mut joined, &ProgressBar::hidden()).unwrap();
            assert_eq!(joined, content);

            std::fs::remove_file(part_path(&first, count - 1)).unwrap();
            assert!(source.verify().is_err());
        }
    }
}
