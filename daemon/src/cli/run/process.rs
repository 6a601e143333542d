//! Starts the user's command, signals it, and makes sure that none of its processes outlives `run`.
//!
//! ```text
//!   run -- signal numbers --> keeper --> command --> workers, in any process group or session
//!       <------ reports -----
//! ```
//!
//! The *keeper* is this program again. It is a subreaper (see `prctl(2)`), so every process that the command
//! orphans becomes its child. When `run` closes their socket, by choice or because it was killed, the keeper
//! kills its children until it has none. If the keeper is killed too, the next `run` on the same folder finds
//! the processes by a tag in their environment.

use std::collections::HashSet;
use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ExitStatus, Stdio};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::process::{self, Pid, Signal, WaitOptions, kill_process, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, timeout};

use crate::cli::ignore_signal;

/// The hidden subcommand that runs the keeper.
pub(in crate::cli) const KEEPER_COMMAND: &str = "keeper";
/// The keeper's process name. It differs from the program's, so that `pkill checkpoint-store` spares it.
const KEEPER_NAME: &std::ffi::CStr = c"cs-keeper";
/// The environment variable that tags the processes of one folder's `run`.
const TAG_VARIABLE: &str = "CHECKPOINT_STORE_RUN";
/// How long killed processes may take to exit. Releasing a GPU or much memory takes seconds.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const KILL_INTERVAL: Duration = Duration::from_millis(20);

/// The variables from which libraries conclude that they are one rank among the tasks of `srun`.
const SLURM_RANK_VARIABLES: [&str; 7] = [
    "SLURM_PROCID",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_NTASKS",
    "SLURM_NPROCS",
    "SLURM_NTASKS_PER_NODE",
    "SLURM_STEP_NUM_TASKS",
];

/// The signals that `run` handles.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let wanted = [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1, Signal::USR2];
        // Under `nohup`, SIGHUP must stay ignored.
        let wanted = wanted.into_iter().filter(|signal| *signal != Signal::HUP || !is_ignored(*signal));
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        wanted.map(listen).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut ready = |(signal, stream): &mut (Signal, unix::Signal)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            };
            self.0.iter_mut().find_map(&mut ready).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns the next signal that [stops](stops) `run`, and discards the others. Cancel-safe.
    pub(super) async fn stop(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if stops(signal) {
                return signal;
            }
        }
    }
}

/// Returns whether `signal` tells `run` to stop. The others are a scheduler's *notice* that it will stop the job soon.
pub(super) fn stops(signal: Signal) -> bool {
    [Signal::TERM, Signal::INT, Signal::HUP].contains(&signal)
}

fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Returns the other processes whose `file` in `/proc` has content that `is_wanted` accepts.
fn find(file: &str, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<Pid> {
    let found = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        (pid != process::getpid() && is_wanted(&std::fs::read(entry.path().join(file)).ok()?)).then_some(pid)
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(found).collect()
}

fn children() -> Vec<Pid> {
    let own = process::getpid().as_raw_pid().to_string();
    // The parent is the second field after the process's name, which may itself contain parentheses.
    let is_child = |stat: &[u8]| {
        let fields = stat.rsplit(|byte| *byte == b')').next().unwrap_or_default();
        fields.split(|byte| *byte == b' ').nth(2) == Some(own.as_bytes())
    };
    find("stat", is_child)
}

/// Kills the processes that an earlier command with this `tag` has left, and waits until they have exited.
/// Returns how many there were.
pub(super) async fn kill_leftovers(tag: &str) -> anyhow::Result<usize> {
    let variable = format!("{TAG_VARIABLE}={tag}");
    let begun = Instant::now();
    let mut seen = HashSet::new();
    loop {
        let left = find("environ", |all| all.split(|byte| *byte == 0).any(|one| one == variable.as_bytes()));
        match left.first() {
            None => return Ok(seen.len()),
            Some(pid) if begun.elapsed() > KILL_TIMEOUT => {
                bail!("process {} of an earlier command does not exit; stop it", pid.as_raw_pid())
            }
            Some(_) => left.iter().for_each(|pid| _ = kill_process(*pid, Signal::KILL)),
        }
        seen.extend(left);
        sleep(KILL_INTERVAL).await;
    }
}

/// What the keeper tells `run`.
pub(super) enum Report {
    /// The command's main process has exited.
    Exited(ExitStatus),
    /// The keeper has got a signal, and so presumably has every process of the command.
    Broadcast(Signal),
}

impl Report {
    /// A wait status is never negative, which leaves those numbers for signals.
    fn encode(self) -> [u8; 4] {
        match self {
            Self::Exited(status) => status.into_raw().to_le_bytes(),
            Self::Broadcast(signal) => (-signal.as_raw()).to_le_bytes(),
        }
    }

    fn decode(bytes: [u8; 4]) -> Option<Self> {
        match i32::from_le_bytes(bytes) {
            status @ 0.. => Some(Self::Exited(ExitStatus::from_raw(status))),
            negated => Signal::from_named_raw(-negated).map(Self::Broadcast),
        }
    }
}

/// The user's running command, with all its descendants.
pub(super) struct Process {
    keeper: Child,
    socket: UnixStream,
}

impl Process {
    /// Starts `command`. `tag` identifies its processes for [`kill_leftovers`].
    pub(super) fn spawn(
        command: &[OsString],
        environment: &[(&str, OsString)],
        tag: &str,
        [stdout, stderr]: [OwnedFd; 2],
    ) -> anyhow::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        // This path works even if the program's file was replaced by an upgrade.
        let mut keeper = Command::new("/proc/self/exe");
        keeper.arg0(KEEPER_NAME.to_str()?).args([KEEPER_COMMAND, "--"]).args(command);
        keeper
            .envs(environment.iter().cloned())
            .env(TAG_VARIABLE, tag)
            .stdin(OwnedFd::from(theirs.into_std()?))
            .stdout(stdout)
            .stderr(stderr);

        // The other tasks are standbys. A trainer that took itself for rank 1 would write no checkpoints and no logs.
        if std::env::var("SLURM_STEP_NUM_TASKS").is_ok_and(|tasks| tasks != "1") {
            for variable in SLURM_RANK_VARIABLES {
                keeper.env_remove(variable);
            }
        }
        Ok(Self { keeper: keeper.spawn().context("cannot start a process")?, socket })
    }

    /// Sends `signal` to the command's main process, or once that has exited, to the processes that it has left.
    /// Their own children, such as PyTorch's data loaders, would die of a signal that their parent handles.
    pub(super) async fn signal(&mut self, signal: Signal) {
        // The write fails only if no process is left.
        let _ = self.socket.write_u8(signal.as_raw() as u8).await;
    }

    /// Returns the keeper's next report, or `None` once no process is left. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Report> {
        // The keeper sends a report with one write, so it is never split.
        let mut bytes = [0; 4];
        let length = self.socket.read(&mut bytes).await.ok()?;
        Report::decode(bytes).filter(|_| length == bytes.len())
    }

    /// Kills the processes that are left, and waits until they have exited.
    pub(super) async fn kill(mut self, tag: &str) -> anyhow::Result<()> {
        drop(self.socket);
        let exited = timeout(KILL_TIMEOUT, self.keeper.wait()).await;
        let status = exited.context("a process of the command does not exit; stop it")??;
        if !status.success() {
            kill_leftovers(tag).await?;
        }
        Ok(())
    }
}

/// Runs the keeper, whose standard input is its socket to `run`.
pub(in crate::cli) async fn keep(command: Vec<OsString>) -> anyhow::Result<()> {
    // Without a controlling terminal, a command that asks for a password fails instead of being suspended.
    process::setsid()?;
    process::set_child_subreaper(Some(process::getpid()))
        .context("cannot supervise the command: this kernel or emulator has no PR_SET_CHILD_SUBREAPER")?;
    rustix::thread::set_name(KEEPER_NAME)?;
    // At a shutdown, systemd sends a login's processes SIGHUP right after SIGTERM. That would kill a saving command.
    ignore_signal(Signal::HUP);
    // Survive and report the signals that systemd and Slurm send to every process of a job.
    let mut broadcasts = Signals::new()?;
    let mut exits = unix::signal(SignalKind::child())?;
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let mut socket = UnixStream::from_std(socket)?;
    let main = std::process::Command::new(&command[0])
        .args(&command[1..])
        .stdin(Stdio::null())
        .process_group(0)
        .spawn();
    let main = Pid::from_child(&main.with_context(|| format!("cannot start {}", command[0].display()))?);

    // `parting` is the signal for the processes that the command has left, and `signalled` are those that got it.
    let mut has_exited = false;
    let mut is_killing = false;
    let mut parting = None;
    let mut signalled = HashSet::new();
    loop {
        tokio::select! {
            _ = exits.recv() => {}
            signal = broadcasts.next() => {
                let _ = socket.write_all(&Report::Broadcast(signal).encode()).await;
            }
            () = sleep(KILL_INTERVAL), if is_killing => {}
            byte = socket.read_u8(), if !is_killing => match byte.map(|byte| Signal::from_named_raw(byte.into())) {
                // A signal for the main process may have crossed the report of its exit.
                Ok(signal) if signal == parting => {}
                Ok(signal) if has_exited => {
                    parting = signal;
                    signalled = HashSet::new();
                }
                // Like a terminal. A shell waits for its command to die of SIGINT before it reacts.
                Ok(Some(Signal::INT)) => _ = kill_process_group(main, Signal::INT),
                Ok(Some(signal)) => send(main, signal),
                Ok(None) => {}
                Err(_) => is_killing = true,
            },
        }
        loop {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == main && !has_exited => {
                    has_exited = true;
                    let report = Report::Exited(ExitStatus::from_raw(status.as_raw()));
                    let _ = socket.write_all(&report.encode()).await;
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return Ok(()),
            }
        }
        if is_killing {
            children().into_iter().for_each(|child| send(child, Signal::KILL));
        } else if let Some(signal) = parting {
            let has_it = |child| signal == Signal::INT && process::getpgid(Some(child)) == Ok(main);
            let new = children().into_iter().filter(|child| signalled.insert(*child) && !has_it(*child));
            new.for_each(|child| send(child, signal));
        }
    }
}

fn send(to: Pid, signal: Signal) {
    // The process may have exited. If it is suspended, it acts on the signal only after SIGCONT.
    let _ = kill_process(to, signal).and_then(|()| kill_process(to, Signal::CONT));
}
