//! Performs a write on the aggregator: sends the checkpoint's bytes to a quorum, then commits its record in a
//! block.

use std::collections::BTreeSet;

use tokio::sync::oneshot;

use super::chain::quorum_of;
use super::node::{Node, Waiting};
use crate::acknowledged::may_write;
use crate::blobs::PinnedBlob;
use crate::checkpoint::{Checkpoint, NodeId, Record};
use crate::error::StoreError;
use crate::store::{Carrier, Guarantee, Receipt};
use crate::transfer::Known;

impl Node {
    pub(super) async fn put(
        &self,
        checkpoint: Checkpoint<PinnedBlob>,
        from: NodeId,
        carrier: Carrier,
    ) -> Result<Receipt, StoreError> {
        checkpoint.within_limits()?;
        let (id, record, current) = (checkpoint.id(), checkpoint.record().clone(), self.current());
        may_write(id, (from, self.local()), current)?;
        {
            let state = self.state();
            if state.closed {
                return Err(StoreError::Closed { reason: "shutdown was requested".into() });
            }
            if state.leadership_transfer.is_some() {
                return Err(StoreError::Unavailable {
                    reason: "a leadership transfer is in progress".into(),
                });
            }
            state.chain.acknowledged().admit(&record).into_result(id)?;
        }
        let mut aggregator = self.aggregator.subscribe();
        let timeout = self.put_timeout(record.bytes);
        tokio::select! {
            biased;
            receipt = self.replicate(&checkpoint, record, carrier) => receipt,
            _ = aggregator.wait_for(|now| *now != current) => {
                Err(StoreError::Unavailable { reason: "this node lost its leadership during the write".into() })
            }
            () = self.timers.stalled(None, timeout) => {
                let members = self.state().chain.members().len();
                let reason = format!("fewer than {} of {members} nodes agreed within {timeout:?}", quorum_of(members));
                let full = self.transfers.blobs().is_full();
                Err(if full { StoreError::DiskFull { reason } } else { StoreError::Unavailable { reason } })
            }
        }
    }

    async fn replicate(
        &self,
        checkpoint: &Checkpoint<PinnedBlob>,
        record: Record,
        carrier: Carrier,
    ) -> Result<Receipt, StoreError> {
        let (id, digest) = (record.id, record.digest);
        let blobs = self.transfers.blobs();
        blobs.room().await;
        let attempt = checkpoint.blob().attempt(id);
        let flushed = blobs.flush();
        let known = Known::of(&record, self.state().chain.acknowledged());
        let peers = self.peers();
        let quorum = quorum_of(peers.len() + 1);
        let enough = |replicas: &BTreeSet<NodeId>| replicas.len() >= quorum;
        let replicas = self.distribution.distribute(checkpoint, carrier, known, &peers, enough).await?;
        flushed.await?;
        let (outcome, decided) = oneshot::channel();
        self.state().waiting.push_back(Waiting { record, attempt, outcome });
        self.changed.notify_one();
        let lost =
            |_| StoreError::Unavailable { reason: "this node lost its leadership during the write".into() };
        decided.await.map_err(lost)?.into_result(id)?;
        self.journal.flush().await?;
        let of = peers.len() as u32 + 1;
        Ok(Receipt { id, digest, guarantee: Guarantee::Majority { of }, replicas })
    }
}
