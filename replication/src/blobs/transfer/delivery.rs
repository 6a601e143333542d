//! Delivers the bytes of a write to its replicas, in the way that [`Delivery`](crate::config::Delivery) selects, for every protocol.
//!
//! However the bytes travel, a replica counts only once it has told the writer that it stores them for this
//! write. The delivery goes on in the background after enough have. A node that learns of the write before it has
//! the bytes asks the writer whether they are still to come, and otherwise fetches them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use support::NodeId;
use tokio::time::{Instant, sleep, timeout};
use transport::Frame;

use super::executor::Transfer;
use super::links::{CAUTIOUS_BYTES_PER_S, MIN_SAMPLE_BYTES};
use super::options::Exchange;
use super::plan::{Goal, Others, Plan};
use super::protocol::{Pull, Subject, UnderWay, pieces};
use super::pull::PullError;
use super::shape::{PIECES_PER_HOP, Shape};
use super::{
    HEDGE_AFTER, PIECE_BYTES, RECHECK_INTERVAL, RETRY_PAUSE, TRANSFER_GRACE, Transfers, stall_timeout,
};
use crate::blobs::{PinnedBlob, Sender};
use crate::checkpoint::{Checkpoint, Digest, MAX_CHUNK_BYTES, Record};
use crate::error::StoreError;
use crate::net::wire;

/// Added to every deadline, for the jitter of schedulers and disks.
const SLACK: Duration = Duration::from_millis(20);

/// Bounds the wait for airtime, because it follows from a rate that a peer has reported.
const MAX_AIRTIME_WAIT: Duration = Duration::from_secs(300);

impl Transfers {
    /// See [`Context::deliver`](crate::protocol::Context::deliver).
    pub(crate) async fn deliver(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: BTreeSet<NodeId>,
        copies: usize,
        others: Others,
    ) -> Result<Vec<NodeId>, StoreError> {
        let others = match others {
            // The order of such small copies does not matter.
            _ if checkpoint.blob().size() < MIN_SAMPLE_BYTES => Others::AtOnce,
            // In a star, each further copy would delay the needed ones.
            _ if self.shape.is_star() => Others::Later,
            others => others,
        };
        let goal =
            Goal { needed: copies.saturating_sub(1), others, ..self.goal(checkpoint.blob(), receivers) };
        self.lead(checkpoint, goal, &[]).await
    }

    /// Like [`deliver`](Self::deliver), but stops at `copies`. The `spares` replace receivers that fail or are late.
    pub(crate) async fn deliver_to_some(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        receivers: &[NodeId],
        spares: &[NodeId],
        copies: usize,
    ) -> Result<Vec<NodeId>, StoreError> {
        let mut goal = self.goal(checkpoint.blob(), receivers.iter().copied());
        goal.receivers.extend(spares);
        // A copy for a spare is extra traffic, so a little jitter must not cause one.
        let slack = self.timers.reply_timeout(HEDGE_AFTER);
        let goal = Goal { needed: copies.saturating_sub(1), others: Others::Spares, slack, ..goal };
        self.lead(checkpoint, goal, spares).await
    }

    /// Fetches the bytes of `record` from `source`, and streams them on to `receivers`. The write that follows then
    /// finds them there. That only saves time: no guarantee depends on it.
    pub(crate) async fn fetch_and_pass_on(
        self: &Arc<Self>,
        record: &Record,
        source: NodeId,
        receivers: Vec<NodeId>,
    ) -> Result<PinnedBlob, StoreError> {
        let Record { id, digest, bytes, .. } = *record;
        if receivers.is_empty() || bytes <= MAX_CHUNK_BYTES as u64 {
            return self.fetch(record, &[source]).await;
        }

        let streaming = async {
            let _one_at_a_time = self.exclusive(digest).await;
            let begun = Instant::now();
            let base = self.blobs.base(id.slot, digest);
            let pull = Pull { base: base.as_ref().map(PinnedBlob::digest), ..Pull::root(digest, bytes) };
            let incoming = self.pull_root(source, &pull, None).await?;
            let manifest = incoming.manifest().ok_or(PullError::Corrupt)?;
            incoming.stage(Some(id));

            let blob = incoming.partial();
            let shape = if self.shape.is_star() { self.shape } else { Shape::Tree };
            let goal =
                Goal { is_arriving: true, others: Others::Spares, shape, ..self.goal(blob, receivers) };
            let transfer =
                self.start(blob.clone(), Subject { slot: Some(id.slot), ..Subject::of(blob) }, goal, &[]);

            let pieces =
                pieces(manifest, incoming.missing(), (bytes / PIECES_PER_HOP).min(PIECE_BYTES.get()));
            self.pull_pieces(source, &incoming, pieces, pull).await?;
            let blob = incoming.complete().await?.ok_or(PullError::NotHere)?;

            // The write can replace a straggler.
            let _ = timeout(begun.elapsed() / 4, transfer.run.until(Plan::is_reached)).await;
            Ok(blob)
        };
        streaming.await.map_err(|error: PullError| error.into_store_error(digest, source))
    }

    /// Returns the goal of bringing `blob` to all `receivers`.
    pub(super) fn goal(&self, blob: &PinnedBlob, receivers: impl IntoIterator<Item = NodeId>) -> Goal {
        let receivers = self.rank(receivers, blob.size());
        Goal {
            origin: self.transport.local(),
            is_arriving: false,
            bytes: blob.size(),
            chunks: blob.manifest().map_or(1, |manifest| manifest.chunks().len().max(1)),
            shape: self.shape,
            shares_medium: self.exchange == Exchange::Turns,
            needed: receivers.len(),
            receivers,
            others: Others::Later,
            slack: SLACK,
        }
    }

    /// Returns the peers among `nodes`, starting with those that should get a copy of `bytes` soonest.
    pub(crate) fn rank(&self, nodes: impl IntoIterator<Item = NodeId>, bytes: u64) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
        nodes.remove(&self.transport.local());
        let mut nodes = Vec::from_iter(nodes);
        self.refresh_links();
        self.blobs.links().rank(&mut nodes, bytes);

        let slow = self.slow_nodes();
        let connected = self.transport.connected().borrow().clone();
        nodes.sort_by_key(|node| (connected.binary_search(node).is_err(), slow.contains(node)));
        nodes
    }

    pub(super) fn refresh_links(&self) {
        let mut round_trips = self.transport.round_trips();
        match self.shape {
            Shape::Epidemic { .. } => round_trips.sort_by_cached_key(|(node, _)| self.random_rank(*node)),
            // Near nodes first, so that a tree tends to enter each region once.
            _ => round_trips.sort_by_key(|(node, round_trip)| (round_trip.as_millis(), *node)),
        }
        let shares_medium = self.exchange == Exchange::Turns;
        let medium_round_trip = if shares_medium { self.transport.shortest_round_trip() } else { None };

        let mut links = self.blobs.links();
        links.refresh(&round_trips, Instant::now());
        links.medium_round_trip = medium_round_trip;
    }

    /// Pursues `goal` for a write of this node's epoch. Returns the replicas as soon as they are enough.
    async fn lead(
        self: &Arc<Self>,
        checkpoint: &Checkpoint<PinnedBlob>,
        goal: Goal,
        spares: &[NodeId],
    ) -> Result<Vec<NodeId>, StoreError> {
        let id = checkpoint.id();
        let blob = checkpoint.blob();
        self.state().led_epoch = Some(id.epoch);

        let asked = goal.receivers.len() + 1;
        let receivers = goal.receivers.iter().copied().filter(|node| !spares.contains(node));
        let is_repeated = self.blobs.is_retained_for_other(id, blob.digest());
        let is_served = |peer: &NodeId| is_repeated || self.blobs.outbound().is_served(blob.digest(), *peer);
        let served: BTreeSet<NodeId> = receivers.filter(is_served).collect();

        let subject =
            Subject { write: Some(id), slot: blob.manifest().map(|_| id.slot), ..Subject::of(blob) };
        let mut transfer = self.start(blob.clone(), subject, goal, &Vec::from_iter(served));
        transfer.run.until(Plan::is_reached).await;
        if !transfer.run.plan().is_reached() {
            return Err(Self::shortfall(&transfer, asked).await);
        }

        transfer.task = None;
        let mut replicas = transfer.run.plan().stored().to_vec();
        replicas.push(self.transport.local());
        replicas.sort_unstable();
        Ok(replicas)
    }

    /// Returns the error of a `transfer` that has ended with too few copies on `asked` nodes.
    async fn shortfall(transfer: &Transfer, asked: usize) -> StoreError {
        if let Some(full) = transfer.run.full.get() {
            let reason = format!("node {full} has no room, and too few other nodes stored the bytes");
            return StoreError::DiskFull { reason };
        }
        // Wait before failing, so that the caller's write timeout can expire first and report its more
        // specific error. Limit the wait, because that timeout restarts on any traffic and so may never
        // expire.
        sleep(2 * stall_timeout(0)).await;
        let stored = transfer.run.plan().stored().len() + 1;
        StoreError::Unavailable { reason: format!("only {stored} of {asked} nodes stored the bytes") }
    }

    pub(crate) fn slow_nodes(&self) -> BTreeSet<NodeId> {
        self.state().slow.clone()
    }

    /// Sets the nodes that a write uses for its quorum only if the others are too few.
    pub(crate) fn set_slow_nodes(&self, nodes: BTreeSet<NodeId>) {
        self.state().slow = nodes;
    }

    /// Waits until copies of `subject` that nobody waits for may start.
    ///
    /// The first ones wait until the protocol has committed the write, so that its messages do not queue behind
    /// them. That wait is short, because the commit may need those copies. In a star, the others share this
    /// node's link, so newer writes and the application go first.
    pub(super) async fn turn(&self, subject: Subject, is_first: bool) {
        let Some(write) = subject.write else { return };
        if is_first {
            let decided = self.blobs.until(|| self.blobs.is_decided(write).then_some(()));
            let _ = self.timers.reply(HEDGE_AFTER, decided).await;
        }
        if is_first || !self.shape.is_star() {
            return;
        }

        let any_newer = |condition: fn(&Plan) -> bool| {
            let is_newer =
                |other: Subject| other.write.is_some_and(|other| other.slot == write.slot && other > write);
            self.state().runs.iter().any(|run| is_newer(run.subject) && condition(&run.plan()))
        };
        let has_courier = || self.blobs.outbound().sending.values().any(|sender| *sender == Sender::Courier);
        let is_busy = || has_courier() || any_newer(Plan::has_waiting);
        let idle = async {
            while is_busy() {
                wait_while(is_busy).await;
                // The application often writes a blob one round trip after it has sent it.
                sleep(self.timers.reply_timeout(RETRY_PAUSE)).await;
            }
        };
        let _ = timeout(stall_timeout(subject.bytes), idle).await;
        wait_while(|| any_newer(|plan| !plan.is_reached())).await;
    }

    /// Waits while `writer` is delivering the bytes of `record` to this node and they are `needed`. Returns the node
    /// to fetch them from first.
    pub(crate) async fn await_delivery(
        &self,
        writer: NodeId,
        record: &Record,
        needed: impl Fn() -> bool,
    ) -> Option<NodeId> {
        let mut pause = HEDGE_AFTER;
        let mut bytes_per_s = CAUTIOUS_BYTES_PER_S as u64;
        loop {
            sleep(pause).await;
            let Some(answer) = self.ask_if_under_way(writer, record.digest, self.transport.local()).await
            else {
                self.await_airtime(record.bytes, bytes_per_s).await;
                return None;
            };
            if !answer.is_under_way || !needed() {
                return (!matches!(self.shape, Shape::Epidemic { .. })).then_some(writer);
            }
            bytes_per_s = answer.uplink_bytes_per_s;
            pause = TRANSFER_GRACE.min(2 * pause);
        }
    }

    /// On a shared medium, waits for a random time, so that the copies of `bytes` for all nodes fill about half of it.
    ///
    /// The nodes that a failed writer has not reached all notice that at once. If they also fetched at once, most
    /// packets would be lost, and with them those of the election.
    async fn await_airtime(&self, bytes: u64, bytes_per_s: u64) {
        if self.exchange != Exchange::Turns {
            return;
        }
        let peers = self.transport.connected().borrow().len();
        let all_copies_s = peers as f64 * bytes as f64 / bytes_per_s.max(1) as f64;
        let window_s = (2.0 * all_copies_s).min(MAX_AIRTIME_WAIT.as_secs_f64());
        let wait_s = self.state().rng.random_range(0.0..=window_s);
        sleep(Duration::from_secs_f64(wait_s)).await;
    }

    /// Asks `peer` whether it knows of a running delivery of `digest` to `receiver`. `None` if it does not answer.
    pub(super) async fn ask_if_under_way(
        &self,
        peer: NodeId,
        digest: Digest,
        receiver: NodeId,
    ) -> Option<UnderWay> {
        let question = Frame::new(wire::BLOB_UNDER_WAY, wire::encode(&(digest, receiver)));
        let answer = self.transport.request(peer, self.classes.control, question);
        let answer = self.timers.transfer(Some(peer), 2 * RECHECK_INTERVAL, answer).await.ok()?.ok()?;
        wire::decode(&answer.head).ok()
    }

    pub(super) fn on_under_way(&self, (digest, receiver): (Digest, NodeId)) -> Frame {
        let is_under_way = if receiver == self.transport.local() {
            self.blobs.is_receiving(digest)
        } else {
            let is_claimed = self.blobs.outbound().sending.contains_key(&(digest, receiver));
            is_claimed
                || self
                    .state()
                    .runs
                    .iter()
                    .any(|run| run.subject.digest == digest && run.plan().is_pending(receiver))
        };
        let uplink_bytes_per_s = self.blobs.links().uplink_or_assumed(self.transport.local()) as u64;
        wire::response(&UnderWay { is_under_way, uplink_bytes_per_s })
    }
}

async fn wait_while(condition: impl Fn() -> bool) {
    while condition() {
        sleep(RETRY_PAUSE / 4).await;
    }
}
