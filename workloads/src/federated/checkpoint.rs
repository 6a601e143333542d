//! Writes the global parameters to the store and reads them back. Normally they form a single checkpoint.
//! With `--profile prototype`, each tensor is a separate checkpoint, and a further checkpoint (the index)
//! lists them.

use bytes::Bytes;
use replication::checkpoint::{EPOCH_BOUND_KEY, HeldCheckpoint, Holders};
use replication::{
    Blob, Checkpoint, CheckpointId, CheckpointStore, CheckpointStoreExt as _, Digest, Metadata, Query, Slot,
    StoreError,
};
use serde::{Deserialize, Serialize};
use transport::head;

use super::config::Profile;
use super::event::{Event, Events};
use super::model::TENSORS;

/// Writes checkpoints and reports the outcome as events.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) store: &'a dyn CheckpointStore,
    pub(crate) events: &'a Events,
}

impl Writer<'_> {
    /// Writes one checkpoint, and emits an event with the duration of the write or with its error.
    pub(crate) async fn put(&self, checkpoint: Checkpoint) -> Result<HeldCheckpoint, StoreError> {
        let id = checkpoint.id();
        let bytes = checkpoint.parameters().len() as u64;
        (self.events)(Event::CheckpointStarted { id });
        let begun = tokio::time::Instant::now();
        match self.store.put(checkpoint).await {
            Ok(receipt) => {
                let put_ns = begun.elapsed().as_nanos() as u64;
                let replication::Receipt { digest, guarantee, replicas, .. } = receipt;
                (self.events)(Event::CheckpointPut { id, digest, bytes, put_ns, guarantee, replicas });
                Ok(HeldCheckpoint { id, digest })
            }
            Err(error) => {
                let may_have_happened = error.outcome() == replication::Outcome::Unknown;
                (self.events)(Event::CheckpointFailed { id, reason: error.to_string(), may_have_happened });
                Err(error)
            }
        }
    }

    /// Writes the global parameters of a phase in the format of `profile`.
    pub(crate) async fn put_global(
        &self,
        profile: Profile,
        id: CheckpointId,
        parameters: &Blob,
        mut metadata: Metadata,
        holders: Holders,
    ) -> Result<HeldCheckpoint, StoreError> {
        if profile != Profile::Prototype {
            let checkpoint = Checkpoint::of_blob(id, parameters.clone(), metadata);
            return self.put(checkpoint.with_holders(holders)).await;
        }
        let mut index = Index { digest: parameters.digest(), parts: Vec::new() };
        for (part, tensor) in tensors(parameters.bytes()) {
            let checkpoint =
                Checkpoint::new(CheckpointId { slot: Slot::Part(part), ..id }, tensor, Metadata::new());
            index.parts.push(checkpoint.id());
            self.put(checkpoint.with_holders(holders.clone())).await?;
        }
        metadata.insert(EPOCH_BOUND_KEY.into(), String::new());
        // Write the index of the tensors last, because it marks the checkpoint of this phase as complete.
        self.put(Checkpoint::new(id, head::encode(&index), metadata).with_holders(holders)).await
    }
}

/// Splits encoded parameters into tensors, each with its part number. Parameters that do not have the model's
/// size are returned as a single part.
pub(crate) fn tensors(parameters: &Bytes) -> Vec<(u16, Bytes)> {
    let model_bytes: usize = TENSORS.iter().map(|tensor| 4 * tensor.len()).sum();
    if parameters.len() != model_bytes {
        return vec![(0, parameters.clone())];
    }
    let slice = |(part, tensor): (usize, &super::model::TensorSpec)| {
        let begin = 4 * tensor.offset;
        (part as u16, parameters.slice(begin..begin + 4 * tensor.len()))
    };
    TENSORS.iter().enumerate().map(slice).collect()
}

/// The last checkpoint that profile `prototype` writes in a phase. It lists the checkpoints of the tensors
/// and the digest of their concatenation.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Index {
    digest: Digest,
    parts: Vec<CheckpointId>,
}

/// Reads the tensors that an `index` of profile `prototype` lists, and joins them into the global parameters.
///
/// # Errors
/// [`StoreError::Missing`] if the index is invalid, a tensor is missing or the digest does not match. Otherwise the
/// error of a failed read.
pub async fn assemble(store: &dyn CheckpointStore, index: &[u8]) -> Result<Blob, StoreError> {
    let missing = || StoreError::Missing { digest: Digest::of(index) };
    let Index { digest, parts } = head::decode(index).map_err(|_| missing())?;

    let mut parameters = Vec::new();
    for part in parts {
        let tensor = store.get(part).await?.ok_or_else(missing)?;
        parameters.extend_from_slice(tensor.parameters());
    }
    Blob::verified(digest, parameters.into()).ok_or_else(missing)
}

/// Global parameters read from a store.
#[derive(Debug, Clone)]
pub(crate) struct Restored {
    /// The checkpoint that the parameters were read from. With profile `prototype`, this is the [`Index`] of
    /// the tensors.
    pub(crate) held: HeldCheckpoint,
    pub(crate) parameters: Blob,
}

/// Where a job resumes.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    pub(crate) restored: Option<Restored>,
    /// The newest checkpoint, if its bytes are lost.
    pub(crate) lost: Option<CheckpointId>,
}

/// Reads the newest global parameters that are not lost.
pub(crate) async fn restore(store: &dyn CheckpointStore, profile: Profile) -> Result<Resumption, StoreError> {
    match read(store, profile, Query::Newest(Slot::Global)).await {
        Err(StoreError::Lost { .. }) => {}
        newest => return Ok(Resumption { restored: newest?, lost: None }),
    }

    let history = store.history(Slot::Global).await?;
    let lost = history.first().map(|record| record.id);
    for older in history.iter().skip(1) {
        match read(store, profile, Query::Named(older.id)).await {
            Ok(None) | Err(StoreError::Lost { .. }) => {}
            restored => return Ok(Resumption { restored: restored?, lost }),
        }
    }
    Ok(Resumption { restored: None, lost })
}

async fn read(
    store: &dyn CheckpointStore,
    profile: Profile,
    query: Query,
) -> Result<Option<Restored>, StoreError> {
    let Some(latest) = store.load(query).await? else { return Ok(None) };
    let held = HeldCheckpoint { id: latest.id(), digest: latest.digest() };
    if profile != Profile::Prototype {
        return Ok(Some(Restored { held, parameters: latest.into_blob() }));
    }
    let parameters = assemble(store, latest.parameters()).await?;
    Ok(Some(Restored { held, parameters }))
}
