//! Stores the *late files*: those that the command has written after its last put, such as a final model.
//!
//! They join the round of that put, which keeps its number, metric and pin. So a program that numbers its rounds, or
//! reads its step from the round, goes on as before if the job is resumed. No stored file is ever taken away.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::http::Method;
use replication::Digest;
use serde::{Deserialize, Serialize};
use serde_json::json;
use support::private;

use super::watch::Watch;
use super::{Runner, log};
use crate::client::code_of;
use crate::folder::{Exclude, Source, is_log, modified_ns};
use crate::http::{CheckpointInfo, Code, FileInfo};
use crate::jobs::PutOptions;

/// The environment variable with the path of the command's [`LastPut`].
pub(super) const LAST_PUT_VARIABLE: &str = "CHECKPOINT_STORE_LAST_PUT";

/// What a put of the folder tells `run`, beyond what the store knows. The Python adapters tell nothing.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cli) struct LastPut {
    pub(in crate::cli) digest: String,
    /// Whether the program has chosen the round.
    pub(in crate::cli) is_numbered: bool,
    /// The patterns that the put has left out, one per line.
    pub(in crate::cli) exclude: String,
}

impl LastPut {
    /// Tells the `run` that has started this process.
    pub(in crate::cli) fn announce(&self) {
        if let Some(path) = std::env::var_os(LAST_PUT_VARIABLE) {
            self.write(Path::new(&path));
        }
    }

    /// A failure is no reason to fail the put, because `run` then treats it like that of an adapter.
    pub(super) fn write(&self, path: &Path) {
        let _ = std::fs::remove_file(path);
        let _ = private::create_new(path).and_then(|mut file| file.write_all(&serde_json::to_vec(self)?));
    }

    fn read(path: &Path) -> Option<Self> {
        let text = private::open(path, File::options().read(true)).and_then(io::read_to_string).ok()?;
        serde_json::from_str(&text).ok()
    }
}

/// The job's newest round.
struct Newest {
    info: CheckpointInfo,
    files: BTreeMap<PathBuf, FileInfo>,
    put: Option<LastPut>,
}

fn is_same(stored: &FileInfo, file: &Metadata) -> bool {
    (stored.bytes, stored.modified_ns) == (file.len(), Some(modified_ns(file)))
}

impl Newest {
    /// The folder, inside a numbered round, for the late versions of that round's own files.
    fn side_folder(&self) -> PathBuf {
        format!("after-round-{}", self.info.round).into()
    }

    /// Returns whether the file or link `path`, which the command has written, is late.
    fn lacks(&self, path: &Path, file: &Metadata) -> bool {
        let has = |path: &Path| self.files.get(path).is_some_and(|stored| is_same(stored, file));
        if has(path) || has(&self.side_folder().join(path)) {
            return false;
        } else if self.put.is_some() && file.is_file() {
            return true;
        }

        // Only the time tells a late file from one that the put has left out, or has stored under another path.
        let put_ns = self.files.values().filter_map(|stored| stored.modified_ns).max().unwrap_or(0);
        let changed = Duration::new(file.ctime().unsigned_abs(), file.ctime_nsec() as u32);
        let is_elsewhere =
            |(other, stored): (&PathBuf, _)| other.file_name() == path.file_name() && is_same(stored, file);
        changed >= Duration::from_nanos(put_ns) && !self.files.iter().any(is_elsewhere)
    }

    /// Returns whether the late file `path` would take the place of stored content. A longer log only adds to it.
    fn is_replaced_by(&self, path: &Path, file: &Metadata) -> bool {
        self.files.get(path).is_some_and(|stored| !is_log(path) || file.len() < stored.bytes)
    }
}

impl Runner {
    /// Stores the late files, if there are any. Without a `lease`, the command has already finished the job.
    pub(super) async fn store_late_files(&self, lease: Option<u64>, watch: &Watch<'_>) -> anyhow::Result<()> {
        let client = self.client.retrying(Duration::MAX);
        let Some(newest) = self.newest(lease).await? else {
            // An adapter whose saves have all failed leaves only logs, which must not let its job finish.
            let is_result = |(path, file): (&PathBuf, &Metadata)| {
                file.is_file() && file.len() > 0 && (lease.is_none() || !is_log(path))
            };
            if watch.written(&self.dir.exclude)?.iter().any(is_result) {
                let source = Source::scan(&self.dir.path, &self.dir.exclude)?;
                let stored =
                    client.put_as(self.job(), lease, Arc::new(source), PutOptions::default()).await?;
                let put = LastPut { digest: stored.digest, is_numbered: false, exclude: String::new() };
                put.write(&self.dir.last_put_file);
            }
            return Ok(());
        };

        let exclude =
            self.dir.exclude.clone().with_lines(newest.put.as_ref().map_or("", |put| &put.exclude))?;
        let mut late = watch.written(&exclude)?;
        late.retain(|path, file| newest.lacks(path, file));
        if late.is_empty() {
            return Ok(());
        }

        // In doubt, take no number that the program may want.
        let is_numbered = newest.put.as_ref().is_none_or(|put| put.is_numbered);
        let replacing = late.iter().filter(|(path, file)| newest.is_replaced_by(path, file));
        let replacing: BTreeSet<&Path> = replacing.map(|(path, _)| path.as_path()).collect();
        let adds_round = !replacing.is_empty() && !is_numbered;
        let mut set_apart = if adds_round { BTreeSet::new() } else { replacing };
        set_apart.retain(|path| !watch.is_carried_along(newest.info.round, &newest.files[*path]));

        let has_all = newest.files.keys().all(|path| self.dir.path.join(path).is_file());
        let staging;
        let download;
        let source = if newest.put.is_some() && has_all && set_apart.is_empty() {
            Source::scan(&self.dir.path, &exclude)?
        } else {
            staging = self.dir.staging()?;
            download = self.download(newest.info.round, lease, staging.path()).await?;
            let place = |path: &Path| {
                if set_apart.contains(path) { newest.side_folder().join(path) } else { path.to_owned() }
            };
            let added = Source::scan_files(&self.dir.path, late.keys().map(PathBuf::as_path))?;
            Source::scan(&download.path, &Exclude::default())?.overlaid(added, place)
        };

        let options = if adds_round {
            PutOptions { round: Some(newest.info.round + 1), ..PutOptions::default() }
        } else {
            let digest =
                Digest::from_hex(&newest.info.digest).context("the daemon sent an invalid digest")?;
            PutOptions { amend: Some(digest), ..PutOptions::default() }
        };
        let stored = client.put_as(self.job(), lease, Arc::new(source), options).await?;

        if let Some(put) = newest.put.as_ref() {
            let put = LastPut { digest: stored.digest, is_numbered, exclude: put.exclude.clone() };
            put.write(&self.dir.last_put_file);
        }
        log(format_args!("round {} has the files that the command wrote after its last put", stored.round));
        if !set_apart.is_empty() {
            let folder = newest.side_folder();
            log(format_args!(
                "its own files are unchanged; their later versions are in its {}/",
                folder.display()
            ));
        }
        Ok(())
    }

    /// Returns `None` if the job has no round that can be read.
    async fn newest(&self, lease: Option<u64>) -> anyhow::Result<Option<Newest>> {
        let query = lease.map(|token| format!("?lease={token}")).unwrap_or_default();
        let rounds: Vec<CheckpointInfo> =
            self.call(Method::GET, &format!("checkpoints{query}"), json!({})).await?;
        let Some(info) = rounds.into_iter().next() else { return Ok(None) };

        let path = format!("checkpoints/{}/files{query}", info.round);
        let files = match self.call::<Vec<FileInfo>>(Method::GET, &path, json!({})).await {
            Err(error) if code_of(&error) == Some(Code::CheckpointLost) => return Ok(None),
            files => files?.into_iter().map(|file| (file.path.clone().into(), file)).collect(),
        };
        let put = LastPut::read(&self.dir.last_put_file).filter(|put| put.digest == info.digest);
        Ok(Some(Newest { info, files, put }))
    }
}
