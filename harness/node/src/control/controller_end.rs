//! The controller's side of all control streams, merged into one queue. A node that does not read or write,
//! such as a stopped one, does not block the others.

use std::collections::BTreeMap;
use std::fmt;

use replication::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::mpsc;

use crate::control::codec::{LineReader, LineWriter};
use crate::control::{FromNode, ToNode};

/// Capacity of the incoming queue. When it is full, nodes block.
const INCOMING_MESSAGES: usize = 1024;
/// Capacity of each node's command queue. When it is full, commands are rejected.
const WAITING_ORDERS: usize = 64;

/// The control streams of a started node.
pub struct Pipes {
    pub stdin: Box<dyn AsyncWrite + Send + Unpin>,
    /// The node's messages to the controller. The stream ends when the node exits.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
}

impl fmt::Debug for Pipes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pipes")
    }
}

#[derive(Debug)]
pub enum Incoming {
    Message(FromNode),
    Unreadable(String),
    /// The node's output stream has ended.
    Gone,
}

/// The controller's connections to all nodes: one command queue per node, and one shared queue of incoming
/// messages.
#[derive(Debug)]
pub struct Links {
    orders: BTreeMap<NodeId, mpsc::Sender<ToNode>>,
    incoming: mpsc::Receiver<(NodeId, Incoming)>,
    report: mpsc::Sender<(NodeId, Incoming)>,
}

impl Default for Links {
    fn default() -> Self {
        let (report, incoming) = mpsc::channel(INCOMING_MESSAGES);
        Self { orders: BTreeMap::new(), incoming, report }
    }
}

impl Links {
    pub fn add(&mut self, node: NodeId, pipes: Pipes) {
        let (orders, waiting) = mpsc::channel(WAITING_ORDERS);
        self.orders.insert(node, orders);
        tokio::spawn(read_messages(node, pipes.stdout, self.report.clone()));
        tokio::spawn(write_commands(pipes.stdin, waiting));
    }

    /// Queues a command. Returns false if the node is gone or not reading.
    pub fn send(&self, node: NodeId, order: ToNode) -> bool {
        self.orders.get(&node).is_some_and(|orders| orders.try_send(order).is_ok())
    }

    /// Closes the stream to a node after all queued commands are written.
    pub fn close(&mut self, node: NodeId) {
        self.orders.remove(&node);
    }

    /// Returns the next message from any node. Cancel safe.
    pub async fn next(&mut self) -> Option<(NodeId, Incoming)> {
        self.incoming.recv().await
    }
}

/// Passes the messages of `node` to `report` until its stream ends.
async fn read_messages(
    node: NodeId,
    stdout: Box<dyn AsyncRead + Send + Unpin>,
    report: mpsc::Sender<(NodeId, Incoming)>,
) {
    let mut reader = LineReader::new(BufReader::new(stdout));
    loop {
        let incoming = match reader.next().await {
            Ok(Some(message)) => Incoming::Message(message),
            Ok(None) => Incoming::Gone,
            Err(error) if error.is_skippable() => Incoming::Unreadable(error.to_string()),
            Err(_) => Incoming::Gone,
        };
        let gone = matches!(incoming, Incoming::Gone);
        if report.send((node, incoming)).await.is_err() || gone {
            return;
        }
    }
}

async fn write_commands(stdin: Box<dyn AsyncWrite + Send + Unpin>, mut waiting: mpsc::Receiver<ToNode>) {
    let mut writer = LineWriter::new(stdin);
    while let Some(order) = waiting.recv().await {
        // Just stop if the connection is broken, because `read_messages` reports that.
        if writer.send(&order).await.is_err_and(|error| !error.is_skippable()) {
            return;
        }
    }
}
