//! Writes a downloaded file or folder to disk. All functions block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::symlink;
use std::path::Path;

use replication::checkpoint::{FileEntry, FileKind, Paths};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use support::private;

use super::{NANOS_PER_SECOND, PIECE_BYTES, tar};

/// With more entries than this, syncing the whole file system once is faster than syncing each.
const MAX_SYNCS: usize = 100;

/// Writes `content` to the new file `path` and syncs it. Fails unless the content has `entry.bytes` bytes.
pub(crate) fn write_file(path: &Path, entry: &FileEntry, content: impl Read) -> io::Result<()> {
    write_unsynced(path, entry, content)?.sync_all()
}

fn write_unsynced(path: &Path, entry: &FileEntry, mut content: impl Read) -> io::Result<File> {
    let file = private::create_new(path)?;
    if entry.kind == FileKind::Executable {
        // Some file systems have no permissions.
        let _ = file.set_permissions(private::owner_only());
    }

    let mut file = BufWriter::with_capacity(PIECE_BYTES, file);
    if io::copy(&mut content, &mut file)? != entry.bytes {
        return Err(incomplete());
    }
    let file = file.into_inner()?;
    set_time(path, entry)?;
    Ok(file)
}

/// Unpacks the tar stream `archive` into the new folder `root`, and syncs it. Fails if the archive is
/// incomplete, or if a path or a link leaves the folder.
pub(crate) fn unpack(archive: impl Read, root: &Path) -> io::Result<()> {
    private::ensure_dir(root)?;
    // `syncfs` reports the write errors that occur after the file was opened.
    let file_system = File::open(root)?;

    let mut paths = Paths::default();
    let mut entries = Vec::new();
    let mut folders = BTreeSet::new();
    for content in ::tar::Archive::new(Unending(archive)).entries()? {
        let mut content = content?;
        let Some(entry) = tar::describe(&mut content)? else { continue };
        paths.insert(&entry).map_err(io::Error::other)?;

        let parents = Path::new(&entry.path).ancestors().skip(usize::from(entry.kind != FileKind::Folder));
        for folder in parents.map(|folder| root.join(folder)) {
            if folders.insert(folder.clone()) {
                private::create_dir_all(&folder)?;
            }
        }

        if entry.kind.has_content() {
            let file = write_unsynced(&root.join(&entry.path), &entry, content)?;
            if entries.len() < MAX_SYNCS {
                file.sync_all()?;
            }
        }
        entries.push(entry);
    }

    // Links come last, so that nothing is written through one even where the file system ignores case.
    for entry in &entries {
        match &entry.kind {
            FileKind::Symlink(target) => symlink(target, root.join(&entry.path))?,
            FileKind::HardLink(target) => fs::hard_link(root.join(target), root.join(&entry.path))?,
            _ => {}
        }
    }

    // Creating an entry changes the time of its folder, so these times are set at the end.
    for entry in &entries {
        if matches!(entry.kind, FileKind::Folder | FileKind::Symlink(_)) {
            set_time(&root.join(&entry.path), entry)?;
        }
    }

    if entries.len() > MAX_SYNCS {
        rustix::fs::syncfs(file_system)?;
    } else {
        folders.iter().try_for_each(|folder| File::open(folder)?.sync_all())?;
    }
    Ok(())
}

fn set_time(path: &Path, entry: &FileEntry) -> io::Result<()> {
    if entry.modified_ns == 0 {
        return Ok(());
    }
    let seconds = entry.modified_ns / NANOS_PER_SECOND;
    let nanos = entry.modified_ns % NANOS_PER_SECOND;
    let time = Timespec { tv_sec: seconds as _, tv_nsec: nanos as _ };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

pub(super) fn incomplete() -> io::Error {
    io::Error::other("the download is incomplete")
}

/// Turns the end of a stream into an error. The tar parser stops at the end marker of a complete archive, but
/// would also accept a stream that ends between two entries.
struct Unending<R>(R);

impl<R: Read> Read for Unending<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if !buffer.is_empty() => Err(incomplete()),
            length => Ok(length),
        }
    }
}
