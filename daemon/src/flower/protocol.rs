//! The messages of the Flower runtime: between the server's host and the workers, and between each daemon and
//! its Python processes. Messages are JSON. Model arrays are transferred separately, as blobs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use replication::blobs::BlobRef;
use replication::{Digest, Epoch, NodeId};
use serde::{Deserialize, Serialize};

use super::{RunConfig, Settings};
use crate::jobs::{Attendance, JobName, Run, Source};

/// The byte that marks a message as a Flower [`Request`]. Flower, job and cluster requests share the
/// connections for training traffic (the learning plane), and the receiver uses this tag to pick the handler.
pub const REQUEST_TAG: u8 = 0x72;

/// The version of the protocol between the daemon and Python. It must equal `PROTOCOL` in `channel.py`.
pub(super) const VERSION: u32 = 6;

/// Maximum total size of the arrays in one message. The limit exists because Python holds them all in memory.
pub(super) const MAX_ARRAY_BYTES: u64 = 16 << 30;

/// Explains [`Presence::Declines`].
pub(super) const DECLINES: &str = "it was started without --flower or --accept-runs";

/// Identifies a Flower app. A worker accepts a server's messages only if both have the same `Code`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The job name under which the app's checkpoints are stored.
    pub job: JobName,
    /// A hash of the app's source files.
    pub digest: String,
}

/// A request from the host that runs the ServerApp (the server) to a machine that runs the ClientApp (a
/// worker).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Long-polls the worker's [`Presence`] until it differs from `known`. While the request is pending, each
    /// side knows that the other is running.
    Watch {
        /// The server's fencing token.
        token: u64,
        /// The server's app.
        code: Code,
        /// The server's run config.
        run_config: RunConfig,
        /// The run, if the app was submitted, and the epoch of the server's leader.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        run: Option<(Run, Epoch)>,
        /// The worker's answer to the previous `Watch` request, if any.
        known: Option<Presence>,
    },
    /// Delivers a message to the ClientApp. The response is the ClientApp's reply, as a [`Letter`]. The
    /// server may repeat its latest message, and gets the same reply without a second execution.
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
    /// Asks the worker to download the arrays of a message that is about to be delivered.
    Fetch {
        /// The server's fencing token.
        token: u64,
        /// The host to download from.
        source: NodeId,
        /// The arrays.
        arrays: BlobRef,
        /// The trainers to which the worker, a host, will pass the arrays on. Each comes with the digests of
        /// everything that it may read from now on.
        readers: Vec<(NodeId, VecDeque<Digest>)>,
    },
    /// Answered only once this host cannot run the ServerApp. The followers send it to the leader, to learn
    /// whether they have to stand by for the job's lease themselves.
    UntilUnable,
    /// Asks for the fingerprints of the app's files. A trainer does not reveal those of its data.
    Files,
    /// The job has finished or was stopped, so no reply is needed any more.
    End {
        /// The job.
        job: JobName,
    },
}

/// Whether a worker accepts messages for its ClientApp, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// The worker accepts messages.
    Ready,
    /// The worker accepts messages, but its packages are not those that the app asks for. The server shows the
    /// string, and records the worker as `Ready`.
    ReadyWithWarning(String),
    /// The machine is downloading or importing a submitted app.
    Loading,
    /// The host was started with `--no-train`, so it runs no ClientApp.
    ServesOnly,
    /// The host was started without `--flower` and `--accept-runs`.
    Declines,
    /// The worker has a different app or run config than the server. The string describes the difference.
    Differs(String),
    /// The worker cannot start its ClientApp. The string gives the reason.
    Broken(String),
}

/// A Flower message between two hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Letter {
    /// The serialized message without its arrays. Only Python interprets it. It contains the ids of the run
    /// and of the message, so no two messages of a server have the same header.
    pub header: String,
    /// A reference to the message's arrays, which the receiver fetches from the sender.
    pub arrays: Option<BlobRef>,
}

/// What `flwr build` packs of an app, as `bundle.py` prints it.
#[derive(Debug, Deserialize)]
pub(super) struct Bundle {
    pub(super) files: Vec<PathBuf>,
    /// The text of `pyproject.toml`, from which Flower removes comments and federations.
    pub(super) project: String,
}

/// A message that the ServerApp asks the daemon to deliver to one node.
#[derive(Debug, Deserialize)]
pub(super) struct Outgoing {
    pub(super) id: u64,
    pub(super) node: NodeId,
    pub(super) trains: bool,
    pub(super) header: String,
}

/// A message from a Python process to the daemon. Files may follow it on the socket.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum FromPython {
    /// The process has imported the app and is ready. `warning` names the app's unmet dependencies.
    Ready { protocol: u32, warning: Option<String> },
    /// The app cannot be imported, or the ServerApp has raised an exception. `details` is the traceback.
    /// If `is_final`, the ServerApp must not be restarted, because that could hide the exception.
    Failed {
        reason: String,
        details: String,
        #[serde(default)]
        is_final: bool,
    },
    /// The ServerApp has stopped, because its result may be wrong. It goes on once a person has accepted `causes`.
    Unfaithful { reason: String, causes: BTreeSet<String> },
    /// How the job differs from one that was never interrupted, for the job's status.
    Warning { text: String },
    /// The ServerApp had to abandon the current round for a reason other than an error in the app.
    Interrupted { reason: String },
    /// The ServerApp has returned.
    Finished,
    /// Asks the daemon to send messages that all carry the same arrays. The arrays are the files that follow
    /// or, if `same_arrays` is true, the arrays that were sent last.
    Send { messages: Vec<Outgoing>, same_arrays: bool },
    /// The ServerApp has stopped waiting for the replies to these messages.
    Cancel { ids: Vec<u64> },
    /// Asks the daemon to store the files that follow as the checkpoint of `round`. `keep` maps files of the
    /// previous checkpoint to the paths under which they are kept from now on, until they are named in `forget`.
    Save { round: u64, keep: BTreeMap<String, String>, forget: Vec<String> },
    /// Asks for these files of the newest checkpoint.
    Load { paths: Vec<String> },
    /// Asks which checkpoints the job retains, because the clients keep their state for each of them.
    ListRounds,
    /// Metrics of `round`, for the status page. `None` stands for NaN or infinity.
    Metrics { round: u64, source: Source, values: Vec<(String, Option<f64>)> },
    /// Who has answered in a step of a round. It replaces an earlier report of that step.
    Attendance(Attendance),
    /// The ClientApp's reply. It has a `traceback` if the ClientApp has raised an exception.
    Reply { header: String, traceback: Option<String> },
}

/// Why a message gets no reply.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NoReplyCause {
    Unreachable,
    /// The ClientApp's process has died.
    Crash,
    /// The reply is too large or malformed, which fails the job.
    Unusable,
}

/// A message from the daemon to a Python process. Files may follow it on the socket.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ToPython {
    /// Starts the ServerApp. `stored` has the size in bytes of each file of the checkpoint to resume from. The
    /// files that follow are those of them that hold no tensors.
    ///
    /// `trainers` lists the nodes that run a ClientApp or are expected to. `ready` lists the subset that
    /// accepts messages now. `attempt` changes when an operator resumes the job. `accepted` has the causes of
    /// [`FromPython::Unfaithful`] that no longer stop the job.
    Start {
        token: u64,
        stored: BTreeMap<String, u64>,
        settings: Settings,
        attempt: Option<u64>,
        accepted: BTreeSet<String>,
        trainers: Vec<NodeId>,
        ready: Vec<NodeId>,
    },
    /// Updates the `trainers` and `ready` lists that were sent with `Start`.
    Nodes { trainers: Vec<NodeId>, ready: Vec<NodeId> },
    /// The reply to the message `id`.
    Reply { id: u64, header: String },
    /// No reply to the message `id` will arrive.
    NoReply { id: u64, reason: String, cause: NoReplyCause },
    /// The store has committed the checkpoint of the last `Save`. The hosts' disks have room for `room_bytes` of
    /// kept files.
    Saved { room_bytes: u64 },
    /// The files that follow are those of the last `Load`.
    Loaded,
    /// The answer to `ListRounds`.
    Rounds { rounds: Vec<u64> },
    /// Runs the ClientApp on this message.
    Execute { header: String },
    /// Lends the ClientApp's process the arrays of its last reply, so that it can drop its own copy.
    Kept,
}
