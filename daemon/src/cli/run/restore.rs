//! Puts the job's newest checkpoint into the folder, before the command starts.

use std::path::Path;

use anyhow::{Context as _, bail};
use axum::http::Method;
use serde_json::json;
use tokio::time::sleep;

use super::{Runner, log};
use crate::BadInput;
use crate::cli::progress_bar;
use crate::client::{Download, RETRY_INTERVAL, Staged, code_of};
use crate::http::{CheckpointInfo, Code};

impl Runner {
    /// Replaces the folder's content with the newest checkpoint that is intact, and returns its round.
    pub(super) async fn restore(&self, token: u64) -> anyhow::Result<Option<u64>> {
        let context = || format!("cannot restore into {}, which is unchanged", self.args.dir.display());
        let rounds: Vec<CheckpointInfo> =
            self.call(Method::GET, &format!("checkpoints?lease={token}"), json!({})).await?;

        let staging = self.dir.staging().with_context(context)?;
        let mut restored = None;
        for CheckpointInfo { round, folder, .. } in &rounds {
            if !folder {
                bail!(BadInput(format!("job {} stores files, not folders; use another --job", self.job())));
            }
            match self.download(*round, Some(token), staging.path()).await {
                Err(error) if code_of(&error) == Some(Code::CheckpointLost) => {
                    log(format_args!("warning: round {round} is lost, because no host has an intact copy"));
                }
                downloaded => {
                    restored = Some((*round, downloaded.with_context(context)?));
                    break;
                }
            }
        }

        if restored.is_none() && !rounds.is_empty() {
            bail!(BadInput(format!(
                "all rounds of job {0} are lost. If {1} has a checkpoint, run `checkpoint-store put --job {0} {1}`; to \
                 start again, run `checkpoint-store rm --job {0}`",
                self.job(),
                self.args.dir.display()
            )));
        }

        let nothing = staging.path().join("nothing");
        let aside = self
            .dir
            .replace(restored.as_ref().map_or(&nothing, |(_, staged)| &staged.path))
            .with_context(context)?;
        if let Some(aside) = aside {
            log(format_args!("moved the files that the checkpoint does not have to {}", aside.display()));
            match self.dir.prune_aside(self.args.keep_aside as usize) {
                Ok(deleted) => deleted.iter().for_each(|old| {
                    log(format_args!(
                        "deleted the older checkpoint files in {} (see --keep-aside)",
                        old.display()
                    ))
                }),
                Err(error) => log(format_args!("warning: cannot delete older files next to it: {error}")),
            }
        }

        self.remove_markers(|_| true).with_context(context)?;
        let round = restored.map(|(round, _)| round);
        log(round.map_or("starting: the job has no checkpoint yet".into(), |round| {
            format!("resuming from round {round}")
        }));
        Ok(round)
    }

    /// Waits until `round` can be read, and says why. The cluster may have a quorum while all copies are unreachable.
    async fn open(&self, round: u64, lease: Option<u64>) -> anyhow::Result<Download> {
        let mut logged = String::new();
        loop {
            let reason = match self.client.open(self.job(), Some(round), lease, true).await {
                Err(error) if matches!(code_of(&error), Some(Code::Unavailable | Code::NotReady)) => {
                    error.to_string()
                }
                download => return download,
            };
            if reason != logged {
                log(format_args!("waiting, because {reason}"));
                logged = reason;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn download(
        &self,
        round: u64,
        lease: Option<u64>,
        parent: &Path,
    ) -> anyhow::Result<Staged> {
        let open = || self.open(round, lease);
        match open().await?.stage_in(parent, &progress_bar()).await {
            // The daemon aborts a download when it finds a damaged chunk. The next request then either gets the
            // repaired round, or says that it is lost.
            Err(_) => open().await?.stage_in(parent, &progress_bar()).await,
            staged => staged,
        }
    }
}
