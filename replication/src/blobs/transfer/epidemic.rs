//! Epidemic delivery: every node that gets a blob passes it on to a few random peers.
//!
//! A node tells random peers a [`Rumour`] until *fan-out* of them have accepted it ("infect and die", Eugster et al.
//! 2004). A peer accepts only if it neither has the blob nor is receiving it, so rumours are redundant but bytes
//! are not. It pulls the chunks in order, and passes them on while later ones are still arriving.
//!
//! On a shared channel, an unlimited epidemic would complete no copy until it has nearly completed all. A rumour
//! therefore carries a number of copies, which each node splits among the peers that it infects (Spyropoulos et al.
//! 2005). The first *wave* makes the copies of a quorum. Further waves start where earlier ones have ended: for the
//! other receivers, for those that were missed, and when the quorum is late.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, stream};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::protocol::{DISK_FULL, Pull, refusal};
use super::pull::PullError;
use super::quorum::Quorum;
use super::write::Write;
use super::{HEDGE_AFTER, Transfers, locked, stall_timeout};
use crate::blobs::{Blobs, PinnedBlob};
use crate::checkpoint::{CheckpointId, Digest, NodeId};
use crate::event::StoreEvent;
use crate::net::transport::{Frame, Refusal};
use crate::net::wire;

/// A node gives up one of its infections after this many peers have declined.
const MAX_DECLINES: usize = 8;

/// Once the quorum has been late this often, the waves are probably stuck at a node, and the writer takes over.
const MAX_HEDGES: u32 = 4;

/// How often the writer checks that a wave is still moving, and how many nodes it asks at a time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CONCURRENT_CHECKS: usize = 4;

/// Tells a node that the sender has a blob, or is receiving it. The response is a [`Spread`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Rumour {
    write: CheckpointId,
    digest: Digest,
    bytes: u64,
    wave: u32,
    /// The nodes that may lack the blob. If the receiver is not among them, it has the blob and only passes it on.
    susceptible: Vec<NodeId>,
    /// How many of them the receiver should infect, directly or not, including itself.
    copies: usize,
}

/// The nodes that a rumour has infected. Empty if it was declined.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Spread {
    infected: Vec<NodeId>,
    /// Those of them that have not passed the blob on.
    idle: Vec<NodeId>,
}

impl Spread {
    fn merge(mut self, other: Self) -> Self {
        self.infected.extend(other.infected);
        self.idle.extend(other.idle);
        self
    }
}

/// Splits `copies` into at most `parts` nearly equal shares.
fn shares(copies: usize, parts: usize) -> impl Iterator<Item = usize> {
    (0..parts.min(copies)).map(move |part| (copies - part).div_ceil(parts))
}

pub(super) async fn deliver(write: &Write, peers: Vec<NodeId>) {
    let waves = run_waves(write, peers.iter().copied().collect()).shared();
    let serve = async |peer: NodeId| {
        let confirmed = async {
            while !write.confirmation(peer).await {
                sleep(HEDGE_AFTER).await;
            }
        };
        let is_stored = tokio::select! {
            biased;
            () = confirmed => true,
            () = waves.clone() => false,
        };
        if is_stored && !write.is_tiny() {
            locked(&write.transfers.history).record_arrival(peer, &write.quorum().pending);
        }

        // The writer itself serves the nodes that no wave has reached.
        write.finish(peer, is_stored || write.send(peer, None).await);
    };
    join_all(peers.into_iter().map(serve)).await;
}

/// Starts waves until all of `lacking` are infected, a wave infects nobody, or the waves are stuck.
async fn run_waves(write: &Write, mut lacking: BTreeSet<NodeId>) {
    let mut waves = FuturesUnordered::new();
    let mut idle = Vec::new();
    // The copies that finished waves have made, plus those that running waves are to make.
    let mut planned = 0;
    let mut is_for_all = write.is_tiny();
    // Whether something has changed since the last wave started.
    let mut has_news = false;
    let mut number = 0;
    let mut committed = std::pin::pin!(write.committed());

    while !lacking.is_empty() {
        tokio::select! {
            biased;
            Some((copies, spread)) = waves.next() => {
                let Spread { mut infected, idle: ends } = spread;
                infected.retain(|node| lacking.remove(node));
                if infected.is_empty() && waves.is_empty() {
                    break;
                }
                has_news |= !infected.is_empty();
                planned = planned + infected.len() - copies;
                idle.extend(ends.into_iter().filter(|node| infected.contains(node)));
                infected.iter().for_each(|node| write.transfers.blobs.outbound().record_sent(write.digest(), *node));
                continue;
            }
            () = write.until(|quorum| is_stuck(write, quorum)) => break,
            () = async {}, if is_for_all && waves.is_empty() => {}
            () = write.until(|quorum| !quorum.is_reached() && quorum.copies() > planned) => {}
            () = &mut committed, if !is_for_all => {
                is_for_all = true;
                has_news = true;
                continue;
            }
            // A slow node must not keep the others waiting for the end of its wave.
            () = sleep(write.pause()), if is_for_all && has_news => {}
        }

        let mut copies = write.quorum().copies().saturating_sub(planned);
        if is_for_all {
            write.is_queued.store(false, Ordering::Relaxed);
            copies = copies.max(lacking.len());
        } else if write.history.pace.is_none() {
            // A single receiver could be slow without anything to compare it with.
            copies = copies.max(write.transfers.fan_out);
        }
        planned += copies;
        has_news = false;
        number += 1;
        let seeds = idle.split_off(idle.len().saturating_sub(copies));
        waves.push(
            run_wave(write, rumour(write, number, &lacking, copies), seeds)
                .map(move |spread| (copies, spread)),
        );
    }

    // Confirmations follow the bytes by one flush.
    write.is_queued.store(false, Ordering::Relaxed);
    let confirmed = write.until(|quorum| quorum.pending.is_subset(&lacking));
    let _ = write.transfers.timers.reply(HEDGE_AFTER, confirmed).await;
}

/// Returns whether the writer should take over from the waves. That gains nothing if it is the source of all
/// pending nodes already.
fn is_stuck(write: &Write, quorum: &Quorum) -> bool {
    quorum.hedges >= MAX_HEDGES && !quorum.pending.iter().all(|node| is_neighbour(write, *node))
}

/// Returns whether `node` is getting the bytes from the writer itself.
fn is_neighbour(write: &Write, node: NodeId) -> bool {
    locked(&write.transfers.running).contains(&(node, write.digest()))
}

fn rumour(write: &Write, wave: u32, lacking: &BTreeSet<NodeId>, copies: usize) -> Rumour {
    let digest = write.digest();
    let mut susceptible: Vec<NodeId> = lacking.intersection(&write.quorum().pending).copied().collect();
    susceptible.retain(|node| !write.transfers.blobs.outbound().is_served(digest, *node));

    // Beyond its neighbours, the writer does not know which nodes are late, and might choose them as spares.
    let earlier_copies = write.quorum().copies().saturating_sub(copies);
    let is_late = wave == 2 && !write.quorum().is_reached();
    let can_choose_spares = is_late && earlier_copies <= write.transfers.fan_out;
    if can_choose_spares || (wave == 1 && write.history.has_met_slow_nodes()) {
        // A slow node would hold up all nodes that it infects.
        susceptible.retain(|node| !is_neighbour(write, *node));
        susceptible.sort_by_cached_key(|node| write.history.rank(*node));
        susceptible.truncate(copies);
    }
    Rumour { write: write.id, digest, bytes: write.bytes(), wave, susceptible, copies }
}

/// Spreads `rumour` from `seeds`, which have the blob, or from this node if there are none.
async fn run_wave(write: &Write, rumour: Rumour, seeds: Vec<NodeId>) -> Spread {
    let transfers = &write.transfers;
    let spreading = async {
        if seeds.is_empty() {
            return transfers.infect_peers(&rumour).await;
        }
        let seeded = seeds.iter().zip(shares(rumour.copies, seeds.len()));
        let spreads = join_all(seeded.map(|(seed, copies)| transfers.tell(*seed, &rumour, copies))).await;
        spreads.into_iter().fold(Spread::default(), Spread::merge)
    };

    let spread = tokio::select! {
        biased;
        spread = spreading => spread,
        () = watch_progress(write) => Spread::default(),
    };
    if spread.infected.is_empty() {
        // Another wave would fail in the same way if it started now.
        sleep(HEDGE_AFTER).await;
    }
    spread
}

/// Keeps the write from timing out while peers pass the blob on among themselves. Returns once none does.
async fn watch_progress(write: &Write) {
    let transfers = &write.transfers;
    loop {
        sleep(CHECK_INTERVAL).await;
        let pending = write.quorum().pending.clone();
        let answers =
            stream::iter(pending).map(|peer| transfers.ask_if_under_way(peer, write.digest(), peer));
        let mut answers = answers.buffer_unordered(CONCURRENT_CHECKS);
        loop {
            match answers.next().await {
                Some(Some(true)) => break transfers.timers.record_remote_progress(),
                Some(_) => {}
                None => return,
            }
        }
    }
}

/// This node's pull of a blob for one wave. A later wave or an offer may take over.
struct Infection<'a> {
    blobs: &'a Blobs,
    digest: Digest,
    wave: u32,
}

impl<'a> Infection<'a> {
    /// Returns `None` if this node declines `rumour`.
    fn begin(blobs: &'a Blobs, &Rumour { write, digest, wave, .. }: &Rumour) -> Option<Self> {
        if blobs.holds(digest) || blobs.is_obsolete(write, digest) {
            return None;
        }

        // If a later wave finds most chunks missing, the current source is probably slow.
        let lags = blobs.incoming(digest).is_some_and(|incoming| {
            incoming.manifest().is_some_and(|manifest| 2 * incoming.missing().len() > manifest.chunks().len())
        });
        let mut infections = blobs.infections();
        if infections.get(&digest).is_some_and(|current| *current >= wave || !lags) {
            return None;
        }
        infections.insert(digest, wave);
        Some(Self { blobs, digest, wave })
    }

    async fn replaced(&self) {
        let is_replaced = || self.blobs.infections().get(&self.digest) != Some(&self.wave);
        self.blobs.until(|| is_replaced().then_some(())).await;
    }
}

impl Drop for Infection<'_> {
    fn drop(&mut self) {
        self.blobs.infections().retain(|digest, wave| (*digest, *wave) != (self.digest, self.wave));
    }
}

impl Transfers {
    /// Passes `rumour` on to random peers, and waits until they and those that they infect have the blob.
    async fn infect_peers(&self, rumour: &Rumour) -> Spread {
        let mut peers = self.transport.connected().borrow().clone();
        let susceptible: BTreeSet<&NodeId> = rumour.susceptible.iter().collect();
        peers.retain(|peer| susceptible.contains(peer));
        // The order is random but lasting, because a connection that was used before has a large congestion window.
        peers.sort_by_cached_key(|peer| {
            *locked(&self.neighbours).entry(*peer).or_insert_with(|| locked(&self.rng).random())
        });
        // A peer that is still busy with this node's earlier rumour may be why the quorum is late.
        let reserve = |peer| Some((peer, self.try_exclusive(peer, rumour.digest)?));
        let peers = Mutex::new(peers.into_iter().rev());

        let infect_one = async |copies: usize| {
            for _ in 0..MAX_DECLINES {
                let Some((peer, _reserved)) = locked(&peers).find_map(reserve) else { break };
                let spread = self.tell(peer, rumour, copies).await;
                if !spread.infected.is_empty() {
                    return spread;
                }
            }
            Spread::default()
        };
        let spreads = join_all(shares(rumour.copies, self.fan_out).map(infect_one)).await;
        spreads.into_iter().fold(Spread::default(), Spread::merge)
    }

    async fn tell(&self, peer: NodeId, rumour: &Rumour, copies: usize) -> Spread {
        let request = Frame::new(wire::BLOB_RUMOUR, wire::encode(&Rumour { copies, ..rumour.clone() }));
        let response = self.transport.request(peer, self.classes.bulk, request).await;
        response.ok().and_then(|response| wire::decode(&response.head).ok()).unwrap_or_default()
    }

    pub(super) async fn on_rumour(&self, from: NodeId, rumour: Rumour) -> Result<Frame, Refusal> {
        let digest = rumour.digest;
        // Otherwise a faulty peer could keep this node busy, so that it declines all honest ones.
        if locked(&self.false_rumours).get(&from) == Some(&digest) {
            return Err(refusal("the sender has failed to serve this blob"));
        }
        if !rumour.susceptible.contains(&self.transport.local()) {
            let _pinned = self.blobs.get(digest).ok_or_else(|| refusal("this node lacks the blob"))?;
            return Ok(wire::response(&self.infect_peers(&rumour).await));
        }

        self.blobs.require_space(rumour.bytes).map_err(|_| refusal(DISK_FULL))?;
        let Some(infection) = Infection::begin(&self.blobs, &rumour) else {
            return Ok(wire::response(&Spread::default()));
        };
        let spread = self.pull_and_pass_on(from, rumour, infection).await;
        if matches!(spread, Err(PullError::NotHere | PullError::Corrupt)) {
            locked(&self.false_rumours).insert(from, digest);
        }
        if matches!(spread, Err(PullError::NotHere)) {
            self.observer.observe(StoreEvent::FalseClaim { from, digest });
        }
        Ok(wire::response(&spread.unwrap_or_default()))
    }

    async fn pull_and_pass_on(
        &self,
        from: NodeId,
        mut rumour: Rumour,
        infection: Infection<'_>,
    ) -> Result<Spread, PullError> {
        let Rumour { write, digest, bytes, .. } = rumour;
        let local = self.transport.local();
        let base = self.blobs.base(write.slot, digest);
        let pull =
            Pull { base: base.as_ref().map(PinnedBlob::digest), waits: true, ..Pull::root(digest, bytes) };
        let incoming = self.pull_root(from, &pull, None).await?;
        incoming.stage(Some(write));

        let pulling = async {
            let infection = infection;
            tokio::select! {
                biased;
                pulled = self.pull_chunks(from, &incoming, pull) => return pulled,
                // The requests have their own timeouts, but a write to a hung disk has none.
                () = self.timers.stalled(Some(from), stall_timeout(bytes)) => return Err(PullError::Unanswered),
                () = infection.replaced() => {}
            }
            self.timers
                .transfer(None, CHECK_INTERVAL, self.blobs.arrival(digest))
                .await
                .or(Err(PullError::Unanswered))
        };

        rumour.susceptible.retain(|node| *node != local);
        rumour.copies = rumour.copies.saturating_sub(1);
        let (_, mut spread) = futures_util::try_join!(pulling, self.infect_peers(&rumour).map(Ok))?;
        if spread.infected.is_empty() {
            spread.idle.push(local);
        }
        spread.infected.push(local);
        Ok(spread)
    }
}
