//! Gives the results of `sudo harness` to the user who ran it. If they belonged to root, that user could not
//! write a report into them, run again without `sudo`, or delete them.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::{env, io};

use rustix::fs::{AtFlags, CWD, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use schema::exit::print_warning;

const ROOT_UID: u32 = 0;

/// The user who started this process with `sudo`.
#[derive(Debug, Clone, Copy)]
struct Caller {
    uid: u32,
    gid: u32,
}

impl Caller {
    fn of_this_process() -> Option<Self> {
        let id = |variable| env::var(variable).ok()?.parse().ok();
        let caller = Self { uid: id("SUDO_UID")?, gid: id("SUDO_GID")? };
        // The root of a user namespace does not own `/`, and can give no file away.
        let owns_machine = rustix::fs::stat("/").is_ok_and(|root| root.st_uid == 0);
        (owns_machine && rustix::process::geteuid().is_root()).then_some(caller)
    }

    /// Takes what root owns at and below `path`, which is relative to `parent`.
    ///
    /// It works on descriptors, so that no link leads it outside, even one that appears during the walk.
    fn take_all(self, parent: &impl AsFd, path: &Path) -> io::Result<()> {
        let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(parent, path, flags | OFlags::PATH, Mode::empty())?);
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            for entry in Dir::new(openat(&file, ".", flags, Mode::empty())?)? {
                let entry = entry?;
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                if name != "." && name != ".." {
                    self.take_all(&file, Path::new(name))?;
                }
            }
        }

        let is_hard_link = !metadata.is_dir() && metadata.nlink() > 1;
        if metadata.uid() == ROOT_UID && !is_hard_link {
            let owner = Uid::from_raw(self.uid);
            let group = Gid::from_raw(self.gid);
            chownat(&file, "", Some(owner), Some(group), AtFlags::EMPTY_PATH)?;
        }
        Ok(())
    }
}

/// Like [`fs::create_dir`], but the folder belongs to the user who ran `sudo`, if any.
pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    if let Some(caller) = Caller::of_this_process() {
        // File systems without owners refuse this, and the run can still write its results.
        let _ = lchown(path, Some(caller.uid), Some(caller.gid));
    }
    Ok(())
}

/// Like [`create_dir`], for each missing folder of `path`. Existing folders keep their owner.
pub(super) fn create_dir_all(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_dir_all(parent)?;
    }
    match create_dir(path) {
        // Another run has just created it.
        Err(_) if path.is_dir() => Ok(()),
        created => created,
    }
}

/// When dropped, gives root's files in a results folder to the user who ran `sudo`, if the folder is that user's.
#[derive(Debug)]
pub struct OwnerGuard(pub PathBuf);

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        let Self(dir) = self;
        if let Some(caller) = Caller::of_this_process()
            && dir.metadata().is_ok_and(|folder| folder.uid() == caller.uid)
            && let Err(error) = caller.take_all(&CWD, dir)
        {
            print_warning(&format!("some files in {} still belong to root ({error})", dir.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn linked_files_keep_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::create_dir(path("results")).unwrap();
        let files = ["results/own", "soft", "hard"].map(path);
        for file in &files {
            fs::write(file, "").unwrap();
        }
        symlink(&dir, path("results/folder")).unwrap();
        symlink(path("soft"), path("results/soft")).unwrap();
        fs::hard_link(path("hard"), path("results/hard")).unwrap();

        Caller { uid: 61_001, gid: 61_001 }.take_all(&CWD, &path("results")).unwrap();

        assert_eq!(files.map(|file| file.metadata().unwrap().uid()), [61_001, ROOT_UID, ROOT_UID]);
    }
}
