//! Writes one checkpoint: stores it locally, announces it to the peers, and waits until enough nodes have
//! acknowledged it.

use std::collections::BTreeSet;
use std::sync::Arc;

use replication::blobs::PinnedBlob;
use replication::net::wire;
use replication::protocol::may_write;
use replication::{Checkpoint, CheckpointId, Digest, Epoch, Guarantee, NodeId, Receipt, Slot, StoreError};
use transport::{Class, Frame};

use super::announce::Announcement;
use super::core::{Core, State};
use super::election::Election;
use super::messages::{Rumour, RumourResponse};
use super::tag;

impl Core {
    /// Writes a checkpoint, as the aggregator of its epoch or as the worker that owns its slot.
    pub(super) async fn put(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
    ) -> Result<Receipt, StoreError> {
        let record = checkpoint.record().clone();
        let announced = Announcement::from(&record);
        let epoch = announced.id.epoch;
        self.admit(&announced)?;
        self.archive.room().await;
        // The epoch or the slot may have changed during the wait.
        self.admit(&announced)?;

        self.learn(announced, Some(record.metadata), None);

        let deposed = self.changes.until(|| {
            let state = self.state();
            (state.election.current() != Some(epoch) || state.closed).then_some(state.closed)
        });
        tokio::select! {
            biased;
            receipt = self.hold_and_replicate(announced, checkpoint) => receipt,
            closed = deposed => Err(if closed {
                StoreError::Closed { reason: "a write was interrupted".into() }
            } else {
                StoreError::Unavailable { reason: "the aggregator changed during the write".into() }
            }),
        }
    }

    /// The other live members, in ascending order.
    pub(super) fn candidates(&self) -> Vec<NodeId> {
        self.state().live_members(self.local).into_iter().filter(|node| *node != self.local).collect()
    }

    /// Checks that this node may write the checkpoint, and that it is newer than what its slot holds.
    fn admit(&self, announced: &Announcement) -> Result<(), StoreError> {
        let state = self.state();
        let id = announced.id;
        let current = state.election.current();
        if state.closed {
            return Err(StoreError::Closed { reason: "shutdown was requested".into() });
        }
        may_write(id, self.local, id.epoch.node, current)?;
        let own_slot = matches!(id.slot, Slot::Worker { node, .. } if node == self.local);
        // A worker may write only its own slots, and the aggregator writes all other slots. A node cannot
        // write on behalf of another, because replicas send their acknowledgements to the slot's writer.
        if !own_slot && (id.epoch.node != self.local || matches!(id.slot, Slot::Worker { .. })) {
            return Err(StoreError::NotAggregator { current });
        }
        fenced(&state.election, id.epoch)?;
        match superseded_by(&state, announced) {
            Some(latest) => Err(StoreError::Superseded { id, latest }),
            None => Ok(()),
        }
    }

    /// Stores and replicates the checkpoint. The writer counts as a replica once its own copy is durable.
    async fn hold_and_replicate(
        self: &Arc<Self>,
        announced: Announcement,
        checkpoint: &Checkpoint<PinnedBlob>,
    ) -> Result<Receipt, StoreError> {
        let held = async {
            self.archive.flush().await?;
            self.state().catalogue.acknowledged_by(announced.id, announced.digest, self.local);
            self.changes.notify();
            Ok::<_, StoreError>(())
        };
        let ((), receipt) = futures_util::try_join!(held, self.replicate(announced, checkpoint))?;
        // Rebuild the receipt so that it lists this node too, in case the peers acknowledged before the local
        // flush.
        let receipt = self.receipt(announced.id, announced.digest).unwrap_or(receipt);
        // Older checkpoints can be evicted now, because any future aggregator will find this checkpoint or a
        // newer one.
        self.state().replace_older(announced.id);
        Ok(receipt)
    }

    fn acknowledged(&self, id: CheckpointId) -> BTreeSet<NodeId> {
        let state = self.state();
        let acknowledged = state.catalogue.find(id).map(|entry| &entry.acknowledged);
        acknowledged.map(|acknowledged| acknowledged & state.members.nodes()).unwrap_or_default()
    }

    /// The receipt of a checkpoint, if enough members hold it.
    fn receipt(&self, id: CheckpointId, digest: Digest) -> Option<Receipt> {
        let (acknowledged, replicas) = {
            let state = self.state();
            let acknowledged =
                state.catalogue.find(id).map(|entry| &entry.acknowledged & state.members.nodes());
            (acknowledged?, state.replicas(&self.config))
        };
        let guarantee = Guarantee::Replicas { replicas };
        let enough = acknowledged.len() >= replicas as usize;
        enough.then(|| Receipt { id, digest, guarantee, replicas: acknowledged.into_iter().collect() })
    }

    /// Announces a checkpoint until enough nodes hold it.
    async fn replicate(
        self: &Arc<Self>,
        announced: Announcement,
        checkpoint: &Checkpoint<PinnedBlob>,
    ) -> Result<Receipt, StoreError> {
        let Announcement { id, digest, .. } = announced;
        let rumour = self.rumour(announced);
        if id.epoch.node != self.local {
            self.ask_aggregator(&rumour, id.epoch).await?;
        }

        // In the background, because the acknowledgements may end this call before the delivery has reported.
        self.spawn(self.clone().deliver(checkpoint.clone(), rumour.clone()));

        loop {
            let receipt = self.receipt(id, digest);
            // Announce the checkpoint to a few random nodes that have not acknowledged it yet. Nodes that
            // these announcements miss learn of it by anti-entropy.
            self.spread(&rumour, &self.acknowledged(id));
            if let Some(receipt) = receipt {
                return Ok(receipt);
            }

            // Acknowledgements are counted in the catalogue, so a write that has left it can never succeed.
            if self.state().catalogue.find(id).is_none() {
                let reason = "a newer checkpoint replaced this one during the write".into();
                return Err(StoreError::Unavailable { reason });
            }

            let enough = self.changes.until(|| self.receipt(id, digest));
            if let Ok(receipt) = tokio::time::timeout(self.context.paced_heartbeat(), enough).await {
                return Ok(receipt);
            }
        }
    }

    /// Has the store deliver the bytes to the live members. Then announces the checkpoint to the first replicas, in
    /// case its rumour has missed them.
    async fn deliver(self: Arc<Self>, checkpoint: Checkpoint<PinnedBlob>, rumour: Rumour) {
        let receivers = self.state().live_members(self.local);
        let copies = receivers.len().min(self.state().replicas(&self.config) as usize);
        // After a failure, the nodes that hear of the checkpoint fetch it themselves.
        let mut replicas = self.context.deliver(&checkpoint, receivers, copies).await.unwrap_or_default();
        let acknowledged = self.acknowledged(checkpoint.id());
        replicas.retain(|node| *node != self.local && !acknowledged.contains(node));
        self.tell(&rumour, replicas);
    }

    /// Announces a worker's write to the aggregator before the other peers, to check that `epoch` is still
    /// current.
    async fn ask_aggregator(&self, rumour: &Rumour, epoch: Epoch) -> Result<(), StoreError> {
        let frame = Frame::new(tag::RUMOUR, wire::encode(rumour));
        let response = loop {
            match self.context.transport.request(epoch.node, Class::Digest, frame.clone()).await {
                Ok(response) => break wire::decode::<RumourResponse>(&response.head),
                Err(error) if Self::not_delivered(&error) => {
                    tokio::time::sleep(self.context.retry_pause()).await
                }
                Err(error) => return Err(StoreError::Unavailable { reason: error.to_string() }),
            }
        };
        match response {
            Ok(RumourResponse { fenced_by: None }) => Ok(()),
            Ok(RumourResponse { fenced_by }) => Err(StoreError::Fenced { epoch, current: fenced_by }),
            Err(refusal) => Err(StoreError::Unavailable { reason: refusal.0 }),
        }
    }
}

/// Fails with `Fenced` if this node has promised a later epoch, and therefore must not write in `epoch`.
fn fenced(election: &Election, epoch: Epoch) -> Result<(), StoreError> {
    match election.fences(epoch) {
        Some(_) => Err(StoreError::Fenced { epoch, current: election.current() }),
        None => Ok(()),
    }
}

/// Returns the checkpoint that a write to `slot` in `epoch` builds on. A global checkpoint of an earlier epoch
/// counts only if this aggregator resumed from it.
fn basis(state: &State, slot: Slot, epoch: Epoch) -> Option<CheckpointId> {
    let newest = state.newest_first(slot).find(|other| other.id.epoch <= epoch)?.id;
    if newest.epoch < epoch && slot == Slot::Global { state.base } else { Some(newest) }
}

/// Returns the known checkpoint that makes the write of `announced` obsolete, if any.
fn superseded_by(state: &State, announced: &Announcement) -> Option<CheckpointId> {
    let id = announced.id;
    let place = (id.round, id.phase);
    let before = basis(state, id.slot, id.epoch)?;
    if before.epoch == id.epoch {
        let same = state.catalogue.find(id).is_some_and(|entry| entry.announced == *announced);
        return Some(before).filter(|before| !same && place <= (before.round, before.phase));
    }
    let later = place > (before.round, before.phase);
    // For part and worker slots, a new epoch may write the same round and phase again, because the previous
    // epoch may have ended before all of these slots were written.
    let again = !id.slot.is_state() && place == (before.round, before.phase);
    let same_bytes =
        state.catalogue.find(before).is_some_and(|entry| entry.announced.digest == announced.digest);
    let inherited = same_bytes && id.repeats(before);
    (!later && !again && !inherited).then_some(before)
}
