//! Performs a write on the aggregator: sends the checkpoint's bytes to a quorum, then commits its record in a
//! block.

use replication::blobs::PinnedBlob;
use replication::{Checkpoint, Guarantee, Receipt, StoreError};
use tokio::sync::oneshot;

use super::chain::quorum_of;
use super::node::{Node, Waiting};

impl Node {
    pub(super) async fn put(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        let digest = checkpoint.digest();
        let record = checkpoint.record().clone();
        {
            let state = self.state();
            if state.leadership_transfer.is_some() {
                return Err(StoreError::unavailable("a leadership transfer is in progress"));
            }
            state.chain.acknowledged().admit(&record).into_result(id)?;
        }

        let blobs = self.context.blobs();
        blobs.room().await;
        let attempt = checkpoint.blob().attempt(id);
        let flushed = blobs.flush();

        let peers = self.peers();
        let quorum = quorum_of(peers.len() + 1);
        let replicas = self.context.deliver_eagerly(checkpoint, peers.clone(), quorum).await?;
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
