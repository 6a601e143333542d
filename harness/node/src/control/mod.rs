//! The control protocol between the controller and a node: versioned JSON lines over the node's stdin and
//! stdout.
//!
//! The node first sends [`FromNode::Hello`] with its version. If that equals [`VERSION`], the controller
//! responds with [`ToNode::Start`]. [`codec`] reads and writes the lines.

pub mod codec;
pub mod controller_end;
pub mod node_end;

use replication::Epoch;
pub use replication::checkpoint::HeldCheckpoint;
use replication::config::Resources;
use replication::event::StoreEvent;
pub use schema::control::{Entry, Impair, LinkLoss, Message, Signal, Start, ToNode};
use serde::{Deserialize, Serialize};
use transport::liveness::LivenessCount;
use transport::{DatagramCount, FrameCount, Traffic};
use workloads::federated;

use crate::board::Board;
use crate::capture::Interval;
use crate::flower_memory::FlowerMemory;
use crate::meter;

/// Version of the control protocol. The controller and the nodes normally run the same binary, so the
/// versions differ only if a remote host has an outdated copy.
pub const VERSION: u32 = 4;

/// The request id in a status that a node sends without being asked.
pub const UNASKED: u64 = 0;

/// A part of a file, on its way from a remote host to the controller's spool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub(crate) name: String,
    pub(crate) offset: u64,
    pub(crate) base64: String,
}

/// A message from a node to the controller.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum FromNode {
    /// The first message that a node sends.
    Hello {
        /// [`VERSION`] of the node.
        version: u32,
        /// The process id, as seen by the node.
        pid: u32,
    },
    Event {
        /// When the event happened, on the node's CLOCK_MONOTONIC_RAW.
        at_ns: u64,
        event: NodeEvent,
    },
    /// The response to [`ToNode::Status`]. Also sent unsolicited by an aggregator before the end of a round,
    /// and by every node before it exits.
    Status(Box<Status>),
    /// The answer to [`ToNode::ClockProbe`].
    Clock {
        request_id: u64,
        /// The node's CLOCK_MONOTONIC_RAW.
        at_ns: u64,
    },
    /// The packet counts of about one second, from the node's packet capture.
    Capture(Box<Captured>),
    /// The agent that supervises a remote node has sent the node a signal. If the signal was SIGKILL, only
    /// pieces follow.
    Signalled {
        signal: Signal,
        /// When the signal was sent, on the remote host's CLOCK_MONOTONIC_RAW.
        at_ns: u64,
    },
    /// A remote node has exited by itself, but its agent stays to send its spool. Only pieces follow.
    Exited {
        /// The node's exit code, or 128 plus the signal that killed it.
        code: u8,
    },
    /// A part of a file for the controller's spool.
    Piece(Piece),
    /// Hardware status of a remote host. Sent when the node starts, periodically, and after it exits.
    Board {
        board: Box<Board>,
        /// Whether the host's CPU has been throttled since the node was started, or a Raspberry Pi has not said.
        throttled: bool,
    },
}

// This belongs in an optimised crate: events cost the measured nodes processor time, and a simulation exchanges a
// status with every node every few virtual seconds.
impl Message for FromNode {
    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }
}

/// One interval of a node's packet capture.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Captured {
    pub interface: String,
    /// Whether the interface is loopback, which all nodes share and which carries packets of up to 64 KB.
    pub loopback: bool,
    pub interval: Interval,
}

/// A node's status report.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The id of the request that this status answers (ids start at 1), or [`UNASKED`].
    pub request_id: u64,
    /// The newest acknowledged global checkpoint whose bytes this node can serve.
    pub latest: Option<HeldCheckpoint>,
    /// The current epoch and its aggregator, as far as this node knows.
    pub epoch: Option<Epoch>,
    pub usage: meter::Usage,
    pub flower_memory: FlowerMemory,
    pub learning: Traffic,
    pub replication: Traffic,
    pub liveness: LivenessCount,
}

/// A snapshot of a node's traffic counters and CPU time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counted {
    pub learning: Traffic,
    pub replication: Traffic,
    pub liveness: LivenessCount,
    pub cpu_ns: u64,
}

impl Counted {
    #[must_use]
    pub fn of(status: &Status) -> Self {
        Self {
            learning: status.learning.clone(),
            replication: status.replication.clone(),
            liveness: status.liveness,
            cpu_ns: status.usage.cpu_ns,
        }
    }

    /// Returns how much each counter has grown since the snapshot `begin`. If this snapshot is the older one,
    /// the result is zero.
    #[must_use]
    pub fn since(&self, begin: &Self) -> Self {
        Self {
            learning: since(&self.learning, &begin.learning),
            replication: since(&self.replication, &begin.replication),
            liveness: LivenessCount {
                connections: self.liveness.connections.saturating_sub(begin.liveness.connections),
                sent_bytes: self.liveness.sent_bytes.saturating_sub(begin.liveness.sent_bytes),
                received_bytes: self.liveness.received_bytes.saturating_sub(begin.liveness.received_bytes),
            },
            cpu_ns: self.cpu_ns.saturating_sub(begin.cpu_ns),
        }
    }
}

fn since(last: &Traffic, begin: &Traffic) -> Traffic {
    let lane = |last: DatagramCount, begin: DatagramCount| DatagramCount {
        sent_datagrams: last.sent_datagrams.saturating_sub(begin.sent_datagrams),
        sent_bytes: last.sent_bytes.saturating_sub(begin.sent_bytes),
        received_datagrams: last.received_datagrams.saturating_sub(begin.received_datagrams),
        received_bytes: last.received_bytes.saturating_sub(begin.received_bytes),
        lost_packets: last.lost_packets.saturating_sub(begin.lost_packets),
    };
    let frames = last.frames.iter().map(|(class, count)| {
        let before = begin.frames.iter().find(|(other, _)| other == class).map(|(_, count)| *count);
        let before = before.unwrap_or_default();
        let count = FrameCount {
            sent_frames: count.sent_frames.saturating_sub(before.sent_frames),
            sent_bytes: count.sent_bytes.saturating_sub(before.sent_bytes),
            received_frames: count.received_frames.saturating_sub(before.received_frames),
            received_bytes: count.received_bytes.saturating_sub(before.received_bytes),
        };
        (*class, count)
    });
    Traffic {
        frames: frames.collect(),
        control: lane(last.control, begin.control),
        bulk: lane(last.bulk, begin.bulk),
        unconnected: lane(last.unconnected, begin.unconnected),
    }
}

/// An event, tagged with the component that emitted it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "source", rename_all = "snake_case")]
pub enum NodeEvent {
    Federated(federated::Event),
    Store(StoreEvent),
    Node(Lifecycle),
}

/// Lifecycle events of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Lifecycle {
    /// The node is listening on its two addresses: that of the learning plane (workload traffic) and that of
    /// the replication plane (traffic between stores).
    Listening {
        /// Address of the learning plane.
        learning: String,
        /// Address of the replication plane.
        replication: String,
    },
    /// Reports the node's CPU speed, memory, bandwidth and power source. The store uses them to rank the
    /// nodes.
    Resources {
        /// Measured values, unless the plan overrides them.
        resources: Resources,
        /// A score from 0 to 1000, computed from the resources, that rates how suitable the node is as
        /// aggregator.
        score: u32,
    },
    /// The node's part of the job has started: an aggregator is about to send its first instruction, or a
    /// worker has received its first one.
    JobBegun {
        /// The node's counters at the moment when it began to work on the job.
        counted: Box<Counted>,
    },
    /// A Flower app has evaluated the model of `round`, which was reported as finished before.
    Evaluated {
        round: u64,
        /// Whether the server has evaluated it, rather than the clients.
        is_central: bool,
        accuracy: f64,
    },
    /// Reports how many peers the node is connected to on the replication plane. Sent only in the election
    /// benchmark, where nodes run a store but no job.
    Connected {
        peers: u64,
    },
    /// The write that [`ToNode::Put`] requested has succeeded or failed.
    Written {
        round: u64,
        failure: Option<String>,
    },
    /// The node has been sending or receiving model parameters or checkpoints for a while. Sent periodically,
    /// so that the controller does not mistake a long transfer for a stalled run.
    Transferring,
    /// A client has asked this node to add a node to the cluster. The controller responds with
    /// [`ToNode::Peers`].
    NodeWanted,
    /// The node has left the cluster and will exit.
    Left,
    /// The node could not leave and remains a member.
    LeaveFailed {
        reason: String,
    },
    /// The node has failed and will exit.
    Failed {
        /// The error message. It contains no secrets.
        reason: String,
    },
    /// Events were dropped, because the controller did not read fast enough.
    EventsLost {
        count: u64,
    },
    Finished,
}
