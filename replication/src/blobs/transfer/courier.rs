//! Transfers blobs that are not checkpoints, such as model parameters, between nodes on the learning plane.
//! Applications do this through a [`Courier`].
//!
//! A courier shares its node's chunk store with the backend, so a node receives each chunk once, whether it
//! is part of a message or of a checkpoint. After a courier has sent a model, a `put` of that model finds the
//! chunks on the replicas. After a `put`, a replica only needs to fetch the list of chunks (the manifest).
//!
//! There is one exception. If a message reaches a node before the node has heard of a concurrent `put` of the
//! same model, both may deliver the chunks.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use storage::{Storage, StorageError};
use support::NodeId;
use transport::{Class, Frame, Refusal, Transport};

use super::cache::Cache;
use super::executor::Transfer;
use super::options::{Compression, Exchange};
use super::protocol::{Pull, Subject};
use super::pull::PullError;
use super::{Classes, HEDGE_AFTER, Transfers, processing_time};
use crate::blobs::{Blobs, PinnedBlob, threads};
use crate::checkpoint::{Blob, Digest, Slot};
use crate::error::StoreError;
use crate::event::Silent;
use crate::net::wire;

const CLASSES: Classes = Classes { control: Class::LearningControl, bulk: Class::LearningBulk };

/// Before a fetch, the courier waits for any checkpoint that this node is still receiving, in order to reuse
/// its chunks. It stops waiting if no chunk of that checkpoint arrives for this long.
const CHECKPOINT_SILENCE: Duration = Duration::from_secs(30);

/// Identifies a blob, so that a peer can [fetch](Courier::fetch) it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRef {
    /// The digest of the blob.
    pub digest: Digest,
    /// Its size in bytes. A larger blob is rejected before its chunks are requested.
    pub bytes: u64,
}

impl BlobRef {
    fn pull(self, base: Option<&PinnedBlob>) -> Pull {
        Pull { base: base.map(PinnedBlob::digest), ..Pull::root(self.digest, self.bytes) }
    }
}

impl From<&PinnedBlob> for BlobRef {
    fn from(blob: &PinnedBlob) -> Self {
        Self { digest: blob.digest(), bytes: blob.size() }
    }
}

/// See [`Courier::announce`]. Dropping it ends the announcement.
#[derive(Debug)]
pub struct Announcement {
    blobs: Blobs,
    digest: Digest,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        let announced = &mut self.blobs.outbound().announced;
        if let Some(at) = announced.iter().position(|digest| *digest == self.digest) {
            announced.swap_remove(at);
        }
    }
}

/// Transfers an application's own blobs, which are not checkpoints, to and from this node.
///
/// The application must pass every request for which [`takes`](Self::takes) returns true to `handle`. If
/// peers [`fetch`](Self::fetch) blobs from this node, it must also run [`maintain`](Self::maintain).
pub struct Courier {
    transfers: Arc<Transfers>,
    /// The transfer state of the node's store, and the slot whose checkpoints share chunks with the
    /// application's blobs. Together they let a fetch wait for a checkpoint that is still arriving, and reuse
    /// its chunks. Set by [`Node::courier`](crate::Node::courier).
    store: Option<(Arc<Transfers>, Slot)>,
    cache: Cache,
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
    /// The tag of the only request that [`fetch`](Self::fetch) sends.
    pub const PULL_TAG: u8 = wire::BLOB_PULL;

    /// Creates a courier among the peers of `transport`, which keeps its blobs in `blobs`. Pass the chunk store
    /// of this node's checkpoint store, so that they share their chunks.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, blobs: Blobs, exchange: Exchange) -> Self {
        let transfers = Transfers::new(transport, blobs, CLASSES, Arc::new(Silent), exchange);
        Self { transfers: Arc::new(transfers), store: None, cache: Cache::default() }
    }

    pub(crate) fn beside(store: Arc<Transfers>, slot: Slot, transport: Arc<dyn Transport>) -> Self {
        let transfers = Transfers {
            compression: store.compression,
            ..Transfers::new(transport, store.blobs.clone(), CLASSES, Arc::new(Silent), store.exchange)
        };
        Self { transfers: Arc::new(transfers), store: Some((store, slot)), cache: Cache::default() }
    }

    /// Creates a courier for a host that is not a replica, with its own chunk store in `file`; see
    /// [`Storage::open`].
    ///
    /// # Errors
    /// The file is in use, damaged or inaccessible.
    pub async fn standalone(transport: Arc<dyn Transport>, file: PathBuf) -> Result<Self, StorageError> {
        let open = move || match Storage::open(&file) {
            // The blobs are only copies, which the peers can send again.
            Err(StorageError::Damaged { .. }) => Storage::set_aside(&file).and_then(|_| Storage::open(&file)),
            opened => opened,
        };
        let blobs = threads::run(move || Blobs::open(open()?)).await?;
        let transfers = Transfers {
            compression: Compression::Auto,
            ..Transfers::new(transport, blobs, CLASSES, Arc::new(Silent), Exchange::Star)
        };
        Ok(Self { transfers: Arc::new(transfers), store: None, cache: Cache::default() })
    }

    /// Returns the chunk store from which this node serves blobs to peers, and in which it keeps fetched
    /// blobs.
    #[must_use]
    pub fn blobs(&self) -> &Blobs {
        &self.transfers.blobs
    }

    /// Returns whether `request` should be passed to [`handle`](Self::handle).
    #[must_use]
    pub fn takes(request: &Frame) -> bool {
        Transfers::takes(request.tag)
    }

    /// Restricts the request of an untrusted peer to reading `allowed` blobs. Returns the request to handle
    /// instead, or `None` if it must be refused.
    #[must_use]
    pub fn restrict(request: &Frame, allowed: impl Fn(Digest) -> bool) -> Option<Frame> {
        let pull: Pull = wire::decode(&request.head).ok().filter(|_| request.tag == wire::BLOB_PULL)?;
        // Remove the delta base from the request if the peer may not read that blob, because a delta against
        // it would reveal its content.
        let pull = Pull { base: pull.base.filter(|base| allowed(*base)), waits: false, ..pull };
        allowed(pull.digest).then(|| Frame::new(wire::BLOB_PULL, wire::encode(&pull)))
    }

    /// Answers a request of another courier.
    ///
    /// # Errors
    /// The request is invalid, or the disk is full.
    pub async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        if request.tag == wire::BLOB_ORDER {
            self.await_checkpoint().await;
        }
        self.transfers.handle(from, request).await
    }

    /// Like [`handle`](Self::handle), for a [restricted](Self::restrict) request that many peers make. They share
    /// the work and the memory.
    ///
    /// # Errors
    /// The request is invalid.
    pub async fn handle_shared(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        self.transfers.on_pull(from, wire::decode(&request.head)?, Some(self.cache.clone())).await
    }

    /// Starts a transfer in which `receivers` relay `blob` to each other. Returns `None` if relaying is disabled
    /// or there is nobody to relay to. Each receiver must still call [`fetch`](Self::fetch) to obtain
    /// the blob, after [`Transfer::reached`] has returned for that receiver.
    #[must_use]
    pub fn spread(&self, blob: &PinnedBlob, receivers: Vec<NodeId>) -> Option<Transfer> {
        (self.may_relay() && receivers.len() > 1).then(|| self.start(blob.clone(), receivers))
    }

    fn start(&self, blob: PinnedBlob, receivers: Vec<NodeId>) -> Transfer {
        let goal = self.transfers.goal(&blob, receivers);
        let was_sent = |node: &NodeId| self.blobs().outbound().was_sent(blob.digest(), *node);
        let served: Vec<NodeId> = goal.receivers.iter().copied().filter(was_sent).collect();
        let subject = Subject::of(&blob);
        self.transfers.start(blob, subject, goal, &served)
    }

    /// Estimates how long `bytes` occupy this node's link, from its earlier transfers.
    #[must_use]
    pub fn copy_time(&self, bytes: u64) -> Duration {
        self.blobs().links().copy_time(self.transfers.transport.local(), bytes)
    }

    /// Returns the median round-trip time to `peers`, without short-lived queues.
    #[must_use]
    pub fn round_trip(&self, peers: &[NodeId]) -> Duration {
        self.transfers.refresh_links();
        self.blobs().links().median_round_trip(peers.iter().copied())
    }

    /// Returns whether receivers may relay blobs to each other.
    #[must_use]
    pub fn may_relay(&self) -> bool {
        self.transfers.exchange == Exchange::Swarm
    }

    /// Starts to send `receivers` the chunks of `blob` that they lack, through relays if that is faster. After
    /// [`Transfer::reached`], a receiver gets the blob from [`received`](Self::received).
    ///
    /// Returns `None` if this node's disk has no room for the blob. The caller then attaches the blob to its own
    /// message, and the receiver [imports](Blobs::import) it.
    pub async fn send(&self, blob: &Blob, receivers: Vec<NodeId>) -> Option<Transfer> {
        let blob = self.blobs().import(blob).await.ok()?;
        Some(self.start(blob, receivers))
    }

    /// Returns the blob `digest` if it has arrived. From now on, only its handles and checkpoints keep it.
    #[must_use]
    pub fn received(&self, digest: Digest) -> Option<PinnedBlob> {
        self.blobs().get(digest).inspect(PinnedBlob::unstage)
    }

    /// Announces that the blob `digest` is being sent to all nodes, so that a `put` can run at the same time.
    /// While the result exists, a store that shares this courier's chunk store waits for the bytes to reach
    /// its replicas, and sends them only to those that do not get them in time.
    #[must_use]
    pub fn announce(&self, digest: Digest) -> Announcement {
        self.blobs().outbound().announced.push(digest);
        Announcement { blobs: self.blobs().clone(), digest }
    }

    /// Fetches a blob from `peer`, and returns a handle that keeps it in the chunk store. Only the chunks
    /// that this node lacks are transferred. If both nodes have the blob `base`, the chunks may be sent as
    /// differences from it.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the peer does not serve the blob, [`StoreError::Corrupt`] if it sends wrong
    /// bytes, or the error of this node's disk.
    pub async fn fetch(
        &self,
        peer: NodeId,
        blob: BlobRef,
        base: Option<&PinnedBlob>,
    ) -> Result<PinnedBlob, StoreError> {
        self.pull(peer, blob.pull(base), None).await
    }

    /// Like [`fetch`](Self::fetch), but waits for as long as `peer` is connected. Use it if no other node has the
    /// blob: when either end is overloaded, a repeated request only adds work.
    ///
    /// `max_root_bytes` limits the peer's first response, which has the list of chunks or all of a small blob.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub async fn fetch_patiently(
        &self,
        peer: NodeId,
        blob: BlobRef,
        base: Option<&PinnedBlob>,
        max_root_bytes: Option<u64>,
    ) -> Result<PinnedBlob, StoreError> {
        self.pull(peer, Pull { is_patient: true, ..blob.pull(base) }, max_root_bytes).await
    }

    async fn pull(
        &self,
        peer: NodeId,
        pull: Pull,
        max_root_bytes: Option<u64>,
    ) -> Result<PinnedBlob, StoreError> {
        let Pull { digest, left_bytes: bytes, .. } = pull;
        let pulled = async {
            if let Some(blob) = self.received(digest) {
                return Ok(blob);
            }
            self.await_checkpoint().await;
            let incoming = self.transfers.pull_root(peer, &pull, max_root_bytes).await?;
            if incoming.manifest().is_some_and(|manifest| manifest.size() > bytes) {
                return Err(PullError::Corrupt);
            }
            // Keep the received chunks for the next attempt.
            incoming.stage(None);
            self.transfers.pull_chunks(peer, &incoming, pull).await
        };
        pulled.await.inspect(PinnedBlob::unstage).map_err(|error| error.into_store_error(digest, peer))
    }

    /// If this node is still receiving the newest checkpoint, waits for it, so that the courier does not
    /// request the same chunks a second time. A checkpoint can still be in transit because a write is
    /// acknowledged before the slowest replicas have received it.
    async fn await_checkpoint(&self) {
        let Some((store, slot)) = &self.store else { return };
        let Some((digest, bytes)) = self.blobs().arriving(*slot) else { return };
        let idle = HEDGE_AFTER + processing_time(bytes);
        let count_missing = || self.blobs().incoming(digest).map(|incoming| incoming.missing().len());
        loop {
            let missing = count_missing();
            let ended = tokio::select! {
                biased;
                _ = self.blobs().arrival(digest) => return,
                ended = tokio::time::timeout(CHECKPOINT_SILENCE, store.stalled(None, idle)) => ended,
            };
            if ended.is_ok() || count_missing() == missing {
                return;
            }
        }
    }

    /// Deletes unused blobs, including those that were kept for peers that have stopped fetching them. Runs
    /// until the future is dropped.
    pub async fn maintain(&self) -> ! {
        let collect = async {
            match self.store {
                // The backend already collects garbage in the shared chunk store, so only release the blobs that
                // were kept for peers.
                Some(_) => self.transfers.expire_leases().await,
                None => self.transfers.clone().maintain().await,
            }
        };
        tokio::join!(collect, self.cache.expire()).1
    }
}
