//! What the job services of different hosts ask each other. This module does no I/O.

use replication::Digest;
use replication::blobs::BlobRef;
use serde::{Deserialize, Serialize};

use super::lease::Claims;
use super::{Change, Control, Identity, JobName, Release, history};

/// The byte that marks a request between daemons as one for [`Jobs`](super::Jobs). The receiver uses the tag to pick the
/// handler.
pub const REQUEST_TAG: u8 = 0x71;

/// A request to the leader, except for `Condition`, `DrainState`, `FreeBytes`, `Holds`, `Lagging`, `Machines`,
/// `NewestEpoch` and `Standing`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Request {
    /// Transfer leadership to the sender.
    Lead,
    /// Asks any host whether it can store checkpoints.
    Condition,
    /// Asks any host whether it is about to exit, and whether it has trainers.
    DrainState,
    /// Asks any host for the free space on its disk.
    FreeBytes,
    List,
    Copies,
    Catalog {
        job: JobName,
        token: Option<u64>,
    },
    Change {
        job: JobName,
        token: Option<u64>,
        change: Change,
    },
    Identity {
        job: JobName,
    },
    RestoreIdentity {
        job: JobName,
        identity: Identity,
    },
    Claims(Claims),
    /// Tells any host of the sender's leases that have unreplicated saves.
    Lagging(Claims),
    /// Asks any host whether it has an intact copy of each of these blobs.
    Holds(Vec<Digest>),
    /// Asks any host for the newest epoch of which it has a record.
    NewestEpoch,
    Release {
        job: JobName,
        token: u64,
        release: Release,
    },
    Control {
        job: JobName,
        control: Control,
    },
    Statuses,
    Status {
        job: JobName,
    },
    Catalogs {
        only: Option<JobName>,
    },
    Submit {
        job: JobName,
        id: u64,
        app: BlobRef,
        replaces: bool,
    },
    Abandon {
        job: JobName,
        attempt: u64,
        error: String,
    },
    Attempt {
        job: JobName,
    },
    Inputs {
        job: JobName,
    },
    SetInputs {
        job: JobName,
        token: Option<u64>,
        inputs: BlobRef,
    },
    /// Asks any host whether it runs submitted apps.
    Standing,
    /// Adds to a job's history.
    Append {
        job: JobName,
        token: u64,
        batch: history::Batch,
    },
    /// Adds the last lines of the failed command that had the lease `token` to a job's history.
    AppendOutput {
        job: JobName,
        token: u64,
        output: String,
    },
    /// Asks for the index of a job's history.
    History {
        job: JobName,
    },
    /// Asks the host that holds a job's lease for the machines that train.
    Machines {
        job: JobName,
    },
}
