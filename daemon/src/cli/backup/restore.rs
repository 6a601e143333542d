//! `restore`: stores the jobs of a backup in a cluster.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use axum::http::Method;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::directory::{Checkpoint, Directory, Job};
use super::origin::{describe_jobs, statuses};
use super::rounds;
use crate::BadInput;
use crate::cli::paths::own_path;
use crate::cli::{Connection, print_line, progress_bar};
use crate::client::{Client, RETRY_TIMEOUT};
use crate::http::CheckpointInfo;
use crate::jobs::{GoodRounds, Identity, JobName, JobState, MAX_RETAINED, PutOptions};
use crate::view::list;

/// The time of a job up to this size goes into waiting for the cluster's disks, so such jobs are restored concurrently.
const SMALL_JOB_BYTES: u64 = 1_000_000;
const CONCURRENT_JOBS: usize = 32;

#[derive(Debug, Args)]
pub(in crate::cli) struct RestoreArgs {
    /// The folder that `backup` wrote, or a copy of it.
    #[arg(value_parser = own_path())]
    dir: PathBuf,
    /// Restore only this job. May be repeated.
    #[arg(long = "job", value_name = "NAME")]
    jobs: Vec<JobName>,
    /// Leave out the checkpoints whose files are missing or damaged, instead of restoring nothing.
    ///
    /// This also finds the intact rounds of a backup whose upload was interrupted.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    connection: Connection,
}

impl RestoreArgs {
    pub(in crate::cli) async fn run(self) -> anyhow::Result<()> {
        let directory =
            if self.skip_damaged { Directory::salvage(&self.dir)? } else { Directory::open(&self.dir)? };
        let shown = self.dir.display();
        let mut jobs = directory.manifest.jobs.clone();
        if let Some(unknown) = self.jobs.iter().find(|name| !jobs.contains_key(name)) {
            let names: Vec<String> = jobs.keys().map(JobName::to_string).collect();
            bail!(BadInput(format!("--job {unknown}: {shown} has only the jobs [{}]", names.join(", "))));
        }
        jobs.retain(|name, _| self.jobs.is_empty() || self.jobs.contains(name));
        let client = self.connection.client();
        // Fail early if there is no cluster, because the verification reads the whole backup.
        statuses(&client).await?;
        for (name, job) in &mut jobs {
            for checkpoint in std::mem::take(&mut job.checkpoints) {
                let round = checkpoint.round;
                match directory.verify(name, &checkpoint) {
                    Ok(()) => job.checkpoints.push(checkpoint),
                    Err(error) if self.skip_damaged => {
                        eprintln!("job {name}: skipping round {round}: {error:#}");
                        // An earlier round must not pass for the result of a finished job.
                        if job.checkpoints.is_empty() && job.state == JobState::Finished {
                            job.state = JobState::Stopped;
                        }
                    }
                    Err(error) => bail!(BadInput(format!(
                        "round {round} of job {name} is damaged: {error:#}. Nothing was restored; copy the backup \
                         again, or add --skip-damaged"
                    ))),
                }
            }
        }
        let lost: Vec<JobName> =
            jobs.extract_if(.., |_, job| job.checkpoints.is_empty()).map(|(name, _)| name).collect();
        ensure!(
            !jobs.is_empty(),
            BadInput(format!("{shown} has no intact checkpoints; name another backup"))
        );

        let states = statuses(&client).await?;
        let mut described = describe_jobs(&client, None, &states).await?;
        let mut plan = Vec::new();
        for (name, job) in &jobs {
            let found = described.remove(name).map(|found| (found.identity, found.checkpoints));
            let (identity, checkpoints) = found.unwrap_or_default();
            let state = states.get(name).map_or(JobState::Waiting, |status| status.state);
            let present = Present { identity, state, checkpoints };
            let needs_restore =
                present.needs_restore(name, &directory.manifest.jobs[name], job.checkpoints[0].round)?;
            if present.newest().is_some() {
                check_intact(&client, name, job).await?;
            }

            if needs_restore {
                plan.push((name, job, present.newest()));
            } else {
                print_line(format_args!(
                    "job {name}: nothing restored, because the cluster's job is at least as far: {} with {}",
                    present.state,
                    rounds(&present.checkpoints)
                ));
            }
        }

        let restore_one = async |&(name, job, newest): &(&JobName, &Job, Option<u64>)| {
            let restored = restore(&client, &directory, name, job, newest).await;
            let kept = restored.with_context(|| {
                format!("job {name} is not restored yet; repeat this command to continue")
            })?;
            let state = match job.state {
                JobState::Waiting => String::new(),
                state => format!("; it is {state} until `checkpoint-store resume --job {name}`"),
            };
            anyhow::Ok(format!("job {name}: restored {}{state}", rounds(&kept)))
        };
        for together in plan.chunk_by(|(_, first, _), (_, second, _)| is_small(first) && is_small(second)) {
            let mut summaries = stream::iter(together).map(restore_one).buffered(CONCURRENT_JOBS);
            while let Some(summary) = summaries.try_next().await? {
                print_line(summary);
            }
        }

        ensure!(
            lost.is_empty(),
            "some jobs were not restored, because {shown} has no intact round of them: {}",
            list(lost)
        );
        Ok(())
    }
}

fn is_small(job: &Job) -> bool {
    job.checkpoints.iter().map(|checkpoint| checkpoint.bytes).sum::<u64>() <= SMALL_JOB_BYTES
}

/// Fails if the cluster lists the job as restored, but could resume it only from before the backup. Warns of pinned
/// rounds that only the backup has. Rounds only increase, so neither can be added to the job as it is.
async fn check_intact(client: &Client, name: &JobName, saved: &Job) -> anyhow::Result<()> {
    let path = format!("/v1/jobs/{name}/checkpoints?replicas=true");
    let listed: Vec<CheckpointInfo> = client.retrying(RETRY_TIMEOUT).get(&path).await?;
    let Some(newest) = listed.first().map(|info| info.round) else { return Ok(()) };
    let intact: Vec<u64> =
        listed.iter().filter(|info| !info.replicas.is_empty()).map(|info| info.round).collect();

    let round = saved.checkpoints[0].round;
    ensure!(
        newest < round || intact.iter().any(|intact| *intact >= round),
        BadInput(format!(
            "no running host has round {newest} of job {name} intact. Nothing was restored; start all hosts, or \
             first delete the job with `checkpoint-store rm --job {name}`"
        ))
    );

    for Checkpoint { round, pinned, .. } in &saved.checkpoints {
        if *pinned && *round < newest && !intact.contains(round) {
            eprintln!(
                "warning: the pinned round {round} of job {name} is only in the backup, whose next update may drop it. \
                 To keep it, make further backups in another folder"
            );
        }
    }
    Ok(())
}

/// What the cluster has under the name of a job in the backup.
struct Present {
    identity: Identity,
    state: JobState,
    checkpoints: Vec<Checkpoint>,
}

impl Present {
    fn newest(&self) -> Option<u64> {
        self.checkpoints.first().map(|checkpoint| checkpoint.round)
    }

    /// Returns whether the job `saved`, whose newest intact checkpoint is of `round`, has yet to be restored. Fails
    /// if that would overwrite other work.
    fn needs_restore(&self, name: &JobName, saved: &Job, round: u64) -> Result<bool, BadInput> {
        // An interrupted restore leaves the job stopped, so any other state is the job's own.
        let is_stopped = self.state == JobState::Stopped;
        let is_complete =
            self.newest().is_some_and(|newest| self.identity.continues(newest, &saved.identity, round));
        if is_complete && (!is_stopped || self.newest() > Some(round)) {
            return Ok(false);
        }

        // A restored checkpoint may be cut into other chunks than the original, and then has another digest.
        let is_restored = |own: &Checkpoint| {
            is_stopped
                && saved.checkpoints.iter().any(|other| other.round == own.round && other.bytes == own.bytes)
        };
        let is_saved = |own: &Checkpoint| {
            self.identity.lineage == saved.identity.lineage
                && (own.is_among(&saved.checkpoints) || is_restored(own))
        };

        let remedy = "Nothing was restored; select other jobs with --job, or";
        if !self.checkpoints.iter().all(is_saved) {
            let what = if self.identity.lineage == saved.identity.lineage {
                "another state of"
            } else {
                "a different"
            };
            return Err(BadInput(format!(
                "the cluster has {what} job {name}, with {}. {remedy} end its training programs and delete it with \
                 `checkpoint-store rm --job {name}`",
                rounds(&self.checkpoints)
            )));
        }
        if self.state == JobState::Running {
            return Err(BadInput(format!(
                "job {name} is running. {remedy} run `checkpoint-store stop --job {name}`"
            )));
        }
        Ok(true)
    }
}

/// Stores the checkpoints of `job` after the round `newest`, which an earlier attempt has reached. Returns those that
/// the job then has.
async fn restore(
    client: &Client,
    directory: &Directory,
    name: &JobName,
    job: &Job,
    newest: Option<u64>,
) -> anyhow::Result<Vec<Checkpoint>> {
    let call = async |method: Method, path: &str, body: Value| {
        let path = format!("/v1/jobs/{name}/{path}");
        client.retrying(RETRY_TIMEOUT).call::<Value>(method, &path, &body).await.map(drop)
    };

    // The job stays stopped if the restore is interrupted, so that no trainer resumes from an older round.
    call(Method::POST, "stop", json!({})).await?;
    call(Method::PUT, "identity", json!(job.identity)).await?;
    call(Method::PUT, "retention", json!(job.retention)).await?;

    // The new cluster does not know what went wrong, so only pins keep the job's good rounds.
    let GoodRounds { before_failures, before_divergence } = job.good_rounds;
    let pins = job.checkpoints.iter().filter(|checkpoint| checkpoint.pinned).count();
    let good_rounds = [before_failures, before_divergence].into_iter().flatten();
    let good_rounds: Vec<u64> = good_rounds.take(MAX_RETAINED.saturating_sub(pins)).collect();

    // Oldest first, because rounds only increase.
    for checkpoint in job.checkpoints.iter().rev().filter(|checkpoint| Some(checkpoint.round) >= newest) {
        let Checkpoint { round, metric, pinned, .. } = *checkpoint;
        if Some(round) > newest {
            let source = Arc::new(directory.source(name, checkpoint)?);
            let bar = if is_small(job) { ProgressBar::hidden() } else { progress_bar() };
            let options = PutOptions { round: Some(round), metric, ..PutOptions::default() };
            client.retrying(RETRY_TIMEOUT).put(name, source.clone(), options, &bar).await?;
        }
        if pinned || good_rounds.contains(&round) {
            call(Method::PUT, &format!("checkpoints/{round}/pin"), Value::Null).await?;
        }
    }

    match job.state {
        JobState::Stopped => {}
        JobState::Finished => call(Method::POST, "finish", json!({})).await?,
        _ => call(Method::POST, "resume", json!({})).await?,
    }

    let path = format!("/v1/jobs/{name}/checkpoints");
    let listed: Vec<CheckpointInfo> = client.retrying(RETRY_TIMEOUT).get(&path).await?;
    Ok(listed.into_iter().map(Checkpoint::from).collect())
}
