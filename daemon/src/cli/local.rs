//! `local`: a cluster of three hosts on this machine, for trying a failover.
//!
//! Each host is a folder with its own loopback address. In it run the same `serve` and `run` as on a real host.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Component, Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, io};

use anyhow::{Context as _, bail};
use clap::Args;
use common::child::tie_to_parent;
use futures_util::future::join_all;
use replication::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use support::private;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use transport::identity::{self, generate_key};

use super::terminal::print_verbatim;
use super::{CLUSTER_FILE, EXIT_FAILED, print_line, run, stop_signal};
use crate::BadInput;
use crate::cli::paths::{create_own_dir, own_path};
use crate::client::Client;
use crate::cluster::{AddressList, ClusterFile, KeyFile, Roster, Status};
use crate::http::{DEFAULT_PORT, Endpoint};
use crate::jobs::JobName;

const HOSTS: u8 = 3;
const LOG_FILE: &str = "serve.log";
/// The folder of a host in which the command starts.
const WORK_DIR: &str = "work";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer lines of the command's output are split.
const MAX_LINE_BYTES: u64 = 64 * 1024;

const AFTER_HELP: &str = "\
With COMMAND, every host runs `checkpoint-store run`, and the cluster stops when
the job has ended. Without it, the cluster runs until Ctrl-C.

On each host, COMMAND starts in a folder with its own DIR, and with links to the
other files of the current folder. To fail a host, kill its process.

Example:
  checkpoint-store local --kill-after 3 -- python train.py";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct LocalArgs {
    /// The folder for the hosts' files. If it has a cluster already, that one starts again.
    #[arg(long, value_name = "DIR", default_value = "local-cluster", value_parser = own_path())]
    root: PathBuf,
    /// The name of the job.
    #[arg(long, value_name = "NAME", default_value = "local", requires = "command")]
    job: JobName,
    /// The folder in which the command keeps its checkpoint, as a relative path.
    #[arg(long, value_name = "DIR", default_value = "ckpt", requires = "command", value_parser = own_path())]
    dir: PathBuf,
    /// Kill the host that trains, once it has stored this round.
    #[arg(long, value_name = "ROUND", requires = "command")]
    kill_after: Option<u64>,
    /// The training command and its arguments.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// One running host.
struct Host {
    node: NodeId,
    dir: PathBuf,
    url: Endpoint,
    daemon: Child,
    /// The process of `run`, if there is a command.
    runner: Option<Child>,
}

impl LocalArgs {
    pub(super) async fn run(self) -> anyhow::Result<u8> {
        self.check_command()?;
        let stop = stop_signal()?;
        let _lock = self.lock_root()?;
        let roster = self.open_cluster()?;

        let mut hosts = Vec::new();
        let mut printers = JoinSet::new();
        let outcome = tokio::select! {
            outcome = self.serve(&roster, &mut hosts, &mut printers) => outcome,
            code = stop => Ok(code),
        };

        // The trainer needs the daemons for its last save.
        join_all(hosts.iter_mut().filter_map(|host| host.runner.as_mut()).map(terminate)).await;
        join_all(hosts.iter_mut().map(|host| terminate(&mut host.daemon))).await;
        printers.join_all().await;
        print_line(format_args!("The cluster has stopped. To start afresh, delete {}.", self.root.display()));
        outcome
    }

    fn check_command(&self) -> Result<(), BadInput> {
        let Some(program) = self.command.first() else { return Ok(()) };
        run::is_executable(Path::new(program))?;

        let leaves_folder = |part| !matches!(part, Component::CurDir | Component::Normal(_));
        if self.dir.file_name().is_none() || self.dir.components().any(leaves_folder) {
            let problem = "each host needs its own; name a subfolder, such as ckpt";
            return Err(BadInput(format!("--dir {}: {problem}", self.dir.display())));
        }
        Ok(())
    }

    fn host_dir(&self, node: NodeId) -> PathBuf {
        self.root.join(format!("host-{node}"))
    }

    /// Returns the hosts of the cluster in the root folder, after creating it if necessary.
    fn open_cluster(&self) -> anyhow::Result<Roster> {
        let first_file = self.host_dir(NodeId(1)).join(CLUSTER_FILE);
        if first_file.exists() {
            return Ok(ClusterFile::read(&first_file)?.roster);
        }

        if self.root.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            bail!(self.refuse_root("it is not empty, and has no cluster"));
        }
        self.create_cluster().with_context(|| format!("cannot create a cluster in {}", self.root.display()))
    }

    fn refuse_root(&self, problem: &str) -> BadInput {
        BadInput(format!("--root {}: {problem}; name another folder", self.root.display()))
    }

    /// Creates the root folder if necessary, and locks it.
    fn lock_root(&self) -> anyhow::Result<File> {
        let root = create_own_dir(&self.root).and_then(|()| File::open(&self.root));
        let root = root.map_err(|error| self.refuse_root(&format!("cannot be opened ({error})")))?;
        if let Err(TryLockError::WouldBlock) = root.try_lock() {
            let problem = "its cluster is running already; stop it, or name another folder";
            bail!(BadInput(format!("--root {}: {problem}", self.root.display())));
        }
        Ok(root)
    }

    fn create_cluster(&self) -> anyhow::Result<Roster> {
        // Random addresses let several clusters share the machine. The usual ones, in 127.0.0.0/16, stay free.
        let [second, third, ..] = identity::secret()?;
        let mut members = Vec::new();
        let mut keys = Vec::new();
        for fourth in 1..=HOSTS {
            let ip = Ipv4Addr::new(127, second.max(1), third, fourth);
            let address: AddressList = ip.to_string().parse().map_err(BadInput)?;
            let key = generate_key()?;
            members.push((address, key.public_key()));
            keys.push(key);
        }

        let file = ClusterFile::new(Roster::new(members))?;
        // Host 1 comes last, because its cluster file marks the cluster as complete.
        for (host, private_key) in file.roster.hosts.iter().zip(keys).rev() {
            let dir = self.host_dir(host.node);
            let path = dir.join(CLUSTER_FILE);
            private::create_dir_all(&dir)?;
            KeyFile { private_key }.write(&KeyFile::path(&path, host.node))?;
            file.write(&path, false)?;
        }
        Ok(file.roster)
    }

    /// Starts the hosts and the job, and returns the exit code once the job has ended.
    async fn serve(
        &self,
        roster: &Roster,
        hosts: &mut Vec<Host>,
        printers: &mut JoinSet<()>,
    ) -> anyhow::Result<u8> {
        for member in &roster.hosts {
            let ip = member.address.first().ip().context("the cluster has a host that is not local")?;
            let url = Endpoint::Tcp(SocketAddr::new(ip, DEFAULT_PORT));
            hosts.push(Host::start(member.node, self.host_dir(member.node), url)?);
        }
        let late = || format!("the cluster did not start; see {LOG_FILE} in {}/host-N", self.root.display());
        timeout(START_TIMEOUT, wait_until_healthy(hosts)).await.with_context(late)??;

        for Host { node, url, daemon, .. } in hosts.iter() {
            print_line(format_args!("host {node}: {url}, process {}", daemon.id().unwrap_or_default()));
        }
        if self.command.is_empty() {
            print_line(format_args!("In another terminal: export CHECKPOINT_STORE_URL={}", hosts[0].url));
        } else {
            for host in hosts.iter_mut() {
                printers.spawn(print_output(host.node, self.start_runner(host)?));
            }
        }
        self.supervise(hosts).await
    }

    /// Starts `run` on `host`, and returns its output.
    fn start_runner(&self, host: &mut Host) -> anyhow::Result<pipe::Receiver> {
        let work_dir = host.dir.join(WORK_DIR);
        self.link_files(&work_dir).with_context(|| format!("cannot prepare {}", work_dir.display()))?;

        let search_path = search_path(&host.dir).context("cannot link this program")?;

        let (reader, writer) = io::pipe()?;
        let mut command = own_program(&work_dir)?;
        command.args(["run", "--job", &self.job.to_string(), "--url", &host.url.to_string()]);
        command.arg("--dir").arg(&self.dir).arg("--").args(&self.command);
        command.env("PATH", search_path).env("PYTHONUNBUFFERED", "1");
        command.stdout(writer.try_clone()?).stderr(writer);
        host.runner = Some(command.spawn().context("cannot start `run`")?);
        Ok(pipe::Receiver::from_owned_fd(reader.into())?)
    }

    /// Links the entries of the current folder into `work_dir`, so that the command finds its code and data. Only
    /// the checkpoint folder and its parents are the host's own.
    fn link_files(&self, work_dir: &Path) -> io::Result<()> {
        let mut from = env::current_dir()?;
        let mut to = work_dir.to_owned();
        for own_entry in self.dir.iter().filter(|part| *part != ".") {
            private::create_dir_all(&to)?;
            if from.is_dir() {
                self.link_entries(&from, &to, own_entry)?;
            }
            from.push(own_entry);
            to.push(own_entry);
        }
        Ok(())
    }

    /// Links the entries of `from` into `to`, except for `own_entry` and the cluster.
    fn link_entries(&self, from: &Path, to: &Path, own_entry: &OsStr) -> io::Result<()> {
        let root = self.root.canonicalize()?;
        for entry in from.read_dir()? {
            let entry = entry?;
            let link = to.join(entry.file_name());
            let is_shared = entry.path() != root && !run::belongs_to_dir(&entry.file_name(), own_entry);
            if is_shared && link.symlink_metadata().is_err() {
                std::os::unix::fs::symlink(entry.path(), link)?;
            } else if !is_shared && link.is_symlink() {
                // An earlier job had another `--dir`. Through its link, all hosts would write to the user's folder.
                fs::remove_file(link)?;
            }
        }
        Ok(())
    }

    /// Injects the failure, and waits until the job has ended. Without a job, waits until no host is left.
    async fn supervise(&self, hosts: &mut Vec<Host>) -> anyhow::Result<u8> {
        let mut kill_after = self.kill_after;
        loop {
            remove_failed(hosts).await?;
            let Some(first) = hosts.first() else { bail!("no host is left") };
            let client = Client::new(first.url.clone());

            if let Some(exit_code) = exit_code(hosts)? {
                if let Some(round) = kill_after {
                    print_line(format_args!(
                        "No host was killed: the job did not train after round {round}."
                    ));
                }
                return Ok(exit_code);
            }

            if let Some(round) = kill_after
                && let Ok(job) = client.job(&self.job).await
                && job.round.is_some_and(|stored| stored >= round)
                && let Some(host) = hosts.iter_mut().find(|host| job.host == Some(host.node))
            {
                host.kill().await?;
                kill_after = None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Host {
    fn start(node: NodeId, dir: PathBuf, url: Endpoint) -> anyhow::Result<Self> {
        let log_path = dir.join(LOG_FILE);
        let log = private::open(&log_path, File::options().create(true).append(true))
            .with_context(|| format!("cannot write {}", log_path.display()))?;

        let mut command = own_program(&dir)?;
        command.args(["serve", "--node", &node.to_string()]).stdout(log.try_clone()?).stderr(log);
        let daemon = command.spawn().context("cannot start `serve`")?;
        Ok(Self { node, dir, url, daemon, runner: None })
    }

    /// Kills the host's processes, as a crash would.
    async fn kill(&mut self) -> io::Result<()> {
        for process in [Some(&mut self.daemon), self.runner.as_mut()].into_iter().flatten() {
            process.start_kill()?;
        }
        self.daemon.wait().await.map(drop)
    }

    fn last_log_line(&self) -> String {
        let log = fs::read_to_string(self.dir.join(LOG_FILE)).unwrap_or_default();
        log.lines().last().unwrap_or_default().into()
    }
}

/// Returns a `PATH` on which the command finds this program, but no other program of its folder.
fn search_path(host_dir: &Path) -> anyhow::Result<OsString> {
    let bin_dir = std::path::absolute(host_dir.join("bin"))?;
    let link = bin_dir.join("checkpoint-store");
    private::create_dir_all(&bin_dir)?;
    // An earlier start may have used another version.
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(env::current_exe()?, link)?;

    let inherited = env::var_os("PATH").unwrap_or_default();
    Ok(env::join_paths([bin_dir].into_iter().chain(env::split_paths(&inherited)))?)
}

/// Returns a command that starts this program in `dir`, and that stops when this process dies.
fn own_program(dir: &Path) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    // In its own process group, it does not get the terminal's Ctrl-C, so we can choose the order of stopping.
    command.current_dir(dir).stdin(Stdio::null()).process_group(0);
    tie_to_parent(command.as_std_mut(), Signal::TERM);
    Ok(command)
}

async fn wait_until_healthy(hosts: &mut [Host]) -> anyhow::Result<()> {
    let client = Client::new(hosts[0].url.clone());
    while !client.get::<Status>("/v1/status").await.is_ok_and(|status| status.is_settled()) {
        for host in hosts.iter_mut() {
            if host.daemon.try_wait()?.is_some() {
                bail!("host {} did not start: {}", host.node, host.last_log_line());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reports and removes the hosts whose daemon has exited.
async fn remove_failed(hosts: &mut Vec<Host>) -> io::Result<()> {
    for index in (0..hosts.len()).rev() {
        if let Some(status) = hosts[index].daemon.try_wait()? {
            let mut host = hosts.remove(index);
            host.kill().await?;
            print_line(format_args!("host {} is down ({status})", host.node));
        }
    }
    Ok(())
}

/// Returns the job's exit code, if `run` has exited on every host. It is 0 if the job has finished.
fn exit_code(hosts: &mut [Host]) -> io::Result<Option<u8>> {
    let mut best = None;
    for host in hosts {
        let Some(runner) = &mut host.runner else { return Ok(None) };
        let Some(status) = runner.try_wait()? else { return Ok(None) };
        let code = status.code().map_or(EXIT_FAILED, |code| code as u8);
        best = Some(code.min(best.unwrap_or(code)));
    }
    Ok(best)
}

/// Prints each line of `output` after the name of its host.
async fn print_output(node: NodeId, output: pipe::Receiver) {
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    while (&mut output).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await.is_ok_and(|bytes| bytes > 0) {
        print_verbatim(format_args!("host {node}: {}", String::from_utf8_lossy(&line).trim_end()));
        line.clear();
    }
}

/// Sends SIGTERM to `process`, and waits until it has exited.
async fn terminate(process: &mut Child) {
    // A process has no id once its exit was seen.
    if let Some(pid) = process.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process(pid, Signal::TERM);
        let _ = process.wait().await;
    }
}
