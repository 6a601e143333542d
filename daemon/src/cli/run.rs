//! `run`: keeps one instance of a command running somewhere in the cluster.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::http::Method;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::checkpoints::{JOB_VARIABLE, JobArgs, LEASE_VARIABLE};
use super::{progress_bar, stop_signal};
use crate::BadInput;
use crate::client::{Claim, Client, NoAnswer, Put, RETRY_INTERVAL, code_of, patiently};
use crate::folder::{Exclude, OWN_FILES};
use crate::http::{CheckpointInfo, Code, size};
use crate::jobs::{JobName, LeaseState};

/// The user's command creates this file to signal that its folder holds a complete checkpoint. `run` stores
/// the folder and then removes the file.
const READY_MARKER: &str = ".checkpoint-ready";
/// Suffix of the lock file next to the checkpoint folder. The file contains the job's name. `run` overwrites
/// a non-empty folder only if that name matches, so that it never deletes unrelated files.
const OWNER_FILE: &str = ".checkpoint-job";
/// Shell script that leads the process group of the user's command. The script kills the whole group when its
/// standard input closes, which happens when `run` exits for any reason.
const WATCHDOG: &str = "trap '' HUP INT TERM; echo; read _; kill -s KILL 0";
const MARKER_INTERVAL: Duration = Duration::from_millis(50);
/// How long a command may take to exit after SIGTERM.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// How long `run` waits after a failure before it requests the lease again, so that a standby host can get
/// the lease first.
const STANDBY_HEAD_START: Duration = Duration::from_secs(1);

const AFTER_HELP: &str = "\
Start this on every host. The one that gets the job's lease replaces DIR by the
newest checkpoint and starts COMMAND. To store DIR as the next checkpoint, the
command either runs `checkpoint-store put DIR`, or creates DIR/.checkpoint-ready
and leaves DIR unchanged until that file is gone. If it exits with 0, the job is
finished, and is not started again.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct RunArgs {
    #[command(flatten)]
    job: JobArgs,
    /// The folder in which the command keeps its checkpoint. It must be new or empty on first use.
    ///
    /// Each time the command starts, the folder's content is replaced with the job's newest checkpoint.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Stop the command if it stores no checkpoint for this long, so that another host takes over [default:
    /// never].
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    progress_timeout: Option<Duration>,
    /// Give up after the command has failed or hung this many times in a row without a new checkpoint.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    max_failures: u32,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.filter(|seconds| !seconds.is_zero()).ok_or("expected a number of seconds above 0")
}

fn log(line: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "checkpoint-store: {line}");
}

/// Why this host stopped running the command under the job's lease.
enum Outcome {
    Finished,
    /// The command failed or hung.
    Failed(String),
    /// The lease was lost through no fault of the command.
    Interrupted(String),
    /// A signal stopped `run`, which exits with this code.
    Stopped(u8),
}

struct Runner {
    args: RunArgs,
    client: Client,
    dir: PathBuf,
}

impl RunArgs {
    pub(super) async fn run(self) -> anyhow::Result<u8> {
        let runner =
            Runner { client: self.job.connection.client(), dir: std::path::absolute(&self.dir)?, args: self };
        runner.check_command()?;
        let _owner = runner.own_dir()?;
        let mut stop = pin!(stop_signal()?);
        // `failures` has one entry per failed run of the command: the round from which that run started.
        let (mut failures, mut has_connected) = (Vec::new(), false);
        loop {
            let (claim, token) = tokio::select! {
                code = &mut stop => return Ok(code),
                acquired = runner.acquire(&mut has_connected) => match acquired? {
                    Some(lease) => lease,
                    None => break,
                },
            };
            let mut restored = None;
            match runner.hold(claim, token, &mut restored, stop.as_mut()).await? {
                Outcome::Finished => break,
                Outcome::Stopped(code) => return Ok(code),
                Outcome::Interrupted(reason) => log(format_args!("the lease is lost: {reason}")),
                Outcome::Failed(reason) => {
                    failures.retain(|round| *round == restored);
                    failures.push(restored);
                    if failures.len() >= runner.args.max_failures as usize {
                        bail!(
                            "giving up after {} failures without a new checkpoint: {reason}; its output is above",
                            failures.len()
                        );
                    }
                    log(reason);
                }
            }
            tokio::select! {
                code = &mut stop => return Ok(code),
                () = sleep(STANDBY_HEAD_START) => {}
            }
        }
        log(format_args!("job {} is finished", runner.job()));
        Ok(0)
    }
}

impl Runner {
    fn job(&self) -> &JobName {
        &self.args.job.job
    }

    /// Checks that the command exists, so that a standby does not discover this only at failover.
    fn check_command(&self) -> Result<(), BadInput> {
        let program = Path::new(&self.args.command[0]);
        let is_program = |path: PathBuf| {
            path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
        };
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let exists = match program.components().count() {
            1 => std::env::split_paths(&search_path).any(|folder| is_program(folder.join(program))),
            _ => is_program(program.into()),
        };
        let missing = || {
            BadInput(format!(
                "{} is not an executable program; check its name and the PATH",
                program.display()
            ))
        };
        exists.then_some(()).ok_or_else(missing)
    }

    /// Marks the checkpoint folder as belonging to this job, and locks it until the returned file is dropped.
    /// The lock file is outside the folder, because some training programs replace the whole folder in order
    /// to save atomically.
    fn own_dir(&self) -> Result<File, BadInput> {
        let refuse =
            |wrong: &dyn std::fmt::Display| BadInput(format!("--dir {}: {wrong}", self.args.dir.display()));
        let name = self.dir.file_name().ok_or_else(|| refuse(&"the path must end with a folder name"))?;
        let (path, job) =
            (self.dir.with_file_name(format!(".{}{OWNER_FILE}", name.display())), self.job().to_string());
        let in_use = || refuse(&"another `run` uses it; name another folder");
        if File::open(&path).is_ok_and(|file| file.try_lock().is_err()) {
            return Err(in_use());
        }
        let is_empty = self.dir.read_dir().map_or_else(
            |error| error.kind() == io::ErrorKind::NotFound,
            |mut entries| entries.next().is_none(),
        );
        if !is_empty && std::fs::read_to_string(&path).ok().as_ref() != Some(&job) {
            return Err(refuse(
                &"its content would be replaced; use a new folder. To start a new job from that content, `put` it first",
            ));
        }
        let unwritable = |error| {
            refuse(&format_args!(
                "cannot write {} ({error}); name a folder inside a writable one",
                path.display()
            ))
        };
        let created = std::fs::create_dir_all(&self.dir)
            .and_then(|()| File::options().create(true).append(true).open(&path));
        let mut file = created.map_err(unwritable)?;
        file.try_lock().map_err(|_| in_use())?;
        file.set_len(0)
            .and_then(|()| file.write_all(job.as_bytes()))
            .and_then(|()| file.sync_all())
            .map_err(unwritable)?;
        Ok(file)
    }

    /// Waits for the job's lease. Returns `None` if the job is finished. If the local daemon answered earlier
    /// and then stops answering, assumes that the daemon is restarting and keeps trying.
    async fn acquire(&self, has_connected: &mut bool) -> anyhow::Result<Option<(Claim, u64)>> {
        log(format_args!("waiting for the lease of job {}", self.job()));
        loop {
            match self.client.claim(self.job(), self.args.progress_timeout).await {
                Ok(mut claim) => loop {
                    match claim.next().await {
                        LeaseState::Waiting => {}
                        LeaseState::Held { token, .. } => {
                            *has_connected = true;
                            return Ok(Some((claim, token)));
                        }
                        LeaseState::Finished => return Ok(None),
                        LeaseState::Lost { .. } => break,
                    }
                },
                Err(error)
                    if code_of(&error) == Some(Code::NotReady)
                        || (*has_connected && error.is::<NoAnswer>()) => {}
                Err(error) => return Err(error),
            }
            *has_connected = true;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Restores the checkpoint and runs the command, for as long as the lease is held.
    async fn hold(
        &self,
        mut claim: Claim,
        token: u64,
        restored: &mut Option<u64>,
        stop: Pin<&mut impl Future<Output = u8>>,
    ) -> anyhow::Result<Outcome> {
        let mut process = None;
        let work = async {
            *restored = self.restore(token).await?;
            let status = self.supervise(process.insert(self.spawn(token, *restored).await?), token).await?;
            if !status.success() {
                return Ok(Outcome::Failed(format!("the command failed ({status})")));
            }
            let path = format!("/v1/jobs/{}/finish?lease={token}", self.job());
            patiently(Duration::MAX, async || {
                self.client.call::<()>(Method::POST, &path, &serde_json::json!({})).await
            })
            .await?;
            anyhow::Ok(Outcome::Finished)
        };
        let ended = async {
            loop {
                match claim.next().await {
                    LeaseState::Lost { reason } => return reason,
                    // The command itself has marked the job as finished. Let it keep running, because it may
                    // still have work to do.
                    LeaseState::Finished => std::future::pending().await,
                    LeaseState::Waiting | LeaseState::Held { .. } => {}
                }
            }
        };
        let outcome = tokio::select! {
            outcome = work => outcome,
            reason = ended => Ok(if reason.starts_with(crate::jobs::NO_PROGRESS) { Outcome::Failed(reason) } else { Outcome::Interrupted(reason) }),
            code = stop => Ok(Outcome::Stopped(code)),
        };
        // Release the lease before stopping the command, so that a standby can start at once. This is safe
        // because the store rejects writes that carry the old lease token.
        drop(claim);
        if let Some(process) = process {
            process.stop().await;
        }
        match outcome {
            Err(error) if error.is::<NoAnswer>() || code_of(&error) == Some(Code::LeaseLost) => {
                Ok(Outcome::Interrupted(error.to_string()))
            }
            Err(error) if !error.is::<BadInput>() => Ok(Outcome::Failed(format!("{error:#}"))),
            outcome => outcome,
        }
    }

    /// Replaces the folder's content by the newest checkpoint, and returns its round.
    async fn restore(&self, token: u64) -> anyhow::Result<Option<u64>> {
        let download =
            match patiently(Duration::MAX, async || self.client.open(self.job(), None, Some(token)).await)
                .await
            {
                Ok(download) if !download.is_folder => bail!(BadInput(format!(
                    "job {} stores files, not folders; use another --job",
                    self.job()
                ))),
                Err(error) if code_of(&error) == Some(Code::NoCheckpoint) => None,
                opened => Some(opened?),
            };
        let context = || format!("cannot prepare {}", self.dir.display());
        self.clear().with_context(context)?;
        let Some(download) = download else {
            log("starting: the job has no checkpoint yet");
            return Ok(None);
        };
        let round = download.round;
        let (_staging, staged) = download.stage_in(&self.dir, &progress_bar()).await?;
        for entry in staged.read_dir().with_context(context)? {
            let name = entry?.file_name();
            if !name.to_string_lossy().starts_with(OWN_FILES) {
                std::fs::rename(staged.join(&name), self.dir.join(name)).with_context(context)?;
            }
        }
        log(format_args!("resuming from round {round}"));
        Ok(Some(round))
    }

    fn clear(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;

        for entry in self.dir.read_dir()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(entry.path())?;
            } else {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    async fn spawn(&self, token: u64, round: Option<u64>) -> anyhow::Result<Process> {
        let mut watchdog = Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG]).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut watchdog = watchdog.spawn().context("cannot start /bin/sh")?;
        // Wait for the watchdog script's first line of output. The script prints it after it has started to
        // ignore SIGTERM, so from then on it survives a SIGTERM to its process group.
        watchdog.stdout.take().context("the watchdog has no output")?.read_u8().await?;
        let group =
            watchdog.id().and_then(|id| Pid::from_raw(id as i32)).context("the watchdog has exited")?;
        let mut command = Command::new(&self.args.command[0]);
        command.args(&self.args.command[1..]).stdin(Stdio::null()).process_group(group.as_raw_pid());
        command.env("CHECKPOINT_STORE_URL", self.client.0.to_string()).env("CHECKPOINT_STORE_DIR", &self.dir);
        command.env(JOB_VARIABLE, self.job().to_string()).env(LEASE_VARIABLE, token.to_string());
        command.env("CHECKPOINT_STORE_ROUND", round.unwrap_or(0).to_string());
        let child =
            command.spawn().with_context(|| format!("cannot start {}", self.args.command[0].display()))?;
        Ok(Process { child, group, _watchdog: watchdog })
    }

    /// Stores the folder as a checkpoint whenever the command creates the `READY_MARKER` file, until the
    /// command exits.
    async fn supervise(&self, process: &mut Process, token: u64) -> anyhow::Result<ExitStatus> {
        let marker = self.dir.join(READY_MARKER);
        loop {
            let ended = timeout(MARKER_INTERVAL, process.child.wait()).await.ok().transpose()?;
            if marker.exists() {
                self.store(token).await?;
                std::fs::remove_file(&marker)
                    .with_context(|| format!("cannot remove {}", marker.display()))?;
            }
            if let Some(status) = ended {
                return Ok(status);
            }
        }
    }

    async fn store(&self, token: u64) -> anyhow::Result<()> {
        let (put, bar) = (Put { lease: Some(token), ..Put::default() }, indicatif::ProgressBar::hidden());
        let CheckpointInfo { round, bytes, .. } =
            self.client.put(self.job(), &self.dir, &Exclude::default(), put, Duration::MAX, &bar).await?;
        log(format_args!("stored round {round} ({})", size(bytes)));
        Ok(())
    }
}

/// The user's running command. It has its own process group, so that its child processes can be stopped with
/// it.
struct Process {
    child: Child,
    group: Pid,
    _watchdog: Child,
}

impl Process {
    /// Stops the command and all its child processes.
    async fn stop(mut self) {
        // Ignore the error that occurs if all processes of the group have already exited.
        let signal = |signal| _ = kill_process_group(self.group, signal);
        signal(Signal::TERM);
        // Resume suspended processes, which would otherwise not act on the SIGTERM.
        signal(Signal::CONT);
        let _ = timeout(STOP_GRACE, self.child.wait()).await;
        signal(Signal::KILL);
        let _ = self.child.wait().await;
    }
}
