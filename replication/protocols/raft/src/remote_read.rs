//! Serves reads on a node that stores no checkpoints because it does not vote. Such a node asks the leader,
//! or another voter if the leader does not answer.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use replication::blobs::PinnedBlob;
use replication::net::wire;
use replication::protocol::Context;
use replication::{Checkpoint, CheckpointId, NodeId, Query, Record, StoreError};
use transport::{Frame, Refusal};

use super::proposer::Proposer;

/// Returns whether `found` is an acceptable answer to `query`. An answer for the newest checkpoint must not be
/// older than `newest`, which an earlier read returned. An answer for a specific id must have that id, or be empty.
fn is_answer(query: Query, found: Option<CheckpointId>, newest: Option<CheckpointId>) -> bool {
    match query {
        Query::Newest(_) => found >= newest,
        Query::Named(id) => found.is_none_or(|found| found == id),
    }
}

impl Proposer {
    /// Reads a checkpoint from the voters, starting with the leader. Asks the next voter when one refuses or
    /// does not answer within the election timeout.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if no answer is as new as `newest`.
    pub(crate) async fn ask(
        &self,
        query: Query,
        newest: Option<CheckpointId>,
    ) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        let connected = self.context.transport.connected().borrow().clone();
        let leader = self.aggregator.borrow().map(|epoch| epoch.node);
        let mut voters: Vec<NodeId> =
            self.group.voters().into_iter().filter(|voter| Some(*voter) != leader).collect();
        voters.splice(0..0, leader);
        voters.retain(|voter| connected.contains(voter));

        let mut next = voters.into_iter();
        let mut asked = FuturesUnordered::new();
        let hedge_after = Duration::from_millis(self.config.common.election_timeout.to_ms);
        loop {
            let more = next.next().inspect(|voter| asked.push(self.context.read_from(*voter, query)));
            if more.is_none() && asked.is_empty() {
                return Err(StoreError::Unavailable { reason: "no voter answers the read".into() });
            }
            let answer = match more {
                Some(_) => self.context.timers.transfer(more, hedge_after, asked.next()).await.ok().flatten(),
                None => asked.next().await,
            };
            if let Some(Ok(found)) = answer
                && is_answer(query, found.as_ref().map(Checkpoint::id), newest)
            {
                return Ok(found);
            }
        }
    }

    /// Finds a checkpoint that is acknowledged on this node.
    pub(crate) fn find(&self, query: Query) -> Option<Record> {
        self.machine.read(|acknowledged| acknowledged.select(query).cloned())
    }

    /// The checkpoints that are acknowledged on this node.
    pub(crate) fn known(&self) -> Vec<Record> {
        self.machine.read(|acknowledged| acknowledged.records().cloned().collect())
    }

    /// Answers a read from a node outside the group.
    pub(crate) async fn on_read(&self, request: &Frame) -> Result<Frame, Refusal> {
        let query: Query = wire::decode(&request.head)?;
        if !self.group.votes() {
            return Err(Refusal("this node does not vote".into()));
        }
        Context::answer_read(match self.find(query) {
            Some(record) => self.bytes(&record).await.map(|blob| Some(Checkpoint::of_record(record, blob))),
            None => Ok(None),
        })
    }
}

#[cfg(test)]
mod tests {
    use replication::{Epoch, Phase, Slot};

    use super::*;

    #[test]
    fn reads_are_monotonic() {
        let id = |round| CheckpointId {
            epoch: Epoch { counter: 1, node: NodeId(1) },
            round,
            phase: Phase::AggregateFit,
            slot: Slot::Global,
        };
        assert!(is_answer(Query::Newest(Slot::Global), None, None));
        assert!(is_answer(Query::Newest(Slot::Global), Some(id(2)), Some(id(2))));
        assert!(!is_answer(Query::Newest(Slot::Global), Some(id(1)), Some(id(2))));
        assert!(!is_answer(Query::Newest(Slot::Global), None, Some(id(2))));
        assert!(is_answer(Query::Named(id(1)), Some(id(1)), Some(id(2))));
        assert!(!is_answer(Query::Named(id(1)), Some(id(2)), None));
    }
}
