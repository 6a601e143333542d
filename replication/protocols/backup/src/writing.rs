//! Performs a write on the aggregator: sends the checkpoint to its successors, in order, until enough of them
//! have stored it as backups.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use replication::acknowledged::Query;
use replication::acknowledged::may_write;
use replication::blobs::PinnedBlob;
use replication::blobs::transfer::{Transfers, processing_time, provision_timeout};
use replication::checkpoint::Record;
use replication::checkpoint::{Checkpoint, CheckpointId, Epoch, NodeId, Slot};
use replication::error::StoreError;
use replication::net::transport::{Class, Frame};
use replication::net::wire;
use replication::store::handover;
use replication::store::{Guarantee, Receipt};

use super::network::{Source, StoreRequest};
use super::node::Node;
use super::tag;

/// Number of heartbeat intervals that the aggregator waits for a stalled backup before it also sends the
/// checkpoint to the next node. The time to hash and copy the checkpoint is added to this wait.
const HEDGE_HEARTBEATS: u64 = 4;

impl Node {
    /// Returns how long a backup waits for the application or a relayed transfer to deliver a checkpoint of
    /// size `bytes`. After that time, the backup fetches the checkpoint from the aggregator.
    pub(super) fn carrier_timeout(&self, bytes: u64) -> Duration {
        Duration::from_millis(self.config.election_timeout.to_ms)
            + provision_timeout(bytes, self.connected().len() + 1)
    }

    /// Replicates a checkpoint, and acknowledges it.
    pub(super) async fn put(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let (id, epoch, digest) = (checkpoint.id(), checkpoint.id().epoch, checkpoint.digest());
        self.archive.room().await;
        let is_pending = self.begin(checkpoint.record())?;
        let source = match is_pending {
            false => Source::There,
            true if self.transfers.spread(checkpoint, self.receivers()) => Source::Carried,
            true => Source::Here,
        };
        let late = |reason: String| Err(StoreError::Unavailable { reason });
        // The aggregator counts as a replica only once its own copy is durable.
        let flushed = async { Ok::<_, StoreError>(self.archive.flush().await?) };
        let ((), replicas) = futures_util::try_join!(flushed, self.spread(epoch, checkpoint, source, false))?;
        let mut state = self.state();
        if self.is_closed() || state.transferring_leadership || state.election.epoch() != Some(epoch) {
            return late("this node lost its leadership during the write".into());
        }
        // Fail the write if it has enough replicas only by counting a node that is leaving. The caller
        // retries.
        let staying = replicas.iter().filter(|node| Some(**node) != state.leaving).count();
        if staying <= self.config.backups as usize {
            return late("one of the backups is leaving".into());
        }
        state.retained.acknowledge(id);
        self.handover.keep(checkpoint.clone());
        let guarantee = Guarantee::Replicas { replicas: replicas.len() as u32 };
        Ok(Receipt { id, digest, guarantee, replicas: replicas.into_iter().collect() })
    }

    /// Inserts a write as pending. Returns false if it is already acknowledged.
    fn begin(&self, record: &Record) -> Result<bool, StoreError> {
        let mut state = self.state();
        may_write(record.id, self.local(), self.local(), state.election.epoch())?;
        if !state.election.leads() {
            return Err(StoreError::NotAggregator { current: state.election.epoch() });
        }
        if state.transferring_leadership {
            return Err(StoreError::unavailable("a leadership transfer is in progress"));
        }
        state.retained.begin(record)
    }

    /// Sends the checkpoint to nodes in order of succession until enough of them hold it, and returns the
    /// replicas. Retries unresponsive nodes for as long as the caller waits.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a backup knows a higher epoch.
    pub(super) async fn spread(
        &self,
        epoch: Epoch,
        checkpoint: &Checkpoint<PinnedBlob>,
        mut source: Source,
        fills: bool,
    ) -> Result<BTreeSet<NodeId>, StoreError> {
        let wanted = self.config.backups as usize + 1;
        let mut replicas = BTreeSet::from([self.local()]);
        let mut timeout = Duration::from_millis(self.config.heartbeat_ms * HEDGE_HEARTBEATS)
            + processing_time(checkpoint.blob().size());
        if source == Source::Carried {
            timeout += self.carrier_timeout(checkpoint.blob().size());
        }
        loop {
            let connected = self.connected();
            let (candidates, leaving) = {
                let state = self.state();
                (state.election.candidates(&connected), state.leaving)
            };
            let stays = |node: &NodeId| Some(*node) != leaving;
            replicas.retain(stays);
            let mut next = candidates
                .into_iter()
                .filter(|node| !replicas.contains(node) && stays(node))
                .collect::<Vec<_>>()
                .into_iter();
            let mut asked = FuturesUnordered::new();
            let mut missing = wanted - replicas.len();
            while replicas.len() < wanted {
                asked.extend(
                    next.by_ref().take(missing).map(|node| self.ask(node, epoch, checkpoint, source, fills)),
                );
                if asked.is_empty() {
                    break;
                }
                // Backups that are asked later must fetch the bytes from the aggregator, because the caller
                // of `put` may send them only to the backups that were chosen first.
                if source == Source::Carried {
                    source = Source::There;
                }
                missing = match self.timers.transfer(None, timeout, asked.next()).await {
                    Ok(Some((node, Ok(())))) => {
                        replicas.insert(node);
                        0
                    }
                    Ok(Some((_, Err(fenced @ StoreError::Fenced { .. })))) => return Err(fenced),
                    // The node failed or is too slow: the next one is asked, too.
                    Ok(_) | Err(_) => 1,
                };
            }
            if replicas.len() >= wanted {
                return Ok(replicas);
            }
            // Do not attach the bytes when retrying, because the nodes may have received them already.
            source = Source::There;
            tokio::time::sleep(self.heartbeat()).await;
        }
    }

    async fn ask(
        &self,
        backup: NodeId,
        epoch: Epoch,
        checkpoint: &Checkpoint<PinnedBlob>,
        source: Source,
        fills: bool,
    ) -> (NodeId, Result<(), StoreError>) {
        let request = StoreRequest { epoch, record: checkpoint.record().clone(), source, fills };
        let mut frame = Frame::new(tag::STORE, wire::encode(&request));
        if source == Source::Here {
            frame = Transfers::attach(frame, checkpoint.blob());
        }
        let class = if frame.body.is_empty() { Class::Digest } else { Class::Blob };
        let unavailable = |reason: String| StoreError::Unavailable { reason };
        let answer = match self
            .transfers
            .timed(backup, frame.body_len(), self.transport.request(backup, class, frame))
            .await
        {
            Ok(response) => wire::decode::<Result<(), StoreError>>(&response.head)
                .map_err(|refusal| unavailable(refusal.0))
                .flatten(),
            Err(error) => Err(unavailable(error.to_string())),
        };
        if let Err(StoreError::Fenced { current: Some(current), .. }) = &answer {
            // Adopt the backup's higher epoch. An error only means that this node knows a still higher epoch.
            let _ = self.observe(*current);
        }
        (backup, answer)
    }
}

impl handover::Backend for Node {
    fn basis(&self, slot: Slot) -> Result<Option<CheckpointId>, StoreError> {
        if !self.state().election.leads() {
            return Err(StoreError::NotAggregator { current: self.current() });
        }
        Ok(self.find(Query::Newest(slot)).map(|record| record.id))
    }

    async fn write(&self, checkpoint: Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        self.put(&checkpoint).await
    }
}
