//! Saves the folder when the command asks for that with a marker, and finishes the job once its result is stored.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::http::Method;
use serde_json::json;
use tokio::time::sleep;

use super::watch::Watch;
use super::{Runner, log};
use crate::cli::checkpoints::{DIR_VARIABLE, is_under_every, report_failed_put, report_save};
use crate::client::code_of;
use crate::folder::Source;
use crate::http::{CheckpointInfo, Code};
use crate::jobs::PutOptions;

/// The user's command creates this file to signal that its folder holds a complete checkpoint. `run` stores the
/// folder and then removes the file. The name may end with `-` and the fencing token.
pub(super) const MARKER: &str = ".checkpoint-ready";
const MARKER_INTERVAL: Duration = Duration::from_millis(50);

fn markers(token: u64) -> [String; 2] {
    [MARKER.to_owned(), format!("{MARKER}-{token}")]
}

/// Waits until `run` has answered the markers of the command that has started this process. With `--every`, that
/// includes one for the last state of the folder.
pub(in crate::cli) async fn wait_for_markers(token: u64) -> anyhow::Result<()> {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else { return Ok(()) };
    if is_under_every() {
        let marker = dir.join(format!("{MARKER}-{token}"));
        std::fs::write(&marker, "").with_context(|| format!("cannot create {}", marker.display()))?;
    }

    while markers(token).iter().any(|marker| dir.join(marker).exists()) {
        sleep(MARKER_INTERVAL).await;
    }
    Ok(())
}

impl Runner {
    /// Stores the folder whenever the command creates a marker, until the command `has_exited`.
    pub(super) async fn store_on_request(&self, token: u64, has_exited: &Cell<bool>) {
        let markers = markers(token);
        loop {
            let is_last = has_exited.get();
            if markers.iter().any(|marker| self.dir.path.join(marker).exists()) {
                if let Err(error) = self.store(token).await {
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
        Ok(())
    }

    pub(super) async fn finish(&self, token: u64, watch: &Watch<'_>) -> anyhow::Result<()> {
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

        let rounds = self.args.job.call::<Vec<CheckpointInfo>>(Method::GET, "/checkpoints", &()).await;
        if let Ok([newest, ..]) = rounds.as_deref() {
            log(format_args!("stored round {}", newest.round));
        } else if rounds.is_ok() {
            log(format_args!(
                "warning: the command never stored a checkpoint, so its results are only on this host. Make it run \
                 `checkpoint-store put {}` after it has saved, or use --every",
                self.args.dir.display()
            ));
        }
        Ok(())
    }
}

/// The command has completed, but its result cannot be stored. This ends `run`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unsaved(String);
