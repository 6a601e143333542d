//! Fetches a blob from the nodes that have it. The receiver asks only for the chunks that it lacks.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::protocol::{BadPiece, Pull, Pulled, pieces};
use super::{HEDGE_AFTER, PIECE_BYTES, PIECES_IN_FLIGHT, Transfers, processing_time};
use crate::blobs::storage::StorageError;
use crate::blobs::{Incoming, PinnedBlob};
use crate::checkpoint::{CheckpointId, Digest, Epoch, NodeId, Record};
use crate::error::StoreError;
use crate::net::transport::Frame;
use crate::net::wire;

/// Why a pull from one peer did not complete the blob. The chunks received so far are kept for the next
/// attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullError {
    /// The peer does not have the blob, or not all of it.
    NotHere,
    /// The peer is busy with other nodes and suggests these replicas.
    Busy(Vec<NodeId>),
    /// The peer sent corrupt bytes.
    Corrupt,
    /// The peer did not answer.
    Unanswered,
    /// This node cannot store the blob.
    Storage(StorageError),
}

impl From<StorageError> for PullError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl Transfers {
    /// Returns the blob of an acknowledged checkpoint. If it is not local, pulls it from its writer or
    /// another one of `replicas`.
    ///
    /// # Errors
    /// The same as for [`fetch`](Self::fetch).
    pub async fn bytes_of(
        &self,
        record: &Record,
        replicas: BTreeSet<NodeId>,
        aggregator: Option<Epoch>,
        seed: u64,
    ) -> Result<PinnedBlob, StoreError> {
        if let Some(blob) = self.blobs.get(record.digest) {
            return Ok(blob);
        }
        let local = self.transport.local();
        let connected = self.transport.connected().borrow().clone();
        let reachable = |replica: &NodeId| *replica != local && connected.contains(replica);
        let mut replicas: Vec<NodeId> = replicas.into_iter().filter(reachable).collect();
        // Spread the load, so that not all nodes ask the same replica first.
        replicas.shuffle(&mut ChaCha8Rng::seed_from_u64(seed ^ local.0 ^ record.id.round));
        // The writer certainly has the bytes, so ask it first while it is the aggregator. Otherwise it may
        // have crashed, so ask it last.
        let writer = record.id.epoch;
        let leads = aggregator == Some(writer);
        replicas.sort_by_key(|replica| if *replica == writer.node { if leads { 0 } else { 2 } } else { 1 });
        self.fetch(record, &replicas).await.inspect(|_| self.blobs.flush_soon())
    }

    /// Returns the blob of `record`. If this node lacks the blob, pulls it from `replicas` and keeps it for
    /// the checkpoint. Asks the replicas in order, moving on when one fails or stalls.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no replica serves it, or an error of this node's disk.
    pub async fn fetch(&self, record: &Record, replicas: &[NodeId]) -> Result<PinnedBlob, StoreError> {
        let Record { id, digest, bytes, .. } = *record;
        let pulling = async {
            let _one_at_a_time = self.exclusive(self.transport.local(), digest).await;
            let mut next = replicas.iter().copied();
            let mut asked = FuturesUnordered::new();
            loop {
                let more =
                    next.next().inspect(|replica| asked.push(self.pull(*replica, (id, digest, bytes), true)));
                let answer = match more {
                    Some(_) => {
                        let hedge_after = HEDGE_AFTER + processing_time(bytes);
                        self.timers.transfer(more, hedge_after, asked.next()).await.ok().flatten()
                    }
                    // No replica is left to ask: wait for the pending requests.
                    None => Some(asked.next().await.ok_or(StoreError::Missing { digest })?),
                };

                match answer {
                    Some(Ok(blob)) => return Ok(blob),
                    Some(Err(PullError::Storage(error))) => return Err(error.into()),
                    _ => {}
                }
            }
        };

        tokio::select! {
            biased;
            blob = self.blobs.arrival(digest) => Ok(blob),
            pulled = pulling => pulled,
        }
    }

    /// Fetches the missing chunks of checkpoint `id` from `peer`, and keeps the blob for that write. With
    /// `insist`, asks the peer to serve the request even if it is busy.
    pub async fn pull(
        &self,
        peer: NodeId,
        (id, digest, bytes): (CheckpointId, Digest, u64),
        insist: bool,
    ) -> Result<PinnedBlob, PullError> {
        let pull = Pull::root(digest, bytes, insist);
        let incoming = self.pull_root(peer, &pull).await?;
        incoming.stage(Some(id));
        let base = incoming.manifest().and_then(|_| self.blobs.base(id.slot, digest));
        self.pull_chunks(peer, &incoming, Pull { base: base.as_ref().map(PinnedBlob::digest), ..pull }).await
    }

    /// Starts receiving the blob that `pull` refers to, by requesting its manifest (or the whole blob, if it
    /// is small) from `peer`. Skips the request if an earlier transfer has already delivered that data.
    pub(super) async fn pull_root(&self, peer: NodeId, pull: &Pull) -> Result<Incoming, PullError> {
        if let Some(incoming) = self.blobs.incoming(pull.digest) {
            return Ok(incoming);
        }
        let (Pulled::Root, response) = self.ask(peer, pull).await? else { return Err(PullError::Corrupt) };
        let root = self.verify_root(peer, pull.digest, response.into_body()).ok_or(PullError::Corrupt)?;
        self.blobs.room().await;
        self.blobs.receive(root).await.ok_or(PullError::NotHere)
    }

    /// Pulls the missing chunks of a damaged blob from any peer.
    pub(super) async fn repair(&self, damaged: Incoming) {
        let Some(digest) = damaged.manifest().map(|manifest| manifest.digest()) else { return };
        let pull = Pull::root(digest, 0, true);
        let peers = self.transport.connected().borrow().clone();
        for peer in peers {
            if self.pull_chunks(peer, &damaged, pull.clone()).await.is_ok()
                && self.blobs.flush().await.is_ok()
            {
                return tracing::warn!(%digest, %peer, "repaired a damaged checkpoint");
            }
        }
    }

    /// Requests the missing chunks of `incoming` from `peer`. Each request is a copy of `pull` with its own
    /// list of chunks.
    pub(super) async fn pull_chunks(
        &self,
        peer: NodeId,
        incoming: &Incoming,
        pull: Pull,
    ) -> Result<PinnedBlob, PullError> {
        if let Some(manifest) = incoming.manifest() {
            let missing = incoming.missing();
            let mut left_bytes = manifest.size_of(&missing).unwrap_or(0);
            // Request the last chunks first. If a peer is pushing the same blob to this node, it starts with
            // the first chunks, so the two transfers meet halfway instead of carrying the same chunks.
            let mut requests = pieces(manifest, missing, PIECE_BYTES.get()).into_iter().rev().map(|chunks| {
                let before = left_bytes;
                left_bytes -= manifest.size_of(&chunks).unwrap_or(0);
                let compress = self.compresses(peer);
                let base = pull.base.filter(|_| compress);
                Pull { chunks, compress, base, left_bytes: before, is_last: left_bytes == 0, ..pull.clone() }
            });

            let mut in_flight = FuturesUnordered::new();
            let mut outcome = Ok(());
            loop {
                // After an error, send no new requests. Still wait for those in flight, because their chunks
                // need not be fetched again.
                let room = if outcome.is_ok() { PIECES_IN_FLIGHT.get() - in_flight.len() } else { 0 };
                in_flight
                    .extend(requests.by_ref().take(room).map(|pull| self.pull_piece(peer, incoming, pull)));
                let Some(pulled) = in_flight.next().await else { break };
                outcome = outcome.and(pulled);
            }
            outcome?;
        }

        incoming.complete().await?.ok_or(PullError::NotHere)
    }

    async fn pull_piece(&self, peer: NodeId, incoming: &Incoming, mut pull: Pull) -> Result<(), PullError> {
        loop {
            let (Pulled::Piece(piece), response) = self.ask(peer, &pull).await? else {
                return Err(PullError::Corrupt);
            };
            match self.unpack(peer, incoming, piece, response.into_body()).await {
                Ok(chunks) => return Ok(incoming.store(chunks).await?),
                // This node cannot decode the delta, because its copy of the base blob is damaged. Request
                // the piece again without a base.
                Err(BadPiece::NoBase) if pull.base.take().is_some() => {}
                Err(_) => return Err(PullError::Corrupt),
            }
        }
    }

    async fn ask(&self, peer: NodeId, pull: &Pull) -> Result<(Pulled, Frame), PullError> {
        let request = Frame::new(wire::BLOB_PULL, wire::encode(pull));
        let response = self.request(peer, request, pull.left_bytes.min(PIECE_BYTES.get()), 1).await;
        let response = response.map_err(|_| PullError::Unanswered)?;
        match wire::decode(&response.head).map_err(|_| PullError::Unanswered)? {
            Pulled::NotHere => Err(PullError::NotHere),
            Pulled::Busy { replicas } => Err(PullError::Busy(replicas)),
            pulled => Ok((pulled, response)),
        }
    }
}
