//! Carries out an order at its receiver: pulls the blob from the named source, stores it and says so.
//!
//! In an epidemic, the receiver also gives orders of its own to a few random neighbours. It splits its share of the
//! remaining nodes among them (Spyropoulos et al. 2005), so that no node gets the bytes twice.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use storage::StorageError;
use support::NodeId;
use transport::{Frame, Refusal, TransportError};

use super::protocol::{OrderHead, Outcome, Pull, Subject, Take, pieces, refusal};
use super::pull::PullError;
use super::shape::shares;
use super::{HEDGE_AFTER, MAX_PROVISION_TIMEOUT, PIECE_BYTES, Transfers, processing_time, stall_timeout};
use crate::blobs::{Incoming, Intake, Ordered, PinnedBlob, Promise, Root, Sender};
use crate::checkpoint::Digest;
use crate::event::StoreEvent;
use crate::net::wire;

impl Transfers {
    /// Tells `node` to take a blob, and waits for the outcome. With the blob's `root`, it need not ask for that.
    pub(super) async fn send_order(
        &self,
        node: NodeId,
        subject: Subject,
        take: &Take,
        root: Option<Bytes>,
    ) -> Result<Outcome, TransportError> {
        let class = if root.is_some() { self.classes.bulk } else { self.classes.control };
        let take = Some(take.clone()).filter(|take| *take != Take::all_from(self.transport.local()));
        let head = wire::encode(&OrderHead { subject, take });
        let request = Frame { tag: wire::BLOB_ORDER, head, body: root.into_iter().collect() };
        let response = self.transport.request(node, class, request).await?;
        wire::decode(&response.head)
            .map_err(|refusal| TransportError::Refused { peer: node, reason: refusal.0 })
    }

    pub(super) async fn on_order(self: &Arc<Self>, from: NodeId, request: Frame) -> Result<Outcome, Refusal> {
        let OrderHead { subject, take } = wire::decode(&request.head)?;
        let take = take.unwrap_or_else(|| Take::all_from(from));
        let Subject { digest, bytes, write, slot } = subject;
        let body = request.into_body();
        let root = (!body.is_empty() || digest == Digest::of(&[]))
            .then(|| {
                self.verify_root(from, digest, body)
                    .ok_or_else(|| refusal(format!("bytes do not match digest {digest}")))
            })
            .transpose()?;

        // Otherwise a faulty neighbour could keep this node from serving the orders of honest ones.
        if is_from_neighbour(subject, from) && self.state().false_offers.get(&from) == Some(&digest) {
            return Ok(Outcome::SourceFailed);
        }
        if self.is_obsolete(subject) {
            return Ok(Outcome::NotNeeded);
        }
        if let Some(write) = self.promised_write(from, write) {
            self.make_room(Promise { write, digest }, bytes).await?;
        }

        // The writer may know better than a neighbour where the bytes should come from.
        let is_from_writer = write.is_some_and(|write| write.epoch.node == from);
        let intake = self.blobs.intake(Ordered { digest, bytes, slot }, is_from_writer);
        match (Receiver { transfers: self, from, subject, take, intake }).receive(root).await {
            Ok(outcome) => Ok(outcome),
            Err(PullError::Storage(StorageError::Full { .. })) => Ok(Outcome::DiskFull),
            Err(PullError::Storage(error)) => Err(refusal(error)),
            Err(PullError::TooLarge) => Err(refusal("the blob is too large for a store without a disk")),
            Err(PullError::NotHere | PullError::Corrupt | PullError::Unanswered) => Ok(Outcome::SourceFailed),
        }
    }

    /// Passes `blob`, which may still be arriving, on to the nodes that `take` names.
    async fn infect(&self, subject: Subject, take: Take, blob: Incoming) {
        let connected = self.transport.connected().borrow().clone();
        let mut neighbours = take.pass_on.clone();
        // A later hop may reach a node that this one cannot.
        neighbours
            .sort_by_cached_key(|node| (connected.binary_search(node).is_err(), self.random_rank(*node)));

        let root = blob.partial().root().await;
        let infect_share = async |share: Vec<NodeId>| {
            let Some(_claim) = self.blobs.try_claim(subject.digest, share[0], Sender::Store) else { return };
            let from = self.transport.local();
            let take = Take { from, is_streamed: true, pass_on: share[1..].to_vec(), ..take };
            // The writer serves the nodes that this does not reach.
            let order = self.send_order(share[0], subject, &take, root.clone());
            let _ = self.timers.transfer(Some(share[0]), stall_timeout(subject.bytes), order).await;
        };

        tokio::select! {
            biased;
            _ = join_all(shares(&neighbours, take.fan_out).map(infect_share)) => {}
            () = self.obsolete(subject) => {}
        }
    }
}

/// Returns whether an order from the node `from` passes on the write of another node.
fn is_from_neighbour(subject: Subject, from: NodeId) -> bool {
    subject.write.is_some_and(|write| write.epoch.node != from)
}

/// One order that this node has accepted from the node `from`.
struct Receiver<'a> {
    transfers: &'a Arc<Transfers>,
    from: NodeId,
    subject: Subject,
    take: Take,
    intake: Intake,
}

impl Receiver<'_> {
    async fn receive(self, root: Option<Root>) -> Result<Outcome, PullError> {
        let blobs = &self.transfers.blobs;
        let Subject { digest, bytes, write, .. } = self.subject;
        let was_held = blobs.holds(digest);
        if !was_held {
            blobs.require_space(bytes)?;
        }

        let incoming = self.begin(root).await.inspect_err(|error| self.report(error))?;
        if incoming.partial().size() != bytes {
            return Err(PullError::Corrupt);
        }
        self.transfers.keep_for(self.from, write, &incoming);
        if !self.take.pass_on.is_empty() {
            self.pass_on(incoming.clone());
        }

        let bytes = match incoming.manifest() {
            Some(manifest) => manifest.size_of(&self.pieces(&incoming).concat()).unwrap_or(0),
            None if was_held => 0,
            None => bytes,
        };
        self.in_turn(|| self.pull(&incoming)).await?;
        // From here on, a hung disk must not look like a running transfer.
        drop(self.intake);

        match incoming.complete().await? {
            Some(_blob) => Ok(blobs.flush().await.map(|()| Outcome::Stored { bytes })?),
            None if self.take.is_race => Ok(Outcome::Raced { bytes }),
            None => Err(PullError::NotHere),
        }
    }

    /// Gets the root, and checks the stored chunks that the blob reuses.
    async fn begin(&self, root: Option<Root>) -> Result<Incoming, PullError> {
        let Self { transfers, take, subject: Subject { digest, bytes, .. }, .. } = self;
        let known = || transfers.blobs.incoming(*digest)?.manifest().cloned().map(Root::Manifest);
        if let Some(root) = root.or_else(known) {
            return transfers.receive_root(root).await;
        }

        transfers.blobs.recheck(*digest).await;
        let pull = Pull { waits: take.is_streamed, ..Pull::root(*digest, *bytes) };
        let pull_root = || async {
            // Another relay can take over from one that does not answer.
            let is_replaceable = take.from != self.from && !take.is_streamed;
            tokio::select! {
                biased;
                pulled = transfers.pull_root(take.from, &pull, None) => pulled,
                () = transfers.stalled(Some(take.from), HEDGE_AFTER + processing_time(*bytes)), if is_replaceable => {
                    Err(PullError::Unanswered)
                }
            }
        };
        self.in_turn(pull_root).await
    }

    /// Remembers a neighbour that has offered a blob which it does not have.
    fn report(&self, error: &PullError) {
        let Self { transfers, from, subject, .. } = *self;
        if !is_from_neighbour(subject, from) {
            return;
        }
        if matches!(error, PullError::NotHere | PullError::Corrupt) {
            transfers.state().false_offers.insert(from, subject.digest);
        }
        if *error == PullError::NotHere {
            transfers.observer.observe(StoreEvent::FalseClaim { from, digest: subject.digest });
        }
    }

    fn pass_on(&self, blob: Incoming) {
        let transfers = self.transfers.clone();
        let subject = self.subject;
        let take = self.take.clone();
        self.transfers.spawn(async move { transfers.infect(subject, take, blob).await });
    }

    /// Returns the pieces that this order still has to pull.
    fn pieces(&self, incoming: &Incoming) -> Vec<Vec<u32>> {
        let Some(manifest) = incoming.manifest() else { return Vec::new() };
        let mut pieces = pieces(manifest, incoming.missing(), self.take.piece_bytes.min(PIECE_BYTES.get()));
        if self.take.is_race {
            pieces.truncate(1);
        }
        pieces
    }

    async fn pull(&self, incoming: &Incoming) -> Result<(), PullError> {
        let Subject { digest, bytes, slot, .. } = self.subject;
        let pieces = self.pieces(incoming);
        if pieces.is_empty() {
            return Ok(());
        }
        let base = slot.and_then(|slot| self.transfers.blobs.base(slot, digest));
        let pull =
            Pull { base: base.as_ref().map(PinnedBlob::digest), waits: true, ..Pull::root(digest, bytes) };
        self.transfers.pull_pieces(self.take.from, incoming, pieces, pull).await
    }

    /// Runs `step` while this order has the turn, and from the start whenever it gets the turn back.
    async fn in_turn<T, F>(&self, step: impl Fn() -> F) -> Result<T, PullError>
    where
        F: Future<Output = Result<T, PullError>>,
    {
        let Transfers { blobs, timers, .. } = &**self.transfers;
        let has_arrived = || blobs.is_intact(self.subject.digest);
        // A source that is still receiving may pause for as long as its own source does.
        let patience = if self.take.is_streamed { MAX_PROVISION_TIMEOUT.get() } else { Duration::ZERO };
        let idle = stall_timeout(self.subject.bytes).max(patience);

        loop {
            blobs.until(|| (self.intake.has_turn() || has_arrived()).then_some(())).await;
            tokio::select! {
                biased;
                output = step() => return output,
                () = blobs.until(|| (!self.intake.has_turn() || has_arrived()).then_some(())) => {}
                () = timers.stalled(Some(self.take.from), idle) => return Err(PullError::Unanswered),
            }
            if has_arrived() {
                return timers
                    .transfer(Some(self.take.from), idle, step())
                    .await
                    .or(Err(PullError::Unanswered))?;
            }
        }
    }
}
