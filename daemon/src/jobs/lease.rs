//! Leases, which decide which training process may write a job's checkpoints. This module does no I/O.
//!
//! A training process requests (*claims*) a job's lease at its local daemon. The daemon reports all its
//! claims to the leader several times a second. The leader grants the lease by writing a record to the
//! replicated store, and the record's version is the fencing token. A lease therefore survives a failover.
//! Safety does not depend on clocks: a timeout only decides when the lease goes to the next claimant.

use replication::{Digest, EPOCH_BOUND_KEY, Epoch, Metadata, NodeId, RETAIN_KEY, Record};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::JobName;
use super::register::Versioned;

const LEASE_KEY: &str = "lease";

/// The state of a training process's request for a job's lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum LeaseState {
    /// The request is waiting, because another process holds the lease or there is no leader.
    Waiting,
    /// The requesting process holds the lease.
    Held {
        /// The fencing token, which the holder sends with its writes. It is greater than the token of every
        /// earlier lease of the job.
        token: u64,
    },
    /// The lease has ended.
    Lost {
        /// Why the lease ended.
        reason: String,
    },
    /// The job is finished.
    Finished,
}

impl LeaseState {
    /// Returns whether this state is final, so that no further update will follow.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Lost { .. } | Self::Finished)
    }
}

/// A training process's request for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    /// The claim's id, which is unique on its host even across restarts of the daemon.
    pub(super) id: u64,
    pub(super) job: JobName,
    /// The fencing token, once the process has been told that it holds the lease.
    pub(super) token: Option<u64>,
}

/// A host's periodic report to the leader, which lists all its current claims.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    /// A random number that changes whenever the host's daemon restarts.
    pub(super) process: u64,
    /// Increases with each report of that process, so that the leader can ignore an outdated report.
    pub(super) sequence: u64,
    pub(super) claims: Vec<Claim>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) node: NodeId,
    pub(super) claim: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    #[default]
    Free,
    /// The lease was granted to this holder by the leader of this epoch. The holder may have exited since.
    Granted(Holder, Epoch),
    Finished,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    pub(super) token: u64,
    pub(super) status: Status,
}

impl Versioned for Lease {
    fn of(record: &Record) -> Option<Self> {
        serde_json::from_str(record.metadata.get(LEASE_KEY)?).ok()
    }

    fn version(&self) -> u64 {
        self.token
    }

    fn metadata(&self, _data: Digest) -> Metadata {
        let Ok(lease) = serde_json::to_string(self) else { unreachable!("plain data encodes") };
        // When a partition heals, the holder that the remaining leader knows keeps the lease.
        [(LEASE_KEY, lease), (RETAIN_KEY, String::new()), (EPOCH_BOUND_KEY, String::new())]
            .map(|(key, value)| (key.into(), value))
            .into()
    }
}

impl Lease {
    pub(super) fn next(self, status: Status) -> Self {
        Self { token: self.token + 1, status }
    }

    pub(super) fn holder(self) -> Option<Holder> {
        match self.status {
            Status::Granted(holder, _) => Some(holder),
            Status::Free | Status::Finished => None,
        }
    }

    pub(super) fn is_held_by(self, node: NodeId, token: u64) -> bool {
        self.token == token && self.holder().is_some_and(|holder| holder.node == node)
    }

    /// Returns how the leader of `epoch` answers the `claim` of `node`. Returns `None` if the claimant should
    /// get the lease, but the leader must first write the grant to the store.
    pub(super) fn answer(
        self,
        node: NodeId,
        claim: &Claim,
        epoch: Epoch,
        is_alive: impl Fn(Holder) -> bool,
    ) -> Option<LeaseState> {
        let (claimant, held) = (Holder { node, claim: claim.id }, LeaseState::Held { token: self.token });
        let lost = |reason: String| Some(LeaseState::Lost { reason });
        match (self.status, claim.token) {
            (Status::Finished, _) => Some(LeaseState::Finished),
            (_, Some(token)) if self.is_held_by(node, token) => Some(held),
            (Status::Granted(holder, _), Some(_)) => {
                lost(format!("it was revoked or has expired, and is now held on node {}", holder.node))
            }
            (Status::Free, Some(_)) => lost("the job was rolled back or deleted".into()),
            // If an earlier leader wrote the grant, write it again: that write may never have been committed.
            (Status::Granted(holder, granted), None) if holder == claimant => {
                (granted == epoch).then_some(held)
            }
            (Status::Granted(holder, _), None) => is_alive(holder).then_some(LeaseState::Waiting),
            (Status::Free, None) => None,
        }
    }
}
