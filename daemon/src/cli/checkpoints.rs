//! The subcommands that manage a job's checkpoints: `ls`, `get`, `rollback`, `pin`, `unpin` and `retain`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use axum::http::Method;
use clap::Args;
use serde_json::json;

use super::{Connection, print_json, print_line, progress_bar, stop_signal};
use crate::BadInput;
use crate::cli::paths::own_path;
use crate::client::{Client, RETRY_TIMEOUT};
use crate::durable;
use crate::http::CheckpointInfo;
use crate::jobs::{JobName, Mode, Retention, RetentionChange, Saved};
use crate::view::{Table, size};

/// The environment variables through which `run` passes the job name, the lease token and its folder to its
/// command.
pub(super) const JOB_VARIABLE: &str = "CHECKPOINT_STORE_JOB";
pub(super) const LEASE_VARIABLE: &str = "CHECKPOINT_STORE_LEASE";
pub(super) const DIR_VARIABLE: &str = "CHECKPOINT_STORE_DIR";
/// Is 1 under `run --every`.
pub(super) const EVERY_VARIABLE: &str = "CHECKPOINT_STORE_EVERY";

pub(super) fn is_under_every() -> bool {
    std::env::var_os(EVERY_VARIABLE).is_some_and(|value| value == "1")
}

#[derive(Debug, Args)]
pub(super) struct JobArgs {
    /// The name of the job.
    #[arg(long, value_name = "NAME", env = JOB_VARIABLE)]
    pub(super) job: JobName,
    #[command(flatten)]
    pub(super) connection: Connection,
}

impl JobArgs {
    pub(super) async fn call<T: serde::de::DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl serde::Serialize,
    ) -> anyhow::Result<T> {
        let client = self.connection.client();
        let path = format!("/v1/jobs/{}{path}", self.job);
        client.retrying(RETRY_TIMEOUT).call(method, &path, body).await
    }

    /// Returns the lease token from the environment, if `run` started this process for the same job.
    pub(super) fn lease(&self) -> Option<u64> {
        let is_own = std::env::var(JOB_VARIABLE).is_ok_and(|job| job == self.job.to_string());
        std::env::var(LEASE_VARIABLE).ok().filter(|_| is_own)?.parse().ok()
    }
}

/// Warns of a failed put under `run`, and makes it the job's last error. The trainer continues, because its next
/// put may succeed, and killing it would lose more.
pub(super) async fn report_failed_put(client: &Client, job: &JobName, token: u64, error: &anyhow::Error) {
    eprintln!("checkpoint-store: warning: the checkpoint was not stored: {error:#}");
    let path = format!("/v1/jobs/{job}/progress?lease={token}");
    let body = json!({ "error": format!("{error:#}") });
    // If this fails too, the lease has ended.
    let _ = client.call::<()>(Method::POST, &path, &body).await;
}

/// Warns if the replication of an earlier save has failed. Returns a line about `saved`, which must not pass for a
/// stored checkpoint.
pub(super) fn report_save(saved: &Saved) -> String {
    if let Some(failure) = &saved.failure {
        eprintln!("checkpoint-store: warning: {failure}");
    }
    let replicated = saved.stored_round.map_or("none yet".into(), |round| format!("round {round}"));
    format!(
        "saved round {} on this host ({}); the replicas have {replicated}",
        saved.round,
        size(saved.bytes)
    )
}

#[derive(Debug, Args)]
pub(super) struct LsArgs {
    /// List all checkpoints of this job, and count their intact copies on the reachable hosts. By default,
    /// only each job's newest checkpoint is listed, with the space that the whole job holds on this host.
    #[arg(long, value_name = "NAME")]
    job: Option<JobName>,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl LsArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let of_job = |job| format!("/v1/jobs/{job}/checkpoints?replicas=true");
        let path = self.job.as_ref().map_or("/v1/jobs".into(), of_job);
        let listed: Vec<CheckpointInfo> = self.connection.client().retrying(RETRY_TIMEOUT).get(&path).await?;
        if let Some(job) = self.job.as_ref().filter(|_| listed.is_empty()) {
            self.connection.client().job(job).await?;
        }

        if self.json {
            return print_json(&listed);
        } else if listed.is_empty() {
            print_line("no checkpoints");
            return Ok(());
        }

        let row = |info: CheckpointInfo| {
            [
                info.job.to_string(),
                info.round.to_string(),
                size(info.bytes),
                if info.folder { "folder" } else { "file" }.into(),
                info.metric.map_or("-".into(), |metric| (metric as f32).to_string()),
                if info.pinned { "yes" } else { "-" }.into(),
                info.digest.chars().take(16).collect(),
                info.held_bytes.map_or_else(|| info.replicas.len().to_string(), size),
            ]
        };

        let last = if self.job.is_some() { "COPIES" } else { "JOB HOLDS" };
        let header = ["JOB", "ROUND", "SIZE", "KIND", "METRIC", "PINNED", "DIGEST", last];
        print_line(Table::new(header, listed.into_iter().map(row)));
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// Where to write the checkpoint: a new path, or an empty folder if the checkpoint is a folder.
    #[arg(value_parser = own_path())]
    path: PathBuf,
    #[command(flatten)]
    job: JobArgs,
    /// The round to download [default: the newest].
    #[arg(long, value_name = "N")]
    round: Option<u64>,
}

impl GetArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.job.connection.client();
        let job = &self.job.job;
        let path = std::path::absolute(&self.path)?;
        let parent = path.parent().unwrap_or(Path::new("/"));
        let shown = self.path.display();
        let is_empty_folder = path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
        if path.symlink_metadata().is_ok() && !is_empty_folder {
            bail!(BadInput(format!("{shown} exists; name a new path, or remove it")));
        } else if !parent.is_dir() {
            bail!(BadInput(format!("{} is not a folder; create it first", parent.display())));
        }

        let download = client.retrying(RETRY_TIMEOUT).open(job, self.round, self.job.lease(), false).await?;
        if is_empty_folder && !download.is_folder {
            bail!(BadInput(format!("the checkpoint is a file, and {shown} is a folder; name a new file")));
        }

        let round = download.round;
        let bar = progress_bar();
        let staged = tokio::select! {
            staged = download.stage_in(parent, &bar) => staged?,
            _ = stop_signal()? => bail!("interrupted"),
        };
        bar.finish_and_clear();
        super::metrics::add_csv(&client, job, round, &staged.path).await?;

        durable::rename(&staged.path, &path).with_context(|| format!("cannot write {shown}"))?;
        print_line(format_args!("wrote round {round} of job {job} to {shown}"));
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct RoundArgs {
    /// The round of a checkpoint, as listed by `ls --job NAME`.
    round: u64,
    #[command(flatten)]
    job: JobArgs,
}

impl RoundArgs {
    pub(super) async fn rollback(self) -> anyhow::Result<()> {
        self.job
            .call::<Vec<CheckpointInfo>>(Method::POST, "/rollback", &json!({ "round": self.round }))
            .await?;
        print_line(format_args!("job {} is rolled back to round {}", self.job.job, self.round));
        Ok(())
    }

    pub(super) async fn pin(self, pinned: bool) -> anyhow::Result<()> {
        let (method, done) = if pinned { (Method::PUT, "pinned") } else { (Method::DELETE, "unpinned") };
        self.job.call::<()>(method, &format!("/checkpoints/{}/pin", self.round), &()).await?;
        print_line(format_args!("{done} round {} of job {}", self.round, self.job.job));
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct RetainArgs {
    #[command(flatten)]
    job: JobArgs,
    #[command(flatten)]
    change: RetentionChange,
}

impl RetainArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let method = if self.change == RetentionChange::default() { Method::GET } else { Method::PUT };
        let Retention { last, best, mode, every_round } =
            self.job.call(method, "/retention", &self.change).await?;
        let order = if mode == Mode::Min { "lowest" } else { "highest" };
        let best = if best > 0 { format!(", the {best} with the {order} metric,") } else { String::new() };
        let every = if every_round { "; no round is skipped" } else { "" };
        print_line(format_args!(
            "job {} keeps its last {last}{best} and its pinned checkpoints{every}",
            self.job.job
        ));
        Ok(())
    }
}
