//! `backup` and `restore`: a copy of the retained checkpoints that outlives the cluster.

mod directory;
mod origin;
mod restore;
mod staging;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use clap::Args;

use self::directory::{BATCH_BYTES, Checkpoint, Directory, Job};
use self::origin::Origin;
pub(super) use self::restore::RestoreArgs;
use super::{Connection, print_line, progress_bar};
use crate::BadInput;
use crate::cli::paths::own_path;
use crate::client::NoAnswer;
use crate::jobs::{JobName, Lag};
use crate::view::{list, size};

/// How often a job is listed again because it dropped its newest checkpoint before the download began.
const MAX_LISTINGS: usize = 10;

#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    /// The folder of the backup: a new or empty one, or an earlier backup to update.
    #[arg(value_parser = own_path())]
    dir: PathBuf,
    /// Read the store folder of a stopped host instead of the running cluster. The store is not changed.
    #[arg(long, value_name = "FOLDER", value_parser = own_path())]
    store: Option<PathBuf>,
    /// Give up what the backup has of this job, and keep only what the cluster has now. May be repeated.
    ///
    /// Without this option, the backup keeps jobs that the cluster has deleted, and refuses to update a job
    /// that has gone back to an earlier round or was started anew.
    #[arg(long, value_name = "JOB")]
    forget: Vec<JobName>,
    #[command(flatten)]
    connection: Connection,
}

/// Returns whether `new` continues the training in `old`, so that it may replace `old` in a backup.
fn continues(new: &Job, old: &Job) -> bool {
    let Some(saved) = old.checkpoints.first() else { return true };
    let follows = |newest: &Checkpoint| new.identity.continues(newest.round, &old.identity, saved.round);
    saved.is_among(&new.checkpoints) || new.checkpoints.first().is_some_and(follows)
}

fn rounds(checkpoints: &[Checkpoint]) -> String {
    let rounds: Vec<String> = checkpoints.iter().map(|checkpoint| checkpoint.round.to_string()).collect();
    format!("{} {}", if rounds.len() == 1 { "round" } else { "rounds" }, rounds.join(", "))
}

/// The work since the last commit of the backup.
#[derive(Default)]
struct Pending {
    /// The size of the checkpoints that were copied or verified.
    bytes: u64,
    /// What to print once it is true.
    summaries: Vec<String>,
}

impl Pending {
    fn commit(&mut self, directory: &mut Directory) -> anyhow::Result<()> {
        directory.commit()?;
        std::mem::take(self).summaries.into_iter().for_each(print_line);
        Ok(())
    }
}

impl BackupArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let mut origin = match &self.store {
            Some(path) => Origin::store(path).await?,
            None => Origin::cluster(self.connection.client()).await?,
        };
        // A program that mirrors the folder would replace a good backup with an empty one.
        if !origin.has_checkpoints() && !Directory::has_jobs(&self.dir)? {
            for (job, lag) in origin.lagging() {
                report_lag(job, lag);
            }
            bail!(
                "no checkpoint is stored, so no backup was written; on a new cluster, `restore` the last one first"
            );
        }

        let mut directory = Directory::create(&self.dir)?;
        let jobs: BTreeSet<JobName> = directory.manifest.jobs.keys().cloned().chain(origin.jobs()).collect();

        if let Some(unknown) = self.forget.iter().find(|job| !jobs.contains(job)) {
            bail!(BadInput(format!("--forget {unknown}: neither the backup nor the cluster has that job")));
        }

        let mut failed = BTreeSet::new();
        let mut pending = Pending::default();
        for job in &jobs {
            match self.update(&mut origin, &mut directory, job, &mut pending).await {
                Ok(true) => {}
                Ok(false) => _ = failed.insert(job.to_string()),
                Err(error) => {
                    pending.commit(&mut directory)?;
                    return Err(error.context(format!("cannot back up job {job}")));
                }
            }

            if pending.bytes >= BATCH_BYTES {
                pending.commit(&mut directory)?;
                origin.expire_listing();
            }
        }
        pending.commit(&mut directory)?;

        for (job, lag) in origin.lagging() {
            let newest = directory.manifest.jobs.get(job).and_then(|job| job.checkpoints.first());
            if newest.is_none_or(|newest| newest.round < lag.saved_round) {
                report_lag(job, lag);
            }
            // Every running job lags at times, so only one that is missing altogether fails the backup.
            if newest.is_none() {
                failed.insert(job.to_string());
            }
        }

        if let Origin::Store { damage: Some(damage), .. } = &origin {
            bail!("{damage}, so the backup may lack newer checkpoints; prefer the store of another host");
        }
        ensure!(failed.is_empty(), "the backup of these jobs is incomplete: {}", list(&failed));
        if directory.manifest.jobs.is_empty() {
            print_line("no checkpoints");
        }
        Ok(())
    }

    /// Prepares the update of one job's backup. Returns whether it is complete; if not, has said why.
    async fn update(
        &self,
        origin: &mut Origin,
        directory: &mut Directory,
        name: &JobName,
        pending: &mut Pending,
    ) -> anyhow::Result<bool> {
        let old = directory.manifest.jobs.get(name).filter(|_| !self.forget.contains(name)).cloned();
        'listing: for _ in 0..MAX_LISTINGS {
            let described = origin.describe(name).await?;
            let checkpoints =
                described.as_ref().or(old.as_ref()).into_iter().flat_map(|job| &job.checkpoints);
            pending.bytes += checkpoints.map(|checkpoint| checkpoint.bytes).sum::<u64>();

            let mut job = match (described, &old) {
                (None, None) => {
                    directory.set(name, None);
                    return Ok(true);
                }
                (None, Some(old)) => {
                    let kept = rounds(&old.checkpoints);
                    print_line(format_args!(
                        "job {name}: no longer exists; keeping {kept} until you pass --forget {name}"
                    ));
                    return Ok(is_intact(directory, name, old));
                }
                (Some(job), Some(old)) if !continues(&job, old) => {
                    explain_divergence(name, &job, old);
                    return Ok(false);
                }
                (Some(job), _) => job,
            };

            // Rounds that an interrupted backup has left must not take the space of the new ones.
            directory.prune(name, &job.checkpoints)?;

            let mut is_complete = true;
            let mut has_newest = true;
            let mut copied_bytes = 0;
            // The newest comes first, because it matters most and a running job may drop it later.
            for (age, checkpoint) in std::mem::take(&mut job.checkpoints).into_iter().enumerate() {
                match copy(origin, directory, name, &checkpoint).await {
                    Ok(Some(bytes)) => {
                        copied_bytes += bytes;
                        job.checkpoints.push(checkpoint);
                    }
                    Ok(None) if age == 0 => continue 'listing,
                    Ok(None) => {}
                    Err(error) if error.is::<NoAnswer>() => return Err(error),
                    Err(error) => {
                        eprintln!("job {name}: cannot copy round {}: {error:#}", checkpoint.round);
                        is_complete = false;
                        has_newest &= age > 0;
                        // The backup's own copy may be unreadable only for now.
                        if old.as_ref().is_some_and(|old| checkpoint.is_among(&old.checkpoints)) {
                            job.checkpoints.push(checkpoint);
                        }
                    }
                }
            }

            // Unless it has copied a newer round, an update without the newest would only take rounds away.
            let newest = |job: &Job| job.checkpoints.first().map(|checkpoint| checkpoint.round);
            if !has_newest && newest(&job) <= old.as_ref().and_then(newest) {
                if let Some(old) = &old {
                    print_line(format_args!("job {name}: {}; not updated", rounds(&old.checkpoints)));
                }
                return Ok(false);
            }

            let summary = format!("job {name}: {}; copied {}", rounds(&job.checkpoints), size(copied_bytes));
            pending.summaries.push(summary);
            directory.set(name, Some(job));
            return Ok(is_complete);
        }

        eprintln!(
            "job {name}: it drops its checkpoints faster than they can be requested; keep more with `retain --last`"
        );
        Ok(false)
    }
}

/// Copies `checkpoint` unless the backup has it intact. Returns the number of bytes copied, or `None` if the job has
/// dropped the checkpoint.
async fn copy(
    origin: &Origin,
    directory: &mut Directory,
    job: &JobName,
    checkpoint: &Checkpoint,
) -> anyhow::Result<Option<u64>> {
    if directory.verify(job, checkpoint).is_ok() {
        return Ok(Some(0));
    }
    let Some(download) = origin.open(job, checkpoint).await? else { return Ok(None) };
    directory.add(job, checkpoint, download, &progress_bar()).await?;
    Ok(Some(checkpoint.bytes))
}

fn report_lag(job: &JobName, Lag { saved_round, age_s, .. }: Lag) {
    print_line(format_args!(
        "job {job}: round {saved_round} is saved, but not replicated yet, so the backup lacks it (lag: {age_s} s)"
    ));
}

/// Verifies a job that only the backup has, and reports its damaged rounds.
fn is_intact(directory: &Directory, name: &JobName, job: &Job) -> bool {
    let mut is_intact = true;
    for checkpoint in &job.checkpoints {
        if let Err(error) = directory.verify(name, checkpoint) {
            eprintln!("job {name}: round {} is damaged: {error:#}", checkpoint.round);
            is_intact = false;
        }
    }
    is_intact
}

/// Tells the user why `job` cannot replace `old`, its earlier state in the backup.
fn explain_divergence(name: &JobName, job: &Job, old: &Job) {
    eprintln!(
        "job {name}: its {} cannot replace the backup's {}, because the job went back or was started \
         anew. Use another folder, or replace them with --forget {name}",
        rounds(&job.checkpoints),
        rounds(&old.checkpoints)
    );
}
