//! Fetches the bytes of announced checkpoints, and serves those that this node holds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use super::announce::Announcement;
use super::core::{Core, MESSAGE_TIMEOUT};
use super::fetch::{CHUNK_BYTES, Fetch, Step};
use super::messages::{MAX_REFERRALS, PullRequest, PullResponse};
use crate::blob::{processing_time, provision_timeout, stall_timeout};
use crate::checkpoint::{Blob, CheckpointId, Metadata, NodeId};
use crate::event::StoreEvent;
use crate::transport::frame::MAX_UNPROVEN_BYTES;
use crate::transport::{Class, Frame, Refusal};
use crate::wire;

/// Shortest pause before a busy holder is asked again.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

impl Core {
    /// Fetches all missing checkpoints that a reachable node holds.
    pub(super) fn fetch_missing(self: &Arc<Self>) {
        for announced in self.missing().into_iter().rev() {
            self.fetch(announced, false);
        }
    }

    /// The known checkpoints that this node neither holds nor fetches, and that a reachable node holds.
    pub(super) fn missing(&self) -> Vec<Announcement> {
        let state = self.state();
        let reachable = state.reachable();
        let wanted = state.catalogue.entries().filter(|entry| {
            !entry.held
                && !state.fetching.contains(&entry.announced.digest)
                && (!entry.holders.is_disjoint(&reachable) || reachable.contains(&entry.announced.writer()))
        });
        wanted.map(|entry| entry.announced).collect()
    }

    /// Starts to fetch a checkpoint, unless its bytes are held or being fetched. If they are `carried`, waits
    /// first until the caller of `put` has delivered them.
    pub(super) fn fetch(self: &Arc<Self>, announced: Announcement, carried: bool) {
        let digest = announced.digest;
        {
            let mut state = self.state();
            let held = state.catalogue.find(announced.id).is_none_or(|entry| entry.held);
            if held || state.closed || !state.fetching.insert(digest) {
                return;
            }
        }
        let core = self.clone();
        self.spawn(async move {
            if carried {
                let timeout = provision_timeout(announced.bytes, core.state().members.len());
                let known = || core.state().catalogue.find(announced.id).is_some();
                core.blobs.is_overdue(&core.timers, digest, timeout, known).await;
            }
            if core.describe(&announced).await && core.blobs.get(digest).is_none() {
                let timeout = stall_timeout(announced.bytes) * (core.state().members.len() as u32).max(1);
                let _ = core.timers.transfer(None, timeout, core.pull(&announced)).await;
            }
            core.bytes_arrived(digest);
            core.state().fetching.remove(&digest);
            core.changes.notify();
        });
    }

    /// The reachable nodes that are said to hold the bytes, and the writer.
    pub(super) fn sources(&self, announced: &Announcement) -> BTreeSet<NodeId> {
        let state = self.state();
        let mut holders = state.catalogue.holders(announced.digest);
        holders.insert(announced.writer());
        state.reachable_of(holders)
    }

    /// Sends a request to `peer`. Returns none if it refuses, exceeds the timeout, or becomes suspected.
    async fn send_request(
        &self,
        peer: NodeId,
        class: Class,
        request: Frame,
        timeout: Duration,
    ) -> Option<Frame> {
        let request = self.transport.request(peer, class, request);
        let suspected = || !self.state().live(self.local).contains(&peer);
        tokio::select! {
            biased;
            answer = self.timers.transfer(Some(peer), timeout, request) => answer.ok()?.ok(),
            () = self.changes.until(|| suspected().then_some(())) => None,
        }
    }

    /// Requests the metadata of a checkpoint if it is unknown; false if no node has it.
    async fn describe(&self, announced: &Announcement) -> bool {
        let known = |core: &Self| {
            core.state().catalogue.find(announced.id).is_some_and(|entry| entry.metadata.is_some())
        };
        let mut left: Vec<NodeId> = self.sources(announced).into_iter().collect();
        while !known(self) {
            let Some(peer) = left.choose(&mut self.state().rng).copied() else { return false };
            left.retain(|other| *other != peer);
            let request = Frame::new(wire::GOSSIP_DESCRIBE, wire::encode(&announced.id));
            let answer = self.send_request(peer, Class::Digest, request, MESSAGE_TIMEOUT).await;
            let Some(response) = answer else { continue };
            if let Ok(Some(metadata)) = wire::decode::<Option<Metadata>>(&response.head) {
                self.state().catalogue.describe(announced.id, metadata);
            }
        }
        true
    }

    /// Requests chunks until all bytes are here and match, or no holder is left.
    async fn pull(self: &Arc<Self>, announced: &Announcement) {
        let digest = announced.digest;
        let mut fetch = Fetch::new(announced.bytes, announced.writer());
        // An announcement is not proof of a size, so no more memory is reserved for it than for the header of
        // a frame.
        let mut received = BytesMut::with_capacity(announced.bytes.min(MAX_UNPROVEN_BYTES as u64) as usize);
        loop {
            // Whoever sends the bytes to all nodes may have been faster, or a newer checkpoint has taken the place of this one.
            if self.state().catalogue.find(announced.id).is_none_or(|entry| entry.held) {
                return;
            }
            let holders = self.sources(announced);
            let step = fetch.next(&holders, Instant::now(), &mut self.state().rng);
            match step {
                Step::Stuck => return,
                Step::WaitUntil(until) => {
                    tokio::select! {
                        biased;
                        _ = self.blobs.arrival(digest) => return,
                        () = tokio::time::sleep_until(until) => {}
                    }
                }
                Step::Ask { peer, offset, insist } => {
                    let pull = PullRequest { digest, offset, insist };
                    self.request_chunk(announced, &mut fetch, &mut received, (peer, pull)).await;
                }
                Step::Complete => {
                    let bytes = std::mem::take(&mut received).freeze();
                    if let Some(blob) = Blob::verified(digest, bytes) {
                        self.archive.room().await;
                        self.blobs.provide(&blob);
                        return;
                    }
                    if let Some(from) = fetch.mismatched() {
                        self.state().catalogue.not_held_by(digest, from);
                        self.observer.observe(StoreEvent::CorruptBlob { from, digest });
                    }
                }
            }
        }
    }

    /// Requests one chunk and handles the result.
    async fn request_chunk(
        &self,
        announced: &Announcement,
        fetch: &mut Fetch,
        received: &mut BytesMut,
        (peer, pull): (NodeId, PullRequest),
    ) {
        let left = announced.bytes - pull.offset;
        let request = Frame::new(wire::GOSSIP_PULL, wire::encode(&pull));
        let timeout = stall_timeout(left.min(CHUNK_BYTES));
        let Some(response) = self.send_request(peer, Class::Blob, request, timeout).await else {
            if fetch.failed(peer) {
                received.clear();
            }
            return;
        };
        match wire::decode(&response.head) {
            Ok(PullResponse::Chunk) if response.body_len() as u64 == left.min(CHUNK_BYTES) => {
                let chunk = response.into_body();
                fetch.received(peer, chunk.len() as u64);
                received.extend_from_slice(&chunk);
                let mut state = self.state();
                state.pulled = state.pulled.wrapping_add(1);
            }
            Ok(PullResponse::Busy { holders }) => {
                let pause = BUSY_PAUSE + processing_time(announced.bytes);
                let mut state = self.state();
                fetch.defer(peer, Instant::now(), pause, &mut state.rng);
                for holder in holders.into_iter().take(MAX_REFERRALS) {
                    if state.peers.contains_key(&holder) && !fetch.is_banned(holder) {
                        state.catalogue.held_by(announced.id, holder);
                    }
                }
            }
            // A chunk of the wrong size is not part of these bytes.
            Ok(PullResponse::NotHere | PullResponse::Chunk) | Err(_) => {
                if fetch.failed(peer) {
                    received.clear();
                }
                let is_newest = {
                    let mut state = self.state();
                    state.catalogue.not_held_by(pull.digest, peer);
                    let newest = state.catalogue.newest_first(announced.id.slot).next();
                    newest.is_none_or(|newest| newest.announced.order() <= announced.order())
                };
                // Whoever has a newer checkpoint may have given up this one.
                if is_newest {
                    self.observer.observe(StoreEvent::FalseClaim { from: peer, digest: pull.digest });
                }
            }
        }
    }

    /// Handles a request for a chunk.
    pub(super) fn on_pull(&self, from: NodeId, request: &Frame) -> Result<Frame, Refusal> {
        let PullRequest { digest, offset, insist } = wire::decode(&request.head)?;
        let answer = |pulled: &PullResponse| Frame::new(0, wire::encode(pulled));
        let Some(bytes) = self.blobs.get(digest) else { return Ok(answer(&PullResponse::NotHere)) };
        let total = bytes.len() as u64;
        if offset > total {
            return Err(Refusal(format!("offset {offset} is beyond the {total} bytes of {digest}")));
        }
        let end = total.min(offset + CHUNK_BYTES);
        let mut state = self.state();
        let mut holders = state.catalogue.holders(digest);
        holders.retain(|holder| *holder != from && *holder != self.local);
        if !state.uploads.admit(
            (from, digest),
            (total - offset, total),
            (!holders.is_empty(), insist),
            Instant::now(),
        ) {
            let holders = holders.into_iter().take(MAX_REFERRALS).collect();
            return Ok(answer(&PullResponse::Busy { holders }));
        }
        if end == total {
            state.uploads.finished((from, digest));
        }
        Ok(answer(&PullResponse::Chunk).with_segment(bytes.slice(offset as usize..end as usize)))
    }

    /// Handles a request for metadata.
    pub(super) fn on_describe(&self, request: &Frame) -> Result<Frame, Refusal> {
        let id: CheckpointId = wire::decode(&request.head)?;
        let metadata = self.state().catalogue.find(id).and_then(|entry| entry.metadata.clone());
        Ok(Frame::new(0, wire::encode(&metadata)))
    }

    /// The bytes of a checkpoint, fetched if necessary; none if that fails.
    pub(super) async fn bytes(self: &Arc<Self>, announced: &Announcement) -> Option<Bytes> {
        self.fetch(*announced, false);
        self.changes
            .until(|| {
                let state = self.state();
                let held = state.catalogue.find(announced.id).is_none_or(|entry| entry.held);
                (held || state.closed || !state.fetching.contains(&announced.digest)).then_some(())
            })
            .await;
        let held = self.state().catalogue.find(announced.id).is_some_and(|entry| entry.held);
        if held { self.blobs.get(announced.digest) } else { None }
    }
}
