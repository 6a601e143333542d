//! Checks the paths at which the user wants checkpoints and keys to be kept. All functions block.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use common::user::User;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use support::private;

use crate::BadInput;
use crate::client::{OWNER_VARIABLE, is_trusted};

const OTHERS_WRITE: u32 = 0o022;

/// Parses a path that is on this machine, and that no other user controls.
pub(super) fn own_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        check_local(&path)?;
        check_own(&path).map(|()| path)
    })
}

/// Refuses what scp and rclone take for a remote place: a path with a colon before its first slash.
fn check_local(path: &Path) -> Result<(), BadInput> {
    if path.iter().next().is_some_and(|first| first.as_encoded_bytes().contains(&b':')) {
        return Err(BadInput(
            "buckets and other hosts are not supported. Name a local path, and copy it with rclone: see \"Keep a \
             backup in a bucket\" in docs/OPERATIONS.md. If this is a local path, start it with ./"
                .into(),
        ));
    }
    Ok(())
}

/// Creates the folder `path` unless it exists. Fails if another user was faster.
pub(super) fn create_own_dir(path: &Path) -> io::Result<()> {
    private::create_dir_all(path)?;
    check_own(path).map_err(io::Error::other)
}

/// Refuses a `path` that belongs to another user, or that leads through a folder or link which another user has put
/// into a shared folder such as `/tmp`. That user could read or replace the files. `path` need not exist.
pub(super) fn check_own(path: &Path) -> Result<(), BadInput> {
    if let Ok(real) = path.canonicalize()
        && let Ok(found) = real.metadata()
    {
        check_owner(&real, &found)?;
    }

    let mut pending = Vec::from_iter(std::path::absolute(path).ok());
    let mut followed = BTreeSet::new();
    while let Some(path) = pending.pop() {
        let mut entry = PathBuf::new();
        for part in &path {
            let parent = entry.clone();
            entry.push(part);
            let (Ok(found), Ok(around)) = (entry.symlink_metadata(), parent.metadata()) else { continue };

            let is_in_shared_folder = part != ".." && around.mode() & OTHERS_WRITE != 0;
            if is_in_shared_folder && found.uid() != around.uid() {
                check_owner(&entry, &found)?;
            }
            if let Ok(target) = entry.read_link()
                && followed.insert((found.dev(), found.ino()))
            {
                pending.push(parent.join(target));
            }
        }
    }
    Ok(())
}

fn check_owner(path: &Path, found: &Metadata) -> Result<(), BadInput> {
    // FAT, network shares and the volumes of containers may list all files under the owner of their top folder.
    let top = path.ancestors().find(|folder| is_mount_root(folder)).and_then(|top| top.metadata().ok());
    if is_trusted(found.uid()) || top.is_some_and(|top| top.uid() == found.uid()) {
        return Ok(());
    }

    let owner = User::from_uid(found.uid());
    Err(BadInput(format!(
        "{} belongs to user {owner}, who could read or replace its files; name a path of your own, or to trust that \
         user, set {OWNER_VARIABLE}={owner}",
        path.display()
    )))
}

/// Returns whether a file system is mounted at `path`. Always false before Linux 5.8.
pub(super) fn is_mount_root(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
