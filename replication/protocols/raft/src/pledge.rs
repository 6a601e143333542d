//! What one node remembers of the agreement on the [first voters](super::first_voters).

use parking_lot::{Mutex, MutexGuard};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use storage::{Batch, Storage, StorageError};

use super::log::STATE;

/// The key of a node's [`Pledge`] in the table [`STATE`].
pub(super) const PLEDGE: &[u8] = b"first voters";

/// Orders the attempts of all coordinators: a counter, and the coordinator.
type Ballot = (u64, NodeId);

/// A coordinator's request to refuse all earlier ballots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(super) counter: u64,
    /// The voters to accept, best first. `None` only asks what the node has accepted before.
    pub(super) voters: Option<Vec<NodeId>>,
}

/// What a node has promised and accepted. It is also the answer to a [`Proposal`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pledge {
    pub(super) promised: Option<Ballot>,
    pub(super) accepted: Option<(Ballot, Vec<NodeId>)>,
}

impl Pledge {
    fn consider(&mut self, from: NodeId, proposal: Proposal) {
        let ballot = (proposal.counter, from);
        if Some(ballot) < self.promised {
            return;
        }
        self.promised = Some(ballot);
        if let Some(voters) = proposal.voters {
            self.accepted = Some((ballot, voters));
        }
    }

    /// Returns the latest promise and the latest acceptance of both.
    pub(super) fn merged(self, other: Self) -> Self {
        Self { promised: self.promised.max(other.promised), accepted: self.accepted.max(other.accepted) }
    }
}

/// This node's [`Pledge`], in memory and on disk.
pub(crate) struct Acceptor {
    pledge: Mutex<Pledge>,
    storage: Option<Storage>,
}

impl Acceptor {
    pub(super) fn open(storage: Option<Storage>) -> Result<Self, StorageError> {
        let mut pledge = Pledge::default();
        if let Some(storage) = &storage
            && let Some((_, stored)) = storage.load(STATE)?.into_iter().find(|(key, _)| key[..] == *PLEDGE)
        {
            pledge = storage.decode(&stored)?;
        }
        Ok(Self { pledge: Mutex::new(pledge), storage })
    }

    pub(super) fn pledge(&self) -> MutexGuard<'_, Pledge> {
        self.pledge.lock()
    }

    /// Returns the pledge after `proposal`, once it is on disk.
    pub(super) async fn answer(&self, from: NodeId, proposal: Proposal) -> Result<Pledge, StorageError> {
        let pledge = {
            let mut pledge = self.pledge();
            pledge.consider(from, proposal);
            if let Some(storage) = &self.storage {
                let mut batch = Batch::default();
                batch.put(STATE, PLEDGE, Storage::encode(&*pledge));
                storage.write(batch);
            }
            pledge.clone()
        };
        if let Some(storage) = &self.storage {
            storage.flush_retrying().await?;
        }
        Ok(pledge)
    }
}
