//! Serves reads on a node that stores no checkpoints because it does not vote. Such a node asks the leader,
//! or another voter if the leader does not answer.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::proposer::Proposer;
use crate::acknowledged::Query;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, CheckpointId, MAX_CHECKPOINT_BYTES, NodeId, Record};
use crate::error::StoreError;
use crate::transfer::{Transfers, stall_timeout};

use crate::transport::{Class, Frame, Refusal};
use crate::wire;

impl Query {
    /// Returns whether `found` is an acceptable answer to this query. An answer for the newest checkpoint
    /// must not be older than `newest`, which an earlier read returned. An answer for a specific id must have
    /// that id, or be empty.
    fn is_met_by(self, found: Option<CheckpointId>, newest: Option<CheckpointId>) -> bool {
        match self {
            Self::Newest(_) => found >= newest,
            Self::Named(id) => found.is_none_or(|found| found == id),
        }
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
        let connected = self.transport.connected().borrow().clone();
        let leader = self.aggregator.borrow().map(|epoch| epoch.node);
        let mut voters: Vec<NodeId> =
            self.group.voters().into_iter().filter(|voter| Some(*voter) != leader).collect();
        voters.splice(0..0, leader);
        voters.retain(|voter| connected.contains(voter));
        let mut next = voters.into_iter();
        let mut asked = FuturesUnordered::new();
        let hedge_after = Duration::from_millis(self.config.election_timeout.to_ms);
        loop {
            let more = next.next().inspect(|voter| asked.push(self.ask_one(*voter, query)));
            if more.is_none() && asked.is_empty() {
                return Err(StoreError::Unavailable { reason: "no voter answers the read".into() });
            }
            let answer = match more {
                Some(_) => self.timers.transfer(more, hedge_after, asked.next()).await.ok().flatten(),
                None => asked.next().await,
            };
            if let Some(Some(found)) = answer
                && query.is_met_by(found.as_ref().map(Checkpoint::id), newest)
            {
                return Ok(found);
            }
        }
    }

    async fn ask_one(&self, voter: NodeId, query: Query) -> Option<Option<Checkpoint<PinnedBlob>>> {
        let request =
            self.transport.request(voter, Class::Blob, Frame::new(wire::READ, wire::encode(&query)));
        // The checkpoint's size is unknown, so the timeout allows for the largest one.
        let answer = self
            .timers
            .transfer(Some(voter), stall_timeout(MAX_CHECKPOINT_BYTES), request)
            .await
            .ok()?
            .ok()?;
        let record: Option<Record> = wire::decode(&answer.head).ok()?;
        let Some(record) = record else { return Some(None) };
        let blob = self.transfers.obtain(voter, &record, answer).await.ok()?;
        Some(Some(Checkpoint::of_record(record, blob)))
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
        let record = self.find(query);
        let head = wire::encode(&record);
        let answer = Frame::new(wire::READ, head);
        match record {
            None => Ok(answer),
            Some(record) => {
                let bytes = self.bytes(&record).await.map_err(|error| Refusal(error.to_string()))?;
                Ok(Transfers::attach(answer, &bytes))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::{Epoch, Phase, Slot};

    #[test]
    fn reads_are_monotonic() {
        let id = |round| CheckpointId {
            epoch: Epoch { counter: 1, node: NodeId(1) },
            round,
            phase: Phase::AggregateFit,
            slot: Slot::Global,
        };
        assert!(Query::Newest(Slot::Global).is_met_by(None, None));
        assert!(Query::Newest(Slot::Global).is_met_by(Some(id(2)), Some(id(2))));
        assert!(!Query::Newest(Slot::Global).is_met_by(Some(id(1)), Some(id(2))));
        assert!(!Query::Newest(Slot::Global).is_met_by(None, Some(id(2))));
        assert!(Query::Named(id(1)).is_met_by(Some(id(1)), Some(id(2))));
        assert!(!Query::Named(id(1)).is_met_by(Some(id(2)), None));
    }
}
