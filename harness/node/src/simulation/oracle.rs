//! The state of the [ideal store](super::ideal), which all nodes of a simulation share. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use replication::checkpoint::DEFAULT_RETAINED;
use replication::protocol::Acknowledged;
use replication::{Blob, Checkpoint, Digest, Epoch, NodeId, Query, Record, StoreError};
use tokio::sync::watch;

/// Holds every checkpoint, and learns of every fault at once.
#[derive(Debug)]
pub(super) struct Oracle {
    /// All potential nodes, with the best aggregator first.
    ranked: Vec<NodeId>,
    running: BTreeSet<NodeId>,
    /// For each node, the peers that its messages do not reach.
    unreachable: BTreeMap<NodeId, BTreeSet<NodeId>>,
    counter: u64,
    epoch: watch::Sender<Option<Epoch>>,
    records: Acknowledged,
    blobs: BTreeMap<Digest, Blob>,
}

impl Oracle {
    pub(super) fn new(ranked: Vec<NodeId>, running: BTreeSet<NodeId>) -> Self {
        let mut oracle = Self {
            ranked,
            running,
            unreachable: BTreeMap::new(),
            counter: 0,
            epoch: watch::Sender::new(None),
            records: Acknowledged::new(DEFAULT_RETAINED),
            blobs: BTreeMap::new(),
        };
        oracle.elect();
        oracle
    }

    pub(super) fn epochs(&self) -> watch::Receiver<Option<Epoch>> {
        self.epoch.subscribe()
    }

    /// Returns the running nodes, with the best aggregator first.
    pub(super) fn candidates(&self) -> impl DoubleEndedIterator<Item = NodeId> {
        self.ranked.iter().copied().filter(|node| self.running.contains(node))
    }

    pub(super) fn started(&mut self, node: NodeId) {
        self.running.insert(node);
        self.elect();
    }

    pub(super) fn stopped(&mut self, node: NodeId) {
        self.running.remove(&node);
        self.elect();
    }

    pub(super) fn set_unreachable(&mut self, node: NodeId, peers: BTreeSet<NodeId>) {
        self.unreachable.insert(node, peers);
        self.elect();
    }

    /// Starts a new epoch that `node` leads.
    pub(super) fn appoint(&mut self, node: NodeId) -> Epoch {
        self.counter += 1;
        let epoch = Epoch { counter: self.counter, node };
        self.epoch.send_replace(Some(epoch));
        epoch
    }

    /// Replaces an aggregator that has stopped, or that reaches no majority while another node reaches more.
    fn elect(&mut self) {
        let leader = self.epoch.borrow().map(|epoch| epoch.node);
        let reached = leader.filter(|node| self.running.contains(node)).map_or(0, |node| self.reach(node));
        if 2 * reached > self.running.len() {
            return;
        }

        // In reverse, because the last of equal elements wins.
        match self.candidates().rev().max_by_key(|node| self.reach(*node)) {
            Some(best) if self.reach(best) > reached => {
                self.appoint(best);
            }
            Some(_) => {}
            None => {
                self.epoch.send_replace(None);
            }
        }
    }

    /// Counts the running nodes with which `node` can exchange messages, including itself.
    fn reach(&self, node: NodeId) -> usize {
        let is_cut = |from, to| self.unreachable.get(&from).is_some_and(|peers| peers.contains(&to));
        self.running.iter().filter(|peer| !is_cut(node, **peer) && !is_cut(**peer, node)).count()
    }

    pub(super) fn records(&self) -> &Acknowledged {
        &self.records
    }

    pub(super) fn put(&mut self, checkpoint: Checkpoint) -> Result<(), StoreError> {
        let id = checkpoint.id();
        let current = *self.epoch.borrow();
        if current != Some(id.epoch) {
            return Err(StoreError::Fenced { epoch: id.epoch, current });
        }

        let (record, blob) = checkpoint.into_parts();
        let (admission, _) = self.records.insert(record);
        self.blobs.insert(blob.digest(), blob);
        self.blobs.retain(|digest, _| self.records.refers_to(*digest));
        admission.into_result(id)
    }

    pub(super) fn get(&self, query: Query) -> Option<(Record, Blob)> {
        let record = self.records.select(query)?;
        Some((record.clone(), self.blobs.get(&record.digest)?.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_node_that_reaches_a_majority_takes_over_and_stays() {
        let ranked = [3, 1, 5, 2, 4].map(NodeId);
        let mut oracle = Oracle::new(ranked.into(), ranked.into());
        let epochs = oracle.epochs();
        let leader = || epochs.borrow().map(|epoch| epoch.node.0);
        assert_eq!(leader(), Some(3));

        oracle.stopped(NodeId(3));
        oracle.started(NodeId(3));
        assert_eq!(leader(), Some(1));

        for node in [3, 1] {
            oracle.set_unreachable(NodeId(node), [2, 4, 5].map(NodeId).into());
        }
        assert_eq!(leader(), Some(5));

        ranked.into_iter().for_each(|node| oracle.stopped(node));
        assert_eq!(leader(), None);
    }
}
