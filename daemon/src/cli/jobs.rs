//! The subcommands that show and control whole jobs: `jobs`, `stop`, `resume`, `finish` and `rm`.

use std::time::Duration;

use anyhow::bail;
use axum::http::Method;
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::checkpoints::JobArgs;
use super::{Connection, print_json, print_line};
use crate::BadInput;
use crate::client::RETRY_INTERVAL;
use crate::http::CheckpointInfo;
use crate::jobs::{JobName, JobState, JobStatus, Metrics};
use crate::view::{self, list};

/// How many rows the list of all jobs has for each step of a Flower app.
const ATTENDANCE_ROWS: usize = 3;

#[derive(Debug, Args)]
pub(super) struct JobsArgs {
    /// Show only this job. For a Flower app, also show who has answered in its earlier rounds.
    #[arg(long, value_name = "NAME")]
    job: Option<JobName>,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl JobsArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.connection.client();
        let jobs = match &self.job {
            Some(job) => vec![client.job(job).await?],
            None => client.jobs().await?,
        };
        if self.json {
            return print_json(&jobs);
        } else if jobs.is_empty() {
            print_line("no jobs");
            return Ok(());
        }
        let mut table = view::jobs(&jobs);
        for JobStatus { job, warnings, .. } in &jobs {
            table.notes.extend(warnings.iter().map(|warning| format!("warning of {job}: {warning}")));
        }
        print_line(table);
        if let Some(machines) = view::machines(&jobs) {
            print_line(format_args!("\n{machines}"));
        }

        let mut attendance = Vec::new();
        for job in view::attended_jobs(&jobs, None) {
            let metrics: Metrics = client.get(&format!("/v1/jobs/{job}/metrics")).await?;
            attendance.push((job.clone(), metrics.attendance));
        }
        let max_rows = if self.job.is_some() { usize::MAX } else { ATTENDANCE_ROWS };
        if let Some(mut table) = view::attendance(&attendance, max_rows) {
            if self.job.is_none() {
                table.notes.extend(jobs.iter().filter_map(view::absence_warning));
            }
            print_line(format_args!("\n{table}"));
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct StopArgs {
    #[command(flatten)]
    job: JobArgs,
    /// End the training program's lease at once, so that it cannot save, and drop the saves that are not replicated
    /// yet.
    #[arg(long)]
    force: bool,
    /// How long to wait for the training program to save and stop. With 0, only ask it to.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u32,
}

impl StopArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.job.connection.client();
        let job = &self.job.job;
        let saved_round = client.job(job).await?.lag.map(|lag| lag.saved_round);
        self.job.call::<()>(Method::POST, "/stop", &json!({ "force": self.force })).await?;

        let deadline = Instant::now() + Duration::from_secs(self.wait.into());
        loop {
            let JobStatus { state, host, round, .. } = client.job(job).await?;
            if let Some(saved) = saved_round.filter(|_| host.is_none() && round < saved_round) {
                print_line(format_args!(
                    "warning: round {saved} was saved, but is dropped before its replication"
                ));
            }

            let at = round.map_or("without a checkpoint".into(), |round| format!("at round {round}"));
            match host {
                None if state == JobState::Finished => {
                    print_line(format_args!("job {job} has finished {at}"))
                }
                None => print_line(format_args!(
                    "job {job} is stopped {at}; `checkpoint-store resume --job {job}` continues it"
                )),
                Some(host) if self.wait == 0 => {
                    print_line(format_args!("asked the training program on node {host} to stop"))
                }
                Some(host) if Instant::now() >= deadline => bail!(
                    "the training program on node {host} has not stopped yet; wait longer, or end its lease with --force"
                ),
                Some(_) => {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            return Ok(());
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct ResumeArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Continue a Flower job although its run config or its app's files have changed, or although it has stopped
    /// because its result may be wrong.
    #[arg(long)]
    accept_changes: bool,
}

impl ResumeArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let client = self.job.connection.client();
        let job = &self.job.job;
        let before = client.job(job).await?;
        if self.accept_changes {
            self.job.call::<()>(Method::DELETE, "/inputs", &()).await?;
        }
        self.job.call::<()>(Method::POST, "/resume", &json!({})).await?;
        let from = before.round.map_or("from the start".into(), |round| format!("from round {round}"));
        match before.host {
            Some(host) => print_line(format_args!("job {job} is running on node {host}")),
            None if client.job(job).await?.state == JobState::Queued => {
                print_line(format_args!("job {job} is queued, and continues {from} when it is its turn"))
            }
            None if before.standbys.is_empty() => {
                print_line(format_args!("job {job} continues {from} once a training program is ready"))
            }
            None => print_line(format_args!("job {job} continues {from}")),
        }
        Ok(())
    }
}

pub(super) async fn finish(args: JobArgs) -> anyhow::Result<()> {
    let Some(token) = args.lease() else {
        bail!(BadInput(
            "only a command under `checkpoint-store run` can finish its job; use `stop` otherwise".into()
        ));
    };
    super::run::wait_for_markers(token).await?;
    let client = args.connection.client();
    let path = format!("/v1/jobs/{}/finish?lease={token}", args.job);
    client.retrying(Duration::MAX).call(Method::POST, &path, &json!({})).await
}

#[derive(Debug, Args)]
pub(super) struct RmArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Delete the job even if it has pinned rounds or training programs. The programs then start it from scratch.
    #[arg(long)]
    force: bool,
}

impl RmArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let job = &self.job.job;
        let status = self.job.connection.client().job(&self.job.job).await?;
        let rounds: Vec<CheckpointInfo> = self.job.call(Method::GET, "/checkpoints", &()).await?;
        let pinned: Vec<u64> = rounds.iter().filter(|info| info.pinned).map(|info| info.round).collect();
        let trainers: Vec<_> = status.host.iter().chain(&status.standbys).collect();
        if !self.force && !trainers.is_empty() {
            bail!(
                "job {job} has training programs (nodes: {}); `stop` it or end their processes first, or use --force",
                list(trainers)
            );
        } else if !self.force && !pinned.is_empty() {
            bail!("job {job} has pinned rounds ({}); `unpin` them first, or use --force", list(pinned));
        }

        let inputs = self.job.call::<serde_json::Value>(Method::GET, "/inputs", &()).await;
        let is_flower_job = inputs.is_ok_and(|inputs| !inputs.is_null());
        self.job.call::<()>(Method::DELETE, "", &()).await?;
        print_line(format_args!(
            "deleted job {job} (rounds: {})",
            list(rounds.iter().map(|info| info.round))
        ));
        if is_flower_job {
            print_line(format_args!(
                "Each machine keeps {job}.states and {job}.files in its store folder, because no\n\
                 backup has them. Delete them unless you will restore the job."
            ));
        }
        Ok(())
    }
}
