//! Fetches the bytes of announced checkpoints, and serves those that this node holds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use replication::blobs::PinnedBlob;
use replication::blobs::transfer::protocol::{Pull, Pulled};
use replication::blobs::transfer::{PullError, processing_time, provision_timeout, stall_timeout};
use replication::checkpoint::{CheckpointId, Metadata, NodeId};
use replication::event::StoreEvent;
use replication::net::transport::{Class, Frame, Refusal};
use replication::net::wire;
use tokio::time::Instant;

use super::announce::Announcement;
use super::core::{Core, MESSAGE_TIMEOUT};
use super::fetch::{Fetch, Step};
use super::messages::MAX_REFERRALS;
use super::tag;

/// Minimum pause before a busy replica is asked again.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

impl Core {
    /// Fetches all missing checkpoints that a reachable node holds.
    pub(super) fn fetch_missing(self: &Arc<Self>) {
        for announced in self.missing().into_iter().rev() {
            self.fetch(announced, false);
        }
    }

    /// Returns the checkpoints that this node should start to download: those that it lacks, is not fetching
    /// yet, and can get from a reachable node.
    pub(super) fn missing(&self) -> Vec<Announcement> {
        let state = self.state();
        let reachable = state.reachable();
        let wanted = state.catalogue.entries().filter(|entry| {
            !entry.held
                && !state.fetching.contains(&entry.announced.digest)
                && (!entry.replicas.is_disjoint(&reachable) || reachable.contains(&entry.announced.writer()))
        });
        wanted.map(|entry| entry.announced).collect()
    }

    /// Starts to fetch a checkpoint, unless its bytes are held or being fetched. `carried` means that the
    /// application sends the bytes to all nodes itself. They are then downloaded only if they do not arrive
    /// in time.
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
        let queued = self.context.transfers.enqueue(self.local, announced.id, announced.bytes);
        self.spawn(async move {
            if carried {
                let timeout = provision_timeout(announced.bytes, core.state().members.len());
                let known = || core.state().catalogue.find(announced.id).is_some();
                core.context.transfers.is_overdue(digest, timeout, known).await;
            }

            // Pins the downloaded bytes, so that they are not discarded before the catalogue refers to them.
            let mut _pinned = None;
            if core.describe(&announced).await && !core.blobs.holds(digest) {
                queued.turn().await;
                let timeout = stall_timeout(announced.bytes) * (core.state().members.len() as u32).max(1);
                _pinned = core.context.timers.transfer(None, timeout, core.pull(&announced)).await.ok();
            }

            core.bytes_arrived(digest);
            core.state().fetching.remove(&digest);
            core.changes.notify();
        });
    }

    /// Returns the reachable nodes from which a checkpoint can be downloaded: its writer, and the nodes that
    /// are reported to hold it.
    pub(super) fn sources(&self, announced: &Announcement) -> BTreeSet<NodeId> {
        let state = self.state();
        let mut replicas = state.catalogue.replicas(announced.digest);
        replicas.insert(announced.writer());
        state.reachable_of(replicas)
    }

    /// Awaits `work`, which depends on `peer`. Gives up and returns `None` if `peer` is declared dead first.
    async fn unless_suspected<T>(&self, peer: NodeId, work: impl Future<Output = T>) -> Option<T> {
        let suspected = || !self.state().live(self.local).contains(&peer);
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.changes.until(|| suspected().then_some(())) => None,
        }
    }

    /// Fetches the metadata of a checkpoint from its replicas, unless it is already known. Returns false if
    /// no replica provides it.
    async fn describe(&self, announced: &Announcement) -> bool {
        let known = |core: &Self| {
            core.state().catalogue.find(announced.id).is_some_and(|entry| entry.metadata.is_some())
        };
        let mut left: Vec<NodeId> = self.sources(announced).into_iter().collect();
        while !known(self) {
            let Some(peer) = left.choose(&mut self.state().rng).copied() else { return false };
            left.retain(|other| *other != peer);
            let request = Frame::new(tag::DESCRIBE, wire::encode(&announced.id));
            let request = self.context.transport.request(peer, Class::Digest, request);
            let answer = self
                .unless_suspected(peer, self.context.timers.transfer(Some(peer), MESSAGE_TIMEOUT, request))
                .await;
            let Some(Ok(Ok(response))) = answer else { continue };
            match wire::decode::<Option<Metadata>>(&response.head) {
                Ok(Some(metadata)) => _ = self.state().catalogue.describe(announced.id, metadata),
                // The peer has announced the checkpoint, but lost it in a power cut before it was durable.
                Ok(None) => self.state().catalogue.unknown_to(announced.id, peer),
                Err(_) => {}
            }
        }
        true
    }

    /// Pulls from one replica after another until all bytes have arrived or no replica is left.
    async fn pull(self: &Arc<Self>, announced: &Announcement) -> Option<PinnedBlob> {
        let Announcement { id, digest, bytes, .. } = *announced;
        let pulling = async {
            let mut fetch = Fetch::new(announced.writer());
            loop {
                let replicas = self.sources(announced);
                let step = fetch.next(&replicas, Instant::now(), &mut self.state().rng);
                match step {
                    Step::Stuck => return None,
                    Step::WaitUntil(until) => tokio::time::sleep_until(until).await,
                    Step::Ask { peer, insist } => {
                        let pulled = self
                            .unless_suspected(
                                peer,
                                self.context.transfers.pull(peer, (id, digest, bytes), insist),
                            )
                            .await;
                        match pulled.unwrap_or(Err(PullError::Unanswered)) {
                            Ok(blob) => return Some(blob),
                            Err(PullError::Storage(_)) => return None,
                            Err(error) => self.on_pull_error(announced, &mut fetch, peer, error),
                        }
                    }
                }
            }
        };

        let is_replaced = || self.state().catalogue.find(id).is_none().then_some(());
        tokio::select! {
            biased;
            // Stop if the bytes arrive by another route first: from the application itself, or from a swarm
            // transfer, in which peers exchange chunks.
            blob = self.blobs.arrival(digest) => Some(blob),
            () = self.changes.until(is_replaced) => None,
            pulled = pulling => pulled,
        }
    }

    fn on_pull_error(&self, announced: &Announcement, fetch: &mut Fetch, peer: NodeId, error: PullError) {
        let mut state = self.state();
        if let PullError::Busy(replicas) = error {
            fetch.defer(peer, Instant::now(), BUSY_PAUSE + processing_time(announced.bytes), &mut state.rng);
            for replica in replicas.into_iter().take(MAX_REFERRALS) {
                if state.peers.contains_key(&replica) && !fetch.is_banned(replica) {
                    state.catalogue.held_by(announced.id, replica);
                }
            }
            return;
        }

        fetch.ban(peer);
        if error != PullError::Unanswered {
            state.catalogue.not_held_by(announced.digest, peer);
        }

        // The peer claimed to hold the checkpoint but does not. Report that only if no newer checkpoint is
        // known, because otherwise the peer may simply have evicted this one.
        let newest =
            state.catalogue.newest_first(announced.id.slot).next().map(|newest| newest.announced.order());
        drop(state);
        if error == PullError::NotHere && newest <= Some(announced.order()) {
            self.context.observer.observe(StoreEvent::FalseClaim { from: peer, digest: announced.digest });
        }
    }

    /// Sends the requested bytes to a peer. If this node has reached its upload limits, answers "busy" with a
    /// list of other replicas instead.
    pub(super) async fn on_pull(&self, from: NodeId, pull: Pull) -> Result<Frame, Refusal> {
        if let Some(total) = self.blobs.get(pull.digest).map(|blob| blob.size()) {
            let mut state = self.state();
            let upload = (from, pull.digest);
            let mut replicas = state.catalogue.replicas(pull.digest);
            replicas.retain(|replica| *replica != from && *replica != self.local);
            let left = pull.left_bytes.min(total);
            if !state.uploads.admit(
                upload,
                (left, total),
                (!replicas.is_empty(), pull.insist),
                Instant::now(),
            ) {
                // A random choice, so that the peers that are turned away do not all go to the same replicas.
                let replicas =
                    Vec::from_iter(replicas).sample(&mut state.rng, MAX_REFERRALS).copied().collect();
                return Ok(Frame::new(0, wire::encode(&Pulled::Busy { replicas })));
            }
            if pull.is_last {
                state.uploads.finished(upload);
            }
        }
        self.context.transfers.on_pull(from, pull).await
    }

    /// Answers a peer's request for the metadata of a checkpoint, with `None` if the metadata is unknown.
    pub(super) fn on_describe(&self, request: &Frame) -> Result<Frame, Refusal> {
        let id: CheckpointId = wire::decode(&request.head)?;
        let metadata = self.state().catalogue.find(id).and_then(|entry| entry.metadata.clone());
        Ok(wire::response(&metadata))
    }

    /// Returns the bytes of a checkpoint, after fetching them if necessary. Returns `None` if the fetch
    /// fails.
    pub(super) async fn bytes(self: &Arc<Self>, announced: &Announcement) -> Option<PinnedBlob> {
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
