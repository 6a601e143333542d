//! The reference implementation: an in-process cluster of stores that share their state in memory.
//!
//! It implements the whole contract without replication, and passes the same conformance suite as the
//! backends.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use support::{Epoch, NodeId};
use tokio::sync::watch;

use crate::acknowledged::{Acknowledged, Admission, Query, may_write};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{Checkpoint, DEFAULT_RETAINED, HeldCheckpoint, Record};
use crate::error::StoreError;
use crate::{CheckpointStore, Guarantee, Guarantees, MemberChange, Receipt, Status};

#[derive(Debug)]
struct Shared {
    acknowledged: Acknowledged,
    blobs: Blobs,
    alive: BTreeSet<NodeId>,
    aggregator: watch::Sender<Option<Epoch>>,
}

/// An in-process cluster whose nodes share their state. The live node with the lowest id becomes the
/// aggregator.
#[derive(Debug, Clone)]
pub struct MemoryCluster(Arc<Mutex<Shared>>);

impl MemoryCluster {
    /// Creates a cluster of `nodes`, all alive.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let alive: BTreeSet<NodeId> = nodes.into_iter().collect();
        let first = alive.first().map(|node| Epoch { counter: 1, node: *node });
        let blobs = Blobs::default();
        blobs.simulate();
        let shared = Shared {
            acknowledged: Acknowledged::new(DEFAULT_RETAINED),
            blobs,
            alive,
            aggregator: watch::Sender::new(first),
        };
        Self(Arc::new(Mutex::new(shared)))
    }

    /// Returns the store of `node`.
    #[must_use]
    pub fn store(&self, node: NodeId) -> Arc<MemoryStore> {
        Arc::new(MemoryStore { node, cluster: self.clone(), blobs: self.shared().blobs.clone() })
    }

    /// Crashes `node`. If it was the aggregator, the live node with the lowest id starts the next epoch.
    pub fn crash(&self, node: NodeId) {
        let mut shared = self.shared();
        shared.alive.remove(&node);
        let current = *shared.aggregator.borrow();
        if current.is_some_and(|epoch| epoch.node == node) {
            let next = shared.alive.first().copied();
            shared.appoint(next);
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.0.lock()
    }
}

impl Shared {
    fn appoint(&mut self, node: Option<NodeId>) {
        let counter = self.aggregator.borrow().map_or(0, |epoch| epoch.counter) + 1;
        self.aggregator.send_replace(node.map(|node| Epoch { counter, node }));
    }

    fn put(&mut self, checkpoint: &Checkpoint<PinnedBlob>, from: NodeId) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let digest = checkpoint.digest();
        let current = *self.aggregator.borrow();
        may_write(id, from, id.epoch.node, current)?;
        let (admission, released) = self.acknowledged.insert(checkpoint.record().clone());
        admission.into_result(id)?;
        if admission == Admission::New {
            self.blobs.retain_for_checkpoint(id, digest);
        }
        for digest in released {
            self.blobs.release_from_checkpoints(digest);
        }
        Ok(Receipt {
            id,
            digest,
            guarantee: Guarantee::LocalMemory,
            replicas: self.alive.iter().copied().collect(),
        })
    }

    fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let Some(record) = self.acknowledged.select(query).cloned() else { return Ok(None) };
        let blob = self.blobs.get(record.digest).ok_or(StoreError::Missing { digest: record.digest })?;
        Ok(Some(Checkpoint::of_record(record, blob)))
    }
}

/// One node's view of a [`MemoryCluster`].
#[derive(Debug)]
pub struct MemoryStore {
    node: NodeId,
    cluster: MemoryCluster,
    blobs: Blobs,
}

impl fmt::Display for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory (in-process reference)")
    }
}

impl MemoryStore {
    fn live(&self) -> Result<MutexGuard<'_, Shared>, StoreError> {
        let shared = self.cluster.shared();
        if shared.alive.contains(&self.node) {
            Ok(shared)
        } else {
            Err(StoreError::Closed { reason: format!("node {} has stopped", self.node) })
        }
    }
}

#[async_trait]
impl CheckpointStore for MemoryStore {
    fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    async fn commit(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        checkpoint.within_limits()?;
        self.live()?.put(&checkpoint, self.node)
    }

    async fn open(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        self.live()?.open(query)
    }

    fn known(&self) -> Vec<Record> {
        self.cluster.shared().acknowledged.records().cloned().collect()
    }

    fn aggregator(&self) -> watch::Receiver<Option<Epoch>> {
        self.cluster.shared().aggregator.subscribe()
    }

    fn status(&self) -> Status {
        let held = self.live().ok().and_then(|shared| shared.acknowledged.latest().map(HeldCheckpoint::from));
        let candidates: Vec<_> =
            self.cluster.shared().alive.iter().copied().filter(|node| *node != self.node).collect();
        Status {
            held,
            knows_all_records: true,
            receivers: candidates.clone(),
            candidates,
            ..Status::default()
        }
    }

    async fn step_down(&self, to: Option<NodeId>) -> Result<Epoch, StoreError> {
        let mut shared = self.live()?;
        let current = *shared.aggregator.borrow();
        if current.is_none_or(|epoch| epoch.node != self.node) {
            return Err(StoreError::NotAggregator { current });
        }
        let successor = to.or_else(|| shared.alive.iter().copied().find(|node| *node != self.node));
        match successor.filter(|node| shared.alive.contains(node) && *node != self.node) {
            Some(node) => shared.appoint(Some(node)),
            None => {
                return Err(StoreError::Unavailable {
                    reason: "there is no other node to transfer leadership to".into(),
                });
            }
        }
        let now = *shared.aggregator.borrow();
        now.ok_or(StoreError::NotAggregator { current: None })
    }

    async fn change_members(&self, change: MemberChange) -> Result<(), StoreError> {
        if change != MemberChange::Leave {
            return Err(StoreError::FixedMembers);
        }
        let mut shared = self.live()?;
        let others = shared.alive.iter().copied().find(|node| *node != self.node);
        let next = others.ok_or_else(|| StoreError::Unavailable {
            reason: "there is no other node to transfer leadership to".into(),
        })?;
        if shared.aggregator.borrow().is_some_and(|epoch| epoch.node == self.node) {
            shared.appoint(Some(next));
        }
        shared.alive.remove(&self.node);
        Ok(())
    }

    fn guarantees(&self) -> Guarantees {
        let nodes = self.cluster.shared().alive.len() as u32;
        Guarantees {
            acknowledged: Guarantee::LocalMemory,
            quorum: 1,
            replicas: None,
            tolerated_losses: nodes.saturating_sub(1),
            linear: true,
            minority_refuses: false,
            fails_over: true,
            survives_full_restart: false,
            reuses_chunks: false,
            in_order: true,
        }
    }

    async fn close(&self) {
        self.cluster.crash(self.node);
    }
}
