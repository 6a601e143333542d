//! Runs nodes on remote hosts, through OpenSSH with the user's own configuration, keys and agent, or through
//! a user-supplied launcher.
//!
//! Each host runs `harness agent`, which starts the node and forwards signals to it. All input goes over the
//! command's stdin, so no files are copied. Nothing is left behind if either end dies: the local command dies
//! with the controller (PDEATHSIG), and the agent exits when its stdin closes.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail};
use node::control::codec::MAX_LINE_BYTES;
use node::control::{FromNode, Message as _, Signal, ToNode};
use node::spool::Spool;
use replication::NodeId;
use schema::inventory::Host;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, timeout};

use super::process::{Processes, child_command, describe};
use super::{HostRecord, Pipes, Placement, PowerCut};
use crate::host::reach::{Reach, SSH_FAILED};

/// Number of signals (kill, stop, continue) that can wait to be sent to one host.
const WAITING_SIGNALS: usize = 16;
/// Size of the buffers between the controller and a connection.
const BUFFER_BYTES: usize = 64 * 1024;
/// How long the command that cuts a host's power may take.
const HOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the controller sends a heartbeat to each host. The agent on a host exits if the controller is
/// silent, so heartbeats are sent even while the controller is busy.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long the agents on the hosts may take to clean up after their nodes are killed. This is generous
/// because an agent has several final messages to send, and each can take a few seconds.
const TIDY_TIMEOUT: Duration = Duration::from_secs(16);
/// If a signal kills a command, a shell reports the exit code 128 plus the signal number.
const SIGNAL_BASE: i32 = 128;

/// A placement that runs each node on a remote host, over one connection per node.
#[derive(Debug)]
pub struct Hosts {
    hosts: Vec<Host>,
    reach: Reach,
    records: Vec<HostRecord>,
    remotes: BTreeMap<NodeId, Remote>,
    /// The connections over which restarted nodes ran before they were killed. They stay open because the
    /// first agent of each node must keep the node's store folder until the run is over, and any agent its
    /// spool. The others exit by themselves.
    keepers: Vec<Remote>,
    /// The tasks that read the connections.
    readers: JoinSet<()>,
    inbox: Inbox,
}

/// Receives the files of all hosts.
#[derive(Debug, Clone, Default)]
struct Inbox {
    spool: Option<Spool>,
    pieces: Arc<AtomicU64>,
}

impl Inbox {
    fn receive(&self, line: &[u8]) {
        if let Some(spool) = &self.spool
            && let Ok(FromNode::Piece(piece)) = FromNode::from_json(line)
            // Whoever needs the file reports that it is missing.
            && spool.receive(&piece).is_ok()
        {
            self.pieces.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The connection to the agent that runs one node: a local ssh or launcher process.
#[derive(Debug)]
struct Remote {
    command: Child,
    signals: mpsc::Sender<Signal>,
    fate: Fate,
    /// The exit code of a node whose agent still runs.
    exit_code: Arc<OnceLock<u8>>,
}

impl Remote {
    /// Kills the node if it is still running, then closes the connection.
    fn hang_up(self) -> Child {
        if self.fate == Fate::Runs {
            let _ = self.signals.try_send(Signal::Kill);
        }
        // Dropping the sender closes the agent's stdin, once all queued signals have been sent.
        drop(self.signals);
        self.command
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Runs,
    Killed,
    PoweredOff,
}

impl Hosts {
    /// Places node i on the i-th of `hosts`. `records` are the results of the host checks.
    #[must_use]
    pub fn new(hosts: Vec<Host>, reach: Reach, records: Vec<HostRecord>) -> Self {
        Self {
            hosts,
            reach,
            records,
            remotes: BTreeMap::new(),
            keepers: Vec::new(),
            readers: JoinSet::new(),
            inbox: Inbox::default(),
        }
    }

    fn host(&self, node: NodeId) -> anyhow::Result<&Host> {
        let index = usize::try_from(node.0).ok().and_then(|id| id.checked_sub(1));
        index
            .and_then(|index| self.hosts.get(index))
            .with_context(|| format!("there is no host for node {node}"))
    }

    fn signal(&mut self, node: NodeId, signal: Signal) -> anyhow::Result<()> {
        let Some(remote) = self.remotes.get(&node) else { return Ok(()) };
        match remote.signals.try_send(signal) {
            // If the connection is closed, the node is already gone.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                bail!("cannot signal node {node}: its connection is blocked")
            }
        }
    }
}

impl Placement for Hosts {
    fn start(&mut self, node: NodeId, log: &Path) -> anyhow::Result<Pipes> {
        let host = self.host(node)?;
        let words = self.reach.session(host, &["agent"]);
        let (program, arguments) = words.split_first().context("the launcher is empty")?;
        let child = child_command(Path::new(program), arguments, log, None)?.spawn();

        let mut command = child.with_context(|| format!("cannot start {program} for {}", host.name))?;
        let pipes = command.stdin.take().zip(command.stdout.take());
        let (stdin, stdout) = pipes.with_context(|| format!("{program} has no pipes"))?;
        let (signals, waiting) = mpsc::channel(WAITING_SIGNALS);
        let (orders, near_orders) = tokio::io::duplex(BUFFER_BYTES);
        let (far_news, news) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(pass_orders(near_orders, waiting, stdin));
        let exit_code = Arc::<OnceLock<u8>>::default();
        self.readers.spawn(pass_news(stdout, far_news, self.inbox.clone(), exit_code.clone()));
        if let Some(before) =
            self.remotes.insert(node, Remote { command, signals, fate: Fate::Runs, exit_code })
        {
            self.keepers.retain_mut(|keeper| matches!(keeper.command.try_wait(), Ok(None)));
            self.keepers.push(before);
        }
        Ok(Pipes { stdin: Box::new(orders), stdout: Box::new(news) })
    }

    fn receive_into(&mut self, spool: Spool) {
        self.inbox.spool = Some(spool);
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.signal(node, Signal::Kill)?;
        if let Some(remote) = self.remotes.get_mut(&node) {
            remote.fate = Fate::Killed;
        }
        Ok(())
    }

    fn stop(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.signal(node, Signal::Stop)
    }

    fn resume(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.signal(node, Signal::Continue)
    }

    fn power_off(&mut self, node: NodeId) -> anyhow::Result<PowerCut> {
        let host = self.host(node)?;
        let words = host.power_off.clone().unwrap_or_default();
        let name = host.name.clone();
        if let Some(remote) = self.remotes.get_mut(&node) {
            // Mark the host as powered off now, because its connection may drop before the power-off command
            // returns.
            remote.fate = Fate::PoweredOff;
        }
        Ok(Box::pin(
            async move { run_hook(&words).await.with_context(|| format!("harness_power_off of {name}")) },
        ))
    }

    fn without_power(&mut self, node: NodeId) {
        if let Some(remote) = self.remotes.get_mut(&node) {
            // Kill the local ssh or launcher process, because a host without power cannot close the
            // connection.
            let _ = remote.command.start_kill();
        }
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        let name = self.host(node).map(|host| host.name.clone()).unwrap_or_default();
        let remote = self.remotes.get_mut(&node)?;
        let status = match remote.command.try_wait() {
            Ok(status) => {
                status.or(remote.exit_code.get().map(|code| ExitStatus::from_raw(i32::from(*code) << 8)))
            }
            Err(error) => return Some(format!("exit status unknown: {error}")),
        };
        let code = status.map(|status| status.code());
        match (remote.fate, code) {
            // The node is dead even if its connection is still open: the agent may keep running to preserve
            // the node's store.
            (Fate::Killed, None) => Some("killed (SIGKILL)".into()),
            (Fate::PoweredOff, _) => Some(format!("the power of {name} was cut")),
            (_, Some(Some(SSH_FAILED))) if matches!(self.reach, Reach::Ssh(_)) => {
                Some(format!("the connection to {name} was lost"))
            }
            (_, Some(Some(code))) if code == SIGNAL_BASE + 9 => Some("killed (SIGKILL)".into()),
            (_, Some(Some(code))) if code > SIGNAL_BASE => {
                Some(format!("ended by signal {}", code - SIGNAL_BASE))
            }
            _ => status.map(describe),
        }
    }

    fn kill_all(&mut self) {
        // The remote processes exit when their connection closes.
        let remotes = std::mem::take(&mut self.remotes).into_values().chain(self.keepers.drain(..));
        let mut connections: Vec<Child> = remotes.map(|remote| remote.command).collect();
        Processes::end(connections.iter_mut());
    }

    fn end_all(&mut self) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(self.hang_up())
    }

    fn shares_clock(&self) -> bool {
        false
    }

    fn hosts(&self) -> Vec<HostRecord> {
        self.records.clone()
    }
}

impl Hosts {
    /// Closes every connection and waits for the hosts to send their spools and clean up.
    async fn hang_up(&mut self) {
        let remotes = std::mem::take(&mut self.remotes).into_values().chain(self.keepers.drain(..));
        let mut connections: Vec<Child> = remotes.map(Remote::hang_up).collect();
        let pieces = || self.inbox.pieces.load(Ordering::Relaxed);
        let mut closing = Box::pin(async {
            for command in &mut connections {
                // The local ssh or launcher process exits after the remote agent does. By then the host's ports
                // are free and its stores are removed.
                let _ = command.wait().await;
            }
            while self.inbox.spool.is_some() && self.readers.join_next().await.is_some() {}
        });

        let mut before = pieces();
        while timeout(TIDY_TIMEOUT, &mut closing).await.is_err() && pieces() > before {
            before = pieces();
        }
        drop(closing);
        Processes::end(connections.iter_mut());
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Runs the command that cuts a host's power, and waits for it.
async fn run_hook(words: &[String]) -> anyhow::Result<()> {
    let (program, arguments) = words.split_first().context("no command is configured")?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    // Use a separate process group, so that Ctrl-C does not interrupt the command halfway.
    command.process_group(0);
    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;
    match timeout(HOOK_TIMEOUT, child.wait()).await {
        Ok(status) => match status? {
            status if status.success() => Ok(()),
            status => bail!("{program} failed ({})", describe(status)),
        },
        Err(_) => bail!("{program} did not exit within {HOOK_TIMEOUT:?}"),
    }
}

/// Forwards the controller's commands to the host as complete lines, and inserts signal commands between
/// those lines. The connection stays open until the placement drops it, because a node may take a while to
/// finish.
async fn pass_orders(orders: DuplexStream, mut signals: mpsc::Receiver<Signal>, mut host: ChildStdin) {
    let mut orders = BufReader::new(orders);
    let mut line = Vec::new();
    let mut open = true;
    let mut alive = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
    loop {
        let written = tokio::select! {
            biased;
            signal = signals.recv() => {
                let Some(signal) = signal else { return };
                let mut line = serde_json::to_vec(&ToNode::Signal { signal }).unwrap_or_default();
                line.push(b'\n');
                host.write_all(&line).await
            }
            // Send a clock probe as a heartbeat, because the agent exits if it hears nothing from the
            // controller.
            _ = alive.tick() => {
                let mut line = serde_json::to_vec(&ToNode::ClockProbe { request_id: 0 }).unwrap_or_default();
                line.push(b'\n');
                host.write_all(&line).await
            }
            // If another branch completes first, the partly read line stays in `line` for the next iteration.
            read = orders.read_until(b'\n', &mut line), if open => {
                open = matches!(read, Ok(1..));
                let written = if line.ends_with(b"\n") { host.write_all(&line).await } else { Ok(()) };
                line.clear();
                written
            }
        };
        if written.is_err() || host.flush().await.is_err() {
            return;
        }
    }
}

/// Forwards the host's output to the controller, up to the report that the node was killed or has exited. Pieces go to
/// `inbox` instead, also after that report.
async fn pass_news(host: ChildStdout, news: DuplexStream, inbox: Inbox, exit_code: Arc<OnceLock<u8>>) {
    let mut host = BufReader::new(host);
    let mut news = Some(news);
    loop {
        let mut line = Vec::new();
        let read = (&mut host).take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line).await;
        if !matches!(read, Ok(1..)) {
            return;
        }

        if line.starts_with(br#"{"type":"piece""#) {
            inbox.receive(&line);
        } else if line.starts_with(br#"{"type":"exited""#)
            && let Ok(FromNode::Exited { code }) = FromNode::from_json(&line)
        {
            exit_code.get_or_init(|| code);
            news = None;
        } else if let Some(open) = &mut news {
            let is_last = line.starts_with(br#"{"type":"signalled","signal":"kill""#);
            if open.write_all(&line).await.is_err() || is_last {
                news = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGN: &str = r#"{"type":"clock_probe","request_id":0}"#;

    #[test]
    fn the_last_line_of_a_killed_node_is_recognised() {
        let killed = FromNode::Signalled { signal: Signal::Kill, at_ns: 5 };
        let line = serde_json::to_string(&killed).unwrap();
        assert!(line.starts_with(r#"{"type":"signalled","signal":"kill""#), "{line}");
    }

    #[tokio::test]
    async fn a_failing_hook_is_reported() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert!(run_hook(&words("true")).await.is_ok());
        let error = run_hook(&words("false")).await.unwrap_err();
        assert!(error.to_string().contains("false failed (exit code 1)"));
        let error = run_hook(&words("/nonexistent/plug off")).await.unwrap_err();
        assert!(error.to_string().contains("cannot run /nonexistent/plug"), "{error}");
    }

    #[tokio::test]
    async fn signals_go_between_whole_lines_and_a_kill_keeps_the_stream_open() {
        let mut cat = tokio::process::Command::new("cat");
        let mut cat = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut orders, near) = tokio::io::duplex(1024);
        let (signals, waiting) = mpsc::channel(4);
        let passing = tokio::spawn(pass_orders(near, waiting, cat.stdin.take().unwrap()));
        let mut printed = BufReader::new(cat.stdout.take().unwrap()).lines();
        // Skip heartbeats, which arrive between the expected lines on a slow machine.
        let mut next = async || loop {
            let line = printed.next_line().await.unwrap();
            if line.as_deref() != Some(SIGN) {
                return line;
            }
        };
        orders.write_all(b"{\"type\":").await.unwrap();
        signals.send(Signal::Stop).await.unwrap();
        assert_eq!(next().await.unwrap(), r#"{"type":"signal","signal":"stop"}"#);
        orders.write_all(b"\"finish\"}\n").await.unwrap();
        assert_eq!(next().await.unwrap(), r#"{"type":"finish"}"#);
        drop(orders);
        signals.send(Signal::Kill).await.unwrap();
        assert_eq!(next().await.unwrap(), r#"{"type":"signal","signal":"kill"}"#);
        assert_eq!(printed.next_line().await.unwrap().unwrap(), SIGN, "the controller lives");
        drop(signals);
        passing.await.unwrap();
        while printed.next_line().await.unwrap().is_some_and(|line| line == SIGN) {}
        assert_eq!(printed.next_line().await.unwrap(), None);
    }
}
