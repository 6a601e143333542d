//! Sends a blob from one node to many, in about the time that a single copy takes. The blob is split into
//! batches of chunks (pieces), which the receivers relay to each other.
//!
//! ```text
//!   sender --piece 1--> node 2 --piece 1--> nodes 3, 4, 5
//!          --piece 2--> node 3 --piece 2--> nodes 2, 4, 5      and so on, until all pieces are sent
//! ```
//!
//! The sender sends each chunk once, and its receiver relays it to the other nodes that lack it. Every node
//! therefore sends about as many bytes as it receives, instead of one node sending all copies. A node gets
//! its next piece only after it has relayed the previous one, so a node with a slow link gets fewer pieces to
//! relay. At the end, the sender directly sends any chunks that a node still lacks because a relay failed or
//! was too slow.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};

use super::options::Exchange;
use super::protocol::{Holding, Piece};
use super::push::{Opening, Outgoing};
use super::turns::Turns;
use super::{Transfers, locked, stall_timeout};
use crate::checkpoint::{Digest, NodeId};
use crate::net::transport::Frame;
use crate::net::wire;
use crate::support::limit::Limit;

/// For blobs of at least this size, the sender keeps two pieces in flight to each receiver, so that the link
/// stays busy while the receiver stores and relays a piece. Smaller blobs use one piece, because a second one
/// would delay the end of the transfer by more than it saves.
const PIPELINED_BYTES: Limit<u64> = Limit::new("pipelined bytes", 64 * 1024 * 1024, 256 * 1024);

/// Maximum number of pieces that a node queues for relaying to one peer. Further pieces for that peer are
/// dropped, and the original sender delivers them at the end.
const MAX_QUEUED_PIECES: Limit<usize> = Limit::new("queued pieces", 4, 1);

/// Maximum number of pieces that a node relays concurrently, each to a different peer. More concurrent pieces
/// would overload the node's link and cause packet loss.
pub(super) const MAX_RELAYS: Limit<usize> = Limit::new("relays", 4, 1);

/// How long one relayed piece counts towards [`MAX_RELAYS`]. After this time the node may start to relay
/// another piece, so that a slow peer does not hold up the other peers.
const MAX_TURN: Duration = Duration::from_millis(250);

/// How long the sender waits for all receivers to report their missing chunks, once one receiver has
/// reported. Waiting pays off because chunks are relayed only to nodes that have reported. On a slow link the
/// wait is longer: as long as that receiver's report took.
const OFFER_GRACE: Duration = Duration::from_millis(100);

/// A receiver assumes that no more pieces are on their way once none has arrived for this long. If twice the
/// longest gap between earlier pieces is longer, it waits that long instead, because pieces are far apart on
/// a slow or shared link.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// Limits how long a receiver delays its acknowledgement of a piece, as a multiple of the time that the piece
/// took to arrive. The receiver acknowledges only after relaying the piece, so without a limit a slow peer
/// could hold up the sender.
const MAX_RELAY_SLOWDOWN: u32 = 4;

/// Number of incoming blobs for which arrival statistics are kept.
const PACES_REMEMBERED: Limit<usize> = Limit::new("remembered paces", 16, 1);

impl Transfers {
    /// Sends `outgoing` to `receivers` in a swarm, and calls `on_reached` for each one that has it or has failed.
    pub(super) async fn send_in_swarm(
        self: &Arc<Self>,
        outgoing: &Outgoing,
        receivers: &[NodeId],
        on_reached: &(dyn Fn(NodeId) + Sync),
    ) {
        let turns =
            outgoing.blob.manifest().map(|manifest| Mutex::new(Turns::new(manifest, receivers.len())));
        let places = Semaphore::new(
            self.exchange.max_concurrent_receivers().unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS),
        );
        let begun = Instant::now();
        let unanswered = watch::Sender::new(receivers.len());

        // With more receivers than chunks, each relay serves many nodes in turn, and the last of them hears nothing
        // for a long time. That must not count as a failure of the relays, or the sender would send it a whole copy.
        let chunks = outgoing.blob.manifest().map_or(0, |manifest| manifest.chunks().len());
        let relays_deadline = (receivers.len() > chunks)
            .then(|| begun + 2 * self.estimates(Exchange::Swarm, &outgoing.blob, receivers).swarm_duration());

        let serve = async |receiver: NodeId| {
            // Enter the receiver's queue, so that transfers of older checkpoints wait for this one.
            let _queued =
                outgoing.subject.write.map(|write| self.enqueue(receiver, write, outgoing.blob.size()));
            let holding = self.offer(receiver, outgoing).await;
            unanswered.send_modify(|count| *count -= 1);

            match (holding, &turns) {
                (Ok(Holding::Stored | Holding::Nothing), _) => return,
                (Ok(Holding::Missing { chunks, has_base }), Some(turns)) => {
                    locked(turns).misses(receiver, chunks.into_iter().flatten().collect(), has_base);
                    // Wait briefly for the other receivers to answer, because pieces are relayed only to
                    // nodes that have reported which chunks they lack.
                    let mut unanswered = unanswered.subscribe();
                    let _ =
                        timeout(OFFER_GRACE.max(begun.elapsed()), unanswered.wait_for(|count| *count == 0))
                            .await;

                    let place = places.acquire().await;
                    let lanes = if outgoing.blob.size() < PIPELINED_BYTES.get() { 1 } else { 2 };
                    join_all((0..lanes).map(|_| self.send_turns(receiver, outgoing, turns))).await;
                    drop(place);
                    if let Some(deadline) = relays_deadline {
                        let _ = timeout_at(deadline, self.wait_for_relays(receiver, outgoing)).await;
                    }
                }
                _ => {}
            }
            self.push_unless_gone(receiver, outgoing, Opening::Ask).await;
        };

        let served = receivers.iter().map(async |receiver| {
            serve(*receiver).await;
            on_reached(*receiver);
        });
        join_all(served).await;
    }

    /// Waits until `receiver` has all chunks or cannot be reached. It answers each request only after a pause.
    async fn wait_for_relays(&self, receiver: NodeId, outgoing: &Outgoing) {
        while let Ok(Holding::Missing { .. }) = self.missing(receiver, outgoing).await {}
    }

    /// Sends pieces to `receiver`, one after the other, until none is left for it.
    async fn send_turns(&self, receiver: NodeId, outgoing: &Outgoing, turns: &Mutex<Turns<'_>>) {
        loop {
            let Some(turn) = locked(turns).next(receiver) else { return };
            let to = (receiver, turn.relay_to.clone());
            if self.send_piece(to, outgoing, turn.chunks.clone(), turn.has_base).await.is_err() {
                locked(turns).failed(receiver, &turn);
            }
        }
    }
}

/// The queue of pieces that this node relays to one peer, one piece at a time.
#[derive(Clone)]
struct Lane {
    waiting: Arc<Semaphore>,
    /// Locked while a piece is being sent to the peer.
    sending: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Lane {
    fn default() -> Self {
        Self { waiting: Arc::new(Semaphore::new(MAX_QUEUED_PIECES.get())), sending: Arc::default() }
    }
}

/// Arrival statistics for the pieces of one blob. The receiver uses them to judge whether more pieces are on
/// their way.
#[derive(Debug, Clone, Copy)]
struct Pace {
    digest: Digest,
    last: Instant,
    longest_gap: Duration,
    pieces: u64,
    /// How long the relaying of a piece may take, judging by the pieces from the sender.
    relay_time: Duration,
}

/// The receiver-side state of swarm transfers.
pub(super) struct Relay {
    lanes: Mutex<BTreeMap<NodeId, Lane>>,
    sending: Arc<Semaphore>,
    /// When this node last responded to a piece from each sender. The time from that response to the sender's
    /// next piece indicates the speed of the link.
    answered: Mutex<BTreeMap<NodeId, Instant>>,
    paces: Mutex<VecDeque<Pace>>,
    /// The background tasks of swarm transfers, or `None` once the relay is closed.
    background: Mutex<Option<JoinSet<()>>>,
}

impl Default for Relay {
    fn default() -> Self {
        Self {
            lanes: Mutex::default(),
            sending: Arc::new(Semaphore::new(MAX_RELAYS.get())),
            answered: Mutex::default(),
            paces: Mutex::default(),
            background: Mutex::new(Some(JoinSet::new())),
        }
    }
}

impl Relay {
    pub(super) fn close(&self) {
        drop(locked(&self.background).take());
    }

    /// Runs `task` in the background. Returns `None` and drops the task if the relay is closed.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<AbortHandle> {
        let mut background = locked(&self.background);
        let running = background.as_mut()?;
        while running.try_join_next().is_some() {}
        Some(running.spawn(task))
    }

    pub(super) fn answered(&self, sender: NodeId) {
        locked(&self.answered).insert(sender, Instant::now());
    }

    /// Returns how long the response to the piece just received from `sender` may wait for the piece to be
    /// relayed.
    pub(super) fn ack_deadline(&self, sender: NodeId) -> Duration {
        let took = locked(&self.answered).get(&sender).map(Instant::elapsed).unwrap_or_default();
        MAX_TURN.max(took * MAX_RELAY_SLOWDOWN)
    }

    pub(super) fn arrived(&self, digest: Digest, relay_time: Duration) {
        let mut paces = locked(&self.paces);
        let now = Instant::now();
        let known = paces.iter().position(|pace| pace.digest == digest).and_then(|at| paces.remove(at));
        let (longest_gap, pieces) =
            known.map_or_else(Default::default, |pace| (pace.longest_gap.max(now - pace.last), pace.pieces));
        let relay_time = known.map_or(relay_time, |pace| pace.relay_time.max(relay_time));
        paces.push_front(Pace { digest, last: now, longest_gap, pieces: pieces + 1, relay_time });
        paces.truncate(PACES_REMEMBERED.get());
    }

    /// Waits until the blob `digest` is complete, or no more pieces of it arrive.
    pub(super) async fn wait_until_idle(&self, transfers: &Transfers, digest: Digest) {
        let pace = || {
            let paces = locked(&self.paces);
            paces
                .iter()
                .find(|pace| pace.digest == digest)
                .map_or_else(Default::default, |pace| (pace.pieces, pace.longest_gap, pace.relay_time))
        };
        let blobs = transfers.blobs();
        while !blobs.holds(digest) {
            let (pieces, longest_gap, relay_time): (u64, Duration, Duration) = pace();
            let has_new_piece = || matches!(pace(), (received, ..) if received != pieces);
            let next_piece = blobs.until(|| (has_new_piece() || blobs.holds(digest)).then_some(()));
            let rest = IDLE_AFTER.max(2 * longest_gap);
            // Limit the wait according to the gaps between earlier pieces. Otherwise unrelated traffic with a
            // slow node would count as progress and prolong the wait.
            let limit = if longest_gap.is_zero() { stall_timeout(0).max(relay_time) } else { rest * 2 };
            if !matches!(timeout(limit, transfers.timers.transfer(None, rest, next_piece)).await, Ok(Ok(())))
            {
                return;
            }
        }
    }

    /// Relays a piece to the nodes in its `relay_to`. The future completes when the first of them has it, or
    /// when all attempts have failed.
    pub(super) fn pass_on(
        &self,
        transfers: &Transfers,
        mut piece: Piece,
        body: Bytes,
    ) -> impl Future<Output = ()> + Send + use<> {
        let receivers = std::mem::take(&mut piece.relay_to);
        let (passed, mut first) = mpsc::channel(1);
        if !receivers.is_empty() {
            let frame = Frame::new(wire::BLOB_PIECE, wire::encode(&piece)).with_segment(body);
            let peers = transfers.transport.peers();
            for receiver in receivers.into_iter().filter(|receiver| peers.contains(receiver)) {
                self.relay_to(receiver, transfers, frame.clone(), passed.clone());
            }
        }
        async move {
            drop(passed);
            first.recv().await;
        }
    }

    fn relay_to(&self, receiver: NodeId, transfers: &Transfers, frame: Frame, passed: mpsc::Sender<()>) {
        let Lane { waiting, sending } = locked(&self.lanes).entry(receiver).or_default().clone();
        let Ok(place) = waiting.try_acquire_owned() else { return };
        let all_sending = self.sending.clone();
        let transport = transfers.transport.clone();
        let class = transfers.classes.bulk;
        self.spawn(async move {
            let _one_after_another = sending.lock().await;
            let turn = all_sending.acquire().await;
            let mut sent = transport.request(receiver, class, frame);
            let in_time = timeout(MAX_TURN, &mut sent).await;
            drop(turn);
            let sent = match in_time {
                Ok(sent) => sent,
                Err(_) => sent.await,
            };
            // On failure, the original sender pushes the missing chunks later.
            if sent.is_ok() {
                let _ = passed.try_send(());
            }
            drop(place);
        });
    }
}
