//! The state that a node's tasks share, and its updates for new epochs and checkpoints.

use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use replication::acknowledged::Query;
use replication::checkpoint::{Epoch, NodeId, Record};
use replication::error::StoreError;
use replication::event::{StoreEvent, publish_epoch};
use replication::store::Context;
use replication::store::archive::Archive;
use replication::store::handover::Handover;
use replication::store::members::Members;
use replication::store::retained::Retained;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::config::BackupConfig;
use super::election::{Election, Observed};

/// Database key under which a node stores the highest epoch that it has seen.
pub(super) const EPOCH: &str = "epoch";

pub(super) struct State {
    pub(super) election: Election,
    /// The records that this node holds, as aggregator or as backup.
    pub(super) retained: Retained,
    /// This node is transferring leadership, and acknowledges no writes meanwhile.
    pub(super) transferring_leadership: bool,
    /// The aggregator has asked this node to become the leader.
    pub(super) leadership_transfer_requested: bool,
    pub(super) members: Members,
    /// Highest configuration version that this node has proposed, so that no version is used twice.
    pub(super) proposed: u64,
    /// A node that is about to leave. It does not count as a replica.
    pub(super) leaving: Option<NodeId>,
}

/// The state and handles shared by a node's tasks.
pub(super) struct Node {
    pub(super) config: BackupConfig,
    pub(super) context: Context,
    pub(super) archive: Archive,
    pub(super) handover: Handover,
    pub(super) aggregator: watch::Sender<Option<Epoch>>,
    pub(super) state: Mutex<State>,
    /// Wakes the election task when the epoch or the members change, or a leadership transfer is requested.
    pub(super) changed: Notify,
}

impl Deref for Node {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

impl Node {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn current(&self) -> Option<Epoch> {
        *self.aggregator.borrow()
    }

    /// Members with a live connection, in ascending order.
    pub(super) fn connected(&self) -> Vec<NodeId> {
        let mut connected = self.transport.connected().borrow().clone();
        let state = self.state();
        connected.retain(|node| state.members.contains(*node));
        connected
    }

    /// How long a live peer may take to respond to a small message.
    pub(super) fn response_timeout(&self) -> Duration {
        self.timers.reply_timeout(Duration::from_millis(self.config.election_timeout.from_ms))
    }

    /// Records an epoch reported by a peer.
    ///
    /// # Errors
    /// Returns the current epoch if the reported one has ended.
    pub(super) fn observe(&self, epoch: Epoch) -> Result<(), Epoch> {
        let mut state = self.state();
        match state.election.observe(epoch, Instant::now()) {
            Observed::Stale(current) => Err(current),
            Observed::Known => Ok(()),
            Observed::New(before) => {
                let yields =
                    before.filter(|before| before.node == self.local() && !state.transferring_leadership);
                if let Some(yields) = yields {
                    self.observer.observe(StoreEvent::RivalAggregators { stays: epoch, yields });
                }
                self.archive.save_state(EPOCH, &epoch);
                self.publish(&mut state, epoch);
                Ok(())
            }
        }
    }

    /// Announces `epoch` to subscribers as the current epoch. The caller holds the state lock, so that epochs
    /// are announced in order.
    pub(super) fn publish(&self, state: &mut State, epoch: Epoch) {
        (state.transferring_leadership, state.leadership_transfer_requested) = (false, false);
        publish_epoch(&self.aggregator, &*self.observer, Some(epoch), |_| true);
        self.changed.notify_one();
    }

    /// Records `epoch` from a message that the epoch's aggregator sent. The message counts as a heartbeat, so
    /// this also restarts the election timer.
    pub(super) fn on_aggregator_epoch(&self, epoch: Epoch) -> Result<(), Epoch> {
        self.observe(epoch)?;
        self.state().election.restart_timer(Instant::now());
        Ok(())
    }

    /// On a backup node, stores the checkpoint record that the aggregator of `epoch` sent, and returns once
    /// the record is durable. The bytes must already be on this node. If `fills` is set, the checkpoint is
    /// already acknowledged, and is accepted even if this node holds a newer one.
    pub(super) async fn store(&self, record: Record, epoch: Epoch, fills: bool) -> Result<(), StoreError> {
        self.insert(record, epoch, fills)?;
        Ok(self.archive.flush().await?)
    }

    fn insert(&self, record: Record, epoch: Epoch, fills: bool) -> Result<(), StoreError> {
        let mut state = self.state();
        let current = state.election.epoch();
        if self.is_closed() || current != Some(epoch) {
            return Err(StoreError::Fenced { epoch, current });
        }
        state.retained.accept(&record, epoch, fills)
    }

    /// Finds the checkpoint that matches `query`, ignoring writes that are not acknowledged yet.
    pub(super) fn find(&self, query: Query) -> Option<Record> {
        self.state().retained.find(query).cloned()
    }

    /// Returns the backups that receive the checkpoints written by this node.
    pub(super) fn receivers(&self) -> Vec<NodeId> {
        let (connected, state) = (self.connected(), self.state());
        let mut receivers = state.election.candidates(&connected);
        receivers.retain(|node| Some(*node) != state.leaving);
        receivers.truncate(self.config.backups as usize);
        receivers
    }
}
