//! Runs nodes as child processes of the controller, using the controller's own executable.
//!
//! No child outlives the controller: each asks the kernel for SIGKILL when its parent dies (PDEATHSIG). This
//! also covers a stopped child, which cannot see its stdin close. PDEATHSIG follows the *thread* that forked,
//! so nodes are started from the main thread only.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use node::namespace::Namespace;
use node::process::dependent_command;
use replication::NodeId;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use super::{Pipes, Placement};

/// How long killed children may take to disappear before the placement gives up waiting.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);
const REAP_INTERVAL: Duration = Duration::from_millis(2);

/// A placement that runs each node as a child process on this machine.
#[derive(Debug)]
pub struct Processes {
    program: PathBuf,
    arguments: Vec<String>,
    /// Extra environment variables for the children.
    environment: Vec<(&'static str, OsString)>,
    children: BTreeMap<NodeId, Child>,
}

impl Processes {
    /// Creates a placement that runs nodes from this process's executable.
    ///
    /// # Errors
    /// If the executable cannot be found.
    pub fn of_this_program() -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("cannot find this program's own file")?;
        let environment = Vec::new();
        let children = BTreeMap::new();
        Ok(Self { program, arguments: vec!["node".into()], environment, children })
    }

    /// Adds an environment variable for all nodes.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: OsString) -> Self {
        self.environment.push((name, value));
        self
    }

    /// Signals the process group of `node`, which includes the servers of an external system, unless it is gone.
    fn signal(&self, node: NodeId, signal: Signal) -> anyhow::Result<()> {
        // The pid cannot belong to another process. A child that has exited keeps its pid until it is reaped,
        // and signalling such a child has no effect.
        let pid = self.children.get(&node).and_then(Child::id).and_then(|id| i32::try_from(id).ok());
        match pid.and_then(Pid::from_raw) {
            Some(pid) => Ok(kill_process_group(pid, signal)?),
            None => Ok(()),
        }
    }

    /// Kills `children`, and waits until they are gone.
    pub(super) fn end<'a>(children: impl Iterator<Item = &'a mut Child>) {
        let mut children: Vec<&mut Child> = children.collect();
        for child in &mut children {
            let _ = child.start_kill();
        }
        let deadline = Instant::now() + REAP_TIMEOUT;
        while children.iter_mut().any(|child| matches!(child.try_wait(), Ok(None))) {
            if Instant::now() > deadline {
                tracing::warn!("a killed node has not disappeared within {REAP_TIMEOUT:?}");
                return;
            }
            std::thread::sleep(REAP_INTERVAL);
        }
    }

    /// Starts `node` in the network namespace `namespace`, or in this process's namespace if that is `None`.
    pub(super) fn start_in(
        &mut self,
        node: NodeId,
        log: &Path,
        namespace: Option<&Namespace>,
    ) -> anyhow::Result<Pipes> {
        let namespace = namespace.map(Namespace::handle).transpose().context("cannot enter a namespace")?;
        let mut command = child_command(&self.program, &self.arguments, log, namespace)?;
        let child = command.envs(self.environment.iter().map(|(name, value)| (name, value))).spawn();
        let mut child =
            child.with_context(|| format!("cannot start {} as node {node}", self.program.display()))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        self.children.insert(node, child);
        let (stdin, stdout) = pipes.context("the node has no pipes")?;
        Ok(Pipes { stdin: Box::new(stdin), stdout: Box::new(stdout) })
    }
}

impl Placement for Processes {
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes> {
        self.start_in(node, log, None)
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        match self.children.get_mut(&node) {
            // Skip a child that was already reaped (it has no id), because its pid may have been reused.
            Some(child) if child.id().is_some() => {
                child.start_kill().with_context(|| format!("cannot kill node {node}"))
            }
            _ => Ok(()),
        }
    }

    fn stop(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.signal(node, Signal::STOP).with_context(|| format!("cannot stop node {node}"))
    }

    fn resume(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.signal(node, Signal::CONT).with_context(|| format!("cannot resume node {node}"))
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        match self.children.get_mut(&node)?.try_wait() {
            Ok(status) => status.map(describe),
            Err(error) => Some(format!("exit status unknown: {error}")),
        }
    }

    fn kill_all(&mut self) {
        Self::end(self.children.values_mut());
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Builds a [`dependent_command`] with piped stdin and stdout, and stderr appended to `log`.
pub(crate) fn child_command(
    program: &Path,
    arguments: &[String],
    log: &Path,
    namespace: Option<OwnedFd>,
) -> anyhow::Result<Command> {
    let log = OpenOptions::new().create(true).append(true).open(log);
    let log = log.context("cannot open the log of a node")?;
    let mut command = dependent_command(program, namespace);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
    Ok(command)
}

pub(super) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(9)) => "killed (SIGKILL)".into(),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Returns a placement that runs the shell script `text` instead of a node.
    fn script(text: &str) -> Processes {
        Processes {
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), text.into()],
            environment: Vec::new(),
            children: BTreeMap::new(),
        }
    }

    async fn ended(placement: &mut Processes, node: NodeId) -> String {
        for _ in 0..1000 {
            if let Some(how) = placement.ended(node) {
                return how;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("node {node} did not end");
    }

    #[tokio::test]
    async fn streams_are_connected_and_the_log_is_appended_to() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("1.log");
        std::fs::write(&log, "before\n").unwrap();
        let mut placement = script("echo warning >&2; exec cat");
        let mut pipes = placement.start(NodeId(1), &log).unwrap();
        pipes.stdin.write_all(b"hello").await.unwrap();
        drop(pipes.stdin);
        let mut text = String::new();
        pipes.stdout.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "hello");
        assert_eq!(ended(&mut placement, NodeId(1)).await, "exit code 0");
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "before\nwarning\n");
    }

    #[tokio::test]
    async fn dropping_the_placement_ends_stopped_children_too() {
        let dir = tempfile::tempdir().unwrap();
        let mut placement = script("echo started; exec sleep 1000");
        let mut pids = Vec::new();
        for node in [NodeId(1), NodeId(2), NodeId(3)] {
            let mut pipes = placement.start(node, &dir.path().join("log")).unwrap();
            pipes.stdout.read_u8().await.unwrap();
            pids.push(
                rustix::process::Pid::from_raw(placement.children[&node].id().unwrap() as i32).unwrap(),
            );
        }
        rustix::process::kill_process(pids[1], Signal::STOP).unwrap();
        placement.kill(NodeId(3)).unwrap();
        assert_eq!(ended(&mut placement, NodeId(3)).await, "killed (SIGKILL)");
        placement.kill(NodeId(3)).unwrap();
        drop(placement);
        for pid in pids {
            assert_eq!(rustix::process::test_kill_process(pid), Err(rustix::io::Errno::SRCH));
        }
    }

    #[tokio::test]
    async fn a_stopped_child_can_be_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let mut placement = script("exec cat");
        let mut pipes = placement.start(NodeId(1), &dir.path().join("log")).unwrap();
        let pid = placement.children[&NodeId(1)].id().unwrap();
        let state = || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
            stat.rsplit_once(") ").unwrap().1.chars().next().unwrap()
        };
        placement.stop(NodeId(1)).unwrap();
        while state() != 'T' {
            tokio::task::yield_now().await;
        }
        pipes.stdin.write_all(b"x").await.unwrap();
        placement.resume(NodeId(1)).unwrap();
        assert_eq!(pipes.stdout.read_u8().await.unwrap(), b'x');
        drop(pipes);
        ended(&mut placement, NodeId(1)).await;
        placement.stop(NodeId(1)).unwrap();
        placement.resume(NodeId(1)).unwrap();
    }

    /// A test cannot kill its own process, so this test lets the parent thread exit, which also triggers the
    /// parent-death signal. The child ignores its stdin and SIGHUP, so only that signal can end it.
    #[test]
    fn the_kernel_kills_a_child_whose_parent_dies() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut placement = script("trap '' HUP; exec sleep 1000");
        let pipes = std::thread::scope(|scope| {
            let parent = scope.spawn(|| {
                let _guard = runtime.enter();
                placement.start(NodeId(1), &dir.path().join("log")).unwrap()
            });
            parent.join().unwrap()
        });
        assert_eq!(runtime.block_on(ended(&mut placement, NodeId(1))), "killed (SIGKILL)");
        drop(pipes);
    }

    #[test]
    fn a_missing_program_is_an_error() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _guard = runtime.enter();
        let dir = tempfile::tempdir().unwrap();
        let mut placement = script("");
        placement.program = dir.path().join("nothing");
        let error = placement.start(NodeId(1), &dir.path().join("log")).unwrap_err();
        assert!(error.to_string().contains("as node 1"), "{error}");
    }
}
