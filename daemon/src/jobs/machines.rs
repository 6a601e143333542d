//! The machines that train for a job whose lease holder only coordinates them, as a Flower ServerApp does.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{JobName, Jobs, REQUEST_TAG, Request};
use crate::error::error_line;
use crate::{Error, rpc};

/// How long the holder's host may take to list its machines. The jobs' status is useful without them.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// What a machine is doing for a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachineState {
    /// It is downloading or importing the app.
    Loading,
    /// It accepts work.
    Ready,
    /// It has been asked to train, and has not replied yet.
    Training,
    /// It does not answer.
    Unreachable,
    /// Its app or configuration differs from the server's.
    Rejected,
    /// It cannot run the app.
    Broken,
}

impl MachineState {
    /// All states.
    pub const ALL: [Self; 6] =
        [Self::Loading, Self::Ready, Self::Training, Self::Unreachable, Self::Rejected, Self::Broken];
}

impl fmt::Display for MachineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Loading => "loading",
            Self::Ready => "ready",
            Self::Training => "training",
            Self::Unreachable => "unreachable",
            Self::Rejected => "rejected",
            Self::Broken => "broken",
        })
    }
}

/// A machine that trains for a Flower app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Machine {
    /// Such as "node 2" or "trainer 1".
    pub name: String,
    /// What the machine is doing.
    pub state: MachineState,
    /// Why it does not train.
    pub reason: Option<String>,
    /// Which of the app's dependencies it does not meet.
    pub warning: Option<String>,
}

impl Machine {
    /// Describes a machine. `reason` may come from that machine, and is made safe to show.
    #[must_use]
    pub fn new(name: String, state: MachineState, reason: Option<&str>) -> Self {
        Self { name, state, reason: reason.map(error_line), warning: None }
    }
}

/// Lists a lease holder's machines. They change several times in a round, so they are listed only on request.
#[derive(Clone)]
pub(super) struct Lister(Arc<dyn Fn() -> Vec<Machine> + Send + Sync>);

impl fmt::Debug for Lister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lister")
    }
}

impl Jobs {
    /// Shows the result of `list` in the job's status, while the lease lasts and this host
    /// [stands by](Self::stand_by) for the job.
    ///
    /// # Errors
    /// [`Error::LeaseLost`].
    pub fn show_machines(
        &self,
        job: &JobName,
        token: u64,
        list: impl Fn() -> Vec<Machine> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        self.claims.with(job, token, |held| held.machines = Some(Lister(Arc::new(list))))
    }

    pub(super) fn own_machines(&self, job: &JobName) -> Vec<Machine> {
        self.claims.lister(job).map(|Lister(list)| list()).unwrap_or_default()
    }

    /// Asks `host`, which holds the lease of `job`, for its machines.
    pub(super) async fn machines(&self, job: &JobName, host: NodeId) -> Option<Vec<Machine>> {
        if host == self.node.id() {
            return Some(self.own_machines(job));
        }
        let request = rpc::encode(REQUEST_TAG, &Request::Machines { job: job.clone() });
        rpc::typed(rpc::ask(&self.node.planes.learning, host, request, LIST_TIMEOUT).await).ok()
    }
}
