//! Writes a downloaded file or folder to disk. All functions block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::symlink;
use std::path::Path;

use replication::checkpoint::{FileEntry, FileKind, Paths};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, futimens, utimensat};
use support::private;

use super::{NANOS_PER_SECOND, buffer_bytes, tar};
use crate::durable::Batch;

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

    let mut file = BufWriter::with_capacity(buffer_bytes(entry.bytes), file);
    if io::copy(&mut content, &mut file)? != entry.bytes {
        return Err(incomplete());
    }
    let file = file.into_inner()?;
    if let Some(times) = times_of(entry) {
        futimens(&file, &times)?;
    }
    Ok(file)
}

/// Unpacks the tar stream `archive` into the new folder `root`, and syncs it. Fails if the archive is
/// incomplete, or if a path or a link leaves the folder.
pub(crate) fn unpack(archive: impl Read, root: &Path) -> io::Result<()> {
    private::ensure_dir(root)?;
    let mut batch = Batch::new(root)?;

    let mut paths = Paths::default();
    let mut without_content = Vec::new();
    let mut folders = BTreeSet::new();
    for content in ::tar::Archive::new(Unending(archive)).entries()? {
        let mut content = content?;
        let Some(entry) = tar::describe(&mut content)? else { continue };
        paths.insert(&entry).map_err(io::Error::other)?;

        let parents = Path::new(&entry.path).ancestors().skip(usize::from(entry.kind != FileKind::Folder));
        for folder in parents {
            if !folders.contains(folder) {
                private::create_dir_all(&root.join(folder))?;
                folders.insert(folder.to_owned());
            }
        }

        if entry.kind.has_content() {
            batch.add(write_unsynced(&root.join(&entry.path), &entry, content)?);
        } else {
            without_content.push(entry);
        }
    }

    // Links come last, so that nothing is written through one even where the file system ignores case.
    for entry in &without_content {
        match &entry.kind {
            FileKind::Symlink(target) => symlink(target, root.join(&entry.path))?,
            FileKind::HardLink(target) => fs::hard_link(root.join(target), root.join(&entry.path))?,
            _ => {}
        }
    }

    // Creating an entry changes the time of its folder, so these times are set at the end.
    for entry in &without_content {
        if let (FileKind::Folder | FileKind::Symlink(_), Some(times)) = (&entry.kind, times_of(entry)) {
            utimensat(CWD, root.join(&entry.path), &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
    }

    for folder in folders {
        batch.add(File::open(root.join(folder))?);
    }
    batch.sync()
}

/// Returns the times to give to `entry`, unless they are unknown.
fn times_of(entry: &FileEntry) -> Option<Timestamps> {
    let seconds = entry.modified_ns / NANOS_PER_SECOND;
    let nanos = entry.modified_ns % NANOS_PER_SECOND;
    let time = Timespec { tv_sec: seconds as _, tv_nsec: nanos as _ };
    (entry.modified_ns > 0).then_some(Timestamps { last_access: time, last_modification: time })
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
