//! Lets the side with the newest checkpoint prevail when a partition heals.
//!
//! If writes need no majority, both sides of a partition can have an aggregator. The higher epoch stays when
//! they meet, but an epoch says nothing about progress. So a deposed aggregator *hands over* the newest
//! checkpoint that it acknowledged in each slot. If its successor is at an earlier round, the successor writes
//! that checkpoint again in its own epoch. The application's next write then fails with
//! [`StoreError::Superseded`], and the application resumes from the newer checkpoint.
//!
//! A successor that is not behind may not have written yet. Its checkpoint can then be of an earlier epoch than
//! the offered one, which the nodes would take for the newest. So it writes its own checkpoint again.
//!
//! Only acknowledged checkpoints are handed over, so a fenced write stays fenced. The list is kept in memory:
//! an aggregator that crashes before the partition heals hands over nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use support::changes::Changes;
use support::{Epoch, NodeId};
use tokio::sync::watch;
use transport::{Class, Frame, Refusal, Transport};

use crate::blobs::PinnedBlob;
use crate::blobs::transfer::{Transfers, stall_timeout};
use crate::checkpoint::{Checkpoint, CheckpointId, EPOCH_BOUND_KEY, Record, Slot};
use crate::checkpoint_store::Receipt;
use crate::error::StoreError;
use crate::net::wire;

/// Pause before a failed handover is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What a handover needs from the backend of a node.
pub trait Backend {
    /// Returns the checkpoint that this node's next write to `slot` builds on.
    ///
    /// # Errors
    /// [`StoreError::NotAggregator`] if this node is not the aggregator.
    fn basis(&self, slot: Slot) -> Result<Option<CheckpointId>, StoreError>;

    /// Returns the checkpoint `id`, if this node has it.
    fn checkpoint(&self, id: CheckpointId) -> Option<Checkpoint<PinnedBlob>>;

    /// Writes `checkpoint` as the aggregator.
    fn write(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
    ) -> impl Future<Output = Result<Receipt, StoreError>> + Send;
}

/// The acknowledged checkpoints that this node must pass on to later epochs, at most one per slot.
#[derive(Debug, Default)]
pub struct Handover {
    newest: Mutex<BTreeMap<Slot, Checkpoint<PinnedBlob>>>,
    changes: Changes,
}

/// Returns the checkpoint that the aggregator must write again because of the `offered` one, if any.
fn to_rewrite(backend: &impl Backend, offered: CheckpointId) -> Result<Option<CheckpointId>, StoreError> {
    let is_as_far = |own: &CheckpointId| (own.round, own.phase) >= (offered.round, offered.phase);
    Ok(match backend.basis(offered.slot)?.filter(is_as_far) {
        Some(own) => (own.epoch < offered.epoch).then_some(own),
        None => Some(offered),
    })
}

/// Returns whether a job can resume from `checkpoint` alone, also in a later epoch.
fn is_self_contained(checkpoint: &Checkpoint<PinnedBlob>) -> bool {
    checkpoint.id().slot.is_state() && !checkpoint.metadata().contains_key(EPOCH_BOUND_KEY)
}

impl Handover {
    fn newest(&self) -> MutexGuard<'_, BTreeMap<Slot, Checkpoint<PinnedBlob>>> {
        self.newest.lock()
    }

    /// Remembers an acknowledged checkpoint, if a job can resume from it alone and it is the newest of its
    /// slot.
    pub fn keep(&self, checkpoint: Checkpoint<PinnedBlob>) {
        let id = checkpoint.id();
        let mut newest = self.newest();
        let order = |id: CheckpointId| (id.round, id.phase, id.epoch);
        if is_self_contained(&checkpoint)
            && newest.get(&id.slot).is_none_or(|kept| order(kept.id()) < order(id))
        {
            newest.insert(id.slot, checkpoint);
        }
    }

    /// Answers the deposed aggregator `from`. If the offer calls for a write, this node fetches the checkpoint
    /// and takes over the duty to pass it on.
    pub async fn answer(
        &self,
        from: NodeId,
        request: Frame,
        transfers: &Transfers,
        backend: &impl Backend,
    ) -> Result<Frame, Refusal> {
        let record: Record = wire::decode(&request.head)?;
        let refusal = |error: StoreError| Refusal(error.to_string());
        if to_rewrite(backend, record.id).map_err(refusal)?.is_some() {
            let blob = transfers.obtain(from, &record, request).await.map_err(refusal)?;
            self.keep(Checkpoint::of_record(record, blob));
            self.changes.notify();
        }
        Ok(Frame::default())
    }

    /// Passes the checkpoints of earlier epochs on to the current one, until the store closes.
    pub async fn run(
        &self,
        mut aggregator: watch::Receiver<Option<Epoch>>,
        transport: &dyn Transport,
        transfers: &Transfers,
        backend: &impl Backend,
    ) {
        loop {
            let current = *aggregator.borrow_and_update();
            let passing = async {
                let Some(epoch) = current else { return std::future::pending().await };
                loop {
                    for checkpoint in self.changes.until(|| self.before(epoch)).await {
                        let id = checkpoint.id();
                        let passed = if epoch.node == transport.local() {
                            rewrite(backend, checkpoint, epoch).await
                        } else {
                            offer(transport, transfers, checkpoint.record(), epoch.node).await
                        };
                        if passed {
                            self.forget(id);
                        } else {
                            tokio::time::sleep(RETRY_PAUSE).await;
                        }
                    }
                }
            };

            tokio::select! {
                biased;
                changed = aggregator.changed() => if changed.is_err() { return },
                () = passing => {}
            }
        }
    }

    /// Returns the checkpoints of the epochs before `epoch`, if there are any.
    fn before(&self, epoch: Epoch) -> Option<Vec<Checkpoint<PinnedBlob>>> {
        let earlier: Vec<_> =
            self.newest().values().filter(|kept| kept.id().epoch < epoch).cloned().collect();
        (!earlier.is_empty()).then_some(earlier)
    }

    fn forget(&self, id: CheckpointId) {
        let mut newest = self.newest();
        if newest.get(&id.slot).is_some_and(|kept| kept.id() == id) {
            newest.remove(&id.slot);
        }
    }
}

/// Writes the `offered` checkpoint or this node's own again in its `epoch`, if necessary. Returns false if that must
/// be retried.
async fn rewrite(backend: &impl Backend, offered: Checkpoint<PinnedBlob>, epoch: Epoch) -> bool {
    let id = match to_rewrite(backend, offered.id()) {
        Ok(Some(id)) => id,
        outcome => return outcome.is_ok(),
    };
    let checkpoint = if id == offered.id() {
        tracing::warn!(%id, "another aggregator was ahead: continuing from its checkpoint");
        Some(offered)
    } else {
        backend.checkpoint(id).filter(is_self_contained)
    };
    let Some((record, blob)) = checkpoint.map(Checkpoint::into_parts) else { return true };

    let record = Record { id: CheckpointId { epoch, ..id }, ..record };
    let written = backend.write(Checkpoint::of_record(record, blob)).await;
    matches!(written, Ok(_) | Err(StoreError::Superseded { .. } | StoreError::TooLarge { .. }))
}

/// Offers a checkpoint to the aggregator `to`. Returns whether that node has taken it or does not need it.
async fn offer(transport: &dyn Transport, transfers: &Transfers, record: &Record, to: NodeId) -> bool {
    let request = transport.request(to, Class::Digest, Frame::new(wire::HANDOVER, wire::encode(record)));
    matches!(transfers.timers().transfer(Some(to), stall_timeout(record.bytes), request).await, Ok(Ok(_)))
}
