//! Delivers the bytes of a write to its replicas, in the way that [`Delivery`] selects, for every protocol.
//!
//! However the bytes travel, a replica counts only once it has told the writer that it stores them for this
//! write. The delivery goes on in the background after enough have. A node that learns of the write before it has
//! the bytes asks the writer whether they are still to come, and otherwise fetches them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::direct::Rest;
use super::options::{Delivery, Exchange};
use super::quorum::Quorum;
use super::strategy::Strategy;
use super::write::Write;
use super::{
    HEDGE_AFTER, RECHECK_INTERVAL, TRANSFER_GRACE, Transfers, direct, epidemic, locked, provision_timeout,
    stall_timeout,
};
use crate::blobs::{PinnedBlob, Sender};
use crate::checkpoint::{Checkpoint, Digest, NodeId};
use crate::error::StoreError;
use crate::net::transport::Frame;
use crate::net::wire;
use crate::support::changes::Changes;

/// A race of more receivers than this takes longer than a single copy saves over a swarm.
const MAX_RACERS: usize = 4;

impl Transfers {
    /// See [`Context::deliver`](crate::Context::deliver).
    pub(crate) async fn deliver(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: BTreeSet<NodeId>,
        copies: usize,
    ) -> Result<Vec<NodeId>, StoreError> {
        self.deliver_with(checkpoint, receivers, None, copies).await
    }

    /// Like [`deliver`](Self::deliver), but stops at `copies`. The `spares` replace receivers that fail or are late.
    pub(crate) async fn deliver_to_some(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: &[NodeId],
        spares: &[NodeId],
        copies: usize,
    ) -> Result<Vec<NodeId>, StoreError> {
        self.deliver_with(checkpoint, receivers.iter().copied().collect(), Some(spares.to_vec()), copies)
            .await
    }

    async fn deliver_with(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        mut receivers: BTreeSet<NodeId>,
        spares: Option<Vec<NodeId>>,
        copies: usize,
    ) -> Result<Vec<NodeId>, StoreError> {
        let id = checkpoint.id();
        let blob = checkpoint.blob();
        let local = self.transport.local();
        receivers.remove(&local);
        *locked(&self.led_epoch) = Some(id.epoch);
        if blob.manifest().is_some() {
            let overlaps = self.writes().iter().any(|earlier| earlier.outgoing.blob.manifest().is_some());
            locked(&self.history).record_large_write(overlaps);
        }

        let is_repeated = self.blobs.is_retained_for_other(id, blob.digest());
        let is_served = |peer: &NodeId| is_repeated || self.blobs.outbound().is_served(blob.digest(), *peer);
        let (served, others): (BTreeSet<NodeId>, _) = receivers.iter().copied().partition(is_served);
        let needed = copies.saturating_sub(1);
        let write = Arc::new(Write {
            transfers: self.clone(),
            id,
            outgoing: self.outgoing(blob.clone(), Some(id)),
            is_repeated,
            spares,
            history: locked(&self.history).clone(),
            quorum: Mutex::new(Quorum::new(
                receivers.clone(),
                served.clone(),
                needed,
                blob.size(),
                Instant::now(),
            )),
            is_queued: AtomicBool::new(!others.is_empty()),
            changes: Changes::default(),
        });
        if !write.is_tiny() {
            self.blobs.outbound().written = Some((blob.digest(), receivers.clone()));
        }
        locked(&self.writes).retain(|earlier| earlier.strong_count() > 0);
        locked(&self.writes).push(Arc::downgrade(&write));

        let (report, confirmed) = oneshot::channel();
        self.relay.spawn(async move { run(&write, served, others, report).await });
        let mut replicas = confirmed.await.unwrap_or_default();
        replicas.insert(local);
        if replicas.len() < copies {
            return Err(self.shortfall(&receivers, &replicas).await);
        }
        Ok(replicas.into_iter().collect())
    }

    /// Returns the error of a write whose bytes have reached only `replicas`, although all transfers to
    /// `receivers` have ended.
    async fn shortfall(&self, receivers: &BTreeSet<NodeId>, replicas: &BTreeSet<NodeId>) -> StoreError {
        if let Some(full) = receivers.difference(replicas).find(|peer| self.is_full(**peer)) {
            let reason = format!("node {full} has no room, and too few other nodes stored the bytes");
            return StoreError::DiskFull { reason };
        }
        // Wait before failing, so that the caller's write timeout can expire first and report its more
        // specific error. Limit the wait, because that timeout restarts on any traffic and so may never
        // expire.
        sleep(2 * stall_timeout(0)).await;
        let stored = replicas.len();
        let asked = receivers.union(replicas).count();
        StoreError::Unavailable { reason: format!("only {stored} of {asked} nodes stored the bytes") }
    }

    pub(crate) fn slow_nodes(&self) -> BTreeSet<NodeId> {
        locked(&self.history).slow.clone()
    }

    /// Sets the nodes that a write uses for its quorum only if the others are too few.
    pub(crate) fn set_slow_nodes(&self, nodes: BTreeSet<NodeId>) {
        locked(&self.history).slow = nodes;
    }

    /// Returns the writes that this node is delivering.
    pub(super) fn writes(&self) -> Vec<Arc<Write>> {
        locked(&self.writes).iter().filter_map(Weak::upgrade).collect()
    }

    /// Waits while `writer` is delivering `digest` to this node and it is `needed`. Returns the node to fetch it
    /// from first.
    pub(crate) async fn await_delivery(
        &self,
        writer: NodeId,
        digest: Digest,
        needed: impl Fn() -> bool,
    ) -> Option<NodeId> {
        let mut pause = HEDGE_AFTER;
        loop {
            sleep(pause).await;
            if !needed() || !self.ask_if_under_way(writer, digest, self.transport.local()).await? {
                return (self.delivery != Delivery::Epidemic).then_some(writer);
            }
            pause = TRANSFER_GRACE.min(2 * pause);
        }
    }

    /// Asks `peer` whether it knows of a running delivery of `digest` to `receiver`. `None` if it does not answer.
    pub(super) async fn ask_if_under_way(
        &self,
        peer: NodeId,
        digest: Digest,
        receiver: NodeId,
    ) -> Option<bool> {
        let question = Frame::new(wire::BLOB_UNDER_WAY, wire::encode(&(digest, receiver)));
        let answer = self.transport.request(peer, self.classes.control, question);
        let answer = self.timers.transfer(Some(peer), 2 * RECHECK_INTERVAL, answer).await.ok()?.ok()?;
        wire::decode(&answer.head).ok()
    }

    pub(super) fn on_under_way(&self, (digest, receiver): (Digest, NodeId)) -> Frame {
        let is_under_way = if receiver == self.transport.local() {
            self.blobs.infections().contains_key(&digest)
        } else {
            self.blobs.outbound().sending.contains_key(&(digest, receiver))
                || self
                    .writes()
                    .iter()
                    .any(|write| write.digest() == digest && write.quorum().pending.contains(&receiver))
        };
        wire::response(&is_under_way)
    }
}

/// Delivers `write` to the nodes that are `served` by another route, and to the `others`. Reports those that have
/// confirmed it, as soon as they are enough or no more will. Stops if nobody waits for that report.
async fn run(
    write: &Write,
    served: BTreeSet<NodeId>,
    others: BTreeSet<NodeId>,
    mut report: oneshot::Sender<BTreeSet<NodeId>>,
) {
    let transfers = &write.transfers;
    let nodes = served.len() + others.len() + 1;
    let following = join_all(served.into_iter().map(|peer| follow(write, peer, nodes).boxed()));
    let sending = async {
        tokio::select! {
            biased;
            _ = futures_util::future::join3(following, send(write, others.into_iter().collect()), send_to_spares(write)) => {}
            () = transfers.obsolete(&write.outgoing) => {}
        }
    };
    let mut sending = std::pin::pin!(sending);

    let has_ended = tokio::select! {
        biased;
        () = write.hedge_until_quorum(transfers.delivery != Delivery::Epidemic) => false,
        () = report.closed() => return,
        () = &mut sending => true,
    };
    if write.quorum().is_reached() && !write.is_tiny() {
        locked(&transfers.history).record(&write.quorum(), Instant::now());
    }

    let _ = report.send(write.quorum().confirmed.clone());
    if !has_ended && write.spares.is_none() {
        sending.await;
    }
}

/// Adds spare receivers while the write needs them.
async fn send_to_spares(write: &Write) {
    let mut sending = FuturesUnordered::new();
    for &spare in write.spares.iter().flatten() {
        while !write.quorum().wants_receiver() {
            tokio::select! {
                biased;
                () = write.until(Quorum::wants_receiver) => {}
                Some(()) = sending.next() => {}
            }
        }
        write.quorum().pending.insert(spare);
        sending.push(write.send(spare, None).map(move |is_stored| write.finish(spare, is_stored)));
    }
    sending.collect().await
}

async fn send(write: &Write, peers: Vec<NodeId>) {
    if peers.is_empty() {
        return;
    }
    // The nodes that are served already may be enough.
    tokio::select! {
        biased;
        () = write.until(|quorum| quorum.width() > 0 || write.is_tiny()) => {}
        () = write.committed() => {}
    }

    let strategy = match write.transfers.delivery {
        Delivery::Direct => Strategy::Direct,
        Delivery::Relay => write.transfers.estimates(Exchange::Swarm, &write.outgoing.blob, &peers).fastest(),
        Delivery::Epidemic => return epidemic::deliver(write, peers).boxed().await,
    };
    // No swarm beats a single copy, unless many receivers first have to race for it.
    let needs_long_race = write.history.fastest.is_empty() && peers.len() > MAX_RACERS;
    let needs_one_copy = write.quorum().width() == 1 && !needs_long_race;
    let can_relay_later = needs_one_copy && !write.history.is_crowded();
    // The second of two large copies is as fast from the first replica, and leaves the writer's link to the application.
    let has_last_copy = write.transfers.delivery == Delivery::Relay
        && peers.len() == 2
        && write.outgoing.blob.manifest().is_some();
    if can_relay_later && (strategy == Strategy::Swarm || has_last_copy) {
        return direct::deliver(write, peers, Rest::Relayed).boxed().await;
    }

    match strategy {
        Strategy::Direct => direct::deliver(write, peers, Rest::Direct).boxed().await,
        Strategy::Tree | Strategy::Swarm => relay(write, peers, strategy).boxed().await,
    }
}

/// Collects the confirmation of `peer`, one of `nodes` nodes, and sends it the bytes only if their other route fails.
async fn follow(write: &Write, peer: NodeId, nodes: usize) {
    let transfers = &write.transfers;
    let idle = provision_timeout(write.bytes(), nodes);
    // After the quorum, the traffic with other nodes may belong to later writes.
    let forgotten = async {
        write.until(Quorum::is_reached).await;
        transfers.stalled(Some(peer), idle.max(TRANSFER_GRACE)).await;
    };

    let is_carried = transfers.blobs.outbound().is_carried(write.digest(), peer);
    let has_arrived = is_carried
        && tokio::select! {
            biased;
            is_stored = write.confirmation(peer) => is_stored,
            () = transfers.stalled(None, idle) => false,
            () = forgotten => false,
        };
    write.finish(peer, has_arrived || write.send(peer, None).await);
}

/// Sends the bytes down a tree or in a swarm, and directly to the `peers` for which that fails.
async fn relay(write: &Write, peers: Vec<NodeId>, strategy: Strategy) {
    let transfers = &write.transfers;
    let idle = provision_timeout(write.bytes(), peers.len() + 1).max(TRANSFER_GRACE);
    write.is_queued.store(false, Ordering::Relaxed);
    let transfer = transfers.start_transfer(write.outgoing.clone(), peers.clone(), strategy, Sender::Store);

    let serve = async |peer: NodeId| {
        let has_arrived = tokio::select! {
            biased;
            true = write.confirmation(peer) => true,
            () = transfer.reached(peer).then(|()| sleep(transfers.timers.reply_timeout(HEDGE_AFTER))) => false,
            () = transfers.stalled(None, idle) => false,
        };
        write.finish(peer, has_arrived || write.send_if_missing(peer).await);
    };
    join_all(peers.into_iter().map(serve)).await;
}
