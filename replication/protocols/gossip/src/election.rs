//! Leader election: when this node becomes a candidate, which epoch it promises, and which epoch is current.
//!
//! A candidate asks its peers to *promise* its epoch, much like requesting votes in Raft. A node that has
//! promised an epoch accepts no writes of lower epochs.
//!
//! Writes and elections both need a majority. The winner therefore hears of every acknowledged write from at
//! least one node.
//!
//! This module does no I/O. The caller passes in the live nodes, their profiles, the time and a random
//! generator, and carries out the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use replication::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::announce::MAX_COUNTER;

/// How many heartbeat intervals a node waits for another candidate to win before it becomes a candidate
/// itself. After startup, a node also waits at most this long for its peers' suitability scores, which
/// determine who becomes a candidate first.
const START_INTERVALS: u32 = 4;

/// How many heartbeat intervals the target of a leadership transfer keeps retrying its election. Retries are
/// needed because messages can be lost and connections may not be open yet. The old aggregator starts no
/// election of its own during this time.
const TRANSFER_INTERVALS: u32 = 8;

/// How many heartbeat intervals longer a candidate waits while it lacks the newest checkpoint, so that the
/// next two candidates get their turns first.
const BEHIND_INTERVALS: u32 = 5;

/// What a node tells all others about itself when it starts. A later start has the greater profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Profile {
    /// The node's restart counter.
    pub(super) life: u64,
    /// The node's suitability score, by which candidates are ranked.
    pub(super) score: u32,
}

/// What a node knows of the aggregator. Newer knowledge compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Leadership {
    pub(super) epoch: Option<Epoch>,
    /// How often the aggregator of `epoch` has resigned or withdrawn its resignation. So the number is odd
    /// while it asks to be replaced.
    pub(super) resignations: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Wait until something changes.
    Idle,
    /// Decide again at this time.
    WaitUntil(Instant),
    StartElection,
}

/// The election state that is kept on disk, so that a restarted node neither breaks a promise nor reuses an
/// epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Promises {
    /// Highest epoch that the node has promised. It accepts no writes of lower epochs.
    pub(super) promised: Epoch,
    /// Highest epoch counter that the node has seen.
    pub(super) counter: u64,
}

#[derive(Debug)]
pub(super) struct Election {
    local: NodeId,
    /// Number of members.
    nodes: usize,
    interval: Duration,
    started: Instant,
    promises: Promises,
    /// Highest epoch that a peer has promised. That peer refuses writes of lower epochs.
    fenced: Epoch,
    /// Highest epoch in which a peer believes this node to be the aggregator. After a restart, this can be an
    /// epoch that this node no longer leads.
    followed_in: Option<Epoch>,
    current: Option<Epoch>,
    /// Odd while the current aggregator has lost contact with the majority; see [`Leadership`].
    resignations: u64,
    /// Whether a reachable node holds a newer global checkpoint than this node.
    is_behind: bool,
    /// Epoch of the aggregator that asked this node to take over, and when the request expires.
    transfer: Option<(Epoch, Instant)>,
    /// When this node becomes a candidate if there is still no aggregator.
    due: Option<Instant>,
    /// This node does not become a candidate before this time: another candidate is running, or its own last
    /// election failed.
    back_off_until: Option<Instant>,
}

impl Election {
    /// Creates the election state of node `local` in a cluster of `nodes` members. `promises` is the state
    /// that the node saved before a restart.
    pub(super) fn new(
        local: NodeId,
        nodes: usize,
        interval: Duration,
        promises: Promises,
        now: Instant,
    ) -> Self {
        Self {
            local,
            nodes,
            interval,
            started: now,
            promises,
            fenced: Epoch::default(),
            followed_in: None,
            current: None,
            resignations: 0,
            is_behind: false,
            transfer: None,
            due: None,
            back_off_until: None,
        }
    }

    /// Sets the interval that all election delays are multiples of. The caller lengthens it when round trips
    /// are slow.
    pub(super) fn set_interval(&mut self, interval: Duration) {
        self.interval = interval;
    }

    /// Records that a peer follows `epoch`, whose aggregator is this node. Returns whether `epoch` is higher
    /// than any recorded before.
    pub(super) fn record_follower(&mut self, epoch: Epoch) -> bool {
        let news = epoch.counter <= MAX_COUNTER && Some(epoch) > self.followed_in;
        if news {
            self.observe(epoch);
            self.followed_in = Some(epoch);
        }
        news
    }

    pub(super) fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
    }

    /// Resigns as the aggregator, or withdraws the resignation. Returns whether that is a change.
    pub(super) fn set_resigned(&mut self, resigned: bool) -> bool {
        let changes = resigned != self.has_resigned();
        self.resignations += u64::from(changes);
        changes
    }

    pub(super) fn leadership(&self) -> Leadership {
        Leadership { epoch: self.current, resignations: self.resignations }
    }

    /// Adopts what a peer knows of the current aggregator's resignation, if that is newer.
    pub(super) fn merge_resignations(&mut self, peer: Leadership) {
        if peer.epoch == self.current && !self.is_aggregator() {
            self.resignations = self.resignations.max(peer.resignations);
        }
    }

    /// Whether the current aggregator asks to be replaced.
    pub(super) fn has_resigned(&self) -> bool {
        self.resignations % 2 == 1
    }

    /// Whether an election now would be a failover, as opposed to the first election or a leadership transfer
    /// to this node.
    pub(super) fn is_failover(&self, now: Instant) -> bool {
        self.current.is_some() && self.transfer(now).is_none()
    }

    pub(super) fn set_cluster_size(&mut self, nodes: usize) {
        self.nodes = nodes;
    }

    pub(super) fn current(&self) -> Option<Epoch> {
        self.current
    }

    pub(super) fn promises(&self) -> Promises {
        self.promises
    }

    pub(super) fn promised(&self) -> Epoch {
        self.promises.promised
    }

    /// If this node must refuse writes of `epoch` because it has promised a later epoch, returns that later
    /// epoch.
    pub(super) fn fences(&self, epoch: Epoch) -> Option<Epoch> {
        Some(self.promises.promised).filter(|promised| outranks(*promised, epoch))
    }

    /// Returns how many nodes must support a candidate, including the candidate.
    pub(super) fn quorum(&self) -> usize {
        self.nodes / 2 + 1
    }

    pub(super) fn is_aggregator(&self) -> bool {
        self.current.is_some_and(|epoch| epoch.node == self.local)
    }

    /// Records an epoch seen at a peer, so that this node's next election uses a higher counter.
    pub(super) fn observe(&mut self, epoch: Epoch) {
        self.promises.counter = self.promises.counter.max(epoch.counter.min(MAX_COUNTER));
    }

    /// Records that a peer has promised `epoch` and refuses writes of earlier epochs.
    pub(super) fn fenced_by(&mut self, epoch: Epoch) {
        self.observe(epoch);
        self.fenced = self.fenced.max(epoch);
    }

    /// The current epoch, if its aggregator has asked this node to take over.
    fn transfer(&self, now: Instant) -> Option<Epoch> {
        let (transfer, until) = self.transfer?;
        (self.current == Some(transfer) && now < until).then_some(transfer)
    }

    /// Whether there is no working aggregator, as far as this node can tell.
    fn leaderless(
        &self,
        live: &BTreeSet<NodeId>,
        profiles: &BTreeMap<NodeId, Profile>,
        now: Instant,
    ) -> bool {
        match self.current {
            None => {
                let known = |node| profiles.contains_key(node);
                let waited = now >= self.started + self.interval * START_INTERVALS;
                live.len() > self.nodes / 2 && (waited || live.iter().all(known))
            }
            // This node is the aggregator. If a peer has promised a later epoch, writes in the current epoch
            // can no longer succeed, so a new election is needed even if that candidate did not win.
            Some(epoch) if epoch.node == self.local => outranks(self.fenced, epoch),
            // Another node is the aggregator. Replacing it requires a live quorum.
            Some(epoch) => {
                // If peers still follow an epoch that this node led before its restart, this node must start
                // the election. The peers would never start one, because they see that their aggregator is
                // alive.
                let ended =
                    !live.contains(&epoch.node) || self.followed_in > Some(epoch) || self.has_resigned();
                ended && live.len() >= self.quorum()
            }
        }
    }

    /// Decides whether to start an election. `live` are the live members, including this node.
    pub(super) fn decide(
        &mut self,
        live: &BTreeSet<NodeId>,
        profiles: &BTreeMap<NodeId, Profile>,
        now: Instant,
        rng: &mut ChaCha8Rng,
    ) -> Decision {
        if self.transfer(now).is_some() {
            // The target of a leadership transfer starts an election at once, unless it is backing off after
            // a failed one.
            return self
                .back_off_until
                .filter(|until| now < *until)
                .map_or(Decision::StartElection, Decision::WaitUntil);
        }

        if !self.leaderless(live, profiles, now) {
            self.due = None;
            let start = self.started + self.interval * START_INTERVALS;
            let starting = self.current.is_none() && now < start;
            return if starting { Decision::WaitUntil(start) } else { Decision::Idle };
        }

        let due = *self.due.get_or_insert_with(|| {
            let rank = ranked(live, profiles).iter().position(|node| *node == self.local).unwrap_or(0) as u32;
            let own = self.current.is_some_and(|epoch| epoch.node == self.local);
            // Candidates take turns: a node waits two intervals for each node that ranks higher. If this node
            // is the aggregator, it needs a new epoch only because a peer has promised one to another
            // candidate. It then waits long enough for that candidate to win.
            let from = |earliest: Instant| self.back_off_until.map_or(earliest, |until| until.max(earliest));
            let turn = if own {
                from(now + self.interval * START_INTERVALS)
            } else {
                from(now) + self.interval * 2 * rank
            };
            // The first candidate needs no random delay.
            let spread = if rank == 0 && !own { 0.0 } else { rng.random_range(0.0..1.0) };
            turn + self.interval.mul_f64(spread)
        });

        let due = if self.is_behind { due + self.interval * BEHIND_INTERVALS } else { due };
        if now >= due { Decision::StartElection } else { Decision::WaitUntil(due) }
    }

    /// Starts an election. Returns the new epoch that peers are asked to promise. Also returns the current
    /// epoch if its aggregator agrees to be replaced, because it is transferring leadership or is this node
    /// itself.
    pub(super) fn start(&mut self, now: Instant) -> (Epoch, Option<Epoch>) {
        let before = self.current.map_or(0, |epoch| epoch.counter);
        let counter = self.promises.counter.max(self.promises.promised.counter).max(before) + 1;
        let epoch = Epoch { counter, node: self.local };
        self.promises = Promises { promised: epoch, counter };
        (epoch, self.transfer(now).or(self.current.filter(|epoch| epoch.node == self.local)))
    }

    /// Gives up the election for `epoch`, and goes back to the previously promised epoch, `before`. The node
    /// tries again after a random pause. The pause is short because most elections fail only while peers have
    /// yet to notice that the aggregator is gone, which takes them an interval or two.
    pub(super) fn abandon(&mut self, epoch: Epoch, before: Epoch, now: Instant, rng: &mut ChaCha8Rng) {
        if self.promises.promised == epoch {
            self.promises.promised = before;
        }
        // Add the pause to any back-off for a rival candidate, so that the two candidates do not collide
        // again.
        let from = self.back_off_until.map_or(now, |until| until.max(now));
        self.back_off(self.interval.mul_f64(rng.random_range(0.25..0.75)), from);
    }

    /// Returns whether this candidate has won with the `promises` of so many peers.
    pub(super) fn wins(&self, promises: usize) -> bool {
        promises + 1 >= self.quorum()
    }

    /// Promises `epoch` to its candidate. Refuses if this counter or a higher one is promised already, or if
    /// the current aggregator is alive and did not request the election.
    pub(super) fn promise(
        &mut self,
        epoch: Epoch,
        transfer: Option<Epoch>,
        live: &BTreeSet<NodeId>,
        now: Instant,
    ) -> bool {
        let requested = transfer.is_some() && transfer == self.current;
        let incumbent = self.current.filter(|epoch| live.contains(&epoch.node) && !self.has_resigned());
        // One promise per counter, like one vote per term: a counter must have only one aggregator.
        if epoch.counter <= self.promises.promised.counter
            || self.current.is_some_and(|current| epoch.counter <= current.counter)
            || epoch.counter > MAX_COUNTER
            || (incumbent.is_some_and(|incumbent| incumbent.node != epoch.node) && !requested)
        {
            return false;
        }

        self.promises.promised = epoch;
        self.fenced_by(epoch);
        // Postpone this node's own election, to give the candidate time to win.
        self.back_off(self.interval * START_INTERVALS, now);
        true
    }

    /// Called when a peer refuses this node's candidacy because it has promised `rival`; `current` is the
    /// epoch that the peer follows. If the rival candidate can still win, postpones this node's next
    /// election.
    pub(super) fn defer_to(&mut self, rival: Epoch, current: Option<Epoch>, now: Instant) {
        self.observe(rival);
        if rival.counter >= self.promises.promised.counter && current < Some(rival) {
            self.back_off(self.interval * START_INTERVALS, now);
        }
    }

    /// Suppresses elections for `pause`, even if the aggregator appears dead meanwhile.
    fn back_off(&mut self, pause: Duration, now: Instant) {
        self.back_off_until = self.back_off_until.max(Some(now + pause));
        self.due = None;
    }

    /// Accepts a leadership transfer from the aggregator of `epoch` and ends any back-off. Returns false if
    /// `epoch` is not the current one.
    pub(super) fn accept_transfer(&mut self, epoch: Epoch, now: Instant) -> bool {
        let valid = self.current == Some(epoch);
        if valid {
            self.transfer = Some((epoch, now + self.interval * TRANSFER_INTERVALS));
            self.back_off_until = None;
        }
        valid
    }

    /// Gives the target of this node's leadership transfer time to win its election.
    pub(super) fn await_successor(&mut self, now: Instant) {
        self.back_off(self.interval * TRANSFER_INTERVALS, now);
    }

    /// Makes `epoch` the current epoch if it is newer. Returns whether it was.
    pub(super) fn follow(&mut self, epoch: Epoch) -> bool {
        self.observe(epoch);
        if epoch.counter > MAX_COUNTER || self.current.is_some_and(|current| epoch <= current) {
            return false;
        }
        if self.fences(epoch).is_none() {
            self.promises.promised = epoch;
        }
        self.due = None;
        self.back_off_until = None;
        self.transfer = None;
        self.resignations = 0;
        self.current = Some(epoch);
        true
    }
}

/// Returns whether a node that has promised `later` must refuse writes of `epoch`. Only the counters are compared: at
/// most one candidate wins a counter, so a promise to its losing rival must not block the winner's writes.
fn outranks(later: Epoch, epoch: Epoch) -> bool {
    later.counter > epoch.counter
}

/// Sorts the `live` nodes so that the best candidate for aggregator comes first: by suitability score, and
/// then by the lower id.
pub(super) fn ranked(live: &BTreeSet<NodeId>, profiles: &BTreeMap<NodeId, Profile>) -> Vec<NodeId> {
    let mut ranked: Vec<NodeId> = live.iter().copied().collect();
    ranked.sort_by_key(|node| (std::cmp::Reverse(profiles.get(node).map(|profile| profile.score)), *node));
    ranked
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn epoch(counter: u64, node: u64) -> Epoch {
        Epoch { counter, node: NodeId(node) }
    }

    fn scores(scores: &[(u64, u32)]) -> BTreeMap<NodeId, Profile> {
        scores.iter().map(|&(node, score)| (NodeId(node), Profile { life: 1, score })).collect()
    }

    fn rng() -> ChaCha8Rng {
        ChaCha8Rng::seed_from_u64(1)
    }

    #[test]
    fn nodes_are_ranked_by_score_then_id() {
        let profiles = scores(&[(1, 500), (2, 700), (3, 700), (4, 100)]);
        assert_eq!(ranked(&nodes(&[1, 2, 3, 4]), &profiles), [2, 3, 1, 4].map(NodeId));
    }

    #[test]
    fn a_candidate_that_lacks_the_newest_checkpoint_lets_the_next_ones_go_first() {
        let now = Instant::now();
        let live = nodes(&[1, 2, 3]);
        let profiles = scores(&[(1, 3), (2, 2), (3, 1)]);
        let [mut first, mut third] =
            [1, 3].map(|node| Election::new(NodeId(node), 5, INTERVAL, Promises::default(), now));
        first.set_behind(true);
        let turns = [&mut first, &mut third].map(|node| node.decide(&live, &profiles, now, &mut rng()));
        assert!(matches!(turns, [Decision::WaitUntil(first), Decision::WaitUntil(third)] if third < first));
        first.set_behind(false);
        assert_eq!(first.decide(&live, &profiles, now, &mut rng()), Decision::StartElection);
    }

    #[test]
    fn a_withdrawn_resignation_is_not_revived_by_stale_gossip() {
        let [mut aggregator, mut peer] =
            [1, 2].map(|node| Election::new(NodeId(node), 3, INTERVAL, Promises::default(), Instant::now()));
        aggregator.follow(epoch(1, 1));
        peer.follow(epoch(1, 1));
        aggregator.set_resigned(true);
        let stale = aggregator.leadership();
        peer.merge_resignations(stale);
        assert!(peer.has_resigned());
        aggregator.set_resigned(false);
        peer.merge_resignations(aggregator.leadership());
        peer.merge_resignations(stale);
        assert!(!peer.has_resigned());
        peer.follow(epoch(2, 3));
        peer.merge_resignations(stale);
        assert!(!peer.has_resigned());
    }

    #[test]
    fn the_fittest_node_starts_an_election_once_a_majority_is_known() {
        let now = Instant::now();
        let profiles = scores(&[(1, 500), (2, 400), (3, 300)]);
        let mut first = Election::new(NodeId(1), 5, INTERVAL, Promises::default(), now);
        assert_ne!(first.decide(&nodes(&[1, 2]), &profiles, now, &mut rng()), Decision::StartElection);
        assert_eq!(first.decide(&nodes(&[1, 2, 3]), &profiles, now, &mut rng()), Decision::StartElection);
        let mut second = Election::new(NodeId(2), 5, INTERVAL, Promises::default(), now);
        let Decision::WaitUntil(turn) = second.decide(&nodes(&[1, 2, 3]), &profiles, now, &mut rng()) else {
            panic!("must wait for the fitter node")
        };
        assert_eq!(second.decide(&nodes(&[1, 2, 3]), &profiles, turn, &mut rng()), Decision::StartElection);
    }

    #[test]
    fn a_live_aggregator_is_replaced_only_at_its_request() {
        let now = Instant::now();
        let all = nodes(&[1, 2, 3]);
        let mut election = Election::new(NodeId(2), 3, INTERVAL, Promises::default(), now);
        election.follow(epoch(1, 1));
        assert_eq!(election.decide(&all, &scores(&[]), now, &mut rng()), Decision::Idle);
        assert!(!election.promise(epoch(2, 3), None, &all, now));
        assert!(
            !election.promise(epoch(2, 3), Some(epoch(1, 2)), &all, now),
            "not requested by the current aggregator"
        );
        assert!(election.promise(epoch(2, 3), Some(epoch(1, 1)), &all, now));
        assert!(!election.promise(epoch(2, 2), None, &nodes(&[2, 3]), now), "a higher one is promised");
        assert!(!election.promise(epoch(2, 4), None, &nodes(&[2, 3]), now), "its counter is promised");
        assert!(election.promise(epoch(3, 2), None, &nodes(&[2, 3]), now), "the aggregator is gone");
        assert!(election.accept_transfer(epoch(1, 1), now) && !election.accept_transfer(epoch(1, 3), now));
        assert_eq!(election.decide(&all, &scores(&[]), now, &mut rng()), Decision::StartElection);
        let promised = election.promised();
        assert_eq!(election.start(now), (epoch(4, 2), Some(epoch(1, 1))));
        election.abandon(epoch(4, 2), promised, now, &mut rng());
        assert_eq!((election.promised(), election.start(now).0), (promised, epoch(5, 2)));
    }

    #[test]
    fn a_transfer_target_retries_its_election_for_a_while() {
        let begin = Instant::now();
        let all = nodes(&[1, 2, 3]);
        let mut election = Election::new(NodeId(2), 3, INTERVAL, Promises::default(), begin);
        election.follow(epoch(1, 1));
        assert!(election.accept_transfer(epoch(1, 1), begin));
        let end = begin + INTERVAL * TRANSFER_INTERVALS;
        let mut now = begin;
        let mut elections = 0;
        while now < end {
            match election.decide(&all, &scores(&[]), now, &mut rng()) {
                Decision::StartElection => {
                    let before = election.promised();
                    let (candidate_epoch, transfer) = election.start(now);
                    assert_eq!(transfer, Some(epoch(1, 1)));
                    election.abandon(candidate_epoch, before, now, &mut rng());
                    elections += 1;
                }
                Decision::WaitUntil(until) => now = until,
                Decision::Idle => panic!("gave up after {elections} elections"),
            }
        }
        // The node retries for eight intervals, and pauses 0.25 to 0.75 intervals between elections.
        assert!((11..=32).contains(&elections), "{elections}");
        assert_eq!(election.decide(&all, &scores(&[]), end, &mut rng()), Decision::Idle);
        assert!(election.accept_transfer(epoch(1, 1), end));
        election.follow(epoch(2, 3));
        assert_eq!(election.decide(&all, &scores(&[]), end, &mut rng()), Decision::Idle);
    }

    #[test]
    fn a_node_starts_no_election_while_another_candidate_may_win() {
        let now = Instant::now();
        let profiles = scores(&[(1, 500), (2, 400), (3, 300)]);
        let known = nodes(&[1, 2, 3]);
        let unknown = nodes(&[1, 2, 3, 4]);
        let mut election = Election::new(NodeId(1), 5, INTERVAL, Promises::default(), now);
        assert!(election.promise(epoch(1, 2), None, &known, now));
        // Node 4 connects and its score is still unknown. That must not cut the back-off short.
        let soon = now + INTERVAL;
        assert_ne!(election.decide(&known, &profiles, soon, &mut rng()), Decision::StartElection);
        assert_ne!(election.decide(&unknown, &profiles, soon, &mut rng()), Decision::StartElection);
        let Decision::WaitUntil(turn) = election.decide(&known, &profiles, soon, &mut rng()) else {
            panic!("must give the candidate time")
        };
        assert!(turn >= now + INTERVAL * START_INTERVALS);
        assert_eq!(election.decide(&known, &profiles, turn, &mut rng()), Decision::StartElection);
        assert_eq!(election.start(turn).0, epoch(2, 1));
        election.defer_to(epoch(2, 3), None, turn);
        election.abandon(epoch(2, 1), epoch(1, 2), turn, &mut rng());
        let Decision::WaitUntil(later) = election.decide(&known, &profiles, turn, &mut rng()) else {
            panic!("must give the other candidate time")
        };
        assert!(later >= turn + INTERVAL * START_INTERVALS);
        election.follow(epoch(2, 3));
        let gone = nodes(&[1, 2, 4]);
        assert_eq!(
            election.decide(&gone, &profiles, soon, &mut rng()),
            Decision::StartElection,
            "a failed aggregator is replaced at once"
        );
    }

    #[test]
    fn promises_survive_a_restart() {
        let now = Instant::now();
        let all = nodes(&[1, 2, 3]);
        let promises = Promises { promised: epoch(4, 3), counter: 6 };
        let mut election = Election::new(NodeId(1), 3, INTERVAL, promises, now);
        assert!(!election.promise(epoch(4, 2), None, &all, now));
        assert!(election.promise(epoch(5, 2), None, &all, now));
        assert_eq!(election.start(now).0, epoch(7, 1), "no epoch is used twice");
    }

    #[test]
    fn a_later_epoch_is_followed_and_an_earlier_one_is_not() {
        let now = Instant::now();
        let mut election = Election::new(NodeId(1), 3, INTERVAL, Promises::default(), now);
        assert!(election.follow(epoch(1, 1)));
        assert!(election.follow(epoch(2, 3)));
        assert!(!election.follow(epoch(1, 2)));
        assert_eq!(election.promised(), epoch(2, 3));
        assert_eq!(election.start(now).0, epoch(3, 1));
    }

    #[test]
    fn a_promise_to_a_losing_candidate_fences_nothing() {
        let now = Instant::now();
        let all = nodes(&[1, 2, 3]);
        let mut election = Election::new(NodeId(1), 3, INTERVAL, Promises::default(), now);
        assert!(election.promise(epoch(1, 3), None, &all, now));
        assert_eq!(election.fences(epoch(1, 2)), None);
        election.follow(epoch(1, 2));
        assert_eq!(election.fences(epoch(1, 2)), None);
        assert!(!election.promise(epoch(1, 3), None, &nodes(&[1, 3]), now));
        assert!(election.promise(epoch(2, 3), None, &nodes(&[1, 3]), now));
        assert_eq!(election.fences(epoch(1, 2)), Some(epoch(2, 3)));
    }

    #[test]
    fn a_candidate_needs_a_majority() {
        let election = Election::new(NodeId(1), 5, INTERVAL, Promises::default(), Instant::now());
        assert!(election.wins(2) && !election.wins(1));
    }

    #[test]
    fn an_aggregator_whose_successor_does_not_appear_starts_an_election() {
        let now = Instant::now();
        let all = nodes(&[1, 2, 3]);
        let mut election = Election::new(NodeId(1), 3, INTERVAL, Promises::default(), now);
        election.follow(epoch(1, 1));
        assert!(election.promise(epoch(2, 3), Some(epoch(1, 1)), &all, now));
        let Decision::WaitUntil(turn) = election.decide(&all, &scores(&[]), now, &mut rng()) else {
            panic!("must give the candidate time")
        };
        assert_eq!(election.decide(&all, &scores(&[]), turn, &mut rng()), Decision::StartElection);
        assert_eq!(election.start(now), (epoch(3, 1), Some(epoch(1, 1))));
    }

    #[test]
    fn a_restarted_aggregator_that_peers_still_follow_starts_an_election() {
        let now = Instant::now();
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let [first, own] = [1, 2].map(|number| Epoch { counter: number, node: NodeId(number) });
        let mut election = Election::new(NodeId(2), 3, INTERVAL, Promises { promised: own, counter: 2 }, now);
        election.follow(first);
        let live = [1, 2, 3].map(NodeId).into();
        let profiles = BTreeMap::new();
        assert_eq!(election.decide(&live, &profiles, now, rng), Decision::Idle);
        election.record_follower(own);
        let Decision::WaitUntil(turn) = election.decide(&live, &profiles, now, rng) else {
            panic!("no turn")
        };
        assert_eq!(election.decide(&live, &profiles, turn, rng), Decision::StartElection);
    }
}
