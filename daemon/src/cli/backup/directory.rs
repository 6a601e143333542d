//! The layout of a backup on disk.
//!
//! ```text
//!   backup.json                  the manifest: every job with its identity, retention policy, state and rounds
//!   jobs/JOB/ROUND-DIGEST.tar    a checkpoint that is a folder; a large one continues in .tar.001 and so on
//!   jobs/JOB/ROUND-DIGEST.data   a checkpoint that is a file, split in the same way
//!   jobs/JOB/ROUND-DIGEST.json   its index: the size and checksum of each part
//!   jobs/JOB/ROUND-DIGEST.job    a manifest of only its job, from the time when it was copied
//! ```
//!
//! The layout needs only what every file system offers: regular files below 2 GiB, with lowercase ASCII names. It
//! does not rely on links, modes or times. A copy counts only once it has been read back.
//!
//! A checkpoint and its index are on disk before the manifest that names them, and nothing is deleted before a manifest
//! without it is on disk. A backup that is killed at any point therefore stays usable.
//! A program that uploads the folder keeps no such order, so `backup.json` may arrive long before or after its rounds.
//! The `.job` files then describe the rounds that are there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use support::private;

use super::staging::{NOT_KEPT, STAGED, Staging};
use crate::BadInput;
use crate::cli::paths::{check_own, create_own_dir};
use crate::client::Download;
use crate::durable::{self, IfExists, TEMPORARY_PREFIX};
use crate::folder::{OWN_FILES, Source, part_path};
use crate::http::CheckpointInfo;
use crate::jobs::{GoodRounds, Identity, JobName, JobState, Retention};

const MANIFEST: &str = "backup.json";
const JOBS: &str = "jobs";
const JOB_EXTENSION: &str = "job";
const LOCK: &str = ".checkpoint-lock";
/// The length of the random end of a temporary name.
const DRAWN_CHARACTERS: usize = 6;
const FORMAT: u32 = 2;
/// Small checkpoints share their syncs, and one update of the manifest, until they add up to this size.
pub(super) const BATCH_BYTES: u64 = 16_000_000;
/// The names that Windows and its file servers reserve for devices, some of them with a digit at the end.
const DEVICE_NAMES: [&str; 6] = ["con", "prn", "aux", "nul", "com", "lpt"];
/// Number of hexadecimal digits of the digest in a checkpoint's name. They tell apart two checkpoints that have
/// the same round because of a rollback.
const DIGEST_DIGITS: usize = 16;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    checkpoint_store_backup: u32,
    /// Orders the manifests of a folder. It is the Unix time, unless the clock has gone back.
    #[serde(default)]
    written_ms: u64,
    pub(super) jobs: BTreeMap<JobName, Job>,
}

impl Manifest {
    const EMPTY: Self = Self { checkpoint_store_backup: FORMAT, written_ms: 0, jobs: BTreeMap::new() };

    /// Returns `written_ms` for a manifest that follows this one.
    fn next_ms(&self) -> u64 {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        now_ms.max(self.written_ms.saturating_add(1))
    }

    /// Returns the jobs of this manifest and the `others`. The latest manifest of a job gives its state and its rounds.
    /// Earlier ones add the rounds that are still there, but only older ones, so that no rollback is undone.
    fn merged(
        &self,
        mut others: Vec<Self>,
        is_there: impl Fn(&JobName, &Checkpoint) -> bool,
    ) -> BTreeMap<JobName, Job> {
        others.push(self.clone());
        others.sort_by_key(|manifest| manifest.written_ms);

        let mut merged = BTreeMap::new();
        for Self { written_ms, jobs, .. } in others.into_iter().rev() {
            for (name, job) in jobs {
                // What `--forget` has given up must not return.
                let is_wanted = match self.jobs.get(&name).or(merged.get(&name)) {
                    Some(known) => known.identity.lineage == job.identity.lineage,
                    None => written_ms > self.written_ms,
                };
                if is_wanted {
                    let latest = merged.entry(name.clone()).or_insert_with(|| job.clone());
                    latest.add_older(
                        job.checkpoints.into_iter().filter(|checkpoint| is_there(&name, checkpoint)),
                    );
                }
            }
        }
        merged
    }
}

/// The part of a manifest that every format has.
#[derive(Deserialize)]
struct Versioned {
    checkpoint_store_backup: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) identity: Identity,
    pub(super) state: JobState,
    pub(super) retention: Retention,
    #[serde(default)]
    pub(super) good_rounds: GoodRounds,
    /// Newest first.
    pub(super) checkpoints: Vec<Checkpoint>,
}

impl Job {
    /// Adds those of `checkpoints` whose round is missing, and is before the newest.
    fn add_older(&mut self, checkpoints: impl Iterator<Item = Checkpoint>) {
        for checkpoint in checkpoints {
            if let Err(position @ 1..) =
                self.checkpoints.binary_search_by(|own| checkpoint.round.cmp(&own.round))
            {
                self.checkpoints.insert(position, checkpoint);
            }
        }
    }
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

fn is_checkpoint_extension(extension: &str) -> bool {
    ["json", JOB_EXTENSION].contains(&extension)
        || ["tar", "data"].iter().any(|first| is_part_of(extension, first))
}

/// Returns whether `name` is `first`, or a [later part](part_path) of that file.
fn is_part_of(name: &str, first: &str) -> bool {
    let number = name.rsplit('.').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    part_path(Path::new(first), number) == Path::new(name)
}

/// Returns whether a killed backup has left `path`. The prefix alone does not tell: `run` keeps a user's files under it.
fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_drawn_after =
        |prefix| name.strip_prefix(prefix).is_some_and(|drawn| drawn.len() == DRAWN_CHARACTERS);
    if !path.is_dir() {
        return is_drawn_after(TEMPORARY_PREFIX);
    }
    let is_staged = |name: &PathBuf| is_part_of(&name.to_string_lossy(), STAGED) && path.join(name).is_file();
    is_drawn_after(OWN_FILES) && names_in(path).iter().all(is_staged)
}

/// Returns the name of a job's folder. It is the job's name, unless a file system might refuse that name, or
/// confuse it with another one because it ignores case or drops dots.
fn folder_name(job: &JobName) -> String {
    let name = job.to_string();
    let plain = name.to_ascii_lowercase().replace('.', "_");
    if plain == name && !DEVICE_NAMES.contains(&name.trim_end_matches(char::is_numeric)) {
        return name;
    }
    format!("{plain}@{}", &blake3::hash(name.as_bytes()).to_hex()[..DIGEST_DIGITS])
}

/// A backup folder that no other process changes while this value exists.
pub(super) struct Directory {
    root: PathBuf,
    /// The manifest that is on disk.
    pub(super) manifest: Manifest,
    /// The entries that the next commit replaces or removes, and the files that it adds.
    changes: BTreeMap<JobName, Option<Job>>,
    staging: Option<Staging>,
    /// The size of the checkpoints in `staging`.
    batched_bytes: u64,
    _lock: Option<File>,
}

impl Directory {
    fn new(root: &Path, manifest: Manifest, lock: Option<File>) -> Self {
        Self {
            root: root.into(),
            manifest,
            changes: BTreeMap::new(),
            staging: None,
            batched_bytes: 0,
            _lock: lock,
        }
    }

    /// Opens a backup for reading. It may be on a read-only disk.
    pub(super) fn open(root: &Path) -> anyhow::Result<Self> {
        let lock = lock_shared(root)?;
        let Some(manifest) = read_manifest(root)? else {
            bail!(BadInput(format!(
                "{} has no {MANIFEST}; name a folder that `backup` wrote, or if its upload was interrupted, add \
                 --skip-damaged",
                root.display()
            )));
        };
        Ok(Self::new(root, manifest, lock))
    }

    /// Opens a backup whose upload may have been interrupted. The result lists every round that may be there.
    pub(super) fn salvage(root: &Path) -> anyhow::Result<Self> {
        let lock = lock_shared(root)?;
        check_entries(root)?;

        let path = root.join(MANIFEST);
        let is_json = |text: String| serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok();
        let is_torn = fs::read(&path).is_ok_and(|bytes| !common::text::decode(&bytes).is_ok_and(is_json));
        let listed = if is_torn { None } else { parse_manifest(root, &path)? };
        if listed.is_none() {
            eprintln!("warning: {} is missing or damaged, so whole jobs may be missing", path.display());
        }

        let mut others = Vec::new();
        for job in names_in(&root.join(JOBS)) {
            let folder = root.join(JOBS).join(job);
            for name in names_in(&folder) {
                if name.extension() == Some(JOB_EXTENSION.as_ref()) {
                    others.extend(parse_manifest(root, &folder.join(name)).unwrap_or_default());
                }
            }
        }

        let mut directory = Self::new(root, listed.unwrap_or(Manifest::EMPTY), lock);
        let is_there = |job: &JobName, checkpoint: &Checkpoint| {
            let (_, index) = directory.paths(job, checkpoint);
            index.exists()
        };
        directory.manifest.jobs = directory.manifest.merged(others, is_there);
        Ok(directory)
    }

    /// Returns whether `root` has a backup with a job.
    pub(super) fn has_jobs(root: &Path) -> Result<bool, BadInput> {
        Ok(read_manifest(root)?.is_some_and(|manifest| !manifest.jobs.is_empty()))
    }

    /// Opens a backup for writing, or starts one in a new or empty folder.
    pub(super) fn create(root: &Path) -> anyhow::Result<Self> {
        let shown = root.display();
        let is_foreign =
            |name: &PathBuf| name != LOCK && name != "lost+found" && !is_temporary(&root.join(name));
        if names_in(root).iter().any(is_foreign) && read_manifest(root)?.is_none() {
            bail!(BadInput(format!("{shown} is not empty and has no {MANIFEST}; name a new folder")));
        }

        let unwritable =
            |error| BadInput(format!("{shown} cannot be written ({error}); name another folder"));
        create_own_dir(root).map_err(unwritable)?;
        let lock =
            private::open(&root.join(LOCK), File::options().write(true).create(true)).map_err(unwritable)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!(in_use(root)),
            Err(error) => {
                eprintln!("warning: cannot lock {shown} ({error}); never run two backups into it at once")
            }
            Ok(()) => {}
        }

        let directory = Self::new(root, read_manifest(root)?.unwrap_or(Manifest::EMPTY), Some(lock));

        // Remove the temporary files of a backup that was killed.
        for name in names_in(root) {
            if is_temporary(&root.join(&name)) {
                remove(&root.join(name))?;
            }
        }

        if !root.join(MANIFEST).exists() {
            write_json(&root.join(MANIFEST), &directory.manifest)?;
            durable::sync(root).with_context(|| format!("cannot sync {shown}"))?;
        }
        Ok(directory)
    }

    fn folder_of(&self, job: &JobName) -> PathBuf {
        self.root.join(JOBS).join(folder_name(job))
    }

    /// Returns the paths of a checkpoint's first part and of its index.
    fn paths(&self, job: &JobName, checkpoint: &Checkpoint) -> (PathBuf, PathBuf) {
        let stem = self.folder_of(job).join(checkpoint.name());
        (stem.with_extension(if checkpoint.folder { "tar" } else { "data" }), stem.with_extension("json"))
    }

    /// Returns a checkpoint for reading.
    pub(super) fn source(&self, job: &JobName, checkpoint: &Checkpoint) -> anyhow::Result<Source> {
        let (first, index) = self.paths(job, checkpoint);
        let read = || {
            let source =
                Source::of_parts(&first, checkpoint.folder, serde_json::from_slice(&fs::read(&index)?)?);
            ensure!(source.bytes() >= checkpoint.bytes, "it lists too few parts");
            Ok(source)
        };
        read().with_context(|| format!("cannot read {}", index.display()))
    }

    /// Reads the copy of `checkpoint`, and fails unless it can be restored.
    pub(super) fn verify(&self, job: &JobName, checkpoint: &Checkpoint) -> anyhow::Result<()> {
        self.source(job, checkpoint)?.verify()
    }

    fn staging(&mut self) -> io::Result<&mut Staging> {
        let staging = self.staging.take().map_or_else(|| Staging::new(&self.root), Ok)?;
        Ok(self.staging.insert(staging))
    }

    /// Writes `download` as the copy of `checkpoint`, in place of any damaged one, and verifies it. If it joins the
    /// batch, the next [commit](Self::commit) completes that.
    pub(super) async fn add(
        &mut self,
        job: &JobName,
        checkpoint: &Checkpoint,
        download: Download,
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let (first, index) = self.paths(job, checkpoint);
        let context = || format!("cannot write {}", first.display());

        // A backup that is killed loses its batch. So one that does not fit in is put into place at once.
        let fits = self.batched_bytes + download.bytes < BATCH_BYTES;
        if fits {
            self.batched_bytes += download.bytes;
        }
        let mut own = (!fits).then(|| Staging::new(&self.root)).transpose().with_context(context)?;
        let staging = match &mut own {
            Some(own) => own,
            None => self.staging().with_context(context)?,
        };

        let parts = staging.add_download(&first, download, bar).await.with_context(context)?;
        staging.add_json(&index, &parts).with_context(context)?;
        own.map_or(Ok(()), |own| own.publish(&self.root.join(JOBS)))
    }

    /// Has the next [commit](Self::commit) replace the manifest's entry of a job, or remove it.
    pub(super) fn set(&mut self, name: &JobName, job: Option<Job>) {
        self.changes.insert(name.clone(), job);
    }

    /// Gives each checkpoint of `job` its own manifest, unless it has one.
    fn describe_rounds(&mut self, name: &JobName, job: &Job, written_ms: u64) -> anyhow::Result<()> {
        let manifest = Manifest { jobs: [(name.clone(), job.clone())].into(), written_ms, ..self.manifest };
        for checkpoint in &job.checkpoints {
            let path = self.folder_of(name).join(checkpoint.name()).with_extension(JOB_EXTENSION);
            if !path.exists() {
                let added = self.staging().and_then(|staging| staging.add_json(&path, &manifest));
                added.with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(())
    }

    /// Makes the added checkpoints and the changed entries durable. Then deletes the other checkpoints of those jobs.
    pub(super) fn commit(&mut self) -> anyhow::Result<()> {
        let mut changes = std::mem::take(&mut self.changes);
        let names: Vec<JobName> = changes.keys().cloned().collect();
        changes.retain(|name, job| self.manifest.jobs.get(name) != job.as_ref());

        let written_ms = self.manifest.next_ms();
        for (name, job) in &changes {
            job.iter().try_for_each(|job| self.describe_rounds(name, job, written_ms))?;
        }
        self.batched_bytes = 0;
        if let Some(staging) = self.staging.take() {
            staging.publish(&self.root.join(JOBS))?;
        }

        if !changes.is_empty() {
            self.manifest.written_ms = written_ms;
            for (name, job) in changes {
                self.manifest.jobs.remove(&name);
                self.manifest.jobs.extend(job.map(|job| (name, job)));
            }
            write_json(&self.root.join(MANIFEST), &self.manifest)?;
        }
        names.iter().try_for_each(|name| self.prune(name, &[]))
    }

    /// Deletes the checkpoints of a job that are neither in the manifest nor `wanted`, and temporary files.
    pub(super) fn prune(&self, name: &JobName, wanted: &[Checkpoint]) -> anyhow::Result<()> {
        let listed = self.manifest.jobs.get(name).into_iter().flat_map(|job| &job.checkpoints);
        let kept: BTreeSet<String> = listed.chain(wanted).map(Checkpoint::name).collect();

        let folder = self.folder_of(name);
        for found in names_in(&folder) {
            let text = found.to_string_lossy();
            let (stem, extension) = text.split_once('.').unwrap_or_default();
            let path = folder.join(&found);
            let is_own = is_checkpoint_name(stem) && is_checkpoint_extension(extension) && path.is_file();
            if is_temporary(&path) || (is_own && !kept.contains(stem)) {
                remove(&path)?;
            }
        }

        if kept.is_empty() {
            // Fails unless the folder is empty.
            let _ = fs::remove_dir(folder);
        }
        Ok(())
    }
}

/// Replaces the file `path` atomically and durably, and reads it back.
fn write_json(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    let write = || {
        let json = serde_json::to_vec_pretty(value)?;
        durable::write(path, &json, IfExists::Replace)?;
        ensure!(fs::read(path)? == json, NOT_KEPT);
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn lock_shared(root: &Path) -> anyhow::Result<Option<File>> {
    let lock = private::open(&root.join(LOCK), File::options().read(true)).ok();
    if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
        bail!(in_use(root));
    }
    Ok(lock)
}

fn in_use(root: &Path) -> anyhow::Error {
    anyhow::anyhow!("another backup or restore is using {}; wait until it has ended", root.display())
}

/// Refuses links and special files at or below `path`. They would lead reads, writes and deletions out of the
/// backup.
fn check_plain(path: &Path) -> Result<(), BadInput> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            names_in(path).iter().try_for_each(|name| check_plain(&path.join(name)))
        }
        Ok(found) if !found.is_file() => Err(BadInput(format!(
            "{} is a link or a special file, which no backup has; replace it with a copy",
            path.display()
        ))),
        _ => Ok(()),
    }
}

fn check_entries(root: &Path) -> Result<(), BadInput> {
    for entry in [root.join(MANIFEST), root.join(JOBS)] {
        check_plain(&entry)?;
        check_own(&entry)?;
    }
    Ok(())
}

fn read_manifest(root: &Path) -> Result<Option<Manifest>, BadInput> {
    check_entries(root)?;
    parse_manifest(root, &root.join(MANIFEST))
}

/// Reads the manifest `path` of the backup `root`, if it exists.
fn parse_manifest(root: &Path, path: &Path) -> Result<Option<Manifest>, BadInput> {
    let invalid = |reason: String| {
        BadInput(format!(
            "{} is not a manifest that this version can read ({reason}); name another folder, or try \
             `restore --skip-damaged`",
            path.display()
        ))
    };
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| invalid(error.to_string()))?,
    };
    let text = common::text::decode(&bytes).map_err(|error| invalid(error.to_string()))?;

    // The format is checked first, because another one may have other fields.
    let versioned: Versioned = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    let found = versioned.checkpoint_store_backup;
    if found != FORMAT {
        return Err(BadInput(format!(
            "{} has format {found}, but this program reads format {FORMAT}; use the version that wrote it",
            root.display()
        )));
    }

    let manifest: Manifest = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    let is_ordered = |job: &Job| job.checkpoints.is_sorted_by(|newer, older| newer.round > older.round);
    if !manifest.jobs.values().all(is_ordered) {
        return Err(invalid("its rounds are out of order".into()));
    }
    Ok(Some(manifest))
}

fn names_in(folder: &Path) -> BTreeSet<PathBuf> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name().into()).collect()
}

fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    };
    removed.with_context(|| format!("cannot delete {}", path.display()))
}
