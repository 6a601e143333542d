//! `harness agent`: runs on a remote host, starts the node as its child and relays between the node and the
//! controller.
//!
//! ```text
//!   controller --ssh or launcher-- agent --pipes-- node
//! ```
//!
//! The agent forwards lines in both directions, signals the node on request, answers clock probes and
//! captures packets. All of this also works while the node is stopped or dead. It terminates the node when
//! the controller disconnects or times out (a cut link produces no error), or when the host shuts down
//! (SIGTERM).
//!
//! The agent leaves no files behind. The node's store and its [`spool`] are removed at the end.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Pid, kill_process_group};
use schema::plan::CaptureMode;
use schema::plan::DiskStore;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, Stdin};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::board::{Board, Watch};
use crate::capture::{Capture, Settings, interfaces};
use crate::clock;
use crate::control::codec::{LineReader, LineWriter, MAX_LINE_BYTES};
use crate::control::{Captured, FromNode, Lifecycle, Message as _, NodeEvent, Signal, Start, ToNode};
use crate::process::dependent_command;
use crate::spool::{self, Spool};

/// The agent assumes that the controller is gone after this long without a message. A running controller
/// sends a clock probe every 2 s.
pub const SILENCE: Duration = Duration::from_secs(20);
/// Time the node gets to shut down cleanly after the controller is gone.
const GRACE: Duration = Duration::from_secs(4);
/// How long the agent waits for its last messages to be written to the controller before it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the agent reads the host's hardware status, such as its temperature.
const BOARD_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity of the queue to the controller, in lines. While it is full, the agent stops reading the node's
/// output, which blocks the node.
const WAITING_LINES: usize = 1024;
/// Capacity of the queue to the node. When it is full, commands are dropped.
const WAITING_ORDERS: usize = 64;

/// Supervises one node until it exits. Returns its exit code, or 128 plus the signal that killed it.
///
/// Call this on the main thread, because the node dies with the thread that started it. Exit the process when
/// it returns, because other threads may be blocked in I/O forever.
///
/// # Errors
/// If the node cannot be started.
pub fn run(program: &Path, stdin: Stdin) -> LocalBoxFuture<'_, anyhow::Result<u8>> {
    Box::pin(supervise(program, stdin))
}

async fn supervise(program: &Path, stdin: Stdin) -> anyhow::Result<u8> {
    let termination_signals = termination_signals()?;
    let (mut child, node_in, node_out) = start(program)?;
    let (lines, waiting) = mpsc::channel(WAITING_LINES);
    let (ended, all_written) = oneshot::channel();
    let writer = tokio::spawn(write(tokio::io::stdout(), waiting, ended));
    let (orders, to_node) = mpsc::channel(WAITING_ORDERS);
    tokio::spawn(pass_orders(to_node, node_in));
    let relay = tokio::spawn(relay(node_out, lines.clone()));

    let mut supervisor = Supervisor {
        orders: Some(orders),
        lines,
        capture: None,
        store: None,
        spool: None,
        watch: Watch::start(),
        killed: None,
        heard: Instant::now(),
        termination_signals,
    };

    let mut reader = LineReader::secret(BufReader::new(stdin));
    let status = supervisor.follow(&mut child, &mut reader).await;
    // Forward the node's remaining output. If the node was killed in the middle of a line, that line is
    // dropped.
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, relay).await;
    supervisor.send_final_reports().await;

    let spool = supervisor.spool.take();
    let models = spool.as_ref().map(|folder| Spool(folder.path().into()).names()).unwrap_or_default();
    let has_models = !models.is_empty();
    let is_killed = supervisor.killed.is_some();
    if has_models && !is_killed {
        supervisor.send_surely(&FromNode::Exited { code: code_of(status) }).await;
    }

    // A killed node may be restarted, under a new agent, and then needs its store. The agent that created the
    // store folder therefore waits for the end of the run before it removes the folder. Later agents leave the
    // folder in place.
    let mut store = supervisor.store.take();
    if let Some(store) = store.take_if(|store| is_killed && !store.made_here) {
        store.leave();
    }
    let keeps_store = is_killed && store.is_some();
    // The models wait for the end of the run too, so that they do not compete with the job for the link.
    let keeps_models = has_models && supervisor.orders.is_some();
    if keeps_store || keeps_models {
        while supervisor.order(&mut reader).await.is_some() {}
    }
    if let Some(folder) = spool {
        supervisor.send_files(folder.path(), &models).await;
    }

    let Supervisor { lines, .. } = supervisor;
    drop(lines);
    // Each write has a timeout of its own.
    let flush_timeout = if has_models { Duration::MAX } else { FLUSH_TIMEOUT };
    let _ = tokio::time::timeout(flush_timeout, all_written).await;
    writer.abort();
    drop(store);
    Ok(code_of(status))
}

/// Turns SIGTERM, SIGHUP and SIGINT into messages, so that they no longer terminate this process.
fn termination_signals() -> anyhow::Result<mpsc::Receiver<()>> {
    let (sender, termination_signals) = mpsc::channel(1);
    for kind in [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()] {
        let mut signals = signal(kind).context("cannot watch for signals")?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let _ = sender.try_send(());
            }
        });
    }
    Ok(termination_signals)
}

/// Starts the node as a child process. The kernel kills the child when the calling thread exits.
fn start(program: &Path) -> anyhow::Result<(Child, ChildStdin, ChildStdout)> {
    // It has its own process group, so a fault strikes the node's children too, such as an external system's servers.
    let mut command = dependent_command(program, None);
    command.arg("node").stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (stdin, stdout) = pipes.context("the node has no pipes")?;
    Ok((child, stdin, stdout))
}

fn code_of(status: Option<ExitStatus>) -> u8 {
    let code = status.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

struct Supervisor {
    /// Queue to the node. `None` once the controller is gone.
    orders: Option<mpsc::Sender<ToNode>>,
    /// Queue to the controller.
    lines: mpsc::Sender<Vec<u8>>,
    capture: Option<Capture>,
    store: Option<StoreFolder>,
    spool: Option<TempDir>,
    watch: Watch,
    /// The message that tells the controller that the node was killed as requested. It is held back and sent
    /// last, after all of the node's output.
    killed: Option<FromNode>,
    /// When the last message from the controller arrived.
    heard: Instant,
    /// Receives a message when this process should exit, for example at host shutdown.
    termination_signals: mpsc::Receiver<()>,
}

impl Supervisor {
    /// Executes the controller's commands until the node exits.
    async fn follow(
        &mut self,
        child: &mut Child,
        reader: &mut LineReader<BufReader<Stdin>>,
    ) -> Option<ExitStatus> {
        let mut board_ticks = tokio::time::interval(BOARD_INTERVAL);

        // The hardware status is read in a separate task, because the programs that report it can hang.
        let mut board_task: Option<JoinHandle<Board>> = None;
        let mut killed_at = None;
        loop {
            tokio::select! {
                biased;
                status = child.wait() => return status.ok(),
                () = until(killed_at) => {
                    tracing::warn!("the node did not exit in time and was killed");
                    let _ = child.start_kill();
                    killed_at = None;
                }
                order = self.order(reader), if self.orders.is_some() => match order {
                    Some(order) => self.forward_commands(order, child).await,
                    None => {
                        // Closing the node's stdin makes it exit.
                        self.orders = None;
                        killed_at = Some(Instant::now() + GRACE);
                    }
                },
                board = board_from(&mut board_task), if board_task.is_some() => {
                    board_task = None;
                    if let Some(board) = board {
                        self.send_board(board);
                    }
                }
                _ = board_ticks.tick(), if board_task.is_none() => board_task = Some(tokio::task::spawn_blocking(Board::this)),
            }
        }
    }

    /// Returns the next command, or `None` if the controller is gone or the host is shutting down. Cancel
    /// safe.
    async fn order(&mut self, reader: &mut LineReader<BufReader<Stdin>>) -> Option<ToNode> {
        loop {
            let heard = tokio::select! {
                biased;
                Some(()) = self.termination_signals.recv() => {
                    tracing::warn!("received a termination signal before the end of the run");
                    return None;
                }
                heard = tokio::time::timeout_at(self.heard + SILENCE, reader.next()) => heard,
            };
            self.heard = if heard.is_ok() { Instant::now() } else { self.heard };
            match heard {
                Ok(Ok(order)) => return order,
                Ok(Err(error)) if error.is_skippable() => tracing::warn!("ignored a command: {error}"),
                Ok(Err(_)) => return None,
                Err(_) => {
                    tracing::warn!("no message from the controller for {SILENCE:?}");
                    return None;
                }
            }
        }
    }

    async fn forward_commands(&mut self, mut order: ToNode, child: &mut Child) {
        match order {
            ToNode::ClockProbe { request_id } => {
                self.send(&FromNode::Clock { request_id, at_ns: clock::monotonic_ns() });
                return;
            }
            ToNode::Signal { signal } => return self.signal(signal, child),
            ToNode::Start(ref mut start) => {
                if let Err(error) = self.prepare(start) {
                    let reason = format!("{error:#}");
                    tracing::error!("{reason}");
                    let event = NodeEvent::Node(Lifecycle::Failed { reason });
                    self.send(&FromNode::Event { at_ns: clock::monotonic_ns(), event });
                    let _ = child.start_kill();
                    return;
                }
            }
            _ => {}
        }
        if self.orders.as_ref().is_some_and(|orders| orders.try_send(order).is_err()) {
            tracing::warn!("dropped a command: the node is not reading its input");
        }
    }

    fn signal(&mut self, signal: Signal, child: &mut Child) {
        // The pid cannot belong to another process yet, because the child keeps it until `follow` reaps the
        // child.
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let Some(pid) = pid else { return };
        let number = match signal {
            Signal::Kill => rustix::process::Signal::KILL,
            Signal::Stop => rustix::process::Signal::STOP,
            Signal::Continue => rustix::process::Signal::CONT,
        };

        // Read the time first, because it must precede the signal's effects.
        let at_ns = clock::monotonic_ns();
        if kill_process_group(pid, number).is_err() {
            return;
        }

        let signalled = FromNode::Signalled { signal, at_ns };
        match signal {
            // The kill is reported to the controller later, after all of the node's output. If SIGKILL is
            // sent more than once, only the first is reported.
            Signal::Kill => {
                self.killed.get_or_insert(signalled);
            }
            Signal::Stop | Signal::Continue => self.send(&signalled),
        }
    }

    /// Creates the folders and starts the packet capture. Called before the start command is forwarded
    /// to the node.
    fn prepare(&mut self, start: &mut Start) -> anyhow::Result<()> {
        if let Some(disk) = &mut start.plan.disk {
            // Add the node id to the folder name, in case several hosts share a file system.
            disk.dir.as_mut_os_string().push(format!("-{}", start.node));
            self.store = Some(StoreFolder::make(disk)?);
        }

        if let Some(path) = &mut start.spool {
            let folder =
                TempDir::with_prefix("harness-models-").context("cannot create a folder for models")?;
            *path = self.spool.insert(folder).path().into();
        }

        let plan = &start.plan;
        if plan.capture == CaptureMode::Off {
            return Ok(());
        }
        let member = plan.members.iter().find(|member| member.node == start.node);
        let own = member.with_context(|| format!("the plan has no node {}", start.node))?.ip;
        let ports = [plan.learning_port, plan.replication_port];
        match capture(own, &ports, self.lines.clone()) {
            Ok(capture) => self.capture = Some(capture),
            Err(error) if plan.capture == CaptureMode::Auto => tracing::warn!("cannot capture: {error:#}"),
            Err(error) => return Err(error.context("cannot capture packets (--capture required)")),
        }
        Ok(())
    }

    fn send_board(&self, board: Board) {
        let throttled = self.watch.note(&board);
        self.send(&FromNode::Board { board: Box::new(board), throttled });
    }

    /// Called after the node has exited. Sends the controller the last packet counts, the hardware status
    /// and, if the node was killed on request, the report of the kill.
    async fn send_final_reports(&mut self) {
        if let Some(capture) = self.capture.take() {
            let finish = tokio::task::spawn_blocking(move || capture.finish());
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, finish).await;
        }
        let board = tokio::task::spawn_blocking(Board::this);
        if let Ok(Ok(board)) = tokio::time::timeout(FLUSH_TIMEOUT, board).await {
            self.send_board(board);
        }
        if let Some(killed) = &self.killed {
            self.send_surely(killed).await;
        }
    }

    /// Sends a message from which the controller learns of the node's exit. Waits for room in the queue.
    async fn send_surely(&self, message: &FromNode) {
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.lines.send(line_of(message))).await;
    }

    /// Sends the files `names` in `folder`. The controller notices what is missing.
    async fn send_files(&self, folder: &Path, names: &[String]) {
        for name in names {
            let bytes = fs::read(folder.join(name)).unwrap_or_default();
            for piece in spool::pieces(name, &bytes) {
                let _ = self.lines.send(line_of(&FromNode::Piece(piece))).await;
            }
        }
    }

    /// Sends a message to the controller, or drops it if the queue is full.
    fn send(&self, message: &FromNode) {
        if self.lines.try_send(line_of(message)).is_err() {
            tracing::warn!("dropped a message: the controller is not reading");
        }
    }
}

fn line_of(message: &FromNode) -> Vec<u8> {
    let mut line = message.to_json().unwrap_or_default();
    line.push(b'\n');
    line
}

/// Waits for the task that reads the hardware status. Call this only while such a task exists.
async fn board_from(board_task: &mut Option<JoinHandle<Board>>) -> Option<Board> {
    board_task.as_mut()?.await.ok()
}

async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

/// Starts a packet capture on the interface that has the node's address `own`. The counts are sent to
/// `lines`.
fn capture(own: Ipv4Addr, ports: &[u16], lines: mpsc::Sender<Vec<u8>>) -> anyhow::Result<Capture> {
    let interfaces = interfaces();
    let has = |interface: &&pnet_datalink::NetworkInterface| {
        interface.ips.iter().any(|network| network.ip() == IpAddr::from(own))
    };
    let interface = interfaces.iter().find(has);
    let interface = interface.with_context(|| format!("no interface has the address {own}"))?;
    let name = interface.name.clone();
    let loopback = interface.is_loopback();

    let mut settings = Settings::everything(&name, ports);
    if loopback {
        settings = Settings { others: false, only_from: Some(own), ..settings };
    }
    let capture = Capture::start(&settings, move |interval| {
        let captured = Captured { interface: name.clone(), loopback, interval };
        // Ignore a send error, because it can only happen at shutdown.
        let _ = lines.blocking_send(line_of(&FromNode::Capture(Box::new(captured))));
    })?;
    Ok(capture)
}

/// Forwards commands to the node. This is a separate task because a suspended node (SIGSTOP) does not read,
/// so a write can block.
async fn pass_orders(mut orders: mpsc::Receiver<ToNode>, node: ChildStdin) {
    let mut writer = LineWriter::new(node);
    while let Some(order) = orders.recv().await {
        if writer.send(&order).await.is_err_and(|error| !error.is_skippable()) {
            return;
        }
    }
}

/// Forwards each complete line of the node's output to `lines`. Keeps reading even if `lines` is closed,
/// because a node that is blocked on a full pipe could not exit.
async fn relay(node: ChildStdout, lines: mpsc::Sender<Vec<u8>>) {
    let mut node = BufReader::new(node);
    loop {
        let mut line = Vec::new();
        let read = (&mut node).take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line).await;
        if !matches!(read, Ok(1..)) {
            return;
        }
        if line.ends_with(b"\n") || line.len() == MAX_LINE_BYTES {
            let _ = lines.send(line).await;
        }
    }
}

async fn write(
    mut out: impl AsyncWrite + Unpin,
    mut lines: mpsc::Receiver<Vec<u8>>,
    done: oneshot::Sender<()>,
) {
    let mut broken = false;
    while let Some(line) = lines.recv().await {
        if !broken {
            // Use a timeout, because a write blocks instead of failing if the network link to the controller
            // is cut.
            let written = async {
                out.write_all(&line).await?;
                out.flush().await
            };
            broken = !matches!(tokio::time::timeout(SILENCE, written).await, Ok(Ok(())));
        }
    }
    let _ = done.send(());
}

/// A node's store folder, removed on drop.
struct StoreFolder {
    dir: PathBuf,
    /// Whether this agent created the folder. False after a restart of the node: the node's first agent
    /// created the folder and is still running.
    made_here: bool,
}

impl StoreFolder {
    fn make(disk: &DiskStore) -> anyhow::Result<Self> {
        let made_here = match fs::DirBuilder::new().mode(0o700).create(&disk.dir) {
            Ok(()) => true,
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => false,
            Err(error) => return Err(error).with_context(|| format!("cannot create {}", disk.dir.display())),
        };
        Ok(Self { dir: disk.dir.clone(), made_here })
    }

    /// Drops this handle without removing the folder. The agent that created the folder removes it later.
    fn leave(self) {
        std::mem::forget(self);
    }
}

impl Drop for StoreFolder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!("{} cannot be removed: {error}", self.dir.display());
        }
    }
}
