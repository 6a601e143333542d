//! Changes files so that the change survives a power cut. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use support::private;

/// Prefix of the temporary file that a crash may leave next to the file that was being written.
pub(crate) const TEMPORARY_PREFIX: &str = ".checkpoint-write";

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
