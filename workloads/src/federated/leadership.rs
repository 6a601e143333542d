//! The state of the aggregator during one epoch, and the set of workers that are available to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use replication::blobs::Courier;
use replication::checkpoint::{HeldCheckpoint, Holders};
use replication::{AnyStore, Blob, CheckpointId, Digest, Epoch, NodeId, StoreError};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use transport::Transport;

use super::config::Config;
use super::event::{Event, Events};
use super::initial::Initial;
use super::participant::Models;
use super::registrations::Registrations;
use super::worker::Worker;

/// Maximum concurrent downloads of updates. More would overflow the aggregator's receive buffer.
const UPLOADS_AT_ONCE: usize = 2;

/// How long the first round of an epoch waits for the remaining nodes to register, even if it already has
/// enough workers. The wait is long at the start of a job, when nodes are still loading, and short after a
/// failover, when a missing node has probably crashed.
pub(super) const START_GRACE: Duration = Duration::from_secs(30);
const FAILOVER_GRACE: Duration = Duration::from_secs(1);

pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Why an aggregator stops before the job is complete.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Stopped {
    #[error("another epoch is current")]
    Deposed,
    /// The store failed permanently, or the workers refuse this node. Another aggregator may succeed.
    #[error("{0}")]
    Failed(String),
    /// The workers cannot train. No other aggregator would succeed.
    #[error("{0}")]
    JobFailed(String),
}

impl From<StoreError> for Stopped {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotAggregator { .. } | StoreError::Fenced { .. } => Self::Deposed,
            error => Self::Failed(error.to_string()),
        }
    }
}

pub(crate) struct Aggregator {
    pub(crate) config: Config,
    pub(crate) store: AnyStore,
    pub(crate) learning: Arc<dyn Transport>,
    pub(crate) courier: Arc<Courier>,
    pub(crate) worker: Arc<Worker>,
    pub(crate) registrations: watch::Sender<Registrations>,
    pub(crate) initial: Initial,
    pub(crate) events: Events,
    pub(crate) models: Models,
}

impl Aggregator {
    /// Returns whether the courier shares its chunks with the store, which then need not send them again.
    pub(super) fn reuses(&self) -> bool {
        self.config.reuses(self.store.as_ref())
    }
}

/// The state of an aggregator during one epoch.
pub(super) struct Leadership<'a> {
    pub(super) aggregator: &'a Aggregator,
    pub(super) epoch: Epoch,
    /// Nodes that should register before the first round.
    expected: BTreeSet<NodeId>,
    /// When the first round stops waiting for the `expected` nodes.
    deadline: Instant,
    pub(super) uploads: Semaphore,
    pub(super) global: Blob,
    /// Whether [`Event::Serving`] was reported.
    serving: AtomicBool,
    /// Whether the first round has started. Later rounds do not wait for missing nodes.
    assembled: AtomicBool,
    pub(super) begun: Instant,
    /// The newest acknowledged checkpoint.
    pub(super) written: Mutex<Option<HeldCheckpoint>>,
    /// The newest checkpoint, if its bytes are lost. The store accepts only writes that follow it.
    pub(super) lost: Option<CheckpointId>,
    /// Whether the parameters that the workers train from are still being written to the store.
    pub(super) is_writing: watch::Sender<bool>,
    /// The digest of the parameters that each worker is known to have. A worker that is not listed may
    /// already have the current parameters, so the aggregator first sends it only their digest.
    pub(super) delivered: Mutex<BTreeMap<NodeId, Digest>>,
}

impl<'a> Leadership<'a> {
    pub(super) fn new(
        aggregator: &'a Aggregator,
        epoch: Epoch,
        predecessors: &BTreeSet<NodeId>,
        restored: Option<HeldCheckpoint>,
        global: Blob,
    ) -> Self {
        let starting = restored.is_none() && predecessors.is_empty();
        let present = |node: &NodeId| starting || aggregator.learning.connected().borrow().contains(node);
        let peers = aggregator.learning.peers().into_iter().filter(present);
        let expected = peers.filter(|node| !predecessors.contains(node)).collect();
        let grace = if starting { START_GRACE } else { FAILOVER_GRACE };
        Self {
            aggregator,
            epoch,
            expected,
            deadline: Instant::now() + grace,
            uploads: Semaphore::new(UPLOADS_AT_ONCE),
            global,
            serving: AtomicBool::new(false),
            assembled: AtomicBool::new(false),
            begun: Instant::now(),
            written: Mutex::new(restored),
            lost: None,
            is_writing: watch::Sender::new(false),
            delivered: Mutex::default(),
        }
    }

    pub(super) fn config(&self) -> &Config {
        &self.aggregator.config
    }

    pub(super) fn emit(&self, event: Event) {
        (self.aggregator.events)(event);
    }

    pub(super) fn written(&self) -> Option<HeldCheckpoint> {
        *self.written.lock()
    }

    /// Waits until the store has acknowledged the parameters that the workers train from.
    pub(super) async fn acknowledged(&self) {
        // Never fails: `self` has the sender.
        let _ = self.is_writing.subscribe().wait_for(|is_writing| !is_writing).await;
    }

    pub(super) fn delivered(&self) -> MutexGuard<'_, BTreeMap<NodeId, Digest>> {
        self.delivered.lock()
    }

    /// Returns where the store should keep the model from which `round` trains.
    pub(super) fn holders(&self, round: u64) -> Holders {
        let Aggregator { config, store, learning, registrations, .. } = self.aggregator;
        let Some(replicas) = store.guarantees().replicas else { return Holders::default() };

        let mut available = learning.connected().borrow().clone();
        available.retain(|node| registrations.borrow().joined.contains(node));
        available.extend(config.aggregator_trains.then_some(self.epoch.node));
        Holders::Preferably(config.holders(round, available, replicas))
    }

    /// Waits until at least `enough` workers are registered and connected, and returns them.
    pub(super) async fn workers(&self, enough: u32) -> Result<Vec<NodeId>, Stopped> {
        let mut reported_waiting = false;
        let own = usize::from(self.config().aggregator_trains);
        let mut registrations = self.aggregator.registrations.subscribe();
        let mut connected = self.aggregator.learning.connected();

        loop {
            let joined = {
                let registrations = registrations.borrow_and_update();
                if registrations.epoch != Some(self.epoch) {
                    return Err(Stopped::Deposed);
                }
                let connected = connected.borrow_and_update();
                let present = registrations.joined.iter().filter(|node| connected.contains(node));
                present.copied().collect::<BTreeSet<NodeId>>()
            };

            if let Some(worker) = joined.first().copied()
                && !self.serving.swap(true, Ordering::Relaxed)
            {
                self.emit(Event::Serving { epoch: self.epoch, worker });
            }

            let complete = self.assembled.load(Ordering::Relaxed)
                || self.expected.is_subset(&joined)
                || Instant::now() >= self.deadline;
            let count = (joined.len() + own) as u32;
            if complete && count >= enough {
                self.assembled.store(true, Ordering::Relaxed);
                return Ok(joined.into_iter().chain((own > 0).then_some(self.epoch.node)).collect());
            }
            if complete && !std::mem::replace(&mut reported_waiting, true) {
                self.emit(Event::WaitingForWorkers { epoch: self.epoch, present: count, needed: enough });
            }

            tokio::select! {
                changed = registrations.changed() => changed.map_err(|_| Stopped::Deposed)?,
                changed = connected.changed() => changed.map_err(|_| Stopped::Deposed)?,
                () = tokio::time::sleep_until(self.deadline), if !complete => {}
            }
        }
    }
}
