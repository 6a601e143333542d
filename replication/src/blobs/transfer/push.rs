//! Sends a blob to one peer. The sender first offers the blob, the peer reports which chunks it lacks, and
//! the sender then sends only those.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};

use super::protocol::{Await, Holding, Piece, Subject, pieces};
use super::{PIECE_BYTES, PIECES_IN_FLIGHT, RETRY_PAUSE, TRANSFER_GRACE, Transfers, stall_timeout};
use crate::blobs::{PinnedBlob, offload};
use crate::checkpoint::{CheckpointId, NodeId};
use crate::net::transport::{Frame, TransportError};
use crate::net::wire;

/// A push repeatedly asks the peer which chunks it lacks, and sends them. The push fails if this many passes
/// in a row do not reduce the number of missing chunks.
const MAX_FUTILE_PASSES: u32 = 8;

/// How a push finds out what its receiver lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Opening {
    Offer,
    /// The blob was offered before, and chunks may be on their way to the receiver.
    Ask,
    /// The receiver has just answered an offer.
    Answered(Holding),
}

/// A blob to send.
#[derive(Debug, Clone)]
pub(super) struct Outgoing {
    pub(super) blob: PinnedBlob,
    pub(super) subject: Subject,
}

impl Outgoing {
    fn holding(&self, peer: NodeId, response: &Frame) -> Result<Holding, TransportError> {
        let count = self.blob.manifest().map_or(0, |manifest| manifest.chunks().len());
        Holding::decode(response, count)
            .map_err(|refusal| TransportError::Refused { peer, reason: refusal.0 })
    }
}

impl Transfers {
    pub(super) fn outgoing(&self, blob: PinnedBlob, write: Option<CheckpointId>) -> Outgoing {
        let digest = blob.digest();
        let slot = write.filter(|_| blob.manifest().is_some()).map(|write| write.slot);
        let base = slot.and_then(|slot| self.blobs.base(slot, digest)).map(|base| base.digest());
        Outgoing { blob, subject: Subject { digest, write, base } }
    }

    /// Waits until later checkpoints have replaced the checkpoint that `outgoing` belongs to. From then on,
    /// no peer would keep the blob.
    pub(super) async fn obsolete(&self, outgoing: &Outgoing) {
        let Subject { digest, write, .. } = outgoing.subject;
        self.blobs.until(|| write.filter(|write| self.blobs.is_obsolete(*write, digest))).await;
    }

    pub(super) async fn offer(&self, peer: NodeId, outgoing: &Outgoing) -> Result<Holding, TransportError> {
        let damaged = || TransportError::Refused { peer, reason: "this node's copy is damaged".into() };
        let root = match outgoing.blob.root().await {
            Some(root) => root,
            None => Box::pin(outgoing.blob.load()).await.map_err(|_| damaged())?.bytes().clone(),
        };
        let offer = Frame::new(wire::BLOB_OFFER, wire::encode(&outgoing.subject)).with_segment(root);
        outgoing.holding(peer, &self.request(peer, offer, outgoing.blob.size(), 1).await?)
    }

    /// Asks `peer` which chunks it still lacks. The peer answers once no more chunks are arriving. If the
    /// peer does not know the blob, offers the blob to it.
    pub(super) async fn missing(&self, peer: NodeId, outgoing: &Outgoing) -> Result<Holding, TransportError> {
        let question = Frame::new(wire::BLOB_MISSING, wire::encode(&outgoing.subject));
        match outgoing.holding(peer, &self.transport.request(peer, self.classes.control, question).await?)? {
            Holding::Nothing => self.offer(peer, outgoing).await,
            holding => Ok(holding),
        }
    }

    /// Sends the chunks `indices` to `peer`, which relays them to `relay_to`. If `has_base` is true, all
    /// these nodes have an earlier version of the blob, so the chunks may be sent as differences from it.
    /// Returns whether `peer` has stored the whole blob.
    pub(super) async fn send_piece(
        &self,
        (peer, relay_to): (NodeId, Vec<NodeId>),
        outgoing: &Outgoing,
        indices: Vec<u32>,
        has_base: bool,
    ) -> Result<bool, TransportError> {
        let refused = |reason: String| TransportError::Refused { peer, reason };
        let chunks =
            outgoing.blob.chunks(indices.clone()).await.map_err(|error| refused(error.to_string()))?;
        let compress = relay_to.iter().chain([&peer]).any(|node| self.compresses(*node));
        let base =
            outgoing.subject.base.filter(|_| compress && has_base).and_then(|base| self.blobs.get(base));
        let blob = outgoing.blob.clone();
        let pack =
            move || Piece::pack(&blob, indices.into_iter().zip(chunks), compress.then_some(base.as_ref()));
        let (mut piece, body) = offload(compress, pack).await;
        let hops = if relay_to.is_empty() { 1 } else { 2 };
        piece.relay_to = relay_to;
        let request = Frame { tag: wire::BLOB_PIECE, head: wire::encode(&piece), body };
        let response = self.request(peer, request, outgoing.blob.size(), hops).await?;
        wire::decode(&response.head).map_err(|refusal| refused(refusal.0))
    }

    /// Sends the blob `outgoing` to `peer` until the peer has stored it. While the peer is unreachable,
    /// retries. Returns false if the transfer stalls or is no longer needed.
    pub(super) async fn push(
        self: &Arc<Self>,
        peer: NodeId,
        outgoing: &Outgoing,
        mut opening: Opening,
    ) -> bool {
        let size = outgoing.blob.size();
        let queued = outgoing.subject.write.map(|write| self.enqueue(peer, write, size));
        // In a swarm, other nodes may relay the chunks to the peer, so traffic with any node counts as
        // progress.
        let watched = Some(peer).filter(|_| opening != Opening::Ask);
        let pushing = async {
            // Allow only one push of a large blob per peer: when a peer reconnects, both a swarm and a write
            // may start to send it the same blob. For small blobs, sending a duplicate is cheaper than
            // waiting.
            let _one_at_a_time = match outgoing.blob.manifest() {
                Some(manifest) => Some(self.exclusive(peer, manifest.digest()).await),
                None => None,
            };

            let mut fewest = usize::MAX;
            let mut futile = 0;
            while futile < MAX_FUTILE_PASSES {
                if let Some(queued) = &queued {
                    queued.turn().await;
                }
                let holding = match &opening {
                    Opening::Offer => self.offer(peer, outgoing).await,
                    Opening::Ask => self.missing(peer, outgoing).await,
                    Opening::Answered(holding) => Ok(holding.clone()),
                };

                match holding {
                    Ok(Holding::Stored) => return true,
                    Ok(Holding::Missing { chunks, has_base }) => {
                        let missing: Vec<u32> = chunks.into_iter().flatten().collect();
                        futile = if missing.len() < fewest { 0 } else { futile + 1 };
                        opening = Opening::Ask;
                        fewest = fewest.min(missing.len());
                        if self.send_all(peer, outgoing, missing, has_base).await {
                            return true;
                        }
                        if self.is_full(peer) {
                            return false;
                        }
                    }
                    Err(TransportError::Unreachable { .. } | TransportError::Interrupted { .. }) => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    Ok(Holding::Nothing) | Err(_) => return false,
                }
            }
            false
        };

        tokio::select! {
            biased;
            pushed = self.timers.transfer(watched, stall_timeout(size), pushing) => pushed.unwrap_or(false),
            () = self.obsolete(outgoing) => false,
        }
    }

    /// Sends the chunks `indices` until one piece fails. Returns whether `peer` has stored the whole blob.
    async fn send_all(&self, peer: NodeId, outgoing: &Outgoing, indices: Vec<u32>, has_base: bool) -> bool {
        let Some(manifest) = outgoing.blob.manifest() else { return false };
        let send = |piece| self.send_piece((peer, Vec::new()), outgoing, piece, has_base);
        let mut sent = stream::iter(pieces(manifest, indices, PIECE_BYTES.get()))
            .map(send)
            .buffer_unordered(PIECES_IN_FLIGHT.get());
        while let Some(Ok(is_stored)) = sent.next().await {
            if is_stored {
                return true;
            }
        }
        false
    }

    /// Waits until `peer` has stored the blob of a write, from any source. Returns false after `timeout`.
    pub(super) async fn wait_for_delivery(
        &self,
        peer: NodeId,
        outgoing: &Outgoing,
        timeout: Duration,
    ) -> bool {
        let Subject { digest, write: Some(write), .. } = outgoing.subject else { return false };
        let head = wire::encode(&Await { digest, write, timeout_ms: timeout.as_millis() as u64 });
        let answer = self.transport.request(peer, self.classes.control, Frame::new(wire::BLOB_AWAIT, head));
        matches!(self.timers.reply(timeout + TRANSFER_GRACE, answer).await, Ok(Ok(_)))
    }
}
