//! The node side of the control protocol. The node's own logic is one future, called the body. This module
//! turns the controller's messages into commands for the body, and writes the body's reports to the
//! controller.
//!
//! When the controller's stream ends, the command channel closes and the body has [`EOF_GRACE`] to return. A
//! body that is asked to finish while the controller is connected has no time limit; the controller kills it
//! if necessary.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use replication::NodeId;
use replication::event::{Observer, StoreEvent};
use tokio::io::{AsyncBufRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use workloads::federated;

use super::codec::{LineReader, LineWriter};
use super::{
    Captured, FromNode, Impair, Lifecycle, NodeEvent, Piece, Start, Status, ToNode, UNASKED, VERSION,
};
use crate::clock;

/// Capacity of the queue to the controller. When it is full, events are dropped and counted.
pub const OUTBOX_MESSAGES: usize = 16_384;
/// Number of places in the queue to the controller that are reserved for messages that the controller waits
/// for, so that a flood of routine events cannot displace them.
const KEPT_FREE: usize = 1024;
/// Capacity of the queue of commands that the node has not processed yet.
pub const WAITING_COMMANDS: usize = 64;
/// How long the node's main future may take to return after the controller has disconnected. Also how long
/// that future may take to accept a `Finish` command.
pub const EOF_GRACE: Duration = Duration::from_secs(2);
/// Timeout for writing the last messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A command from the controller. A closed channel means that the controller is gone and the node must exit.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Report the node's status, by calling [`Outbox::status`].
    Status {
        /// Echoed in the response.
        request_id: u64,
    },
    /// Replace the network faults that the node applies to its outgoing traffic.
    Impair(Impair),
    /// Replace the list of members.
    Peers {
        /// The ids of all members, including this node.
        nodes: Vec<NodeId>,
        /// Set if a client asked a node to add a member and this command is the answer. It holds the id of
        /// the node that forwarded the client's request to the controller.
        asked_by: Option<NodeId>,
    },
    /// Write a checkpoint as aggregator.
    Put { round: u64 },
    /// Leave the cluster, then shut down as for [`Command::Finish`].
    Leave,
    /// Shut down cleanly and return.
    Finish,
}

#[derive(Debug)]
enum Line {
    Message(FromNode),
    Close(oneshot::Sender<()>),
}

/// Queues a node's messages to the controller. Never blocks.
#[derive(Debug, Clone)]
pub struct Outbox {
    lines: mpsc::Sender<Line>,
    lost: Arc<AtomicU64>,
}

impl Outbox {
    /// Sends `event` with the current time.
    pub fn event(&self, event: NodeEvent) {
        self.push(FromNode::Event { at_ns: clock::monotonic_ns(), event });
    }

    pub fn federated(&self, event: federated::Event) {
        self.event(NodeEvent::Federated(event));
    }

    /// Answers [`Command::Status`].
    pub fn status(&self, status: Status) {
        self.push(FromNode::Status(Box::new(status)));
    }

    pub fn captured(&self, captured: Captured) {
        self.push(FromNode::Capture(Box::new(captured)));
    }

    pub(crate) fn piece(&self, piece: Piece) {
        self.push(FromNode::Piece(piece));
    }

    fn push(&self, message: FromNode) {
        let room = self.lines.capacity() > KEPT_FREE || is_essential(&message);
        if !room || self.lines.try_send(Line::Message(message)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all queued messages are written.
    pub(crate) async fn flush(&self) {
        let (written, done) = oneshot::channel();
        let flush = async {
            if self.lines.send(Line::Close(written)).await.is_ok() {
                let _ = done.await;
            }
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, flush).await;
    }
}

/// Returns whether the controller needs `message` to direct the run. Such messages may use the reserved
/// places in the queue; routine per-round events may not.
fn is_essential(message: &FromNode) -> bool {
    use federated::Event::{Completed, JobFailed, Ready};
    match message {
        FromNode::Event { event: NodeEvent::Federated(event), .. } => {
            matches!(event, Ready { .. } | Completed { .. } | JobFailed { .. })
        }
        FromNode::Event { event: NodeEvent::Store(_), .. } | FromNode::Capture(_) => false,
        FromNode::Status(status) => status.request_id != UNASKED,
        _ => true,
    }
}

impl Observer for Outbox {
    fn observe(&self, event: StoreEvent) {
        self.event(NodeEvent::Store(event));
    }
}

/// Serves the protocol on `stdin` and `stdout` while `body` runs. Returns when `body` returns or the
/// controller is gone.
///
/// # Errors
/// If `body` fails, which is also reported to the controller, or if the controller uses another protocol
/// version.
pub async fn serve<R, W, F, B>(stdin: R, stdout: W, body: F) -> anyhow::Result<()>
where
    R: AsyncBufRead + Unpin,
    W: AsyncWrite + Unpin + Send + 'static,
    F: FnOnce(Start, Outbox, mpsc::Receiver<Command>) -> B,
    B: Future<Output = anyhow::Result<()>>,
{
    let mut writer = LineWriter::new(stdout);
    writer.send(&FromNode::Hello { version: VERSION, pid: std::process::id() }).await?;
    let (lines, waiting) = mpsc::channel(OUTBOX_MESSAGES);
    let outbox = Outbox { lines, lost: Arc::default() };
    tokio::spawn(write(writer, waiting, outbox.lost.clone()));

    let mut reader = LineReader::secret(stdin);
    let Some(start) = await_start(&mut reader, &outbox).await? else { return Ok(()) };
    let (commands, orders) = mpsc::channel(WAITING_COMMANDS);
    let mut body = std::pin::pin!(body(start, outbox.clone(), orders));
    let outcome = tokio::select! {
        outcome = &mut body => outcome,
        grace = forward_commands(&mut reader, &outbox, commands) => {
            tokio::time::timeout(grace, body).await.unwrap_or_else(|_| bail!("did not exit within {EOF_GRACE:?}"))
        }
    };
    outbox.event(NodeEvent::Node(match &outcome {
        Ok(()) => Lifecycle::Finished,
        Err(error) => Lifecycle::Failed { reason: format!("{error:#}") },
    }));
    outbox.flush().await;
    outcome
}

/// Waits for the start command. Returns `None` if the controller first disconnects, or tells this node to
/// finish or leave.
async fn await_start<R: AsyncBufRead + Unpin>(
    reader: &mut LineReader<R>,
    outbox: &Outbox,
) -> anyhow::Result<Option<Start>> {
    loop {
        match reader.next().await.context("cannot read the start command")? {
            None | Some(ToNode::Finish) => return Ok(None),
            Some(ToNode::Start(start)) if start.version == VERSION => return Ok(Some(*start)),
            Some(ToNode::Start(start)) => {
                bail!(
                    "the controller speaks version {} of the control protocol, this node {VERSION}",
                    start.version
                )
            }
            Some(ToNode::ClockProbe { request_id }) => answer_clock(outbox, request_id),
            Some(ToNode::Status { request_id }) => outbox.status(Status { request_id, ..Status::default() }),
            Some(ToNode::Impair(_) | ToNode::Put { .. } | ToNode::Signal { .. }) => {
                tracing::warn!("ignored a command that arrived before the start command");
            }
            // Ignore the member list for now, because the start command will contain one.
            Some(ToNode::Peers { .. }) => {}
            // The node has not joined yet, so there is nothing to leave.
            Some(ToNode::Leave) => {
                outbox.event(NodeEvent::Node(Lifecycle::Left));
                outbox.flush().await;
                return Ok(None);
            }
        }
    }
}

fn answer_clock(outbox: &Outbox, request_id: u64) {
    outbox.push(FromNode::Clock { request_id, at_ns: clock::monotonic_ns() });
}

/// Forwards the controller's commands to the node's main future until the controller's stream ends, then
/// drops `commands` to notify that future. Returns how much time the future has left to return.
async fn forward_commands<R: AsyncBufRead + Unpin>(
    reader: &mut LineReader<R>,
    outbox: &Outbox,
    commands: mpsc::Sender<Command>,
) -> Duration {
    loop {
        let command = match reader.next().await {
            Ok(None) => {
                tracing::info!("the controller is gone");
                return EOF_GRACE;
            }
            Ok(Some(ToNode::ClockProbe { request_id })) => {
                answer_clock(outbox, request_id);
                continue;
            }
            Ok(Some(ToNode::Status { request_id })) => Command::Status { request_id },
            Ok(Some(ToNode::Impair(impair))) => Command::Impair(impair),
            Ok(Some(ToNode::Peers { nodes, asked_by })) => Command::Peers { nodes, asked_by },
            Ok(Some(ToNode::Put { round })) => Command::Put { round },
            Ok(Some(ToNode::Leave)) => Command::Leave,
            Ok(Some(ToNode::Finish)) => {
                // If the node's main future does not accept the command in time, assume that the node is
                // still starting. It then has nothing to shut down, so it gets no further time.
                if tokio::time::timeout(EOF_GRACE, deliver(&commands, Command::Finish)).await.is_err() {
                    return Duration::ZERO;
                }
                continue;
            }
            Ok(Some(ToNode::Start(_))) => {
                tracing::warn!("ignored a second start command");
                continue;
            }
            // Signal commands are for the agent that supervises a remote node, not for the node.
            Ok(Some(ToNode::Signal { .. })) => continue,
            Err(error) if error.is_skippable() => {
                tracing::warn!("ignored a command: {error}");
                continue;
            }
            Err(_) => return EOF_GRACE,
        };
        if commands.send(command).await.is_err() {
            // The node's main future has closed the command channel, so it is about to return. Wait here
            // until it does.
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until the node's main future has received `command` and all earlier commands, or has returned.
async fn deliver(commands: &mpsc::Sender<Command>, command: Command) {
    if commands.send(command).await.is_ok() {
        let _ = commands.reserve_many(WAITING_COMMANDS).await;
    }
}

async fn write<W: AsyncWrite + Unpin>(
    mut writer: LineWriter<W>,
    mut waiting: mpsc::Receiver<Line>,
    lost: Arc<AtomicU64>,
) {
    while let Some(line) = waiting.recv().await {
        let count = lost.swap(0, Ordering::Relaxed);
        if count > 0 {
            let event = NodeEvent::Node(Lifecycle::EventsLost { count });
            let _ = writer.send(&FromNode::Event { at_ns: clock::monotonic_ns(), event }).await;
        }
        let outcome = match line {
            Line::Message(message) => writer.send(&message).await,
            Line::Close(written) => {
                let _ = written.send(());
                Ok(())
            }
        };
        match outcome {
            Ok(()) => {}
            Err(error) if error.is_skippable() => tracing::warn!("a message was not sent: {error}"),
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use replication::Epoch;
    use schema::identity::Identity;
    use tokio::io::{BufReader, DuplexStream, ReadHalf, WriteHalf};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::control::Entry;

    type Near = (LineReader<BufReader<ReadHalf<DuplexStream>>>, LineWriter<WriteHalf<DuplexStream>>);

    fn start_order(version: u32) -> ToNode {
        let plan = schema::example::plan(2);
        ToNode::Start(Box::new(Start {
            version,
            node: NodeId(1),
            plan,
            identity: Identity(serde_json::Value::Null),
            peers: vec![NodeId(1), NodeId(2)],
            entry: Entry::Bootstraps,
            bootstrap: Default::default(),
            model: None,
            spool: None,
            sends_test_examples: false,
            client_source: None,
        }))
    }

    fn node<F, B>(body: F) -> (Near, JoinHandle<anyhow::Result<()>>)
    where
        F: FnOnce(Start, Outbox, mpsc::Receiver<Command>) -> B + Send + 'static,
        B: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let (stdin, stdout) = tokio::io::split(far);
        let task = tokio::spawn(serve(BufReader::new(stdin), stdout, body));
        let (read, write) = tokio::io::split(near);
        ((LineReader::new(BufReader::new(read)), LineWriter::new(write)), task)
    }

    async fn echo(_: Start, outbox: Outbox, mut commands: mpsc::Receiver<Command>) -> anyhow::Result<()> {
        while let Some(command) = commands.recv().await {
            match command {
                Command::Status { request_id } => outbox.status(Status { request_id, ..Status::default() }),
                Command::Impair(_) | Command::Peers { .. } | Command::Put { .. } => {}
                Command::Leave | Command::Finish => break,
            }
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_node_sends_hello_executes_commands_and_exits_cleanly() {
        let ((mut from, mut to), task) = node(echo);
        assert!(matches!(from.next().await.unwrap(), Some(FromNode::Hello { version: VERSION, .. })));
        to.send(&ToNode::ClockProbe { request_id: 1 }).await.unwrap();
        assert!(matches!(from.next().await.unwrap(), Some(FromNode::Clock { request_id: 1, .. })));
        to.send(&start_order(VERSION)).await.unwrap();
        to.send(&ToNode::Status { request_id: 5 }).await.unwrap();
        assert!(
            matches!(from.next().await.unwrap(), Some(FromNode::Status(status)) if status.request_id == 5)
        );
        to.send(&ToNode::Finish).await.unwrap();
        let last = from.next().await.unwrap();
        assert!(
            matches!(last, Some(FromNode::Event { event: NodeEvent::Node(Lifecycle::Finished), .. })),
            "{last:?}"
        );
        task.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_node_exits_when_its_controller_disconnects() {
        let ((mut from, mut to), task) = node(echo);
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        drop((from, to));
        task.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_requested_shutdown_has_no_time_limit() {
        let slow = async |start, outbox, commands| {
            echo(start, outbox, commands).await?;
            tokio::time::sleep(EOF_GRACE * 4).await;
            Ok(())
        };
        let ((mut from, mut to), task) = node(slow);
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        to.send(&ToNode::Finish).await.unwrap();
        task.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_ignores_commands_is_not_waited_for() {
        // Holds the command channel open but never reads it.
        let deaf = async |_, _, _commands| std::future::pending().await;
        let ((mut from, mut to), task) = node(deaf);
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        to.send(&ToNode::Finish).await.unwrap();
        assert!(task.await.unwrap().unwrap_err().to_string().contains("did not exit"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_return_is_left_behind() {
        let ((mut from, mut to), task) = node(|_, _, _| std::future::pending());
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        drop((from, to));
        assert!(task.await.unwrap().unwrap_err().to_string().contains("did not exit"));
    }

    #[tokio::test]
    async fn essential_events_are_delivered_even_if_the_outbox_overflows() {
        const EVENTS: u64 = 2 * OUTBOX_MESSAGES as u64;
        let epoch = Epoch { counter: 1, node: NodeId(1) };
        let busy = async move |start, outbox: Outbox, commands| {
            (1..=EVENTS).for_each(|round| outbox.federated(federated::Event::FitStarted { epoch, round }));
            outbox.federated(federated::Event::JobFailed { epoch, reason: "it diverged".into() });
            echo(start, outbox, commands).await
        };
        let ((mut from, mut to), task) = node(busy);
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        let mut told = 0;
        let mut lost = 0;
        loop {
            let Some(FromNode::Event { event, .. }) = from.next().await.unwrap() else {
                panic!("only events")
            };
            match event {
                NodeEvent::Federated(federated::Event::JobFailed { .. }) => break,
                NodeEvent::Node(Lifecycle::EventsLost { count }) => lost += count,
                _ => told += 1,
            }
        }
        assert!(lost > 0 && told + lost == EVENTS, "{told} told, {lost} lost");
        drop((from, to));
        task.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn another_version_is_refused_and_a_failure_reported() {
        let ((mut from, mut to), task) = node(echo);
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION + 1)).await.unwrap();
        let refusal = task.await.unwrap().unwrap_err().to_string();
        assert!(refusal.contains(&format!("speaks version {}", VERSION + 1)), "{refusal}");

        let ((mut from, mut to), task) = node(|_, _, _| async { bail!("no disk") });
        from.next::<FromNode>().await.unwrap();
        to.send(&start_order(VERSION)).await.unwrap();
        let failed = from.next().await.unwrap();
        let expected = NodeEvent::Node(Lifecycle::Failed { reason: "no disk".into() });
        assert!(matches!(failed, Some(FromNode::Event { event, .. }) if event == expected));
        assert!(task.await.unwrap().is_err());
    }
}
