//! The messages of the transfer protocol, and their handlers.
//!
//! | tag | request | body | response |
//! |---|---|---|---|
//! | `BLOB_ORDER` | `OrderHead` | the root, or nothing | `Outcome` |
//! | `BLOB_AWAIT` | `Await` | | empty, once the blob is stored |
//! | `BLOB_PULL` | [`Pull`] | | [`Pulled`], with the root or chunks as body |
//! | `BLOB_ABANDONED` | a list of `Promise` | | for each, whether the leader has abandoned its write |
//! | `BLOB_UNDER_WAY` | a digest and a node | | `UnderWay` |
//!
//! The root is a small blob's bytes or a large blob's manifest, and a piece is a batch of chunks. On a node
//! with a disk, "stored" means that the blob has been flushed to that disk. Under a backend with a log, it also
//! means that the node has promised to keep the blob until its write is decided.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use support::limit::Limit;
use support::{Epoch, NodeId};
use tokio::time::Instant;
use transport::{Frame, Refusal};

use super::cache::{Cache, Encoded, Key};
use super::codec::{self, Encoding};
use super::{MAX_PROVISION_TIMEOUT, PIECE_BYTES, PIECES_IN_FLIGHT, TRANSFER_GRACE, Transfers};
use crate::blobs::{Incoming, PinnedBlob, Promise};
use crate::checkpoint::{CheckpointId, Digest, MAX_CHUNK_BYTES, Manifest, Slot};
use crate::net::wire::{self, response};

/// Limit on the total size of the chunks in one message (a piece) before compression, in bytes.
pub(super) const MAX_PIECE_BYTES: u64 = 1024 * 1024;

/// Maximum number of promises that a node asks its leader about in one request.
const MAX_ASKED_PROMISES: Limit<usize> = Limit::new("asked promises", 1024, 4);

/// How long a node protects a blob from deletion after a peer's last request for it, so that the peer can
/// finish pulling it.
const LEASE: Limit<Duration> = Limit::new("pull lease", 60_000, 1000);

/// The blob that a sender wants a receiver to store.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    /// The write that the blob belongs to. The receiver keeps the blob until this write is acknowledged or
    /// superseded.
    pub(crate) write: Option<CheckpointId>,
    /// For a checkpoint with chunks, the slot whose previous checkpoint resembles it.
    pub(crate) slot: Option<Slot>,
}

impl Subject {
    pub(crate) fn of(blob: &PinnedBlob) -> Self {
        Self { digest: blob.digest(), bytes: blob.size(), write: None, slot: None }
    }
}

/// How a node takes the chunks that it lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Take {
    pub(crate) from: NodeId,
    /// Whether `from` may still be receiving the blob itself.
    pub(crate) is_streamed: bool,
    pub(crate) piece_bytes: u64,
    /// Whether the node stops after one piece.
    pub(crate) is_race: bool,
    /// The nodes to which it passes the blob on in an epidemic, through `fan_out` of them.
    pub(crate) pass_on: Vec<NodeId>,
    pub(crate) fan_out: usize,
}

impl Take {
    /// Takes everything from a node that has the whole blob.
    pub(crate) fn all_from(from: NodeId) -> Self {
        Self {
            from,
            is_streamed: false,
            piece_bytes: PIECE_BYTES.get(),
            is_race: false,
            pass_on: Vec::new(),
            fan_out: 0,
        }
    }
}

/// The head of an order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OrderHead {
    pub(crate) subject: Subject,
    /// `None` stands for [all](Take::all_from) from the sender, which keeps the orders of small writes short.
    pub(crate) take: Option<Take>,
}

/// How an order has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The receiver has stored the blob, of which it lacked `bytes`.
    Stored {
        bytes: u64,
    },
    /// The receiver has pulled the one piece of a race.
    Raced {
        bytes: u64,
    },
    /// The source has not delivered intact bytes.
    SourceFailed,
    DiskFull,
    /// Later checkpoints have replaced the write.
    NotNeeded,
}

/// The header of a message that carries a batch of a blob's chunks. The chunks' bytes are concatenated in the
/// body of the frame.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Piece {
    /// The blob to which [`Encoding::Delta`] refers.
    base: Option<Digest>,
    /// Index, encoding and encoded size of each chunk.
    parts: Vec<(u32, Encoding, u32)>,
    /// How long the source needed to get and encode the chunks, which says nothing about the link.
    pub(super) delay_us: u32,
}

/// A request that the receiver answers once it has stored the blob `digest`, no matter which node sent the
/// blob.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Await {
    pub(super) digest: Digest,
    pub(super) write: CheckpointId,
    pub(super) timeout_ms: u64,
}

/// The answer to the question whether a blob is being delivered to a node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct UnderWay {
    pub(super) is_under_way: bool,
    /// The rate at which the answering node sends. On a shared medium, that is the rate of all nodes together.
    pub(super) uplink_bytes_per_s: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(super) digest: Digest,
    /// Indices of the requested chunks. An empty list requests the manifest, or the whole blob if it is
    /// small.
    pub(super) chunks: Vec<u32>,
    /// Whether the source should compress the chunks. If it has the blob `base`, it encodes them as
    /// differences from that blob.
    pub(super) compress: Compress,
    pub(super) base: Option<Digest>,
    /// Bytes that the requester still needs, including this request.
    pub(super) left_bytes: u64,
    /// Whether no further request follows.
    pub(super) is_last: bool,
    /// Whether the source may still be receiving the blob. It then answers once it has what is requested.
    pub(super) waits: bool,
    /// Whether the requester waits for as long as the source is connected, instead of giving up when it stalls.
    #[serde(skip)]
    pub(super) is_patient: bool,
}

/// Whether the requester wants compressed chunks. The source may send them raw anyway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Compress {
    No,
    Yes,
    /// If the source compresses much faster than the link carries bytes.
    IfFaster {
        link_bytes_per_s: u64,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Pulled {
    Root,
    Piece(Piece),
    NotHere,
}

/// Why the chunks of a piece cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadPiece {
    #[error("the piece does not match its manifest")]
    Corrupt,
    #[error("this node lacks the base of a delta")]
    NoBase,
}

impl Pull {
    /// Builds the first request of a pull, for the blob `digest` of size `bytes`. It asks for the manifest,
    /// or for the whole blob if it is small.
    pub(super) fn root(digest: Digest, bytes: u64) -> Self {
        let is_last = bytes <= MAX_CHUNK_BYTES as u64;
        Self {
            digest,
            chunks: Vec::new(),
            compress: Compress::No,
            base: None,
            left_bytes: bytes,
            is_last,
            waits: false,
            is_patient: false,
        }
    }
}

/// Groups the chunks `indices` into pieces of at most `bytes`. A larger chunk forms a piece by itself.
pub(super) fn pieces(
    manifest: &Manifest,
    indices: impl IntoIterator<Item = u32>,
    bytes: u64,
) -> Vec<Vec<u32>> {
    let mut pieces = Vec::<Vec<u32>>::new();
    let mut room = 0;
    for index in indices {
        let size = u64::from(manifest.chunks()[index as usize].bytes);
        match pieces.last_mut() {
            Some(piece) if size <= room => piece.push(index),
            _ => {
                pieces.push(vec![index]);
                room = bytes;
            }
        }
        room = room.saturating_sub(size);
    }
    pieces
}

/// How the chunks of a piece may be encoded.
enum Packing {
    Raw,
    Compressed,
    /// As differences from this earlier blob.
    Delta(PinnedBlob),
}

impl Packing {
    fn base(&self) -> Option<Digest> {
        if let Self::Delta(base) = self { Some(base.digest()) } else { None }
    }

    /// Reads and encodes the chunk `index` of `blob`. May block the thread.
    fn encode(&self, blob: &PinnedBlob, index: u32) -> Encoded {
        let earlier_version = |base: &PinnedBlob| {
            let at = base.manifest()?.earlier_version(blob.manifest()?, index)?;
            Some((at, base.chunk(at)?))
        };

        let chunk = blob.chunk(index)?;
        Some(match self {
            Self::Raw => (Encoding::Raw, chunk),
            Self::Compressed => codec::encode(chunk, None),
            Self::Delta(base) => codec::encode(chunk, earlier_version(base)),
        })
    }
}

impl Piece {
    /// Encodes the chunks `indices` of `blob` as one piece. May block the thread.
    ///
    /// Damaged chunks are left out. Waiting for their repair could deadlock if the requesting peer is itself
    /// repairing the same blob.
    fn pack(
        blob: &PinnedBlob,
        indices: &[u32],
        packing: &Packing,
        cache: Option<&Cache>,
    ) -> (Self, Vec<Bytes>) {
        let base = packing.base();
        let is_compressed = !matches!(packing, Packing::Raw);
        let encode = |&index: &u32| {
            let key = Key { blob: blob.digest(), index, is_compressed, base };
            let (encoding, encoded) = match cache {
                Some(cache) => cache.get_or_encode(key, || packing.encode(blob, index))?,
                None => packing.encode(blob, index)?,
            };
            Some(((index, encoding, encoded.len() as u32), encoded))
        };

        let (parts, body) = indices.iter().filter_map(encode).unzip();
        (Self { base, parts, delay_us: 0 }, body)
    }

    /// Decodes the chunks in `body` and verifies them against `manifest`. May block the thread.
    fn unpack(
        &self,
        manifest: &Manifest,
        mut body: Bytes,
        base: Option<PinnedBlob>,
    ) -> Result<Vec<(u32, Bytes)>, BadPiece> {
        let indices: Vec<u32> = self.parts.iter().map(|(index, ..)| *index).collect();
        let encoded_bytes: u64 = self.parts.iter().map(|(.., bytes)| u64::from(*bytes)).sum();
        if manifest.size_of(&indices).is_none_or(|bytes| bytes > MAX_PIECE_BYTES)
            || encoded_bytes != body.len() as u64
        {
            return Err(BadPiece::Corrupt);
        }
        let decode = |&(index, encoding, bytes): &(u32, Encoding, u32)| {
            let chunk = &manifest.chunks()[index as usize];
            let base = match encoding {
                Encoding::Delta(at) => {
                    Some(base.as_ref().and_then(|base| base.chunk(at)).ok_or(BadPiece::NoBase)?)
                }
                _ => None,
            };
            let decoded =
                codec::decode(encoding, body.split_to(bytes as usize), chunk.bytes as usize, base.as_deref());
            Ok((index, decoded.filter(|decoded| chunk.matches(decoded)).ok_or(BadPiece::Corrupt)?))
        };
        self.parts.iter().map(decode).collect()
    }
}

pub(super) fn refusal(error: impl ToString) -> Refusal {
    Refusal(error.to_string())
}

impl Transfers {
    /// Whether a request with this tag is for [`handle`](Self::handle).
    pub(crate) fn takes(tag: u8) -> bool {
        (wire::BLOB_UNDER_WAY..=wire::BLOB_ABANDONED).contains(&tag)
    }

    pub(crate) async fn handle(self: &Arc<Self>, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            wire::BLOB_ORDER => {
                Box::pin(self.on_order(from, request)).await.map(|outcome| response(&outcome))
            }
            wire::BLOB_AWAIT => self.on_await(from, wire::decode(&request.head)?).await,
            wire::BLOB_PULL => self.on_pull(from, wire::decode(&request.head)?, None).await,
            wire::BLOB_ABANDONED => Ok(self.on_abandoned(wire::decode(&request.head)?)),
            wire::BLOB_UNDER_WAY => Ok(self.on_under_way(wire::decode(&request.head)?)),
            unknown => Err(Refusal(format!("unknown message {unknown}"))),
        }
    }

    /// Returns `write` if this node must promise to keep its blob: the backend has a log, and the sender
    /// `from` is the leader that will commit the write.
    pub(super) fn promised_write(&self, from: NodeId, write: Option<CheckpointId>) -> Option<CheckpointId> {
        write.filter(|write| self.makes_promises && write.epoch.node == from)
    }

    pub(super) fn keep_for(&self, from: NodeId, write: Option<CheckpointId>, incoming: &Incoming) {
        match self.promised_write(from, write) {
            Some(write) => incoming.promise(write),
            None => incoming.stage(write),
        }
    }

    /// Waits until this node can accept the blob of `promise`, which has the size `bytes`. A node never drops
    /// a promised blob to make room, so it refuses the new one if the earlier writes stay undecided.
    pub(super) async fn make_room(&self, promise: Promise, bytes: u64) -> Result<(), Refusal> {
        if !self.blobs.is_under_pressure(promise, bytes) {
            return Ok(());
        }
        let room = async {
            self.withdraw_abandoned(promise.write.epoch).await;
            self.blobs.until(|| self.blobs.may_promise(promise, bytes).then_some(())).await;
        };
        // Answer well before the sender's request times out.
        let _ = tokio::time::timeout(TRANSFER_GRACE / 2, room).await;
        let has_room = self.blobs.may_promise(promise, bytes);
        has_room.then_some(()).ok_or_else(|| refusal("it has not applied the earlier writes yet"))
    }

    /// Asks the leader of `epoch` which of the promised writes it has abandoned, and ends those promises.
    pub(crate) async fn withdraw_abandoned(&self, epoch: Epoch) {
        let (promises, renewals): (Vec<_>, Vec<_>) =
            self.blobs.promises(epoch).into_iter().take(MAX_ASKED_PROMISES.get()).unzip();
        if promises.is_empty() {
            return;
        }
        let question = Frame::new(wire::BLOB_ABANDONED, wire::encode(&promises));
        let Ok(answer) = self.transport.request(epoch.node, self.classes.control, question).await else {
            return;
        };
        let abandoned = wire::decode::<Vec<bool>>(&answer.head).unwrap_or_default();
        for (renewal, _) in renewals.into_iter().zip(abandoned).filter(|(_, is_abandoned)| *is_abandoned) {
            self.blobs.withdraw(renewal);
        }
    }

    fn on_abandoned(&self, promises: Vec<Promise>) -> Frame {
        // After a restart with a rebuilt store, this node no longer knows what it proposed in its old epoch.
        let epoch = self.state().led_epoch;
        let is_abandoned =
            |promise: Promise| Some(promise.write.epoch) == epoch && self.blobs.has_abandoned(promise);
        response(&promises.into_iter().take(MAX_ASKED_PROMISES.get()).map(is_abandoned).collect::<Vec<_>>())
    }

    /// Decodes and verifies a piece of `incoming` that `from` has sent.
    pub(super) async fn unpack(
        &self,
        from: NodeId,
        incoming: &Incoming,
        piece: Piece,
        body: Bytes,
    ) -> Result<Vec<(u32, Bytes)>, BadPiece> {
        let manifest = incoming.manifest().cloned().ok_or(BadPiece::Corrupt)?;
        let digest = manifest.digest();
        let base = piece.base.and_then(|base| self.blobs.get(base));
        let is_raw = piece.parts.iter().all(|(_, encoding, _)| *encoding == Encoding::Raw);
        let is_quick = is_raw && body.len() <= MAX_CHUNK_BYTES;
        let chunks = self.blobs.offload(!is_quick, move || piece.unpack(&manifest, body, base)).await;
        if chunks == Err(BadPiece::Corrupt) {
            self.report_corrupt(from, digest);
        }
        chunks
    }

    async fn on_await(
        &self,
        from: NodeId,
        Await { digest, write, timeout_ms }: Await,
    ) -> Result<Frame, Refusal> {
        let timeout = Duration::from_millis(timeout_ms).min(MAX_PROVISION_TIMEOUT.get());
        self.blobs.recheck(digest).await;
        let arrival =
            self.blobs.until(|| match self.blobs.incoming(digest).filter(|_| self.blobs.is_intact(digest)) {
                Some(blob) => Some(Ok(blob)),
                None => (self.blobs.is_full() || self.blobs.is_too_large(digest))
                    .then(|| Err(refusal("its disk is full"))),
            });
        let arrived = tokio::time::timeout(timeout, arrival).await;
        let blob = arrived.map_err(|_| Refusal(format!("this node does not hold {digest}")))??;
        self.blobs.room().await;
        self.keep_for(from, Some(write), &blob);
        self.blobs.flush().await.map(|()| Frame::default()).map_err(refusal)
    }

    pub(super) async fn on_pull(
        &self,
        from: NodeId,
        pull: Pull,
        cache: Option<Cache>,
    ) -> Result<Frame, Refusal> {
        let begun = Instant::now();
        if pull.waits {
            // The order for this node may arrive after that for its receiver.
            self.blobs.until(|| self.blobs.incoming(pull.digest)).await;
        }
        let blob = match self.blobs.incoming(pull.digest).filter(|_| pull.waits) {
            Some(incoming) => Some(incoming.with_chunks(&pull.chunks).await),
            None => self.blobs.get(pull.digest),
        };
        let Some(blob) = blob else { return Ok(response(&Pulled::NotHere)) };
        // An order ends when its write is obsolete, so it needs no lease.
        if !pull.waits {
            self.lease(from, &blob, &pull);
        }
        if pull.chunks.is_empty() {
            let Some(root) = blob.root().await else { return Ok(response(&Pulled::NotHere)) };
            return Ok(response(&Pulled::Root).with_segment(root));
        }

        if blob
            .manifest()
            .and_then(|manifest| manifest.size_of(&pull.chunks))
            .is_none_or(|bytes| bytes > MAX_PIECE_BYTES)
        {
            return Err(Refusal(format!("invalid or oversized chunk list for {}", pull.digest)));
        }

        let compresses = self.agrees_to(pull.compress);
        let packing = match pull.base.and_then(|base| self.blobs.get(base)) {
            _ if !compresses => Packing::Raw,
            Some(base) => Packing::Delta(base),
            None => Packing::Compressed,
        };
        let pack = move || Piece::pack(&blob, &pull.chunks, &packing, cache.as_ref());
        let (piece, body) = self.blobs.offload(compresses || self.blobs.is_on_disk(), pack).await;
        let piece = Piece { delay_us: begun.elapsed().as_micros().try_into().unwrap_or(u32::MAX), ..piece };
        Ok(Frame { body, ..response(&Pulled::Piece(piece)) })
    }

    /// Protects a large blob from deletion while `peer` pulls it (a lease). Otherwise, if a job writes faster
    /// than the peer reads, every checkpoint would be deleted before the peer has all of it.
    fn lease(&self, peer: NodeId, blob: &PinnedBlob, pull: &Pull) {
        let leases = &mut self.state().leases;
        let is_leased = leases.get(&peer).is_some_and(|(leased, _)| leased == blob);
        // Do not start a lease when the pull is nearly done. Requests may arrive out of order, so the final
        // request, which ends the lease, may already have been served.
        let is_far_from_done = pull.left_bytes > 2 * PIECES_IN_FLIGHT.get() as u64 * PIECE_BYTES.get();
        if pull.is_last && is_leased {
            leases.remove(&peer);
        } else if self.blobs.is_on_disk() && (is_leased || is_far_from_done) {
            leases.insert(peer, (blob.clone(), Instant::now() + LEASE.get()));
        }
    }
}
