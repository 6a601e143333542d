//! Direct delivery: the writer sends every copy itself, those of a quorum first.
//!
//! The quorum's copies run at the same time, which fills a link of any length. They go to the receivers that were
//! fastest last time. A node that has not written yet lets all receivers race for the first few chunks instead,
//! or starts with the nearest ones if there is only one chunk.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::SliceRandom;
use tokio::time::{Instant, timeout};

use super::protocol::{Holding, pieces};
use super::strategy::Strategy;
use super::tree::push_limit;
use super::write::Write;
use super::{HEDGE_AFTER, PIECE_BYTES, Transfer, locked};
use crate::blobs::Sender;
use crate::checkpoint::NodeId;

/// The race is for one in this many bytes of a blob.
const RACE_SHARE: u64 = 32;

/// Number of concurrent copies after the quorum. They leave most of a shared link to other traffic.
const BACKGROUND_COPIES: usize = 2;

/// How the receivers beyond the quorum get their copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    Direct,
    Relayed,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<NodeId>,
    running: BTreeSet<NodeId>,
}

impl Queue {
    fn start_next(&mut self) {
        if !self.waiting.is_empty() {
            self.running.insert(self.waiting.remove(0));
        }
    }

    fn remove(&mut self, peer: NodeId) {
        self.waiting.retain(|waiting| *waiting != peer);
        self.running.remove(&peer);
    }
}

struct Direct<'a> {
    write: &'a Write,
    /// Whether receivers enter the queue by a race.
    races: bool,
    queue: Mutex<Queue>,
}

pub(super) async fn deliver(write: &Write, mut peers: Vec<NodeId>, rest: Rest) {
    if write.is_tiny() || peers.len() <= write.quorum().width() {
        write.is_queued.store(false, Ordering::Relaxed);
        join_all(peers.into_iter().map(async |peer| write.finish(peer, write.send(peer, None).await))).await;
        return;
    }

    peers.sort_by_cached_key(|peer| (write.history.rank(*peer), write.transfers.timers.round_trip(*peer)));
    let races = write.history.fastest.is_empty() && write.outgoing.blob.manifest().is_some();
    let waiting = if races { Vec::new() } else { peers.clone() };
    let direct = Direct { write, races, queue: Mutex::new(Queue { waiting, ..Queue::default() }) };
    tokio::select! {
        biased;
        () = direct.schedule(rest) => {}
        _ = join_all(peers.into_iter().map(|peer| direct.serve(peer))) => {}
    }
}

impl Direct<'_> {
    /// Starts the waiting copies. Runs until it is dropped.
    async fn schedule(&self, rest: Rest) {
        let write = self.write;
        let has_room = |width| {
            let queue = locked(&self.queue);
            queue.running.len() < width && !queue.waiting.is_empty()
        };
        let start_next = || {
            locked(&self.queue).start_next();
            write.changes.notify();
        };

        loop {
            write.until(|quorum| quorum.is_reached() || has_room(quorum.width())).await;
            if write.quorum().is_reached() {
                break;
            }
            start_next();
        }

        write.committed().await;
        let pace = locked(&write.transfers.history).pace;
        let per_copy = pace.map_or(write.pause(), |pace| pace.per_copy(write.bytes()));
        let _swarm = match rest {
            Rest::Direct => None,
            Rest::Relayed => self.relay(per_copy).await,
        };

        // If writes come faster than the link can carry all copies, every receiver should still get some.
        locked(&self.queue).waiting.shuffle(&mut *locked(&write.transfers.rng));
        loop {
            start_next();
            write.is_queued.store(has_room(usize::MAX), Ordering::Relaxed);
            write.until(|_| has_room(usize::MAX)).await;

            // Copies that take longer than this do not fill the link, so another one may start.
            let patience = per_copy * (BACKGROUND_COPIES as u32 + 1);
            let _ = timeout(patience, write.until(|_| has_room(BACKGROUND_COPIES))).await;
            write.give_way().await;
        }
    }

    /// Has other nodes send the waiting copies. The writer's own copies follow, and send only what is still missing.
    async fn relay(&self, per_copy: Duration) -> Option<Transfer> {
        let waiting = locked(&self.queue).waiting.clone();
        match waiting[..] {
            [] => None,
            [_] if self.write.history.is_comparison_due() => None,
            [peer] => {
                self.forward(peer, per_copy).await;
                None
            }
            _ => Some(self.start_swarm()),
        }
    }

    /// Has a replica pass the bytes on to `peer`. Gives up if that is much slower than a copy from the writer.
    async fn forward(&self, peer: NodeId, per_copy: Duration) {
        let write = self.write;
        let Write { transfers, outgoing, .. } = write;
        let Some(replica) = write.quorum().confirmed.first().copied() else { return };
        let Some(_claim) = transfers.blobs.try_claim(write.digest(), peer, Sender::Store) else { return };

        let forwarding = transfers.hand_over(replica, outgoing, vec![peer], per_copy);
        let _ = timeout(push_limit(write.bytes(), per_copy), forwarding).await;
        transfers.blobs.outbound().record_sent(write.digest(), peer);
    }

    fn start_swarm(&self) -> Transfer {
        let Write { transfers, outgoing, .. } = self.write;
        let mut queue = locked(&self.queue);
        let receivers = std::mem::take(&mut queue.waiting);
        queue.running.extend(&receivers);
        transfers.start_transfer(outgoing.clone(), receivers, Strategy::Swarm, Sender::Store)
    }

    async fn serve(&self, peer: NodeId) {
        let write = self.write;
        let mut connected = write.transfers.transport.connected();
        let leave_queue = || {
            locked(&self.queue).remove(peer);
            write.changes.notify();
        };

        let in_turn = tokio::select! {
            biased;
            _ = connected.wait_for(|peers| !peers.contains(&peer)) => None,
            is_stored = self.send_in_turn(peer) => is_stored,
        };
        leave_queue();

        // A receiver that has failed gets another try, for which no other one waits.
        let is_stored = match in_turn {
            Some(is_stored) => is_stored,
            None => write.send(peer, None).await,
        };
        write.finish(peer, is_stored);
    }

    /// Returns whether `peer` has confirmed the write, or `None` if it has failed before its turn.
    async fn send_in_turn(&self, peer: NodeId) -> Option<bool> {
        let write = self.write;
        // All receivers get the manifest at once, because those that have the chunks need no turn.
        let mut answer = None;
        if write.outgoing.blob.manifest().is_some() {
            let mut holding = write.transfers.offer(peer, &write.outgoing).await.ok()?;
            if self.races {
                holding = self.race(peer, holding).await?;
            }
            match holding {
                Holding::Missing { .. } => answer = Some(holding),
                settled => return Some(settled == Holding::Stored),
            }
        }

        let answered_at = Instant::now();
        write.until(|_| locked(&self.queue).running.contains(&peer)).await;
        let is_extra = write.quorum().is_reached();
        let is_served = write.transfers.blobs.outbound().is_served(write.digest(), peer);

        let begun = Instant::now();
        let is_stored = write.send(peer, answer.filter(|_| answered_at.elapsed() < HEDGE_AFTER)).await;
        if is_stored && is_extra && !is_served {
            locked(&write.transfers.history).record_extra_copy(peer, write.bytes(), begun.elapsed());
        }
        Some(is_stored)
    }

    /// Sends `peer` its first missing chunks, and then queues it. Returns what it has now.
    async fn race(&self, peer: NodeId, holding: Holding) -> Option<Holding> {
        let Write { transfers, outgoing, changes, .. } = self.write;
        let Holding::Missing { chunks, has_base } = holding else { return Some(holding) };
        let missing: Vec<u32> = chunks.into_iter().flatten().collect();
        let bytes = (self.write.bytes() / RACE_SHARE).min(PIECE_BYTES.get());
        let first = pieces(outgoing.blob.manifest()?, missing.iter().copied(), bytes).into_iter().next()?;
        let rest = Holding::missing(&missing[first.len()..], has_base);
        if transfers.send_piece((peer, Vec::new()), outgoing, first, has_base).await.ok()? {
            return Some(Holding::Stored);
        }

        locked(&self.queue).waiting.push(peer);
        changes.notify();
        Some(rest)
    }
}
