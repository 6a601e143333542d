//! The state of the failure detector: which nodes are suspected, and since when. This module does no I/O;
//! [`super::probe`] sends the messages.
//!
//! The detector follows SWIM (Das, Gupta and Motivala, 2002). Every node keeps a table with an *incarnation*
//! number for each node: even means trusted, and odd means suspected. When a probe fails, the prober raises
//! the target's number to the next odd one. The target refutes the suspicion by raising it again. Tables are
//! merged by taking the larger number, so they converge in any order.
//!
//! Unlike in SWIM, nodes gossip only suspicions, never that a node is dead. Each node declares a suspect dead
//! by its own timer, and a refutation revives the suspect at any time. If deaths were gossiped, each side of
//! a healed partition would convince the other that its nodes are dead, including a healthy aggregator.
//!
//! As in Lifeguard (Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure
//! detection", 2018), a node that is slow itself, or sits behind a bad link, probes less often and waits
//! longer before it blames a peer. Lifeguard has to count missed answers, because its datagrams get lost. Our
//! transport is reliable, so loss shows as delay, and the detector measures how long answers take. A crashed
//! peer never answers, so crashes do not slow down the detection of further crashes.

use std::collections::BTreeMap;
use std::time::Duration;

use replication::NodeId;
use tokio::time::Instant;

use super::MAX_NODES;
use super::announce::MAX_COUNTER;

/// The failure detection timeout is divided by this number to get the timeout of a single probe.
const PROBES_PER_TIMEOUT: u32 = 6;

/// Slow answers lengthen the timeout of a probe to at most this many detection timeouts.
const MAX_PROBE_TIMEOUTS: u32 = 4;

/// A peer that has answered fewer probes than this is assumed to be as slow as the slowest peer.
const MIN_ANSWERS: u8 = 3;

/// The incarnation numbers of all nodes that were ever suspected, by ascending id.
pub(super) type Incarnations = Vec<(NodeId, u64)>;

/// A short hash that two nodes compare to check that their state is equal.
pub(super) type Fingerprint = [u8; 4];

pub(super) fn fingerprint(words: impl IntoIterator<Item = u64>) -> Fingerprint {
    let bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
    let [a, b, c, d, ..] = *blake3::hash(&bytes).as_bytes();
    [a, b, c, d]
}

/// The time that the slowest recent answer took. An answer is forgotten gradually, over about `MEMORY` later
/// ones.
#[derive(Debug, Clone, Copy, Default)]
struct SlowestAnswer<const MEMORY: u32> {
    took: Duration,
    answers: u8,
}

impl<const MEMORY: u32> SlowestAnswer<MEMORY> {
    fn record(&mut self, took: Duration) {
        self.took = (self.took - self.took / MEMORY).max(took);
        self.answers = self.answers.saturating_add(1);
    }
}

/// The detector's verdict on a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    #[default]
    Alive,
    /// The peer is suspected, and half of its time to refute the suspicion has passed. If it is the
    /// aggregator, this node would vote for a successor, but does not start an election yet.
    Doubted,
    Dead,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    incarnation: u64,
    /// When this node learned of this incarnation number. If the number marks a suspicion, the time to refute
    /// it runs from here.
    since: Instant,
}

impl Entry {
    fn is_suspected(&self) -> bool {
        self.incarnation % 2 == 1
    }
}

/// The result of [`Suspicions::merge`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Merged {
    pub(super) changed: bool,
    /// Peers that have become suspected.
    pub(super) suspected: Vec<NodeId>,
    /// Whether this node refuted a suspicion of itself.
    pub(super) refuted: bool,
}

/// One node's table of suspicions.
#[derive(Debug)]
pub(super) struct Suspicions {
    local: NodeId,
    interval: Duration,
    /// The detection timeout: the intended mean time from a node's crash until it is declared dead.
    timeout: Duration,
    entries: BTreeMap<NodeId, Entry>,
    slowest_of: BTreeMap<NodeId, SlowestAnswer<16>>,
    slowest: SlowestAnswer<128>,
    fingerprint: Fingerprint,
    /// When [`Self::is_awake`] was last called. A long gap between calls shows that this process was paused.
    checked_at: Instant,
    /// When this process last resumed from a pause.
    resumed_at: Option<Instant>,
}

impl Suspicions {
    /// Creates the table of a node that probes once per `interval` and detects a crash after about `timeout`.
    pub(super) fn new(local: NodeId, interval: Duration, timeout: Duration, now: Instant) -> Self {
        let entries = BTreeMap::new();
        let fingerprint = fingerprint([]);
        Self {
            local,
            interval,
            timeout,
            entries,
            slowest_of: BTreeMap::new(),
            slowest: SlowestAnswer::default(),
            fingerprint,
            checked_at: now,
            resumed_at: None,
        }
    }

    /// Sets the detection timeout. The caller lengthens it when round trips are slow.
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Records that `peer` answered after `took`, to a probe whose timeout was `allowed`. The answer counts as
    /// no slower than that, so that one pause or partition at most doubles the timeout.
    pub(super) fn record_answer(&mut self, peer: NodeId, took: Duration, allowed: Duration) {
        self.slowest.record(took.min(allowed));
        let own = self.slowest_of.entry(peer).or_default();
        // A lossy link hardly ever answers promptly. So the slow answers were due to an outage that is over, and
        // repeated outages must not add up.
        if took * 4 <= self.timeout / PROBES_PER_TIMEOUT {
            own.took /= 2;
        }
        own.record(took.min(allowed));
    }

    /// How long the slowest recent answer of any peer took.
    pub(super) fn slowest_answer(&self) -> Duration {
        self.slowest.took
    }

    /// How long an answer of `peer` may take. A peer is judged by its own answers as soon as there are enough
    /// of them, so that a bad link elsewhere does not delay the detection of its crash.
    pub(super) fn slowest_answer_of(&self, peer: NodeId) -> Duration {
        let own = self.slowest_of.get(&peer).copied().unwrap_or_default();
        if own.answers >= MIN_ANSWERS { own.took } else { own.took.max(self.slowest.took) }
    }

    /// How long a probe waits for `peer`, given the round-trip time that the transport reports.
    pub(super) fn probe_timeout(&self, peer: NodeId, round_trip: Duration) -> Duration {
        (self.slowest_answer_of(peer) * 2)
            .clamp(self.timeout / PROBES_PER_TIMEOUT, self.max_probe_timeout())
            .max(round_trip * 2)
    }

    pub(super) fn max_probe_timeout(&self) -> Duration {
        self.timeout * MAX_PROBE_TIMEOUTS
    }

    /// Returns how long a suspected node has to refute the suspicion before it is declared dead.
    ///
    /// This is the detection timeout minus the mean time that probing takes to raise the suspicion, but at
    /// least twice as long as the node's recent answers took. One full detection timeout is added for each
    /// time the node was wrongly declared dead.
    fn time_to_refute(&self, node: NodeId) -> Duration {
        let probing = self.interval * 3 / 4 + self.timeout * 2 / PROBES_PER_TIMEOUT;
        self.timeout.saturating_sub(probing).max(self.slowest_answer_of(node) * 2)
    }

    /// Returns whether this node may suspect its peers. After this process was paused, the result is false
    /// for one detection timeout, because the peers' silence during the pause is no evidence of failure.
    /// Pauses are detected from the gaps between calls, so call this at least once per probe interval.
    pub(super) fn is_awake(&mut self, now: Instant) -> bool {
        if now.duration_since(self.checked_at) > (self.timeout / 2).max(self.interval * 2) {
            self.resumed_at = Some(now);
            let before = self.checked_at;
            let pending = |node: &&NodeId| self.health(**node, before) != Health::Dead;
            let pending: Vec<NodeId> = self.entries.keys().filter(pending).copied().collect();
            pending.into_iter().for_each(|node| self.restart_timer(node, now));
        }
        self.checked_at = now;
        self.resumed_at.is_none_or(|at| now >= at + self.timeout)
    }

    /// Restarts the timer after which a suspected `node` is declared dead.
    pub(super) fn restart_timer(&mut self, node: NodeId, now: Instant) {
        self.entries.entry(node).and_modify(|entry| entry.since = now);
    }

    /// Suspects `node` after a failed probe. Returns false if it is suspected already.
    pub(super) fn suspect(&mut self, node: NodeId, now: Instant) -> bool {
        let incarnation = self.entries.get(&node).map_or(0, |entry| entry.incarnation);
        self.merge(&[(node, incarnation | 1)], now).changed
    }

    /// Merges the table of a peer, and refutes a suspicion of this node.
    pub(super) fn merge(&mut self, table: &[(NodeId, u64)], now: Instant) -> Merged {
        let mut merged = Merged::default();
        for &(node, mut incarnation) in table {
            let known = self.entries.get(&node);
            let is_full = known.is_none() && self.entries.len() >= MAX_NODES;
            if is_full
                || incarnation > MAX_COUNTER
                || incarnation <= known.map_or(0, |entry| entry.incarnation)
            {
                continue;
            }
            if incarnation % 2 == 1 && node == self.local {
                incarnation += 1;
                merged.refuted = true;
            } else if incarnation % 2 == 1 {
                merged.suspected.push(node);
            }
            self.entries.insert(node, Entry { incarnation, since: now });
            merged.changed = true;
        }

        if merged.changed {
            self.fingerprint = Self::fingerprint_of(&self.table());
        }
        merged
    }

    pub(super) fn table(&self) -> Incarnations {
        self.entries.iter().map(|(node, entry)| (*node, entry.incarnation)).collect()
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    pub(super) fn fingerprint_of(table: &[(NodeId, u64)]) -> Fingerprint {
        fingerprint(table.iter().flat_map(|(node, incarnation)| [node.0, *incarnation]))
    }

    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.entries.get(&node).is_some_and(Entry::is_suspected)
    }

    /// Returns when the suspected `node` becomes [`Health::Doubted`], and when it is declared dead.
    fn deadlines(&self, node: NodeId, entry: &Entry) -> [Instant; 2] {
        let time = self.time_to_refute(node);
        [entry.since + time / 2, entry.since + time]
    }

    pub(super) fn health(&self, node: NodeId, now: Instant) -> Health {
        match self
            .entries
            .get(&node)
            .filter(|entry| entry.is_suspected())
            .map(|entry| self.deadlines(node, entry))
        {
            Some([_, dead]) if now >= dead => Health::Dead,
            Some([doubted, _]) if now >= doubted => Health::Doubted,
            _ => Health::Alive,
        }
    }

    /// Returns the next time at which a suspected node becomes doubted or dead, unless it refutes the
    /// suspicion.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        let suspected = self.entries.iter().filter(|(_, entry)| entry.is_suspected());
        suspected.flat_map(|(node, entry)| self.deadlines(*node, entry)).filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    /// Creates a table in which a suspected node has 1200 - 75 - 400 = 725 ms to refute the suspicion.
    fn table(local: u64, now: Instant) -> Suspicions {
        Suspicions::new(NodeId(local), ms(100), ms(1200), now)
    }

    #[test]
    fn a_suspect_is_doubted_then_dead_and_a_refutation_revives_it() {
        let start = Instant::now();
        let mut own = table(1, start);
        let mut peer = table(2, start);
        assert!(own.suspect(PEER, start) && !own.suspect(PEER, start + ms(300)));
        let health = [300, 400, 724, 725].map(|after| own.health(PEER, start + ms(after)));
        assert_eq!(health, [Health::Alive, Health::Doubted, Health::Doubted, Health::Dead]);
        assert_eq!(own.next_change(start + ms(400)), Some(start + ms(725)));

        let stale = own.table();
        let later = start + ms(60_000);
        assert!(peer.merge(&stale, later).refuted);
        own.merge(&peer.table(), later);
        assert_eq!((own.health(PEER, later), own.fingerprint()), (Health::Alive, peer.fingerprint()));
        assert_eq!(own.merge(&stale, later), Merged::default());
    }

    #[test]
    fn the_verdict_of_another_node_only_starts_the_local_timer() {
        let start = Instant::now();
        let mut isolated = table(3, start);
        let mut own = table(1, start);
        isolated.suspect(PEER, start);
        let healed = start + ms(30_000);
        assert_eq!(isolated.health(PEER, healed), Health::Dead);
        assert_eq!(own.merge(&isolated.table(), healed).suspected, [PEER]);
        assert_eq!(own.health(PEER, healed), Health::Alive);
    }

    #[test]
    fn a_pause_of_this_process_restarts_pending_timers_only() {
        let start = Instant::now();
        let mut own = table(1, start);
        own.suspect(NodeId(3), start);
        assert!((1..=10).all(|tick| own.is_awake(start + ms(100 * tick))));
        own.suspect(PEER, start + ms(1000));
        let resumed = start + ms(9000);
        assert!(!own.is_awake(resumed));
        assert_eq!(
            [own.health(PEER, resumed), own.health(NodeId(3), resumed)],
            [Health::Alive, Health::Dead]
        );
        let awake: Vec<bool> = (1..=12).map(|tick| own.is_awake(resumed + ms(100 * tick))).collect();
        assert_eq!(awake.iter().position(|awake| *awake), Some(11));
    }

    #[test]
    fn slow_answers_lengthen_the_timeouts_step_by_step_and_are_forgotten() {
        let now = Instant::now();
        let mut own = table(1, now);
        let answer = |own: &mut Suspicions, took| {
            let allowed = own.probe_timeout(PEER, ms(1));
            own.record_answer(PEER, took, allowed);
            allowed
        };
        assert_eq!(
            [(); 7].map(|()| answer(&mut own, ms(5000))),
            [200, 400, 800, 1600, 3200, 4800, 4800].map(ms)
        );
        assert_eq!(own.probe_timeout(NodeId(3), ms(1)), ms(4800), "nothing is known of this peer");
        (0..MIN_ANSWERS).for_each(|_| own.record_answer(NodeId(3), ms(1), ms(4800)));
        own.merge(&[(PEER, 1), (NodeId(3), 1)], now);
        assert_eq!(
            [PEER, NodeId(3)].map(|node| own.health(node, now + ms(725))),
            [Health::Alive, Health::Dead]
        );
        assert_eq!([(); 7].map(|()| answer(&mut own, ms(1)))[6], ms(200));
    }

    #[test]
    fn the_table_is_bounded() {
        let now = Instant::now();
        let mut own = table(1, now);
        assert!(!own.merge(&[(NodeId(1), u64::MAX)], now).changed);
        let flood: Incarnations = (0..2 * MAX_NODES as u64).map(|node| (NodeId(node), 1)).collect();
        own.merge(&flood, now);
        assert_eq!(own.table().len(), MAX_NODES);
    }
}
