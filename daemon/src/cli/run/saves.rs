//! Saves the folder when the command asks for that with a marker, and finishes the job once its result is stored.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::http::Method;
use serde_json::json;
use tokio::time::sleep;

use super::late::LastPut;
use super::watch::Watch;
use super::{Runner, log};
use crate::cli::checkpoints::{DIR_VARIABLE, is_under_every, report_failed_put, report_save};
use crate::client::{NoAnswer, code_of};
use crate::durable::{self, IfExists};
use crate::folder::Source;
use crate::http::{CheckpointInfo, Code};
use crate::jobs::PutOptions;

/// The user's command creates this file to signal that its folder holds a complete checkpoint. `run` stores the
/// folder and then removes the file. The name may end with `-` and the fencing token.
pub(super) const MARKER: &str = ".checkpoint-ready";
/// A marker with this content asks only for the [late files](super::late).
const LATE_FILES: &str = "late files";
const MARKER_INTERVAL: Duration = Duration::from_millis(50);

fn markers(token: u64) -> [String; 2] {
    [MARKER.to_owned(), format!("{MARKER}-{token}")]
}

/// Waits until `run` has answered the markers of the command that has started this process, and has stored what the
/// command has written since.
pub(in crate::cli) async fn wait_for_markers(token: u64) -> anyhow::Result<()> {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else { return Ok(()) };
    let markers = markers(token).map(|marker| dir.join(marker));
    let answered = async || {
        while markers.iter().any(|marker| marker.exists()) {
            sleep(MARKER_INTERVAL).await;
        }
    };

    answered().await;
    if dir.exists() {
        let [_, marker] = &markers;
        let request = if is_under_every() { "" } else { LATE_FILES };
        durable::write(marker, request.as_bytes(), IfExists::Replace)
            .with_context(|| format!("cannot create {}", marker.display()))?;
        answered().await;
    }
    Ok(())
}

impl Runner {
    /// Stores the folder whenever the command creates a marker, until the command `has_exited`.
    pub(super) async fn store_on_request(&self, token: u64, watch: &Watch<'_>, has_exited: &Cell<bool>) {
        let markers = markers(token);
        loop {
            let is_last = has_exited.get();
            if let Some(marker) =
                markers.iter().map(|marker| self.dir.path.join(marker)).find(|path| path.exists())
            {
                if let Err(error) = self.answer(&marker, token, watch).await {
                    report_failed_put(&self.client, self.job(), token, &error).await;
                }
                if let Err(error) = self.remove_markers(|name| markers.iter().any(|marker| marker == name)) {
                    log(format_args!("warning: cannot remove {MARKER}: {error}"));
                    sleep(self.args.grace).await;
                }
            }
            if is_last {
                return;
            }
            sleep(MARKER_INTERVAL).await;
        }
    }

    async fn answer(&self, marker: &Path, token: u64, watch: &Watch<'_>) -> anyhow::Result<()> {
        if !std::fs::read(marker).is_ok_and(|request| request == LATE_FILES.as_bytes()) {
            return self.store(token).await;
        }
        match self.store_late_files(Some(token), watch).await {
            // The finish is refused for the same reason.
            Err(error) if code_of(&error) == Some(Code::Refused) => Ok(()),
            stored => stored,
        }
    }

    pub(super) fn remove_markers(&self, is_selected: impl Fn(&str) -> bool) -> io::Result<()> {
        for entry in self.dir.path.read_dir()? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(|name| name.starts_with(MARKER) && is_selected(name)) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    async fn store(&self, token: u64) -> anyhow::Result<()> {
        self.save(token, Source::scan(&self.dir.path, &self.dir.exclude)?).await
    }

    pub(super) async fn save(&self, token: u64, source: Source) -> anyhow::Result<()> {
        let client = self.client.retrying(Duration::MAX);
        let bar = indicatif::ProgressBar::hidden();
        let saved = client.save(self.job(), token, Arc::new(source), PutOptions::default(), &bar).await?;
        log(report_save(&saved));
        LastPut { digest: saved.digest, is_numbered: false, exclude: String::new() }
            .write(&self.dir.last_put_file);
        Ok(())
    }

    pub(super) async fn finish(&self, token: u64, watch: &Watch<'_>) -> anyhow::Result<()> {
        let dir = self.args.dir.display();
        let late = |error: anyhow::Error| {
            Unsaved(format!("the command has completed, but its result is only in {dir}: {error:#}"))
        };

        // A command that has finished the job itself has no lease any more.
        let has_lease = match self.store_late_files(Some(token), watch).await {
            Err(error) if error.is::<NoAnswer>() => return Err(error),
            Err(error) if code_of(&error) == Some(Code::LeaseLost) => false,
            Err(error) if code_of(&error) != Some(Code::Refused) => bail!(late(error)),
            _ => true,
        };
        self.mark_finished(token, watch).await?;

        if !has_lease || self.newest_round().await == Some(None) {
            self.store_late_files(None, watch).await.map_err(late)?;
        }
        match self.newest_round().await {
            Some(Some(round)) => log(format_args!("stored round {round}")),
            Some(None) => {
                log(format_args!("warning: the command has written nothing to {dir}, so nothing is stored"))
            }
            None => {}
        }
        Ok(())
    }

    /// Returns `None` if the cluster does not answer.
    async fn newest_round(&self) -> Option<Option<u64>> {
        let rounds: Vec<CheckpointInfo> = self.args.job.call(Method::GET, "/checkpoints", &()).await.ok()?;
        Some(rounds.first().map(|newest| newest.round))
    }

    async fn mark_finished(&self, token: u64, watch: &Watch<'_>) -> anyhow::Result<()> {
        let path = format!("finish?lease={token}");
        match self.call::<()>(Method::POST, &path, json!({})).await {
            // Storing this folder would make the restored round the job's result.
            Err(error) if code_of(&error) == Some(Code::Refused) && watch.is_unused() => {
                bail!(Unsaved(format!("the command has completed, but {error}")));
            }
            // The command's last put has failed or was cut off. Its files no longer change, so this one may succeed.
            Err(error) if code_of(&error) == Some(Code::Refused) => {
                let unsaved = |error| {
                    format!(
                        "the command has completed, but its last checkpoint is only in {}: {error:#}",
                        self.args.dir.display()
                    )
                };
                // Running the command again would move that checkpoint aside.
                self.store(token).await.map_err(|error| Unsaved(unsaved(error)))?;
                match self.call::<()>(Method::POST, &path, json!({})).await {
                    Err(error) if code_of(&error) == Some(Code::Refused) => bail!(Unsaved(unsaved(error))),
                    finished => finished?,
                }
            }
            finished => finished?,
        }
        Ok(())
    }
}

/// The command has completed, but its result cannot be stored. This ends `run`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unsaved(String);
