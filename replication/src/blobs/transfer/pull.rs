//! Fetches a blob from the nodes that have it. The receiver asks only for the chunks that it lacks.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::seq::SliceRandom;
use storage::StorageError;
use support::NodeId;
use tokio::time::Instant;
use transport::Frame;

use super::protocol::{BadPiece, Compress, Pull, Pulled, pieces};
use super::{HEDGE_AFTER, PIECE_BYTES, PIECES_IN_FLIGHT, Transfers, processing_time, stall_timeout};
use crate::blobs::{Incoming, PinnedBlob, Root};
use crate::checkpoint::{CheckpointId, Digest, Record};
use crate::error::StoreError;
use crate::net::wire;

/// Upper bounds on what a response needs besides the bytes of its chunks: in all, and for each chunk.
const PIECE_OVERHEAD_BYTES: u64 = 4096;
const CHUNK_OVERHEAD_BYTES: u64 = 16;

/// Why a pull from one peer did not complete the blob. The chunks received so far are kept for the next
/// attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PullError {
    /// The peer does not have the blob, or not all of it.
    NotHere,
    /// The peer sent corrupt bytes.
    Corrupt,
    /// The peer did not answer.
    Unanswered,
    /// This node has no disk, and the blob does not fit into its memory.
    TooLarge,
    /// This node cannot store the blob.
    Storage(StorageError),
}

impl PullError {
    /// Returns the error of a failed pull of `digest` from `peer`.
    pub(super) fn into_store_error(self, digest: Digest, peer: NodeId) -> StoreError {
        match self {
            Self::Storage(error) => error.into(),
            Self::Corrupt => StoreError::Corrupt { expected: digest, from: peer },
            _ => StoreError::Missing { digest },
        }
    }
}

impl From<StorageError> for PullError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// Returns how many small pieces a pull requests at a time. That leaves half of a connection's streams to others.
pub(super) fn max_pieces_in_flight() -> usize {
    2 * PIECES_IN_FLIGHT.get()
}

/// When the `bytes` of one response were on the link.
struct Download {
    bytes: u64,
    begun: Instant,
    ended: Instant,
}

impl Transfers {
    /// See [`Context::fetch`](crate::protocol::Context::fetch).
    pub(crate) async fn fetch_from_any(
        &self,
        record: &Record,
        mut replicas: Vec<NodeId>,
        first: Option<NodeId>,
    ) -> Result<PinnedBlob, StoreError> {
        if let Some(blob) = self.blobs.get(record.digest) {
            return Ok(blob);
        }

        let majority = replicas.len() / 2 + 1;
        let is_replica = replicas.contains(&self.transport.local());
        let connected = self.transport.connected().borrow().clone();
        replicas.retain(|replica| connected.contains(replica));
        // Spread the load. The writer is the most likely node to be busy or to have crashed.
        replicas.shuffle(&mut self.state().rng);
        replicas.sort_by_key(|replica| (Some(*replica) != first, *replica == record.id.epoch.node));
        let mut lacking = 0;
        let fetched = self.fetch_counting(record, &replicas, &mut lacking).await;

        // A majority has stored every acknowledged write. So a minority that lacks it may only be behind.
        let is_lost = lacking == replicas.len() && lacking + usize::from(is_replica) >= majority;
        self.blobs.set_lost(record.digest, is_lost);
        fetched.inspect(|_| self.blobs.flush_soon())
    }

    /// Returns the blob of `record`. If this node lacks the blob, pulls it from `replicas` and keeps it for
    /// the checkpoint. Asks the replicas in order, moving on when one fails or stalls.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if no replica serves it, or an error of this node's disk.
    pub(crate) async fn fetch(&self, record: &Record, replicas: &[NodeId]) -> Result<PinnedBlob, StoreError> {
        self.fetch_counting(record, replicas, &mut 0).await
    }

    /// Like [`fetch`](Self::fetch), and counts in `lacking` the replicas that answer that they lack the blob.
    async fn fetch_counting(
        &self,
        record: &Record,
        replicas: &[NodeId],
        lacking: &mut usize,
    ) -> Result<PinnedBlob, StoreError> {
        let Record { id, digest, bytes, .. } = *record;
        let pulling = async {
            let _one_at_a_time = self.exclusive(digest).await;
            let mut asked = FuturesUnordered::new();
            for &replica in replicas {
                asked.push(async move { (replica, self.pull(replica, (id, digest, bytes)).await) });
                let hedge_after = HEDGE_AFTER + processing_time(bytes);
                while let Ok(Some((from, pulled))) =
                    self.timers.transfer(Some(replica), hedge_after, asked.next()).await
                {
                    *lacking += usize::from(pulled == Err(PullError::NotHere));
                    match pulled {
                        Ok(blob) => return Ok(blob),
                        Err(PullError::Storage(error)) => return Err(error.into()),
                        Err(_) if from == replica => break,
                        // That replica had stalled, and has been replaced already.
                        Err(_) => {}
                    }
                }
            }

            while let Some((_, pulled)) = asked.next().await {
                *lacking += usize::from(pulled == Err(PullError::NotHere));
                if let Ok(blob) = pulled {
                    return Ok(blob);
                }
            }
            Err(StoreError::Missing { digest })
        };

        tokio::select! {
            biased;
            blob = self.blobs.arrival(digest) => Ok(blob),
            pulled = pulling => pulled,
        }
    }

    /// Fetches the missing chunks of checkpoint `id` from `peer`, and keeps the blob for that write.
    pub(crate) async fn pull(
        &self,
        peer: NodeId,
        (id, digest, bytes): (CheckpointId, Digest, u64),
    ) -> Result<PinnedBlob, PullError> {
        let pull = Pull::root(digest, bytes);
        let incoming = self.pull_root(peer, &pull, None).await?;
        incoming.stage(Some(id));
        let base = incoming.manifest().and_then(|_| self.blobs.base(id.slot, digest));
        self.pull_chunks(peer, &incoming, Pull { base: base.as_ref().map(PinnedBlob::digest), ..pull }).await
    }

    /// Starts receiving the blob that `pull` refers to, by requesting its manifest (or the whole blob, if it
    /// is small) from `peer`. Skips the request if an earlier transfer has already delivered that data.
    pub(super) async fn pull_root(
        &self,
        peer: NodeId,
        pull: &Pull,
        max_root_bytes: Option<u64>,
    ) -> Result<Incoming, PullError> {
        if let Some(incoming) = self.blobs.incoming(pull.digest).filter(Incoming::has_root) {
            return Ok(incoming);
        }
        let (Pulled::Root, response) = self.ask(peer, pull, max_root_bytes).await? else {
            return Err(PullError::Corrupt);
        };
        let root = self.verify_root(peer, pull.digest, response.into_body()).ok_or(PullError::Corrupt)?;
        self.receive_root(root).await
    }

    pub(super) async fn receive_root(&self, root: Root) -> Result<Incoming, PullError> {
        self.blobs.room().await;
        self.blobs.receive(root).await.ok_or(PullError::TooLarge)
    }

    /// Pulls the missing chunks of a damaged blob from any peer.
    pub(super) async fn repair(&self, damaged: Incoming) {
        let digest = damaged.digest();
        let pull = Pull::root(digest, 0);
        let peers = self.transport.connected().borrow().clone();
        for peer in peers {
            if self.pull_root(peer, &pull, None).await.is_ok()
                && self.pull_chunks(peer, &damaged, pull.clone()).await.is_ok()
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
            // Request the last chunks first. An order for the same blob starts with the first chunks, so the two
            // transfers meet halfway instead of carrying the same chunks.
            let mut pieces = pieces(manifest, incoming.missing(), PIECE_BYTES.get());
            pieces.reverse();
            self.pull_pieces(peer, incoming, pieces, pull).await?;
        }

        incoming.complete().await?.ok_or(PullError::NotHere)
    }

    /// Requests `pieces` of `incoming` from `peer`, in this order.
    pub(super) async fn pull_pieces(
        &self,
        peer: NodeId,
        incoming: &Incoming,
        pieces: Vec<Vec<u32>>,
        pull: Pull,
    ) -> Result<(), PullError> {
        let Some(manifest) = incoming.manifest() else { return Ok(()) };
        self.blobs.admit(manifest.digest())?;
        let mut left_bytes = manifest.size_of(&pieces.concat()).unwrap_or(0);
        let are_small = 2 * left_bytes <= pieces.len() as u64 * PIECE_BYTES.get();
        let window = if are_small { max_pieces_in_flight() } else { PIECES_IN_FLIGHT.get() };

        let mut requests = pieces.into_iter().map(|chunks| {
            let before = left_bytes;
            left_bytes -= manifest.size_of(&chunks).unwrap_or(0);
            let compress = self.wanted_compression(peer);
            let base = pull.base.filter(|_| compress != Compress::No);
            Pull { chunks, compress, base, left_bytes: before, is_last: left_bytes == 0, ..pull.clone() }
        });

        let mut in_flight = FuturesUnordered::new();
        let mut outcome = Ok(());
        let mut busy_until = Instant::now();
        loop {
            // After an error, send no new requests. Still wait for those in flight, because their chunks
            // need not be fetched again.
            let room = if outcome.is_ok() { window - in_flight.len() } else { 0 };
            in_flight.extend(requests.by_ref().take(room).map(|pull| self.pull_piece(peer, incoming, pull)));
            match in_flight.next().await {
                Some(Ok(Download { bytes, begun, ended })) => {
                    self.blobs.links().record_download(peer, bytes, ended - begun.max(busy_until));
                    busy_until = busy_until.max(ended);
                }
                Some(Err(error)) => outcome = outcome.and(Err(error)),
                None => return outcome,
            }
        }
    }

    async fn pull_piece(
        &self,
        peer: NodeId,
        incoming: &Incoming,
        mut pull: Pull,
    ) -> Result<Download, PullError> {
        let overhead_bytes = PIECE_OVERHEAD_BYTES + CHUNK_OVERHEAD_BYTES * pull.chunks.len() as u64;
        let chunk_bytes = incoming.manifest().and_then(|manifest| manifest.size_of(&pull.chunks));
        let max_bytes = chunk_bytes.map(|bytes| bytes + overhead_bytes);

        loop {
            let asked_at = Instant::now();
            let (Pulled::Piece(piece), response) = self.ask(peer, &pull, max_bytes).await? else {
                return Err(PullError::Corrupt);
            };
            let begun = asked_at + Duration::from_micros(piece.delay_us.into());
            let download = Download { bytes: response.body_len() as u64, begun, ended: Instant::now() };

            match self.unpack(peer, incoming, piece, response.into_body()).await {
                Ok(chunks) => return Ok(incoming.store(chunks).await.map(|()| download)?),
                // This node cannot decode the delta, because its copy of the base blob is damaged. Request
                // the piece again without a base.
                Err(BadPiece::NoBase) if pull.base.take().is_some() => {}
                Err(_) => return Err(PullError::Corrupt),
            }
        }
    }

    async fn ask(
        &self,
        peer: NodeId,
        pull: &Pull,
        max_response_bytes: Option<u64>,
    ) -> Result<(Pulled, Frame), PullError> {
        let request = Frame::new(wire::BLOB_PULL, wire::encode(pull));
        let response = match max_response_bytes {
            Some(limit) => self.transport.request_within(peer, self.classes.bulk, request, limit),
            None => self.transport.request(peer, self.classes.bulk, request),
        };
        // A request that waits belongs to an order, which has a timeout of its own.
        let response = if pull.waits || pull.is_patient {
            response.await
        } else {
            let idle = stall_timeout(pull.left_bytes.min(PIECE_BYTES.get()));
            self.timers.transfer(Some(peer), idle, response).await.map_err(|_| PullError::Unanswered)?
        };
        let response = response.map_err(|_| PullError::Unanswered)?;
        match wire::decode(&response.head).map_err(|_| PullError::Unanswered)? {
            Pulled::NotHere => Err(PullError::NotHere),
            pulled => Ok((pulled, response)),
        }
    }
}
