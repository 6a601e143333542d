//! Gets the data that a job's records refer to.

use replication::blobs::PinnedBlob;
use replication::checkpoint::HeldCheckpoint;
use replication::{
    CheckpointId, CheckpointStore, CheckpointStoreExt as _, Epoch, Node, NodeId, Query, Record, Slot,
    StoreError,
};

use super::copies::Census;
use super::register::Versioned as _;
use super::{Catalog, Content, Stored};
use crate::Error;

/// Returns the newest checkpoint, across all jobs, whose data this node stores locally. Intended for tools
/// that run only one job.
#[must_use]
pub fn held(store: &dyn CheckpointStore) -> Option<HeldCheckpoint> {
    let is_checkpoint = |catalog: Catalog| catalog.newest().is_some();
    let records = store.known().into_iter();
    let held =
        records.filter(|record| store.holds(record.digest) && Catalog::of(record).is_some_and(is_checkpoint));
    held.map(|record| HeldCheckpoint { id: record.id, digest: record.digest }).max_by_key(|held| held.id)
}

/// Returns data that a record of `slot` refers to. If this node does not have the data, downloads it from
/// `replicas`, or from any peer if `replicas` is empty.
pub(super) async fn fetch(
    node: &Node,
    slot: Slot,
    content: Content,
    replicas: &[NodeId],
) -> Result<PinnedBlob, StoreError> {
    let Content { digest, bytes, .. } = content;
    if let Some(blob) = node.store.blobs().get(digest) {
        return blob.repair().await.map(|()| blob);
    }
    let peers = node.planes.replication.connected().borrow().clone();
    // If the store has a record for this data, read through the store: it may already be downloading the
    // data, and it knows which nodes have it.
    if replicas.is_empty()
        && let Some(known) = node.store.known().into_iter().rfind(|record| record.digest == digest)
        && let Some(checkpoint) = node.store.open(Query::Named(known.id)).await?
    {
        let (_, blob) = checkpoint.into_parts();
        return Ok(blob);
    }
    // `Node::fetch` needs a record, so build a placeholder. It uses the job's slot, so that the job's
    // previous checkpoint serves as the base for delta compression. It uses round 0, so that the downloaded
    // data is kept only until the job's next record is written.
    let id = CheckpointId { slot, ..CheckpointId::of_round(0, Epoch::default()) };
    let record = Record { id, digest, bytes, metadata: Default::default() };
    node.fetch(&record, if replicas.is_empty() { &peers } else { replicas }).await
}

/// Returns the data of the checkpoint `stored` of `catalog`. If no host has it, the error says which rounds
/// the job still has.
pub(super) async fn read(node: &Node, catalog: &Catalog, stored: &Stored) -> Result<PinnedBlob, Error> {
    match fetch(node, catalog.job.slot(), stored.content, &[]).await {
        Err(error @ (StoreError::Missing { .. } | StoreError::Lost { .. })) => {
            let census = Census::take(node, std::slice::from_ref(catalog)).await;
            Err(census.explain(catalog, stored).unwrap_or(error.into()))
        }
        Err(StoreError::DiskFull { reason }) => Err(Error::DiskFull(format!(
            "this host has no room for round {} of job {}, so read it on another host ({reason})",
            stored.round, catalog.job
        ))),
        fetched => Ok(fetched?),
    }
}
