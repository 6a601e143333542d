//! Creates files and folders that only their owner can use. All functions block.
//!
//! The folder around them may be shared, like `/tmp`, so a link or a file that another user has put in their place is
//! refused. The owner of that folder is trusted, being able to replace everything in it.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

const FILE_MODE: u32 = 0o600;
const OWNER_BITS: u32 = 0o700;
const OTHERS_BITS: u32 = 0o077;
const STICKY_BIT: u32 = 0o1000;

/// Opens or creates the file `path` as `options` say, and makes it private if the file system has permissions.
///
/// # Errors
/// Those of [`OpenOptions::open`], or `path` is a symbolic link, no regular file, or another user's.
pub fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = open_unless_link(path, options.mode(FILE_MODE))?;
    if !file.metadata()?.is_file() {
        return Err(refusal(path, "is not a regular file"));
    }

    restrict(&file, path)?;
    Ok(file)
}

/// Creates the private file `path` for writing.
///
/// # Errors
/// It exists, or cannot be created.
pub fn create_new(path: &Path) -> io::Result<File> {
    open(path, File::options().write(true).create_new(true))
}

/// Creates the missing folders of a `path` that the user has chosen. Existing folders and links stay as they are.
///
/// # Errors
/// Those of [`std::fs::create_dir_all`].
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(OWNER_BITS).create(path)
}

/// Creates a folder whose name the program has chosen, or makes the existing one private.
///
/// # Errors
/// It cannot be created, or is a symbolic link or another user's.
pub fn ensure_dir(path: &Path) -> io::Result<()> {
    if !path.is_symlink() {
        create_dir_all(path)?;
    }
    restrict(&open_unless_link(path, File::options().read(true))?, path)
}

/// Returns the permissions of a private folder or executable.
#[must_use]
pub fn owner_only() -> Permissions {
    Permissions::from_mode(OWNER_BITS)
}

fn open_unless_link(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // Without `O_NONBLOCK`, opening a named pipe would wait for its other end.
    let opened = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    opened.map_err(|error| match error.raw_os_error() {
        Some(libc::ELOOP) => refusal(path, "is a symbolic link"),
        _ => error,
    })
}

/// Takes all permissions on `file` from other users. Fails if one of them owns it.
fn restrict(file: &File, path: &Path) -> io::Result<()> {
    let metadata = file.metadata()?;
    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    if is_own && metadata.mode() & OTHERS_BITS == 0 {
        return Ok(());
    }

    // A failure alone is no reason to refuse: FAT has no permissions, and all its files have the same owner.
    let restricted = file.set_permissions(Permissions::from_mode(metadata.mode() & OWNER_BITS));
    let folder = path.with_file_name(".").metadata()?;
    // NFS may list our files under another user, but still lets us change their permissions.
    let is_mapped = restricted.is_ok() && folder.mode() & STICKY_BIT == 0;
    if is_own || is_mapped || metadata.uid() == folder.uid() {
        Ok(())
    } else {
        Err(refusal(path, "belongs to another user"))
    }
}

fn refusal(path: &Path, reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("{} {reason}", path.display()))
}
