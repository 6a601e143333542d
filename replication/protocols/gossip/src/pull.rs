//! Completes announced checkpoints: asks peers for their metadata, and the store for their bytes.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use rand::seq::IndexedRandom;
use replication::blobs::PinnedBlob;
use replication::net::wire;
use replication::{CheckpointId, Metadata, NodeId, Record, Slot, StoreError};
use transport::{Class, Frame, Refusal};

use super::announce::Announcement;
use super::core::{Core, MESSAGE_TIMEOUT};
use super::tag;

impl Core {
    /// Fetches all missing checkpoints that a reachable node holds.
    pub(super) fn fetch_missing(self: &Arc<Self>) {
        for announced in self.missing().into_iter().rev() {
            self.fetch(announced);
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

    /// Starts to wait for the bytes of a checkpoint, unless they are held or awaited. They are fetched if their
    /// writer does not deliver them.
    pub(super) fn fetch(self: &Arc<Self>, announced: Announcement) {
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
            if let Some(record) = core.describe(&announced).await {
                let asked = OnceLock::new();
                let sources = || asked.get_or_init(|| core.sources(&announced)).clone();
                // Under a new aggregator, the regular probes start this again.
                let sender = core.sender_of(&announced);
                let goes_on = || core.sender_of(&announced) == sender;
                let peer = Some(sender).filter(|sender| *sender != core.local);
                let receiving = core.context.receive(&record, peer, sources, goes_on);
                core.complete(&announced, &asked, receiving).await;
            }
            core.state().fetching.remove(&digest);
            core.changes.notify();
        });
    }

    /// Returns the node that may be delivering a checkpoint. A writer's successor resumes from it, and so sends it to
    /// the workers.
    fn sender_of(&self, announced: &Announcement) -> NodeId {
        let current = self.state().election.current();
        match (announced.id.slot, current) {
            (Slot::Global, Some(epoch)) if epoch > announced.id.epoch => epoch.node,
            _ => announced.writer(),
        }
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

    /// Returns the record of a checkpoint, after fetching its metadata if necessary. Returns `None` if no replica
    /// provides that.
    async fn describe(&self, announced: &Announcement) -> Option<Record> {
        let known = |core: &Self| {
            core.state().catalogue.find(announced.id).is_some_and(|entry| entry.metadata.is_some())
        };
        let mut left: Vec<NodeId> = self.sources(announced).into_iter().collect();
        while !known(self) {
            let peer = *left.choose(&mut self.state().rng)?;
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
        self.state().catalogue.record(announced.id)
    }

    /// Awaits the `bytes` of a checkpoint and marks it as held. Gives up if the checkpoint is replaced, or if all
    /// nodes that were `asked` for the bytes become unreachable.
    async fn complete(
        self: &Arc<Self>,
        announced: &Announcement,
        asked: &OnceLock<BTreeSet<NodeId>>,
        bytes: impl Future<Output = Result<PinnedBlob, StoreError>>,
    ) {
        let is_futile = || {
            let state = self.state();
            state.closed
                || state.catalogue.find(announced.id).is_none()
                || asked.get().is_some_and(|asked| state.reachable_of(asked.clone()).is_empty())
        };
        let outcome = tokio::select! {
            biased;
            outcome = bytes => outcome,
            () = self.changes.until(|| is_futile().then_some(())) => return,
        };

        match outcome {
            Ok(_pinned) => self.bytes_arrived(announced.digest),
            // Anti-entropy names a node again if it does hold the checkpoint.
            Err(StoreError::Missing { digest }) => {
                let mut state = self.state();
                for node in state.reachable_of(asked.get().cloned().unwrap_or_default()) {
                    state.catalogue.not_held_by(digest, node);
                }
            }
            Err(_) => {}
        }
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
        let record = self.describe(announced).await?;
        let sources = self.sources(announced);
        self.complete(announced, &sources.clone().into(), self.context.fetch(&record, sources, None)).await;
        let held = self.state().catalogue.find(announced.id).is_some_and(|entry| entry.held);
        if held { self.blobs.get(announced.digest) } else { None }
    }
}
