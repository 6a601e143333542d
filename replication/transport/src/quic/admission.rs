//! Shares an endpoint's connections and request slots, so that no peer can use up those of others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use support::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Budget, Lane};

/// Maximum number of requests handled concurrently on the control lane, over all trusted peers. Further ones
/// wait before their body is read.
const MAX_CONTROL_HANDLERS: usize = 1024;
/// The same for the bulk lane. It is lower, because each bulk request may hold a large body in memory.
const MAX_BULK_HANDLERS: usize = 64;

/// Limits how many requests are handled at once. The lanes have separate limits, so that bulk requests never
/// delay a vote.
#[derive(Debug)]
pub(super) struct RequestSlots {
    control: Semaphore,
    bulk: Semaphore,
}

impl RequestSlots {
    fn new(control: usize, bulk: usize) -> Self {
        Self { control: Semaphore::new(control), bulk: Semaphore::new(bulk) }
    }

    pub(super) fn of(&self, lane: Lane) -> &Semaphore {
        match lane {
            Lane::Control => &self.control,
            Lane::Bulk => &self.bulk,
        }
    }
}

/// The slots of one untrusted peer. They outlast its connections, so that it gains nothing by reconnecting.
#[derive(Debug)]
pub(super) struct PeerSlots {
    pub(super) requests: RequestSlots,
    connections: Arc<Semaphore>,
}

impl PeerSlots {
    pub(super) fn try_connect(&self) -> Option<OwnedSemaphorePermit> {
        self.connections.clone().try_acquire_owned().ok()
    }
}

/// The slots of all peers.
#[derive(Debug)]
pub(super) struct Slots {
    pub(super) trusted: RequestSlots,
    untrusted: Mutex<BTreeMap<NodeId, Arc<PeerSlots>>>,
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            trusted: RequestSlots::new(MAX_CONTROL_HANDLERS, MAX_BULK_HANDLERS),
            untrusted: Mutex::default(),
        }
    }

    pub(super) fn of(&self, peer: NodeId, budget: Budget) -> Arc<PeerSlots> {
        let create = || {
            Arc::new(PeerSlots {
                requests: RequestSlots::new(budget.requests, budget.requests),
                connections: Arc::new(Semaphore::new(budget.connections)),
            })
        };
        self.untrusted.lock().entry(peer).or_insert_with(create).clone()
    }
}
