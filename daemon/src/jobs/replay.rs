//! Frees what a finished job no longer needs: its good round, and the earlier rounds that a Flower job has kept for a
//! replay.
//!
//! Until then, a failover needs the latter. So the leader removes them afterwards, by rewriting each retained checkpoint
//! without its [`REPLAY_FOLDER`]. The next leader continues if that is interrupted.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use replication::Node;
use replication::blobs::PinnedBlob;
use serde::Deserialize;
use tokio::time::timeout;

use super::catalog::{Catalog, Content, REPLAY_FOLDER, Stored};
use super::register::Writer;
use super::{Jobs, read};
use crate::Error;

/// How often the leader looks for finished jobs that its predecessor or a `restore` has left.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
const RUN_FILE: &str = "run.json";
const MAX_RUN_FILE_BYTES: u64 = 64 << 20;

/// A part of the [`RUN_FILE`]; see `checkpoints.py`.
#[derive(Deserialize)]
struct RunFile {
    /// The kept files that a resumed job needs: the result of each call of a strategy's `start()`.
    needed_files: Vec<String>,
}

impl Jobs {
    /// Runs forever. While this host leads, frees what finished jobs no longer need.
    pub(crate) async fn free_finished_jobs(&self) -> ! {
        loop {
            let _ = timeout(SWEEP_INTERVAL, self.released.notified()).await;
            let Ok(leader) = self.as_leader() else { continue };

            let catalogs = Catalog::all(&self.store().known());
            let keeps_more = |catalog: &&Catalog| {
                !catalog.bases.is_empty() || catalog.good_rounds().before_failures.is_some()
            };
            for Catalog { job, .. } in catalogs.iter().filter(keeps_more) {
                if let Err(error) = Box::pin(leader.free_finished(job)).await {
                    tracing::debug!(%job, %error, "cannot free the kept rounds yet");
                }
            }
        }
    }
}

/// Removes the kept rounds from all checkpoints in the catalog of `writer`.
pub(super) async fn free(node: &Node, writer: &mut Writer<'_, Catalog>) -> Result<(), Error> {
    let mut catalog = writer.read().await?;
    let mut newest = None;

    // Newest first, so that a base changes only after the checkpoints that rely on it. Each one is the data of a
    // write of its own, so it is replicated before the original is dropped.
    for (at, stored) in catalog.checkpoints.clone().iter().enumerate() {
        let blob = without_replay(node, &catalog, stored).await?;
        newest.get_or_insert_with(|| blob.clone());
        if Content::of(&blob) != stored.content {
            catalog.version += 1;
            catalog.checkpoints[at].content = Content::of(&blob);
            writer.write(catalog.clone(), blob).await?;
        }
    }

    if let Some(newest) = newest {
        writer.write(catalog.without_bases(), newest).await?;
    }
    Ok(())
}

async fn without_replay(node: &Node, catalog: &Catalog, stored: &Stored) -> Result<PinnedBlob, Error> {
    let original = read(node, catalog, stored).await?;
    let Some(RunFile { needed_files }) = read_run_file(&original).await? else { return Ok(original) };

    let mut sources = vec![original.clone()];
    if let Some(base) = catalog.base_of(stored.round).and_then(|round| catalog.find(Some(round))) {
        sources.push(read(node, catalog, base).await?);
    }

    let paths = original.files().unwrap_or_default().iter().map(|file| &file.path);
    let mut upload = node.store.blobs().upload_folder();
    for path in paths.filter(|path| !path.starts_with(REPLAY_FOLDER)).chain(&needed_files) {
        if let Some((source, range)) =
            sources.iter().find_map(|source| Some((source, source.range_of(path)?)))
        {
            upload.copy_file(path, source, range).await?;
        }
    }
    Ok(upload.finish().await?)
}

/// Returns `None` unless the Flower runtime has written `checkpoint`.
async fn read_run_file(checkpoint: &PinnedBlob) -> Result<Option<RunFile>, Error> {
    let range = checkpoint.range_of(RUN_FILE).filter(|range| range.end - range.start <= MAX_RUN_FILE_BYTES);
    let Some(range) = range else { return Ok(None) };
    let parts: Vec<_> = checkpoint.read(range).try_collect().await?;
    Ok(serde_json::from_slice(&parts.concat()).ok())
}
