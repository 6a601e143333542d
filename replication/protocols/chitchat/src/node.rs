//! One node's state, its requests to peers, and the writes of a leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use replication::config::ElectionTimeout;
use replication::prelude::*;
use replication::protocol::handover::{self, Handover};
use replication::{CheckpointId, Slot};
use serde::{Deserialize, Serialize};
use support::changes::Changes;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::socket::Inbox;

/// The tag of a [`Message`].
pub(crate) const TAG: u8 = 49;

/// The requests for which gossip has no equivalent. A node that disagrees refuses them.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// The leader of the epoch asks the receiver to store a checkpoint, whose bytes it has delivered.
    Store(Epoch, Record),
    /// Asks whether the epoch has lost its leader, and the sender is next in line.
    PreVote(Epoch),
    /// Asks the receiver to refuse earlier epochs, and to list its records.
    Prepare(Epoch),
    /// The leader of the epoch asks the receiver to take over.
    TakeOver(Epoch),
}

/// How far a node has got with an epoch of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    Preparing,
    Leading,
    Resigned,
}

/// What a node gossips about its latest epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) epoch: Epoch,
    pub(crate) stage: Stage,
}

pub(crate) struct State {
    /// The highest epoch that this node has heard of. It refuses earlier ones.
    pub(crate) promised: Epoch,
    /// When this node last promised an epoch, started or resumed. Gossip then needs time to bring it up to date.
    pub(crate) listening_since: Instant,
    /// Since when this node has suspected that the promised epoch has no leader.
    pub(crate) vacant_since: Option<Instant>,
    /// The epoch whose leader has asked this node to take over.
    pub(crate) succeeds: Option<Epoch>,
    pub(crate) claim: Option<Claim>,
    pub(crate) retained: Retained,
    /// The checkpoints to which the leader points.
    pub(crate) wanted: BTreeSet<CheckpointId>,
    /// All nodes that this node has heard of, including itself and those that have left.
    pub(crate) known: BTreeSet<NodeId>,
    pub(crate) left: BTreeSet<NodeId>,
    /// The member whose replicas this leader is replacing, so that it can leave. New writes do not count on it.
    pub(crate) departing: Option<NodeId>,
    /// The other members that chitchat considers alive.
    pub(crate) live: BTreeSet<NodeId>,
}

impl State {
    pub(crate) fn members(&self) -> usize {
        self.known.difference(&self.left).count()
    }

    /// Retains a checkpoint. Its bytes must stay pinned until then.
    pub(crate) fn store(&mut self, checkpoint: &Checkpoint<PinnedBlob>) {
        if self.retained.all().find(checkpoint.id()).is_none() {
            self.retained.merge(checkpoint.record());
        }
    }
}

/// Returns how long after its last heartbeat a node is declared dead.
pub(crate) fn failure_timeout(range: ElectionTimeout) -> Duration {
    Duration::from_millis(range.from_ms.midpoint(range.to_ms))
}

pub(crate) struct Node {
    pub(crate) context: Context,
    pub(crate) write_quorum: usize,
    /// The [`failure_timeout`].
    pub(crate) timeout: Duration,
    pub(crate) archive: Archive,
    pub(crate) inbox: Inbox,
    pub(crate) handover: Handover,
    pub(crate) leader: watch::Sender<Option<Epoch>>,
    pub(crate) state: Mutex<State>,
    /// Makes the [view](crate::view) refresh itself now.
    pub(crate) refresh: Notify,
    /// Notified after each refresh, and so at least once per heartbeat.
    pub(crate) changes: Changes,
}

impl Node {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn own_epoch(&self) -> Option<Epoch> {
        self.leader.borrow().filter(|epoch| epoch.node == self.context.local())
    }

    /// Locks the state if `epoch` has not ended. A later epoch is promised from now on, and deposes the leader.
    pub(crate) fn enter(&self, epoch: Epoch) -> Result<MutexGuard<'_, State>, StoreError> {
        let mut state = self.state();
        if epoch < state.promised {
            return Err(StoreError::Fenced { epoch, current: Some(state.promised) });
        }
        if epoch > state.promised {
            state.promised = epoch;
            state.listening_since = Instant::now();
            state.vacant_since = None;
            self.archive.save_state(PROMISED, &epoch);
            self.context.clear_leader(&self.leader);
            self.refresh.notify_one();
        }
        Ok(state)
    }

    /// Returns the live peers to which this node is connected. Heartbeats also arrive through third nodes.
    pub(crate) fn reachable(&self) -> BTreeSet<NodeId> {
        let connected = self.context.transport.connected().borrow().iter().copied().collect();
        &self.state().live & &connected
    }

    /// Returns the reachable peers that may store a new checkpoint.
    pub(crate) fn receivers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.reachable();
        let departing = self.state().departing;
        peers.retain(|peer| Some(*peer) != departing);
        peers
    }

    /// Returns whether this node and so many `peers` can acknowledge a write.
    pub(crate) fn is_quorum(&self, peers: usize) -> bool {
        peers + 1 >= self.write_quorum
    }

    /// Awaits `work`, but gives up once `is_futile`.
    pub(crate) async fn unless<T>(
        &self,
        is_futile: impl Fn(&State) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.changes.until(|| is_futile(&self.state()).then_some(())) => None,
        }
    }

    /// Sends `message` to `peers`. Returns the responses once `enough` peers have agreed, or the others have failed.
    pub(crate) async fn ask(
        &self,
        peers: &BTreeSet<NodeId>,
        message: &Message,
        enough: usize,
    ) -> Vec<(NodeId, Frame)> {
        let (class, idle) = match message {
            Message::Store(_, record) => (Class::Digest, self.timeout + processing_time(record.bytes)),
            _ => (Class::Election, self.timeout),
        };
        let request = &Frame::new(TAG, wire::encode(message));
        let call = |peer: NodeId| async move {
            let response = self.context.transport.request(peer, class, request.clone());
            let response = self.context.timers.transfer(Some(peer), idle, response);
            let response = self.unless(|state| !state.live.contains(&peer), response).await?;
            Some((peer, response.ok()?.ok()?))
        };
        let calls: FuturesUnordered<_> = peers.iter().copied().map(call).collect();
        calls.filter_map(std::future::ready).take(enough).collect().await
    }

    /// Delivers `checkpoint` to `peers`, until enough of them have stored it with its record. Returns those.
    pub(crate) async fn replicate(
        &self,
        epoch: Epoch,
        checkpoint: &Checkpoint<PinnedBlob>,
        peers: BTreeSet<NodeId>,
    ) -> Result<Vec<NodeId>, StoreError> {
        let too_few = || {
            StoreError::unavailable(format!(
                "fewer than {} nodes can store the checkpoint",
                self.write_quorum
            ))
        };
        if !self.is_quorum(peers.len()) {
            return Err(too_few());
        }
        let too_few_live = |state: &State| !self.is_quorum(state.live.intersection(&peers).count());
        let delivery = self.context.deliver(checkpoint, peers.clone(), self.write_quorum);
        let mut holders =
            BTreeSet::from_iter(self.unless(too_few_live, delivery).await.ok_or_else(too_few)??);
        holders.remove(&self.context.local());

        let stored = self
            .ask(&holders, &Message::Store(epoch, checkpoint.record().clone()), self.write_quorum - 1)
            .await;
        self.is_quorum(stored.len())
            .then(|| stored.into_iter().map(|(peer, _)| peer).collect())
            .ok_or_else(too_few)
    }
}

impl handover::Backend for Node {
    fn basis(&self, slot: Slot) -> Result<Option<CheckpointId>, StoreError> {
        self.own_epoch().ok_or(StoreError::NotAggregator { current: None })?;
        Ok(self.state().retained.all().newest(slot).map(|record| record.id))
    }

    fn checkpoint(&self, id: CheckpointId) -> Option<Checkpoint<PinnedBlob>> {
        self.state().retained.read(Query::Named(id)).ok().flatten()
    }

    async fn write(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let digest = checkpoint.digest();
        self.archive.room().await;
        self.enter(id.epoch)?.retained.begin(checkpoint.record())?;

        let replicating = async {
            // Each attempt moves bytes, which restarts the store's timeout. So the retries need a limit of their own.
            let mut failed_at = None;
            loop {
                let outcome = self.replicate(id.epoch, &checkpoint, self.receivers()).await;
                if outcome.is_ok()
                    || failed_at.get_or_insert_with(Instant::now).elapsed() > self.context.put_timeout(0)
                {
                    return outcome;
                }
                sleep(self.context.paced_heartbeat()).await;
            }
        };
        let ((), mut replicas) = tokio::try_join!(async { Ok(self.archive.flush().await?) }, replicating)?;
        replicas.push(self.context.local());
        replicas.sort();

        // A successor may have listed the records already, but it may also have missed this one.
        self.enter(id.epoch).map_err(StoreError::unavailable)?.retained.acknowledge(id);
        self.refresh.notify_one();
        self.handover.keep(checkpoint);
        Ok(Receipt {
            id,
            digest,
            guarantee: Guarantee::Replicas { replicas: self.write_quorum as u32 },
            replicas,
        })
    }
}
