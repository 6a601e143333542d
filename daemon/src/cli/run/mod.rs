//! `run`: keeps one instance of a command running somewhere in the cluster.
//!
//! ```text
//!   check     mistakes in the command       workdir    the folder: its lock, and restores
//!   owner     whose folder it is            failures   when to give up
//!   process   the command's processes       stopping   signals, the grace period, and what an exit means
//!   relay     spares it a second signal     outage     why the cluster is unavailable
//!   restore   fetches the checkpoint        saves      markers, and the finish
//!   watch     what the command has written  late       files written after the last put
//!   every     saves the folder unasked      pace       when to do that, from the command's `pauses`
//!   series    the versions of each file     cycle      which of them make up a checkpoint
//!   output    passes on what it prints
//! ```

mod check;
mod every;
mod failures;
mod late;
mod outage;
mod output;
mod owner;
mod process;
mod relay;
mod restore;
mod saves;
mod stopping;
mod watch;
mod workdir;

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::bail;
use axum::http::Method;
use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(super) use self::check::is_executable;
use self::every::Exit;
use self::failures::Failures;
use self::late::LAST_PUT_VARIABLE;
pub(super) use self::late::LastPut;
use self::output::Output;
pub(super) use self::owner::restore_lineage;
pub(super) use self::process::{KEEPER_COMMAND, keep};
use self::process::{Process, Report, Signals, kill_leftovers};
use self::relay::Relay;
pub(super) use self::saves::wait_for_markers;
use self::saves::{MARKER, Unsaved};
use self::stopping::{Outcome, Stopping};
use self::watch::Watch;
pub(super) use self::workdir::belongs_to_dir;
use self::workdir::{Lock, Workdir};
use super::checkpoints::{DIR_VARIABLE, EVERY_VARIABLE, JOB_VARIABLE, JobArgs, LEASE_VARIABLE};
use crate::BadInput;
use crate::cli::paths::own_path;
use crate::client::{Claim, Client, NoAnswer, RETRY_INTERVAL, code_of};
use crate::folder::Exclude;
use crate::http::{ClusterInfo, Code};
use crate::jobs::{JobName, JobState, JobStatus, LeaseState, Terms};

/// How long `run` waits after a failure before it requests the lease again, so that a standby host can get
/// the lease first.
const STANDBY_HEAD_START: Duration = Duration::from_secs(1);
/// After a signal, `run` waits for the last save until it has not moved for this long. The daemon then goes on alone.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The least progress timeout during a restore, whose work on the local disk the daemon does not see.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long `run` waits for the job's lineage before it exits.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `run` waits until the output of a failed command is in the job's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SECONDS: f64 = 1e9;

const AFTER_HELP: &str = "\
Start this on every host of the cluster. The one that gets the job's lease
restores the newest checkpoint into DIR and starts COMMAND. To store DIR as the
next checkpoint, the command either runs `checkpoint-store put DIR`, or creates
the file $CHECKPOINT_STORE_MARKER and leaves DIR unchanged until it is gone.
For a command that does neither, use --every.

If the command exits with 0 and was not told to stop, the job is finished,
with the files that it has written since its last put.
SIGTERM, SIGINT and SIGHUP stop the command, which may save until --grace has
passed. SIGUSR1 and SIGUSR2 are passed on to it, and make a standby exit.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct RunArgs {
    #[command(flatten)]
    job: JobArgs,
    /// The folder in which the command keeps its checkpoint.
    ///
    /// Each time the command starts, the folder's content is replaced with the job's newest checkpoint. Files
    /// that the checkpoint does not have are moved to DIR.aside. On first use, the folder must be empty or hold
    /// the job's newest checkpoint.
    #[arg(long, value_name = "DIR", value_parser = own_path())]
    dir: PathBuf,
    #[command(flatten)]
    exclude: Exclude,
    /// Store DIR at this interval if it has changed, and when the command has completed.
    ///
    /// `run` waits for one of the command's longest pauses between writes, and stores only a state that `kill -9` could have left. So a command
    /// that survives a kill and a restart also survives the loss of its host.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    every: Option<Duration>,
    /// How long the command may take to save and exit once it is told to stop.
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    grace: Duration,
    /// Finish the job only if the command runs `checkpoint-store finish`.
    ///
    /// Use this if the command exits with 0 after a signal that may not reach `run`.
    #[arg(long)]
    explicit_finish: bool,
    /// Stop the command if it stores no checkpoint for this long, so that another host takes over [default:
    /// never].
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    progress_timeout: Option<Duration>,
    /// Let a standby take over only after this host has been unreachable for this long [minimum: the election
    /// timeout, normally 2].
    ///
    /// The default is that minimum. If this host has saves that are not replicated yet, it is the time that
    /// redoing them would take, up to 300.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    lease_timeout: Option<Duration>,
    /// Give up after the command has failed or hung this many times on this host (see --failure-window).
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    max_failures: u32,
    /// Forget a failure after this long, if the job has stored a round since.
    #[arg(long, value_name = "SECONDS", default_value = "3600", value_parser = seconds)]
    failure_window: Duration,
    /// Keep this many of the newest folders in DIR.aside whole, and the largest.
    ///
    /// The others lose the files of which the checkpoint has another version.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    keep_aside: u32,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=MAX_SECONDS).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number of seconds from 0.001 to 1e9")
}

fn log(line: impl std::fmt::Display) {
    eprintln!("checkpoint-store: {line}");
}

/// Returns the exit code that a shell reports for a process that has died of `signal`.
fn exit_code(signal: Signal) -> u8 {
    128 + signal.as_raw() as u8
}

/// Waits until `deadline`, or for ever if there is none.
async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Runs `work`, unless a signal stops `run` first.
async fn unless_stopped<T>(signals: &mut Signals, work: impl Future<Output = T>) -> Result<T, Signal> {
    tokio::select! {
        signal = signals.stop() => Err(signal),
        done = work => Ok(done),
    }
}

/// Runs `work` that leads up to the start of the command. A scheduler's notice ends it too, because training must not
/// start in an allocation that is ending.
async fn unless_signalled<T>(signals: &mut Signals, work: impl Future<Output = T>) -> Result<T, Signal> {
    tokio::select! {
        biased;
        signal = signals.next() => Err(signal),
        done = work => Ok(done),
    }
}

struct Runner {
    args: RunArgs,
    client: Client,
    dir: Workdir,
}

impl RunArgs {
    pub(super) async fn run(self) -> anyhow::Result<u8> {
        is_executable(Path::new(&self.command[0]))?;
        check::uses_one_host(&self.command, |name| std::env::var(name).ok())?;
        let dir = Workdir::new(&self.dir, self.exclude.clone().with_environment()?);
        let unnamed =
            || BadInput(format!("--dir {}: the path must end with a folder name", self.dir.display()));
        let runner =
            Runner { client: self.job.connection.client(), dir: dir.ok_or_else(unnamed)?, args: self };

        tokio::select! {
            code = runner.run() => code,
            never = outage::explain_outages(&runner.client, runner.job()) => match never {},
        }
    }
}

impl Runner {
    async fn run(&self) -> anyhow::Result<u8> {
        let mut signals = Signals::new()?;
        let lock = match unless_signalled(&mut signals, self.lock()).await {
            Ok(lock) => lock?,
            Err(signal) => return Ok(exit_code(signal)),
        };

        let code = tokio::select! {
            code = self.keep_running(&lock, &mut signals) => code,
            never = self.keep_recording_lineage(&lock) => match never {},
        };
        // The job's first checkpoint may be only a moment old.
        let _ = timeout(LINEAGE_TIMEOUT, self.record_lineage(&lock)).await;
        code
    }

    fn job(&self) -> &JobName {
        &self.args.job.job
    }

    fn refuse(&self, reason: impl std::fmt::Display) -> BadInput {
        BadInput(format!("--dir {}: {reason}", self.args.dir.display()))
    }

    /// Sends a request about this job, and repeats it while the cluster is unavailable.
    async fn call<T: serde::de::DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: serde_json::Value,
    ) -> anyhow::Result<T> {
        let path = format!("/v1/jobs/{}/{path}", self.job());
        self.client.retrying(Duration::MAX).call(method, &path, &body).await
    }

    /// Waits until the daemon answers. At boot, it may start much later than `run`.
    async fn wait_for_daemon(&self) {
        let client = self.client.retrying(Duration::MAX);
        let mut has_logged = false;
        while let Err(error) = client.get::<ClusterInfo>("/v1/cluster").await
            && error.is::<NoAnswer>()
        {
            if !std::mem::replace(&mut has_logged, true) {
                log(format_args!("waiting, because {error}"));
            }
        }
    }

    /// Takes the folder for this `run`, and kills what an earlier one has left running.
    async fn lock(&self) -> anyhow::Result<Lock> {
        let in_use =
            || self.refuse("another `run` uses it; give each its own folder, also on a shared file system");
        if self.dir.is_locked() {
            bail!(in_use());
        }
        self.wait_for_daemon().await;
        let owner = self.check_owner(None).await?;
        let locked = self.dir.lock().and_then(|lock| self.dir.set_owner(&lock, &owner).map(|()| lock));
        let lock = locked.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => in_use(),
            _ => self.refuse(format_args!(
                "cannot write to it or next to it ({error}); name a folder inside a writable one of your own"
            )),
        })?;
        let killed = kill_leftovers(&lock.tag).await?;
        if killed > 0 {
            log(format_args!("killed the processes that an earlier `run` had left: {killed}"));
        }
        Ok(lock)
    }

    async fn keep_running(&self, lock: &Lock, signals: &mut Signals) -> anyhow::Result<u8> {
        let mut failures = Failures::new(self.args.failure_window);
        loop {
            let (claim, token) = match unless_signalled(signals, self.acquire(lock)).await {
                Err(signal) => return Ok(exit_code(signal)),
                Ok(acquired) => match acquired? {
                    Some(lease) => lease,
                    None => break,
                },
            };

            let outcome = self.hold(claim, token, lock, signals).await?;
            let has_failed = matches!(outcome, Outcome::Failed(_) | Outcome::Incomplete(_));
            let reason = match outcome {
                Outcome::Completed => break,
                Outcome::FailedAfterFinish(reason) => {
                    bail!("job {} is finished, but then {reason}", self.job())
                }
                Outcome::Signalled(signal) => {
                    log(format_args!(
                        "stopped; job {} is not finished, so a standby or the next `run` continues it",
                        self.job()
                    ));
                    return Ok(exit_code(signal));
                }
                Outcome::Stopped => continue,
                Outcome::Lost(reason) => format!("the lease is lost: {reason}"),
                Outcome::Failed(reason) => reason,
                Outcome::Incomplete(reason) => format!("the job is not finished, because {reason}"),
            };

            if has_failed {
                match unless_signalled(signals, self.count_failure(&mut failures, &reason)).await {
                    Ok(counted) => counted?,
                    Err(signal) => return Ok(exit_code(signal)),
                }
            }

            log(reason);
            if let Err(signal) = unless_signalled(signals, sleep(STANDBY_HEAD_START)).await {
                return Ok(exit_code(signal));
            }
        }

        log(format_args!(
            "job {0} is finished; `checkpoint-store resume --job {0}` lets it run again",
            self.job()
        ));
        Ok(0)
    }

    /// Fails if it is time to give up.
    async fn count_failure(&self, failures: &mut Failures, reason: &str) -> anyhow::Result<()> {
        let round = self.status().await.and_then(|status| status.round);
        let count = failures.record(round, Instant::now());
        if count >= self.args.max_failures as usize {
            bail!("giving up after {count} failures (see --max-failures): {reason}");
        }
        Ok(())
    }

    /// Waits for the job's lease. Returns `None` if the job is finished. If the local daemon stops answering,
    /// assumes that it is restarting and keeps trying.
    async fn acquire(&self, lock: &Lock) -> anyhow::Result<Option<(Claim, u64)>> {
        let RunArgs { progress_timeout, lease_timeout, .. } = self.args;
        let progress_timeout = progress_timeout.map(|limit| limit.max(RESTORE_TIMEOUT));
        let attempt = async || {
            // The daemon may have been replaced by one of another cluster.
            self.dir.set_owner(lock, &self.check_owner(Some(lock)).await?)?;

            let terms = Terms { progress_timeout, lease_timeout, folders_only: true };
            let mut claim = self.client.claim(self.job(), terms).await?;
            loop {
                match claim.next().await {
                    LeaseState::Held { token, stop: false } => return Ok(Some((claim, token))),
                    LeaseState::Finished => return anyhow::Ok(None),
                    LeaseState::Waiting => {}
                    LeaseState::Held { .. } | LeaseState::Lost { .. } => {
                        bail!(self.client.broke_off("the wait has ended"))
                    }
                }
            }
        };

        let waiting = async {
            loop {
                match attempt().await {
                    Err(error) if code_of(&error) == Some(Code::NotReady) || error.is::<NoAnswer>() => {}
                    outcome => return outcome,
                }
                sleep(RETRY_INTERVAL).await;
            }
        };

        tokio::select! {
            acquired = waiting => acquired,
            never = self.explain_wait() => match never {},
        }
    }

    /// Returns the job's status, if a leader answers.
    async fn status(&self) -> Option<JobStatus> {
        self.client.find_job(self.job()).await.ok()?
    }

    async fn explain_wait(&self) -> ! {
        let job = self.job();
        match self.status().await {
            Some(JobStatus { host: Some(host), .. }) => {
                log(format_args!("waiting for the lease of job {job}, which runs on node {host}"));
            }
            Some(JobStatus { needs_resume: true, .. }) => {
                log(format_args!("job {job} is stopped; waiting for `checkpoint-store resume --job {job}`"));
            }
            _ => log(format_args!("waiting for the lease of job {job}")),
        }
        std::future::pending().await
    }

    /// Restores the checkpoint, runs the command, and releases the lease.
    async fn hold(
        &self,
        mut claim: Claim,
        token: u64,
        lock: &Lock,
        signals: &mut Signals,
    ) -> anyhow::Result<Outcome> {
        let work = async {
            let round = match unless_signalled(signals, self.restore(token)).await {
                Ok(restored) => restored?,
                Err(signal) => return Ok(Outcome::Signalled(signal)),
            };
            if let Some(limit) = self.args.progress_timeout {
                let path = format!("progress?lease={token}");
                let body = json!({ "progress_timeout_s": limit.as_secs_f64() });
                self.call::<()>(Method::POST, &path, body).await?;
            }

            let watch = Watch::new(self, token, round);
            let mut output = Output::default();
            let environment = self.environment(token, round);
            let process = Process::spawn(&self.args.command, &environment, &lock.tag, output.open()?)?;
            let outcome = self.supervise(process, &watch, &mut claim, token, lock, signals).await?;
            self.log_if_failed(token, &outcome, output.finish().await).await;
            match outcome {
                Outcome::Completed => match unless_stopped(signals, self.finish(token, &watch)).await {
                    Ok(finished) => finished.map(|()| Outcome::Completed),
                    Err(signal) => Ok(Outcome::Signalled(signal)),
                },
                outcome => Ok(outcome),
            }
        };

        let outcome = match work.await {
            Err(error) if error.is::<NoAnswer>() || code_of(&error) == Some(Code::LeaseLost) => {
                Ok(Outcome::Lost(error.to_string()))
            }
            Err(error) if !error.is::<BadInput>() && !error.is::<Unsaved>() => {
                Ok(Outcome::Failed(format!("{error:#}")))
            }
            outcome => outcome,
        };

        self.release(token, outcome, signals).await
    }

    /// Adds the last `output` of a command that has failed to the job's log.
    async fn log_if_failed(&self, token: u64, outcome: &Outcome, output: String) {
        if matches!(outcome, Outcome::Failed(_) | Outcome::FailedAfterFinish(_)) && !output.is_empty() {
            let path = format!("log?lease={token}");
            // The output has been printed here, and a standby must not wait for the log.
            let _ =
                timeout(LOG_TIMEOUT, self.call::<()>(Method::POST, &path, json!({ "output": output }))).await;
        }
    }

    /// Releases the lease unless it has ended. Returns `outcome`, or the signal that has interrupted the release.
    async fn release(
        &self,
        token: u64,
        outcome: anyhow::Result<Outcome>,
        signals: &mut Signals,
    ) -> anyhow::Result<Outcome> {
        let (error, limit) = match &outcome {
            Ok(Outcome::Completed | Outcome::FailedAfterFinish(_) | Outcome::Lost(_)) => return outcome,
            Ok(Outcome::Signalled(_)) => (None, Some(RELEASE_TIMEOUT)),
            Ok(Outcome::Stopped | Outcome::Incomplete(_)) => (None, None),
            Ok(Outcome::Failed(reason)) => (Some(reason.clone()), None),
            Err(error) => (Some(error.to_string()), Some(RELEASE_TIMEOUT)),
        };

        let path = format!("/v1/jobs/{}/release?lease={token}", self.job());
        let body = json!({ "error": error });
        let client = self.client.retrying(limit.unwrap_or(Duration::MAX));
        let release = async {
            tokio::select! {
                released = client.call::<()>(Method::POST, &path, &body) => Some(released),
                () = self.client.stalled(RELEASE_TIMEOUT), if limit.is_some() => None,
            }
        };

        let released = unless_stopped(signals, release).await;
        if let Ok(Some(Err(error))) = &released
            && code_of(error) == Some(Code::Refused)
        {
            log(format_args!("warning: {error}. It is only in {}", self.args.dir.display()));
        } else if !matches!(released, Ok(Some(Ok(())))) {
            log(format_args!(
                "warning: too few hosts answer, so the last checkpoint may be only on this host. Its daemon \
                 replicates it when it can, unless a standby takes over first. Until then, keep {}",
                self.args.dir.display()
            ));
        }
        released.map_or_else(|signal| Ok(Outcome::Signalled(signal)), |_| outcome)
    }

    fn environment(&self, token: u64, round: Option<u64>) -> [(&'static str, OsString); 10] {
        [
            ("CHECKPOINT_STORE_URL", self.client.endpoint.to_string().into()),
            (JOB_VARIABLE, self.job().to_string().into()),
            (LEASE_VARIABLE, token.to_string().into()),
            (DIR_VARIABLE, self.dir.path.clone().into()),
            (LAST_PUT_VARIABLE, self.dir.last_put_file.clone().into()),
            (Exclude::VARIABLE, self.dir.exclude.to_string().into()),
            ("CHECKPOINT_STORE_MARKER", self.dir.path.join(format!("{MARKER}-{token}")).into()),
            ("CHECKPOINT_STORE_ROUND", round.unwrap_or(0).to_string().into()),
            (EVERY_VARIABLE, u8::from(self.args.every.is_some()).to_string().into()),
            ("CHECKPOINT_STORE_EXPLICIT_FINISH", u8::from(self.args.explicit_finish).to_string().into()),
        ]
    }

    /// Waits until the command's last process has exited and its last checkpoint is stored.
    async fn supervise(
        &self,
        mut process: Process,
        watch: &Watch<'_>,
        claim: &mut Claim,
        token: u64,
        lock: &Lock,
        signals: &mut Signals,
    ) -> anyhow::Result<Outcome> {
        let mut stopping = Stopping::new(self.args.grace, self.args.explicit_finish);
        let mut relay = Relay::new(self.args.grace);
        let has_exited = Cell::new(false);
        let mut storing = pin!(self.store_on_request(token, watch, &has_exited));
        let mut watching = Box::pin(watch.run());
        let mut is_cut_off = false;

        loop {
            tokio::select! {
                biased;
                signal = signals.next() => {
                    let now = Instant::now();
                    let signal = stopping.on_signal(signal, now);
                    // The command may have got a broadcast just now.
                    watch.every.iter().filter(|_| signal.is_some()).for_each(|every| every.on_stop());
                    relay.request(signal, now);
                }
                state = claim.next(), if stopping.has_lease() => {
                    let now = Instant::now();
                    let signal = stopping.on_lease(state, now);
                    watch.every.iter().filter(|_| signal.is_some()).for_each(|every| every.on_stop());
                    relay.request(signal, now);
                }
                report = process.next() => {
                    let now = Instant::now();
                    match report {
                        Some(Report::Exited(status)) => relay.request_for_leftovers(stopping.on_exit(status, now), now),
                        Some(Report::Broadcast(signal)) => relay.on_broadcast(signal, now),
                        None => break,
                    }
                }
                () = wait_until(relay.due_at()) => {
                    if let Some(signal) = relay.take_due() {
                        if let Some(every) = watch.every.as_ref().filter(|_| !stopping.has_exited()) {
                            every.look();
                            every.on_stop();
                        }
                        process.signal(signal).await;
                    }
                }
                () = wait_until(stopping.deadline) => {
                    log("killing the command's remaining processes (see --grace)");
                    is_cut_off = stopping.exit() != Exit::Completed;
                    break;
                }
                () = &mut storing => unreachable!("it runs until the command has exited"),
                never = &mut watching, if stopping.has_lease() => match never {},
            }
        }

        drop(watching);
        process.kill(&lock.tag).await?;
        has_exited.set(true);

        let conclude = async {
            storing.await;
            // The news that the command has finished the job may still be on its way.
            if stopping.has_lease() && self.status().await.is_some_and(|job| job.state == JobState::Finished)
            {
                stopping.on_lease(LeaseState::Finished, Instant::now());
            }
            if let Some(every) = watch.every.as_ref().filter(|_| stopping.has_lease()) {
                every.conclude(if is_cut_off { Exit::Crashed } else { stopping.exit() }).await;
            }
            stopping.outcome()
        };
        Ok(unless_stopped(signals, conclude).await.unwrap_or_else(Outcome::Signalled))
    }
}
