//! Changes files so that the change survives a power cut. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, fstatfs, renameat_with, syncfs};
use support::private;

/// Prefix of the temporary file that a crash may leave next to the file that was being written.
pub(crate) const TEMPORARY_PREFIX: &str = ".checkpoint-write";

/// For more files than this, one sync of the whole file system is faster, although it also writes other programs' data.
const MAX_SYNCS: usize = 32;

/// The types of ext4, XFS, Btrfs, F2FS, ZFS, overlayfs and tmpfs. With FUSE or a network file system, `syncfs` may
/// return before the data is on a disk.
const LOCAL_FILE_SYSTEMS: [u32; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x794c_7630, 0x0102_1994];

/// What [`write()`] does if the path exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfExists {
    /// Replace it. A symbolic link is itself replaced, and its target is left alone.
    Replace,
    /// Fail with [`ErrorKind::AlreadyExists`].
    Fail,
}

/// Writes the file `path` atomically. Only its owner can read it.
pub(crate) fn write(path: &Path, content: &[u8], if_exists: IfExists) -> io::Result<()> {
    let mut file =
        tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(parent(path), private::create_new)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;

    match if_exists {
        IfExists::Replace => file.persist(path)?,
        IfExists::Fail => file.persist_noclobber(path)?,
    };
    sync_folder(parent(path))
}

/// Renames a file or folder whose content is already synced. Replaces nothing but an empty folder.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::rename(from, to)?;
    } else {
        match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            // Some network file systems lack that flag.
            Err(_) if to.symlink_metadata().is_err() => fs::rename(from, to)?,
            renamed => renamed?,
        }
    }
    sync_folder(parent(to))
}

/// Syncs the existing file or folder `path`, and the folders above it, which may be just as new.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    let path = path.canonicalize()?;
    ignore_unsupported(File::open(&path)?.sync_all())?;
    path.ancestors().skip(1).try_for_each(sync_folder)
}

/// Syncs the names in `folder`, but not the content of its files.
pub(crate) fn sync_folder(folder: &Path) -> io::Result<()> {
    ignore_unsupported(File::open(folder).and_then(|folder| folder.sync_all()))
}

/// Changed files and folders of one file system, which are synced together. That is faster than one after the other.
pub(crate) struct Batch {
    /// `syncfs` reports the write errors that occur after this was opened.
    file_system: File,
    /// Whether `syncfs` is as good as a sync of each file.
    is_local: bool,
    unsynced: Vec<File>,
    needs_syncfs: bool,
    /// Why earlier files could not be synced. That fails the whole batch.
    failure: Option<io::Error>,
}

impl Batch {
    /// Begins a batch for the file system of `folder`. Call this before the first write.
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        let file_system = File::open(folder)?;
        let is_local =
            fstatfs(&file_system).is_ok_and(|found| LOCAL_FILE_SYSTEMS.contains(&(found.f_type as u32)));
        Ok(Self { file_system, is_local, unsynced: Vec::new(), needs_syncfs: false, failure: None })
    }

    /// Adds a file that is completely written, or a folder that has all its entries.
    pub(crate) fn add(&mut self, changed: File) {
        self.unsynced.push(changed);
        if self.unsynced.len() <= MAX_SYNCS {
            return;
        }

        if self.is_local {
            self.needs_syncfs = true;
            self.unsynced.clear();
        } else {
            self.failure = self.sync().err();
        }
    }

    /// Syncs all that was added.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        let unsynced = std::mem::take(&mut self.unsynced);
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        } else if std::mem::take(&mut self.needs_syncfs) {
            return Ok(syncfs(&self.file_system)?);
        }

        let sync = |file: &File| match file.sync_all() {
            failed @ Err(_) if file.metadata()?.is_dir() => ignore_unsupported(failed),
            synced => synced,
        };
        unsynced.iter().try_for_each(sync)
    }
}

/// Read-only and some network file systems refuse to sync, and a folder that cannot be listed cannot be opened.
fn ignore_unsupported(synced: io::Result<()>) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};

    match synced.as_ref().map_err(io::Error::kind) {
        Err(InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported) => Ok(()),
        _ => synced,
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
