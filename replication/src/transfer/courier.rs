//! Moves an application's own blobs between chunk stores, on the learning plane.
//!
//! A courier shares its node's chunk store with the backend. A blob that has chunks in common with a checkpoint, such
//! as a message with the model that was just stored, therefore costs a replica only its manifest.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::protocol::Pull;
use super::pull::PullError;
use super::swarm::{Classes, Swarm, Transfer};
use super::{HEDGE_AFTER, Transfers, processing_time};
use crate::blobs::{Blobs, PinnedBlob, offload};
use crate::checkpoint::{Digest, NodeId, Slot};
use crate::config::{Compression, Exchange};
use crate::error::StoreError;
use crate::event::Silent;
use crate::storage::{Storage, StorageError};
use crate::transport::{Class, Frame, Refusal, Transport};
use crate::wire;

const CLASSES: Classes = Classes { control: Class::LearningControl, bulk: Class::LearningBulk };

/// A checkpoint of which no chunk has arrived for this long is not waited for, whatever else the store receives.
const CHECKPOINT_SILENCE: Duration = Duration::from_secs(30);

/// Names a blob to a peer, which can then [fetch](Courier::fetch) it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRef {
    /// The digest of the blob.
    pub digest: Digest,
    /// Its size. A larger blob is refused before its chunks are requested.
    pub bytes: u64,
}

impl From<&PinnedBlob> for BlobRef {
    fn from(blob: &PinnedBlob) -> Self {
        Self { digest: blob.digest(), bytes: blob.size() }
    }
}

/// One node's end of the transfers of an application. Pass it the requests that it [takes](Self::takes), and run
/// [`maintain`](Self::maintain). [`Node::courier`](crate::Node::courier) creates one beside a store.
pub struct Courier {
    transfers: Arc<Transfers>,
    /// The transfers of the node's store, and the slot whose checkpoints share chunks with the application's blobs.
    store: Option<(Arc<Transfers>, Slot)>,
}

impl fmt::Debug for Courier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Courier").field("transport", &self.transfers.transport).finish_non_exhaustive()
    }
}

impl Drop for Courier {
    fn drop(&mut self) {
        self.transfers.close();
    }
}

impl Courier {
    pub(crate) fn beside(store: Arc<Transfers>, slot: Slot, transport: Arc<dyn Transport>) -> Self {
        let transfers = Transfers {
            blobs: store.blobs.clone(),
            compression: store.compression,
            ..Transfers::new(transport, CLASSES, Arc::new(Silent), store.exchange)
        };
        Self { transfers: Arc::new(transfers), store: Some((store, slot)) }
    }

    /// A courier for a host that is no replica, with a chunk store of its own in `file`; see [`Storage::open`].
    ///
    /// # Errors
    /// The file is in use, damaged or inaccessible.
    pub async fn standalone(transport: Arc<dyn Transport>, file: PathBuf) -> Result<Self, StorageError> {
        let transfers = Transfers {
            blobs: offload(true, || Blobs::open(Storage::open(file)?)).await?,
            compression: Compression::Auto,
            ..Transfers::new(transport, CLASSES, Arc::new(Silent), Exchange::Star)
        };
        Ok(Self { transfers: Arc::new(transfers), store: None })
    }

    /// The chunk store from which peers fetch, and into which this node does.
    #[must_use]
    pub fn blobs(&self) -> &Blobs {
        &self.transfers.blobs
    }

    /// Whether `request` is for [`handle`](Self::handle).
    #[must_use]
    pub fn takes(request: &Frame) -> bool {
        Transfers::takes(request.tag)
    }

    /// What a peer that is not trusted may ask instead of `request`: to read a blob that is `allowed`, and nothing else.
    #[must_use]
    pub fn restrict(request: &Frame, allowed: impl Fn(Digest) -> bool) -> Option<Frame> {
        let pull: Pull = wire::decode(&request.head).ok().filter(|_| request.tag == wire::BLOB_PULL)?;
        // A difference would reveal its base.
        let pull = Pull { base: pull.base.filter(|base| allowed(*base)), ..pull };
        allowed(pull.digest).then(|| Frame::new(wire::BLOB_PULL, wire::encode(&pull)))
    }

    /// Answers a request of another courier.
    ///
    /// # Errors
    /// The request is invalid, or the disk is full.
    pub async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if request.tag == wire::BLOB_OFFER {
            self.await_checkpoint().await;
        }
        self.transfers.handle(from, request).await
    }

    /// Starts a swarm of `blob` among `receivers`, if that is configured and faster than their fetching it one by one.
    /// Each receiver still calls [`fetch`](Self::fetch), once the swarm has [reached](Transfer::reached) it.
    #[must_use]
    pub fn spread(&self, blob: &PinnedBlob, receivers: Vec<NodeId>) -> Option<Transfer> {
        let transfers = &self.transfers;
        (transfers.exchange != Exchange::Star && Swarm::pays_for(blob.size(), receivers.len()))
            .then(|| transfers.start_swarm(transfers.outgoing(blob.clone(), None), receivers))
    }

    /// Pins `blob`, after pulling the chunks that this node lacks from `peer`. They may be sent as differences from
    /// `base`, if the peer has that too.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the peer does not serve it, [`StoreError::Corrupt`], or the error of this node's disk.
    pub async fn fetch(
        &self,
        peer: NodeId,
        BlobRef { digest, bytes }: BlobRef,
        base: Option<&PinnedBlob>,
    ) -> Result<PinnedBlob, StoreError> {
        let pulled = async {
            if let Some(blob) = self.blobs().get(digest) {
                return Ok(blob);
            }
            self.await_checkpoint().await;
            let pull = Pull { base: base.map(PinnedBlob::digest), ..Pull::root(digest, bytes, true) };
            let incoming = self.transfers.pull_root(peer, &pull).await?;
            if incoming.manifest().is_some_and(|manifest| manifest.size() > bytes) {
                return Err(PullError::Corrupt);
            }
            // What has arrived stays for the next attempt.
            incoming.stage(None);
            self.transfers.pull_chunks(peer, &incoming, pull).await
        };
        pulled.await.inspect(PinnedBlob::unstage).map_err(|error| match error {
            PullError::Storage(error) => error.into(),
            PullError::Corrupt => StoreError::Corrupt { expected: digest, from: peer },
            _ => StoreError::Missing { digest },
        })
    }

    /// A write is acknowledged while a minority still receives it. Those chunks must not be requested a second time.
    async fn await_checkpoint(&self) {
        let Some((store, slot)) = &self.store else { return };
        let Some(incoming) = self.blobs().arriving(*slot) else { return };
        let Some(manifest) = incoming.manifest() else { return };
        let (digest, idle) = (manifest.digest(), HEDGE_AFTER + processing_time(manifest.size()));
        loop {
            let missing = incoming.missing().len();
            let ended =
                tokio::time::timeout(CHECKPOINT_SILENCE, store.is_overdue(digest, idle, || true)).await;
            if ended.is_ok() || incoming.missing().len() == missing {
                return;
            }
        }
    }

    /// Frees what is no longer needed, until it is dropped.
    pub async fn maintain(&self) -> std::convert::Infallible {
        match self.store {
            // The backend maintains the chunk store.
            Some(_) => self.transfers.expire_leases().await,
            None => self.transfers.clone().maintain().await,
        }
        std::future::pending().await
    }
}
