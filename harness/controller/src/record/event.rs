//! Events of the controller.

use replication::NodeId;
use serde::Serialize;

use super::Outcome;

/// A controller event, recorded on the same timeline as the nodes' events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ControllerEvent {
    NodeStarted {
        target: NodeId,
        /// Incarnation number, starting at 1.
        incarnation: u32,
    },
    /// Every node has its data and can be given work.
    AllReady {
        /// Time from the start of the first node until all nodes were ready.
        start_ns: u64,
    },
    FaultInjected {
        /// The fault, as written on the command line.
        fault: String,
        target: NodeId,
    },
    /// A fault on a node has ended.
    FaultRepaired {
        fault: String,
        target: NodeId,
    },
    /// A fault was due but was not injected, because its target nodes were dead or already affected by
    /// another fault.
    FaultMissed {
        fault: String,
    },
    /// A node was asked to leave.
    NodeLeaving {
        target: NodeId,
    },
    /// A member was due to leave the cluster but was not asked to, because it was dead or affected by a
    /// fault.
    MemberMissed {
        /// The membership change, as written on the command line.
        member: String,
    },
    /// A node is gone.
    NodeGone {
        target: NodeId,
        /// Exit code or signal.
        how: String,
        /// Whether the exit was caused by an injected fault or by the end of the run.
        expected: bool,
    },
    UnreadableLine {
        target: NodeId,
        reason: String,
    },
    /// The run is over, and nodes are asked to finish.
    Ending {
        /// How the run ended. The manifest records the same value.
        outcome: Outcome,
    },
}
