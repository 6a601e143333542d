//! The layout of a backup on disk.
//!
//! ```text
//!   backup.json                  the manifest: every job with its retention policy, state and rounds
//!   jobs/JOB/ROUND-DIGEST        a checkpoint, as the file or folder that was stored
//!   jobs/JOB/ROUND-DIGEST.json   its index: the entries with their times, modes, link targets and checksums
//! ```
//!
//! A checkpoint is written before its index, the index before the manifest that names it, and nothing is deleted
//! before a manifest without it is on disk. A backup that is killed at any point therefore stays usable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};

use crate::BadInput;
use crate::client::{Download, Staged};
use crate::folder::{Checksummed, Exclude, OWN_FILES, Source};
use crate::http::CheckpointInfo;
use crate::jobs::{JobName, JobState, Retention};

const MANIFEST: &str = "backup.json";
const LOCK: &str = ".checkpoint-lock";
const FORMAT: u32 = 1;
/// Number of hexadecimal digits of the digest in a checkpoint's name. They tell apart two checkpoints that have
/// the same round because of a rollback.
const DIGEST_DIGITS: usize = 16;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    checkpoint_store_backup: u32,
    pub(super) jobs: BTreeMap<JobName, Job>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Job {
    /// Identifies the job's cluster and its first checkpoint there, unless it came from a stopped store.
    pub(super) lineage: Option<String>,
    pub(super) state: JobState,
    pub(super) retention: Retention,
    /// Newest first.
    pub(super) checkpoints: Vec<Checkpoint>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) round: u64,
    pub(super) digest: String,
    pub(super) bytes: u64,
    pub(super) folder: bool,
    pub(super) metric: Option<f64>,
    pub(super) pinned: bool,
}

impl From<CheckpointInfo> for Checkpoint {
    fn from(CheckpointInfo { round, digest, bytes, folder, metric, pinned, .. }: CheckpointInfo) -> Self {
        Self { round, digest, bytes, folder, metric, pinned }
    }
}

impl Checkpoint {
    fn name(&self) -> String {
        let digits: String =
            self.digest.chars().filter(char::is_ascii_hexdigit).take(DIGEST_DIGITS).collect();
        format!("{}-{digits}", self.round)
    }

    /// Returns whether `others` include this round with the same content.
    pub(super) fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| (other.round, &other.digest) == (self.round, &self.digest))
    }
}

fn is_checkpoint_name(name: &str) -> bool {
    name.split_once('-').is_some_and(|(round, digits)| {
        round.parse::<u64>().is_ok()
            && digits.len() == DIGEST_DIGITS
            && u64::from_str_radix(digits, 16).is_ok()
    })
}

/// A backup folder that no other process changes while this value exists.
pub(super) struct Directory {
    root: PathBuf,
    pub(super) manifest: Manifest,
    _lock: Option<File>,
}

impl Directory {
    /// Opens a backup for reading. It may be on a read-only disk.
    pub(super) fn open(root: &Path) -> anyhow::Result<Self> {
        let lock = File::open(root.join(LOCK)).ok();
        if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
            bail!(in_use(root));
        }
        let missing =
            || BadInput(format!("{} has no {MANIFEST}; name a folder that `backup` wrote", root.display()));
        Ok(Self { root: root.into(), manifest: read_manifest(root)?.ok_or_else(missing)?, _lock: lock })
    }

    /// Opens a backup for writing, or starts one in a new or empty folder.
    pub(super) fn create(root: &Path) -> anyhow::Result<Self> {
        let shown = root.display();
        let is_foreign = |name: &PathBuf| !Exclude::default().matches(name);
        if names_in(root).iter().any(is_foreign) && read_manifest(root)?.is_none() {
            bail!(BadInput(format!("{shown} is not empty and has no {MANIFEST}; name a new folder")));
        }

        let unwritable =
            |error| BadInput(format!("{shown} cannot be written ({error}); name another folder"));
        DirBuilder::new().recursive(true).mode(0o700).create(root).map_err(unwritable)?;
        let lock = File::create(root.join(LOCK)).map_err(unwritable)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!(in_use(root)),
            locked => locked.with_context(|| format!("cannot lock {shown}"))?,
        }

        let empty = Manifest { checkpoint_store_backup: FORMAT, jobs: BTreeMap::new() };
        let directory =
            Self { root: root.into(), manifest: read_manifest(root)?.unwrap_or(empty), _lock: Some(lock) };

        // Remove the temporary files of a backup that was killed.
        for name in names_in(root) {
            if name.to_string_lossy().starts_with(OWN_FILES) && name != Path::new(LOCK) {
                remove(&root.join(name))?;
            }
        }

        if !root.join(MANIFEST).exists() {
            directory.write_json(&root.join(MANIFEST), &directory.manifest)?;
            sync(&root.join(".."))?;
        }
        Ok(directory)
    }

    fn folder_of(&self, job: &JobName) -> PathBuf {
        self.root.join("jobs").join(job.to_string())
    }

    /// Returns the paths of a checkpoint and of its index.
    fn paths(&self, job: &JobName, checkpoint: &Checkpoint) -> (PathBuf, PathBuf) {
        let path = self.folder_of(job).join(checkpoint.name());
        (path.clone(), path.with_extension("json"))
    }

    /// Returns a checkpoint for reading, with the times, modes and links that its index records.
    pub(super) fn source(&self, job: &JobName, checkpoint: &Checkpoint) -> anyhow::Result<Source> {
        let (path, index) = self.paths(job, checkpoint);
        let read = || {
            let entries: Vec<Checksummed> = serde_json::from_slice(&fs::read(&index)?)?;
            let source = Source::recorded(&path, checkpoint.folder, entries)?;
            ensure!(source.bytes() == checkpoint.bytes, "it lists other files than the checkpoint had");
            Ok(source)
        };
        read().with_context(|| format!("cannot read {}", index.display()))
    }

    /// Returns whether the backup has an intact copy of `checkpoint`. Without `verify`, trusts files that have
    /// their recorded size and were not modified after their index.
    pub(super) fn has(&self, job: &JobName, checkpoint: &Checkpoint, verify: bool) -> bool {
        let Ok(source) = self.source(job, checkpoint) else { return false };
        let (_, index) = self.paths(job, checkpoint);
        let indexed = index.metadata().and_then(|index| index.modified());
        (!verify && indexed.is_ok_and(|time| source.is_untouched_since(time))) || source.verify().is_ok()
    }

    /// Writes `download` as the copy of `checkpoint`, in place of any damaged one.
    pub(super) async fn add(
        &self,
        job: &JobName,
        checkpoint: &Checkpoint,
        download: Download,
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let Staged { folder: _staging, path: staged, entries } = download.stage_in(&self.root, bar).await?;
        let (path, index) = self.paths(job, checkpoint);
        let folder = self.folder_of(job);
        let context = || format!("cannot write {}", path.display());
        fs::create_dir_all(&folder).with_context(context)?;
        remove(&path)?;
        fs::rename(staged, &path).with_context(context)?;
        folder.ancestors().take(3).try_for_each(sync)?;
        self.write_json(&index, &entries)
    }

    /// Replaces the manifest's entry of `job`, or removes it. Then deletes the job's other checkpoints.
    pub(super) fn commit(&mut self, name: &JobName, job: Option<Job>) -> anyhow::Result<()> {
        let kept: BTreeSet<String> =
            job.iter().flat_map(|job| &job.checkpoints).map(Checkpoint::name).collect();
        if self.manifest.jobs.get(name) != job.as_ref() {
            self.manifest.jobs.remove(name);
            self.manifest.jobs.extend(job.map(|job| (name.clone(), job)));
            self.write_json(&self.root.join(MANIFEST), &self.manifest)?;
        }
        let folder = self.folder_of(name);
        // In reverse order, so that an index goes before its checkpoint.
        for found in names_in(&folder).into_iter().rev() {
            let text = found.to_string_lossy();
            let stem = text.strip_suffix(".json").unwrap_or(&text);
            if is_checkpoint_name(stem) && !kept.contains(stem) {
                remove(&folder.join(&found))?;
            }
        }
        // Fails unless the folder is empty.
        let _ = fs::remove_dir(folder);
        Ok(())
    }

    /// Replaces the file `path` atomically and durably.
    fn write_json(&self, path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
        let write = || {
            let temporary = self.root.join(format!("{OWN_FILES}json"));
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec_pretty(value)?)?;
            file.sync_all()?;
            fs::rename(temporary, path)
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        path.parent().map_or(Ok(()), sync)
    }
}

fn in_use(root: &Path) -> anyhow::Error {
    anyhow::anyhow!("another backup or restore is using {}; wait until it has ended", root.display())
}

fn read_manifest(root: &Path) -> Result<Option<Manifest>, BadInput> {
    let path = root.join(MANIFEST);
    let invalid = |reason: String| {
        BadInput(format!(
            "{} is not a manifest that this version can read ({reason}); name another folder",
            path.display()
        ))
    };
    let manifest: Manifest = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => serde_json::from_slice(&read.map_err(|error| invalid(error.to_string()))?)
            .map_err(|error| invalid(error.to_string()))?,
    };
    let is_ordered = |job: &Job| job.checkpoints.is_sorted_by(|newer, older| newer.round > older.round);
    match manifest.checkpoint_store_backup {
        FORMAT if manifest.jobs.values().all(is_ordered) => Ok(Some(manifest)),
        FORMAT => Err(invalid("its rounds are out of order".into())),
        other => Err(invalid(format!("format {other}"))),
    }
}

fn names_in(folder: &Path) -> BTreeSet<PathBuf> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name().into()).collect()
}

fn sync(folder: &Path) -> anyhow::Result<()> {
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .with_context(|| format!("cannot sync {}", folder.display()))
}

fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    };
    removed.with_context(|| format!("cannot delete {}", path.display()))
}
