//! What a server says to workers, and what both say to their Python processes. All of it is JSON; arrays are blobs.

use replication::{BlobRef, NodeId};
use serde::{Deserialize, Serialize};

use crate::cluster::Directory;
use crate::jobs::JobName;

/// The tag of a [`Request`], on the learning plane.
pub const REQUEST_TAG: u8 = 0x72;

/// The version of the messages between the daemon and Python; `PROTOCOL` in `channel.py`.
pub(super) const VERSION: u32 = 1;

/// Limit on the arrays of one message. Python holds them in memory.
pub(super) const MAX_ARRAY_BYTES: u64 = 16 << 30;

/// Identifies an app. Hosts work together only if theirs are equal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The name of its checkpoints.
    pub job: JobName,
    /// A hash of its source files.
    pub digest: String,
}

/// From the server to a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Asks for the worker's [`Presence`] once that is not the `known` one. While it is pending, the worker knows that
    /// a server runs, and the server that the worker does.
    Watch {
        /// The server's fencing token.
        token: u64,
        /// The server's app.
        code: Code,
        /// The server's run config.
        run_config: String,
        /// The current hosts, for trainers.
        directory: Directory,
        /// The last answer.
        known: Option<Presence>,
    },
    /// Asks for the [`Letter`] with which the ClientApp replies.
    Deliver {
        /// The server's fencing token.
        token: u64,
        /// The server's app.
        code: Code,
        /// Whether the message's type is `train`.
        trains: bool,
        /// The message.
        letter: Letter,
    },
}

/// Whether a worker takes messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// It does.
    Ready,
    /// It runs with `--no-train`.
    ServesOnly,
    /// It has another app or run config than the server, as described.
    Differs(String),
    /// Its ClientApp cannot be started, for this reason.
    Broken(String),
}

/// A Flower message between two hosts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Letter {
    /// Everything but its arrays. Only Python reads it.
    pub header: String,
    /// Its arrays, which the receiver fetches.
    pub arrays: Option<BlobRef>,
}

/// A message of the ServerApp.
#[derive(Debug, Deserialize)]
pub(super) struct Outgoing {
    pub(super) id: u64,
    pub(super) node: NodeId,
    pub(super) trains: bool,
    pub(super) header: String,
}

/// From Python. Each may be followed by files.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum FromPython {
    /// The app is imported.
    Ready { protocol: u32, code: Code, run_config: String },
    /// The app cannot be imported, or the ServerApp has raised. `details` is a traceback.
    Failed { reason: String, details: String },
    /// The ServerApp has lost its round through no fault of the app.
    Interrupted { reason: String },
    /// The ServerApp has returned.
    Finished,
    /// Messages that have the same arrays: the files or, with `same_arrays`, the last ones that were sent.
    Send { messages: Vec<Outgoing>, same_arrays: bool },
    /// The replies to these messages are no longer awaited.
    Cancel { ids: Vec<u64> },
    /// The files are the checkpoint of `round`.
    Save { round: u64 },
    /// The ClientApp's reply.
    Reply { header: String },
}

/// To Python. Each may be followed by files.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ToPython {
    /// Run the ServerApp, from the checkpoint in the files if there are any. `trainers` are the nodes that train or are
    /// expected to, and `ready` those of them that take messages now. `failures` counts those since that checkpoint.
    Start { token: u64, failures: usize, trainers: Vec<NodeId>, ready: Vec<NodeId> },
    /// The nodes have changed.
    Nodes { trainers: Vec<NodeId>, ready: Vec<NodeId> },
    /// The reply to the message `id`.
    Reply { id: u64, header: String },
    /// The message `id` gets no reply. `is_crash` blames the ClientApp.
    NoReply { id: u64, reason: String, is_crash: bool },
    /// The checkpoint is acknowledged.
    Saved,
    /// Give the ClientApp this message.
    Execute { header: String },
}
