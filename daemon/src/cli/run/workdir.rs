//! The folder named by `run --dir`: who owns it, and how its content is replaced without losing a file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use support::private;

use crate::cli::paths::{create_own_dir, is_mount_root};
use crate::folder::{Exclude, PIECE_BYTES, walk, without_numbers};
use crate::jobs::{JobName, Lineage};

/// The name, or suffix, of the file that names the folder's job and cluster. It is also the folder's lock.
const OWNER_FILE: &str = ".checkpoint-job";
/// The name, or suffix, of the file with the command's [last put](super::late::LastPut).
const LAST_PUT_FILE: &str = ".checkpoint-put";
/// The folder inside the command's folder into which a checkpoint is downloaded.
const STAGING: &str = ".checkpoint-restore";
const OWNER_WRITE: u32 = 0o200;

/// The job whose checkpoints a folder holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) job: JobName,
    pub(super) cluster: String,
    /// See [`ClusterInfo::incarnation`](crate::http::ClusterInfo::incarnation).
    pub(super) incarnation: String,
    /// `None` until `run` has seen that the job has a checkpoint.
    pub(super) lineage: Option<Lineage>,
}

impl Owner {
    /// Returns whether this is the job of `earlier`, in the same cluster after a `recover`.
    pub(super) fn is_recovered_from(&self, earlier: &Self) -> bool {
        let recoveries = |owner: &Self| owner.incarnation.split_once('-')?.0.parse::<u32>().ok();
        self.job == earlier.job && self.cluster == earlier.cluster && recoveries(self) > recoveries(earlier)
    }
}

#[derive(Debug)]
pub(super) struct Workdir {
    pub(super) path: PathBuf,
    pub(super) exclude: Exclude,
    pub(super) owner_file: PathBuf,
    pub(super) last_put_file: PathBuf,
    /// Has a numbered folder for each time that files were moved aside.
    aside: PathBuf,
}

/// The exclusive use of a [`Workdir`] on this machine.
#[derive(Debug)]
pub(super) struct Lock {
    file: File,
    /// Identifies the lock's file, and so the folder, among all that are in use.
    pub(super) tag: String,
}

struct Rename {
    from: PathBuf,
    to: PathBuf,
}

/// The renames that replace a folder's content. They can be undone, because nothing is deleted.
struct Swap<'a> {
    workdir: &'a Workdir,
    staged: &'a Path,
    aside: PathBuf,
    renames: Vec<Rename>,
    /// The folders that their owner may not write to, and so cannot rename or change, with their modes.
    read_only: Vec<(PathBuf, u32)>,
    /// The stored times of the folders that stay in place.
    times: Vec<(PathBuf, SystemTime)>,
}

/// Returns the names of the owner file, the last put's file and the folder for moved files, which lie next to the folder
/// `name`.
fn sibling_names(name: &str) -> [String; 3] {
    [format!(".{name}{OWNER_FILE}"), format!(".{name}{LAST_PUT_FILE}"), format!("{name}.aside")]
}

/// Returns whether `entry` is the name of the folder `dir`, or of a file that `run` keeps next to it.
pub(in crate::cli) fn belongs_to_dir(entry: &OsStr, dir: &OsStr) -> bool {
    entry == dir || sibling_names(&dir.display().to_string()).iter().any(|sibling| entry == sibling.as_str())
}

impl Workdir {
    /// Returns `None` if `path` has no name. Writes nothing.
    pub(super) fn new(path: &Path, exclude: Exclude) -> Option<Self> {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path)).ok()?;
        let name = path.file_name()?.display().to_string();
        // Our own files go next to the folder, because some trainers replace the folder to save atomically, or
        // search it for checkpoints. But a volume must carry them itself: its parent may be read-only or
        // short-lived, and files cannot be renamed out of it.
        let [owner_file, last_put_file, aside] = if is_mount_point(&path) {
            [OWNER_FILE, LAST_PUT_FILE, ".checkpoint-aside"].map(|name| path.join(name))
        } else {
            sibling_names(&name).map(|sibling| path.with_file_name(sibling))
        };
        Some(Self { path, exclude, owner_file, last_put_file, aside })
    }

    fn open_owner_file(&self) -> io::Result<File> {
        private::open(&self.owner_file, File::options().read(true))
    }

    pub(super) fn owner(&self) -> Option<Owner> {
        let text = self.open_owner_file().and_then(io::read_to_string).ok()?;
        text.lines().rev().find_map(|line| serde_json::from_str(line).ok())
    }

    /// Records `owner`, unless it is the owner already.
    pub(super) fn set_owner(&self, lock: &Lock, owner: &Owner) -> io::Result<()> {
        if self.owner().as_ref() == Some(owner) {
            return Ok(());
        }
        // Append a line, so that a power cut leaves either the new owner or the previous one.
        (&lock.file).write_all(format!("\n{}\n", serde_json::to_string(owner)?).as_bytes())?;
        lock.file.sync_all()
    }

    pub(super) fn is_locked(&self) -> bool {
        self.open_owner_file().is_ok_and(|file| file.try_lock().is_err())
    }

    /// Creates the folder and locks it. The error is `WouldBlock` if another `run` has the lock.
    pub(super) fn lock(&self) -> io::Result<Lock> {
        create_own_dir(&self.path)?;
        let file = private::open(&self.owner_file, File::options().create(true).append(true))?;
        file.try_lock()?;

        let metadata = file.metadata()?;
        if metadata.nlink() > 1 {
            return Err(io::Error::other(format!("{} is a hard link", self.owner_file.display())));
        }
        Ok(Lock { tag: format!("{}:{}", metadata.dev(), metadata.ino()), file })
    }

    /// Returns the size of each regular file that is not excluded, by its path from the top of the folder.
    pub(super) fn files(&self) -> io::Result<BTreeMap<PathBuf, u64>> {
        let entries = match walk(&self.path, &|path| !self.exclude.matches(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let files = entries.into_iter().filter(|(_, metadata)| metadata.is_file());
        Ok(files.map(|(path, metadata)| (path, metadata.len())).collect())
    }

    /// Creates an empty folder for a download, which is removed when the result is dropped.
    pub(super) fn staging(&self) -> io::Result<tempfile::TempDir> {
        create_own_dir(&self.path)?;
        // A killed `run` leaves it behind, with nothing in it that the store lacks.
        let _ = fs::remove_dir_all(self.path.join(STAGING));
        tempfile::Builder::new()
            .prefix(STAGING)
            .rand_bytes(0)
            .permissions(private::owner_only())
            .tempdir_in(&self.path)
    }

    /// Replaces the folder's content with that of `staged`, which is inside [`staging`](Self::staging) and need
    /// not exist. Excluded files stay. Files that `staged` does not have are moved to a new folder, whose path is
    /// returned. After an error, all files are where they were.
    pub(super) fn replace(&self, staged: &Path) -> io::Result<Option<PathBuf>> {
        let number = self.aside_folders().last().map_or(1, |(number, _)| number + 1);
        let aside = self.aside.join(number.to_string());
        let mut swap = Swap {
            workdir: self,
            staged,
            aside,
            renames: Vec::new(),
            read_only: Vec::new(),
            times: Vec::new(),
        };
        swap.plan(Path::new(""))?;
        swap.apply()?;
        Ok(swap.aside.exists().then_some(swap.aside))
    }

    /// Returns the folders of files that were moved aside, oldest first.
    fn aside_folders(&self) -> Vec<(u64, PathBuf)> {
        let numbered = |entry: fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
        let mut folders: Vec<_> =
            self.aside.read_dir().into_iter().flatten().flatten().filter_map(numbered).collect();
        folders.sort();
        folders
    }

    /// Deletes the files that were moved aside, and of which the restored folder has another version. Spares the `newest`
    /// folders and the largest, so that a command that keeps failing cannot push out a checkpoint with its logs. Returns
    /// the folders in which it has deleted files.
    pub(super) fn prune_aside(&self, newest: usize) -> io::Result<Vec<PathBuf>> {
        let mut folders: Vec<PathBuf> = self.aside_folders().into_iter().map(|(_, path)| path).collect();
        let bytes = |folder: &&PathBuf| {
            let files = walk(folder, &|_| true).unwrap_or_default();
            files.iter().filter(|(_, metadata)| metadata.is_file()).map(|(_, file)| file.len()).sum::<u64>()
        };
        let largest = folders.iter().rev().max_by_key(bytes).cloned();
        folders.truncate(folders.len().saturating_sub(newest));
        folders.retain(|folder| Some(folder) != largest.as_ref());

        let restored = walk(&self.path, &|path| !self.exclude.matches(path))?;
        let restored: BTreeSet<Vec<u8>> = restored.iter().map(|(path, _)| without_numbers(path)).collect();
        let mut pruned = Vec::new();
        for folder in folders.into_iter().filter(|folder| !folder.is_symlink() && folder.is_dir()) {
            if delete_versions(&folder, &restored)? {
                pruned.push(folder);
            }
        }
        Ok(pruned)
    }
}

/// Deletes the entries of `folder` that are versions of the `restored` ones. Returns whether a file was among them.
fn delete_versions(folder: &Path, restored: &BTreeSet<Vec<u8>>) -> io::Result<bool> {
    let mut has_deleted = false;
    // Reversed, a folder comes after its content. Removing it fails unless it is empty.
    for (path, metadata) in walk(folder, &|_| true)?.into_iter().rev() {
        if metadata.is_dir() {
            let _ = fs::remove_dir(folder.join(path));
        } else if restored.contains(&without_numbers(&path)) {
            fs::remove_file(folder.join(path))?;
            has_deleted = true;
        }
    }
    let _ = fs::remove_dir(folder);
    Ok(has_deleted)
}

impl Swap<'_> {
    /// Plans the renames inside the folder `relative`.
    fn plan(&mut self, relative: &Path) -> io::Result<()> {
        let Workdir { path: root, exclude, .. } = self.workdir;
        let mut staying = Vec::new();
        for entry in root.join(relative).read_dir()? {
            let entry = entry?;
            let path = relative.join(entry.file_name());
            let old = entry.metadata()?;
            let new = self.staged.join(&path).symlink_metadata().ok();
            let has_excluded = || {
                let inside = walk(&entry.path(), &|_| true).unwrap_or_default();
                inside.iter().any(|(inner, _)| exclude.matches(&path.join(inner)))
            };

            if exclude.matches(&path) {
                staying.push(entry.file_name());
                continue;
            } else if old.is_dir() && old.mode() & OWNER_WRITE == 0 {
                self.read_only.push((entry.path(), old.mode()));
            }

            if old.is_dir() && new.as_ref().map_or_else(has_excluded, Metadata::is_dir) {
                self.times.extend(new.and_then(|new| new.modified().ok()).map(|time| (entry.path(), time)));
                self.plan(&path)?;
                staying.push(entry.file_name());
            } else if is_same(&entry.path(), &self.staged.join(&path)) {
                self.renames.push(Rename {
                    from: entry.path(),
                    to: root.join(STAGING).join(self.renames.len().to_string()),
                });
            } else {
                self.renames.push(Rename { from: entry.path(), to: self.aside.join(path) });
            }
        }

        let new = self.staged.join(relative);
        for entry in new.is_dir().then(|| new.read_dir()).transpose()?.into_iter().flatten() {
            let entry = entry?;
            if !staying.contains(&entry.file_name()) {
                self.renames
                    .push(Rename { from: entry.path(), to: root.join(relative).join(entry.file_name()) });
            }
        }
        Ok(())
    }

    fn create_parent(&self, path: &Path) -> io::Result<()> {
        if path.starts_with(&self.aside) {
            private::ensure_dir(&self.workdir.aside)?;
        }
        path.parent().map_or(Ok(()), private::create_dir_all)
    }

    fn apply(&self) -> io::Result<()> {
        let set_modes = |extra| {
            for (folder, mode) in &self.read_only {
                // If this fails, so does the rename, with a better message.
                let _ = fs::set_permissions(folder, fs::Permissions::from_mode(mode | extra));
            }
        };

        set_modes(OWNER_WRITE);
        for (done, Rename { from, to }) in self.renames.iter().enumerate() {
            let renamed = self.create_parent(to).and_then(|()| fs::rename(from, to));
            if let Err(error) = renamed {
                self.renames[..done].iter().rev().for_each(|Rename { from, to }| _ = fs::rename(to, from));
                set_modes(0);

                // Remove the folders that were created for the renames, so that they do not count as moved aside.
                let parents = self.renames[..=done].iter().flat_map(|rename| rename.to.ancestors().skip(1));
                let mut created: Vec<_> =
                    parents.filter(|parent| parent.starts_with(&self.workdir.aside)).collect();
                created.sort();
                created.into_iter().rev().for_each(|folder| _ = fs::remove_dir(folder));

                return Err(io::Error::other(format!(
                    "cannot move {} to {} ({error}); move it yourself, or leave it out with --exclude",
                    from.display(),
                    to.display()
                )));
            }
        }

        // Setting the time of another user's folder fails, which is no reason to refuse the checkpoint.
        self.times
            .iter()
            .for_each(|(path, time)| _ = File::open(path).and_then(|folder| folder.set_modified(*time)));
        Ok(())
    }
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    // Only `statx` recognises a bind mount from the same file system, and only since Linux 5.8.
    is_mount_root(path) || device(path).is_some_and(|own| path.parent().and_then(device) != Some(own))
}

/// Returns whether the two paths are links with the same target, or regular files with the same bytes.
fn is_same(one: &Path, other: &Path) -> bool {
    let compare = || {
        let first = one.symlink_metadata()?;
        let second = other.symlink_metadata()?;
        if !(first.is_file() && second.is_file() && first.len() == second.len()) {
            return Ok(one.read_link()? == other.read_link()?);
        }
        let open = |path| File::open(path).map(|file| BufReader::with_capacity(PIECE_BYTES, file));
        let mut one = open(one)?;
        let mut other = open(other)?;
        loop {
            let left = one.fill_buf()?;
            let right = other.fill_buf()?;
            let length = left.len().min(right.len());
            if length == 0 || left[..length] != right[..length] {
                return io::Result::Ok(left == right);
            }
            one.consume(length);
            other.consume(length);
        }
    };
    compare().unwrap_or(false)
}
