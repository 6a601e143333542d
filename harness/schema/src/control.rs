//! The controller's commands to a node. The rest of the control protocol is in the crate `node`.
//!
//! Commands are small or rare, but the code that parses a [`Plan`] is large. Here it is compiled without
//! optimisation, which shortens the build.

use std::path::PathBuf;

use replication::NodeId;
use replication::node::Bootstrap;
use serde::{Deserialize, Serialize};

use crate::identity::Identity;
use crate::plan::Plan;

/// A message that is sent as a line of JSON. Unlike serde's methods, these are not generic, so they are compiled
/// once, in the crate that implements them.
pub trait Message: Sized {
    /// Encodes the message, without a newline.
    ///
    /// # Errors
    /// If it contains a path that is not UTF-8.
    fn to_json(&self) -> serde_json::Result<Vec<u8>>;

    /// Decodes a message.
    ///
    /// # Errors
    /// If `json` is not a message of this type.
    fn from_json(json: &[u8]) -> serde_json::Result<Self>;
}

/// A message from the controller to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ToNode {
    Start(Box<Start>),
    /// Requests a status.
    Status {
        /// Echoed in the response.
        request_id: u64,
    },
    ClockProbe {
        /// Echoed in the response.
        request_id: u64,
    },
    /// Tells the node which network faults to apply to its outgoing traffic from now on. Replaces the
    /// previous faults.
    Impair(Impair),
    /// Sets the current members, including this node. Replaces the previous list.
    Peers {
        /// The ids of the members, in ascending order.
        nodes: Vec<NodeId>,
        /// Set if a client asked a node to add a member and this message is the answer. It holds the id of
        /// the node that forwarded the client's request to the controller.
        asked_by: Option<NodeId>,
    },
    /// Asks the aggregator to write a checkpoint of a few bytes. The election benchmark uses this to add
    /// entries to the log.
    Put {
        /// The checkpoint's round. Must exceed all rounds written before.
        round: u64,
    },
    /// Asks the agent, which supervises the node on a remote host, to send a signal to the node's process.
    Signal {
        signal: Signal,
    },
    /// Asks the node to leave the cluster and exit.
    Leave,
    /// Asks the node to shut down cleanly.
    Finish,
}

impl Message for ToNode {
    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }
}

/// A signal that `harness agent` sends to the node that it supervises on a remote host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Signal {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Stop,
    /// SIGCONT.
    Continue,
}

/// Faults that a node applies to its own outgoing traffic, both training traffic (the learning plane) and
/// store traffic (the replication plane).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Impair {
    /// Loss rate per destination. Unlisted destinations have no loss.
    pub losses: Vec<LinkLoss>,
    /// Delay added to all outgoing traffic.
    pub delay_ns: u64,
    /// Fraction of outgoing messages in which a bit is flipped, from 0 to 1.
    pub corrupt: f64,
    /// Fraction of replication messages that the node falsifies to act as a Byzantine node, from 0 to 1.
    pub byzantine: f64,
}

/// Datagram loss on the link to a node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LinkLoss {
    pub to: NodeId,
    /// Fraction of datagrams lost, from 0 to 1.
    pub share: f64,
}

/// Everything a node needs to start.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// The controller's version of the control protocol.
    pub version: u32,
    pub node: NodeId,
    pub plan: Plan,
    pub identity: Identity,
    /// The current members, including this node.
    pub peers: Vec<NodeId>,
    pub entry: Entry,
    pub bootstrap: Bootstrap,
    /// The file to which the node writes the trained model if it is the aggregator at the end of the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<PathBuf>,
    /// The folder in which the node leaves models for their evaluation, if the job trains.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spool: Option<PathBuf>,
    /// Whether the controller needs this node's part of the test set, which only the node's host has.
    #[serde(default)]
    pub sends_test_examples: bool,
    /// The text of the file of `--client`, so that all nodes run the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_source: Option<String>,
}

/// How a node enters the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    Bootstraps,
    Joins,
    /// Joins as the replacement of a node that lost its state.
    Replaces {
        node: NodeId,
        /// The node whose share of the training data the replacement takes over. After several replacements
        /// in a row, this is the first node of that chain.
        device: NodeId,
    },
}

impl Entry {
    /// Returns the node whose share of the training data `node` uses: `node` itself, unless it replaces
    /// another node.
    #[must_use]
    pub fn device(self, node: NodeId) -> NodeId {
        match self {
            Self::Bootstraps | Self::Joins => node,
            Self::Replaces { device, .. } => device,
        }
    }
}
