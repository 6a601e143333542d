//! Decides from measured links which nodes are slow, and what the leader does about them. This module does no I/O.
//!
//! A probe measures a path, which is as slow as its slower end. So nodes are compared by their paths to a *reference*,
//! a node that has a fast path. The comparison favours leaving things as they are: a suspect is judged by the best
//! rate that it has ever reached during a [`Check`], and the reference by the rate that it usually reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use support::NodeId;

/// A write, or the transfer of one copy, that takes less than this is not worth any change.
pub(super) const SLOW_WRITE: Duration = Duration::from_secs(1);
/// Links are checked at most once per this many bytes of checkpoints, which keeps the probes' share of the traffic low.
pub(super) const MIN_BYTES_PER_CHECK: u64 = 1_000_000;
/// The factor by which the number of slow writes between two checks grows while checks change nothing, and its limit.
const BACKOFF_FACTOR: u64 = 8;
const MAX_BACKOFF: u64 = 64;

/// A node becomes slow if the reference is this many times as fast.
pub(super) const SLOW_RATIO: f64 = 4.0;
/// A slow node has recovered if the reference is less than this many times as fast.
const RECOVERED_RATIO: f64 = 2.0;
/// A node that is `r` times slower must have been so for this time divided by `r`. Radio links often lose a small
/// factor for a while, and waiting costs most if the factor is large.
const PATIENCE: Duration = Duration::from_secs(1200);
/// No node becomes slow after fewer surveys.
const MIN_SURVEYS: u32 = 5;
/// The shortest pause between two surveys.
pub(super) const SURVEY_PAUSE: Duration = Duration::from_secs(5);

/// A smaller probe would pass a rate limiter as one burst.
const MIN_PROBE_BYTES: u64 = 16 * 1024;
pub(super) const MAX_PROBE_BYTES: u64 = 1024 * 1024;
/// The size of a probe that also exceeds a large burst.
const THOROUGH_PROBE_BYTES: u64 = 128 * 1024;
/// A probe starts as this fraction of a checkpoint, and may grow to the second one.
const FIRST_PROBES_PER_CHECKPOINT: u64 = 256;
const LEAST_PROBES_PER_CHECKPOINT: u64 = 8;
/// A probe that takes less time does not show a slow link, because a busy processor can cause such a delay.
const MIN_PROBE_TIME: Duration = Duration::from_millis(100);
/// A probe that takes longer only burdens its slow link.
const MAX_PROBE_TIME: Duration = Duration::from_secs(2);
/// Up to this size, every path is screened, because two fast nodes are enough to make a difference.
const MAX_FULLY_SCREENED_NODES: usize = 6;
/// In a larger cluster, only a sample of the nodes is screened.
const MAX_SCREENED_NODES: usize = 24;

/// The measured rate of the path between two nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) ends: [NodeId; 2],
    pub(super) bytes_per_s: u64,
}

/// Returns the paths that are probed to find out whether links differ at all: those within groups of three `nodes`.
/// That is one probe per node, and if there are more fast nodes than groups, two of them share a group.
pub(super) fn screening_paths(nodes: &[NodeId]) -> Vec<[NodeId; 2]> {
    if nodes.len() <= MAX_FULLY_SCREENED_NODES {
        let paths_from = |(place, from): (usize, NodeId)| nodes[..place].iter().map(move |to| [from, *to]);
        return nodes.iter().copied().enumerate().flat_map(paths_from).collect();
    }

    let screened = &nodes[..nodes.len().min(MAX_SCREENED_NODES)];
    let paths = screened.chunks(3).flat_map(|group| match *group {
        [a, b, c] => vec![[a, b], [b, c], [c, a]],
        [a, b] => vec![[a, b]],
        _ => vec![[nodes[0], group[0]]],
    });
    paths.collect()
}

/// Returns after how many bytes of slow writes the next check is due, once `checks` in a row have changed nothing.
pub(super) fn bytes_until_check(checkpoint_bytes: u64, checks: u32) -> u64 {
    let backoff = BACKOFF_FACTOR.saturating_pow(checks.saturating_sub(1)).min(MAX_BACKOFF);
    if backoff == 1 { MIN_BYTES_PER_CHECK } else { checkpoint_bytes.max(MIN_BYTES_PER_CHECK) * backoff }
}

/// The result of comparing links. Nodes that were not measured, or are in between, are in neither list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranking {
    pub(super) slow: BTreeSet<NodeId>,
    /// The reference, and then the other fast nodes, the fastest first.
    pub(super) fast: Vec<NodeId>,
}

/// One comparison of the links: a screening, and then *surveys* of the reference's paths until the result is clear.
#[derive(Debug)]
pub(super) struct Check {
    checkpoint_bytes: u64,
    probe_bytes: u64,
    /// The number of peers to which the reference must have a fast path.
    witnesses: usize,
    reference: NodeId,
    /// The nodes that an earlier check found to be slow.
    known_slow: BTreeSet<NodeId>,
    surveys: u32,
    /// The highest rate of each node, in bytes per second.
    best: BTreeMap<NodeId, u64>,
    /// The rates between the reference and each peer that took part in all surveys, in ascending order.
    paths: BTreeMap<NodeId, Vec<u64>>,
}

impl Check {
    /// Starts a check whose reference is the leader.
    pub(super) fn new(group: &Group, checkpoint_bytes: u64, known_slow: BTreeSet<NodeId>) -> Self {
        Self {
            checkpoint_bytes,
            probe_bytes: (checkpoint_bytes / FIRST_PROBES_PER_CHECKPOINT)
                .clamp(MIN_PROBE_BYTES, MAX_PROBE_BYTES),
            // With the reference, these are more than may be Byzantine.
            witnesses: (group.candidates.len() / 3).max(1),
            reference: group.leader,
            known_slow,
            surveys: 0,
            best: BTreeMap::new(),
            paths: BTreeMap::new(),
        }
    }

    /// Starts with larger probes, which cost more but are not fooled by the burst of a rate limiter.
    pub(super) fn make_thorough(&mut self) {
        let affordable = self.checkpoint_bytes / LEAST_PROBES_PER_CHECKPOINT;
        self.probe_bytes = self.probe_bytes.max(affordable.min(THOROUGH_PROBE_BYTES));
    }

    pub(super) fn probe_bytes(&self) -> u64 {
        self.probe_bytes
    }

    /// Returns whether the `samples` of the [`screening_paths`] differ enough for surveys, and chooses the reference.
    pub(super) fn screen(&mut self, samples: &[Sample], group: &Group) -> bool {
        let Some(fastest) = samples.iter().max_by_key(|sample| sample.bytes_per_s) else { return false };
        let [first, second] = fastest.ends;
        self.reference = if group.may_succeed(first) { first } else { second };

        self.record(samples);
        samples.iter().any(|sample| self.is_slower(sample.bytes_per_s, fastest.bytes_per_s, SLOW_RATIO))
    }

    /// Returns the paths of the next survey of `nodes`. The first end of a path times it. The ends take turns, so that
    /// neither can make the path look fast by lying.
    pub(super) fn survey_paths(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<[NodeId; 2]> {
        let is_surveyed = |node: &NodeId| self.surveys == 0 || self.paths.contains_key(node);
        let path = |peer| {
            if self.surveys.is_multiple_of(2) { [self.reference, peer] } else { [peer, self.reference] }
        };
        nodes.filter(|node| *node != self.reference).filter(is_surveyed).map(path).collect()
    }

    /// Returns the paths on which the `leader` verifies that it is slow, so that it need not take the reference's word.
    pub(super) fn verifying_paths(&self, leader: NodeId) -> Vec<[NodeId; 2]> {
        let Ranking { slow, fast } = self.suspected();
        let count = if slow.contains(&leader) { self.witnesses + 1 } else { 0 };
        fast.into_iter().take(count).map(|peer| [leader, peer]).collect()
    }

    /// Records the `samples` of the [`survey_paths`](Self::survey_paths).
    pub(super) fn record_survey(&mut self, samples: &[Sample]) {
        self.surveys += 1;
        self.record(samples);

        let mut earlier = std::mem::take(&mut self.paths);
        for &Sample { ends: [first, second], bytes_per_s } in samples {
            let peer = if first == self.reference { second } else { first };
            let mut rates = earlier.remove(&peer).unwrap_or_default();
            rates.push(bytes_per_s);
            rates.sort_unstable();
            self.paths.insert(peer, rates);
        }
    }

    pub(super) fn record(&mut self, samples: &[Sample]) {
        for sample in samples {
            sample.ends.into_iter().for_each(|node| self.record_rate(node, sample.bytes_per_s));
        }
    }

    /// Records a rate that `node` has reached. Its other traffic counts too, because a busy link is not a slow one.
    pub(super) fn record_rate(&mut self, node: NodeId, bytes_per_s: u64) {
        let best = self.best.entry(node).or_default();
        *best = bytes_per_s.max(*best);
    }

    /// Doubles the probes if they are too short to confirm a suspect, and halves them if they are needlessly long.
    pub(super) fn adapt_probes(&mut self) {
        let limit =
            (self.checkpoint_bytes / LEAST_PROBES_PER_CHECKPOINT).clamp(MIN_PROBE_BYTES, MAX_PROBE_BYTES);
        match self.suspected().slow.iter().map(|node| self.probe_time(*node)).min() {
            Some(time) if time < MIN_PROBE_TIME => self.probe_bytes = limit.min(2 * self.probe_bytes),
            Some(time) if time > MAX_PROBE_TIME => {
                self.probe_bytes = MIN_PROBE_BYTES.max(self.probe_bytes / 2)
            }
            _ => {}
        }
    }

    /// Returns the ranking that the surveys so far suggest.
    pub(super) fn suspected(&self) -> Ranking {
        let Some(fast_rate) = self.fast_rate() else { return Ranking::default() };
        let is_slow = |node: &NodeId| {
            let ratio = if self.known_slow.contains(node) { RECOVERED_RATIO } else { SLOW_RATIO };
            self.is_slower(self.best[node], fast_rate, ratio)
        };
        let slow = self.paths.keys().copied().filter(is_slow).collect();

        let fast_peers = self
            .usual_rates()
            .into_iter()
            .filter(|(rate, _)| !self.is_slower(*rate, fast_rate, RECOVERED_RATIO));
        let fast = [self.reference].into_iter().chain(fast_peers.map(|(_, node)| node)).collect();
        Ranking { slow, fast }
    }

    /// Returns the final ranking, or `None` if the surveys, which began `elapsed` ago, must go on.
    pub(super) fn conclude(&self, group: &Group, elapsed: Duration) -> Option<Ranking> {
        let suspected = self.suspected();
        let mut confirmed = suspected.clone();
        confirmed.slow.retain(|node| self.known_slow.contains(node) || self.has_stayed_slow(*node, elapsed));

        // Where spares replace voters, the ranking also decides which spare is next.
        let is_useful =
            group.slow_voters == SlowVoters::AreReplaced || group.next_change(&suspected).is_some();
        let is_final = confirmed == suspected
            || !is_useful
            || matches!(group.next_change(&confirmed), Some(Change::Transfer(_)))
            || elapsed > PATIENCE.div_f64(SLOW_RATIO);
        is_final.then_some(confirmed)
    }

    fn has_stayed_slow(&self, node: NodeId, elapsed: Duration) -> bool {
        let ratio = self.fast_rate().unwrap_or(0) as f64 / self.best[&node].max(1) as f64;
        self.surveys >= MIN_SURVEYS
            && elapsed.as_secs_f64() * ratio >= PATIENCE.as_secs_f64()
            && self.probe_time(node) >= MIN_PROBE_TIME
    }

    fn probe_time(&self, node: NodeId) -> Duration {
        transfer_time(2 * self.probe_bytes, self.best[&node])
    }

    /// Returns the [`usual_rate`] of each path of the reference, the highest first.
    fn usual_rates(&self) -> Vec<(u64, NodeId)> {
        let mut usual: Vec<_> = self.paths.iter().map(|(peer, rates)| (usual_rate(rates), *peer)).collect();
        usual.sort_by_key(|(rate, _)| std::cmp::Reverse(*rate));
        usual
    }

    /// Returns the rate that the reference usually reaches with all of its witnesses.
    fn fast_rate(&self) -> Option<u64> {
        self.usual_rates().get(self.witnesses - 1).map(|(rate, _)| *rate)
    }

    fn is_slower(&self, bytes_per_s: u64, fast_bytes_per_s: u64, ratio: f64) -> bool {
        // The margin in time shrinks with the ratio, so that a node near either threshold does not flap.
        let matters =
            transfer_time(self.checkpoint_bytes, bytes_per_s) >= SLOW_WRITE.mul_f64(ratio / SLOW_RATIO);
        matters && bytes_per_s as f64 * ratio < fast_bytes_per_s as f64
    }
}

/// Returns the rate that about two thirds of the ascending `rates` reach. One outlier is always ignored.
fn usual_rate(rates: &[u64]) -> u64 {
    let outliers = (rates.len() / 3).max(1);
    rates[outliers.min(rates.len() - 1)]
}

fn transfer_time(bytes: u64, bytes_per_s: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / bytes_per_s.max(1))
}

/// What the leader does about slow nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Transfer(NodeId),
    /// Take this node's vote. Where voters are chosen, a spare gets it.
    Demote(NodeId),
}

/// Whether a slow voter may lose its vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlowVoters {
    Stay,
    AreReplaced,
    AreDemoted { min_voters: usize },
}

/// The leader's view of its cluster.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) leader: NodeId,
    /// The nodes to which the protocol can transfer leadership.
    pub(super) candidates: Vec<NodeId>,
    /// The voters that respond, including the leader.
    pub(super) live_voters: BTreeSet<NodeId>,
    /// The nodes that are willing and able to take on a role.
    pub(super) fit: BTreeSet<NodeId>,
    pub(super) slow_voters: SlowVoters,
    pub(super) is_byzantine_tolerant: bool,
}

impl Group {
    pub(super) fn next_change(&self, ranking: &Ranking) -> Option<Change> {
        let is_leader_slow = ranking.slow.contains(&self.leader);
        // Only the reference has enough witnesses to rule out that it is fast by collusion.
        let trusted = if self.is_byzantine_tolerant { 1 } else { ranking.fast.len() };
        let successor = ranking.fast.iter().take(trusted).find(|node| self.may_succeed(**node));
        if let Some(successor) = successor.filter(|_| is_leader_slow) {
            return Some(Change::Transfer(*successor));
        }

        let slow_voter = self.live_voters.intersection(&ranking.slow).find(|node| **node != self.leader)?;
        let is_spare = |node: &NodeId| {
            self.fit.contains(node) && !self.candidates.contains(node) && *node != self.leader
        };
        let gains = match self.slow_voters {
            SlowVoters::AreReplaced => ranking.fast.iter().any(is_spare),
            _ => !is_leader_slow && self.outnumbers_fast_quorum(self.live_voters.len(), &ranking.slow),
        };
        gains.then_some(Change::Demote(*slow_voter))
    }

    /// Returns whether `node` may get its vote back. A slow one may not if it would have to be demoted again.
    pub(super) fn may_promote(&self, node: NodeId, slow: &BTreeSet<NodeId>) -> bool {
        !slow.contains(&node) || !self.outnumbers_fast_quorum(self.live_voters.len() + 1, slow)
    }

    fn may_succeed(&self, node: NodeId) -> bool {
        self.candidates.contains(&node) && self.fit.contains(&node)
    }

    /// Returns whether a quorum of `voters` needs a slow node, while that of a smaller, permitted number does not.
    fn outnumbers_fast_quorum(&self, voters: usize, slow: &BTreeSet<NodeId>) -> bool {
        let SlowVoters::AreDemoted { min_voters } = self.slow_voters else { return false };
        let quorum =
            |voters: usize| if self.is_byzantine_tolerant { voters * 2 / 3 + 1 } else { voters / 2 + 1 };
        let fast = self.live_voters.difference(slow).count();
        (quorum(min_voters)..quorum(voters)).contains(&fast)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MBIT: u64 = 125_000;

    fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    /// Returns a group that node 1 leads.
    fn group(voters: u64) -> Group {
        Group {
            leader: NodeId(1),
            candidates: (2..=voters).map(NodeId).collect(),
            live_voters: nodes(1..=voters),
            fit: nodes(1..=10),
            slow_voters: SlowVoters::AreDemoted { min_voters: 3 },
            is_byzantine_tolerant: false,
        }
    }

    /// Runs a check for 4 MB. `mbit_per_s` maps the node that times a path, its peer and the second to a rate.
    fn check(group: &Group, known_slow: &[u64], mbit_per_s: impl Fn(u64, u64, u64) -> u64) -> Ranking {
        let probe = |paths: Vec<[NodeId; 2]>, at: Duration| -> Vec<Sample> {
            let rate = |[from, to]: [NodeId; 2]| mbit_per_s(from.0, to.0, at.as_secs()) * MBIT;
            paths.into_iter().map(|ends| Sample { ends, bytes_per_s: rate(ends) }).collect()
        };
        let all = Vec::from_iter(group.live_voters.iter().copied());
        let mut check = Check::new(group, 4_000_000, nodes(known_slow.iter().copied()));
        let mut at = Duration::ZERO;
        if known_slow.is_empty() && !check.screen(&probe(screening_paths(&all), at), group) {
            return Ranking::default();
        }

        loop {
            check.record_survey(&probe(check.survey_paths(all.iter().copied()), at));
            check.record(&probe(check.verifying_paths(group.leader), at));
            if let Some(ranking) = check.conclude(group, at) {
                return ranking;
            }
            check.adapt_probes();
            at += SURVEY_PAUSE;
        }
    }

    #[test]
    fn a_leader_is_slow_only_if_the_difference_is_large_and_lasts_and_matters() {
        for (own, others, for_s, is_slow) in [
            (1, 100, 30, true),
            (1, 100, 15, false),
            (10, 100, 200, true),
            (10, 100, 60, false),
            (1, 3, 9999, false),
            (100, 10_000, 9999, false),
        ] {
            let rate = |from: u64, to, s| if from.min(to) == 1 && s < for_s { own } else { others };
            assert_eq!(!check(&group(5), &[], rate).slow.is_empty(), is_slow, "{own}, {others}, {for_s} s");
        }
    }

    #[test]
    fn a_slow_node_recovers_only_well_above_the_threshold() {
        let slow_at =
            |rate| check(&group(5), &[5], |from, to, _| if from.max(to) == 5 { rate } else { 12 }).slow;
        assert_eq!(slow_at(4), nodes([5]));
        assert_eq!(slow_at(7), nodes([]));
    }

    #[test]
    fn two_liars_of_seven_cannot_move_leadership_on_equal_links() {
        let group = Group { is_byzantine_tolerant: true, slow_voters: SlowVoters::Stay, ..group(7) };
        for liars in [[2, 3], [2, 5], [4, 6], [6, 7]] {
            let boasts = |from, to, _| if liars.contains(&from) && to != 1 { 1000 } else { 1 };
            assert_eq!(group.next_change(&check(&group, &[], boasts)), None, "{liars:?}");

            let delays_the_leader = |from: u64, to: u64, _| match (from.min(to), from.max(to)) {
                (1, peer) if liars.contains(&peer) => 1,
                _ if liars.contains(&from) => 1000,
                _ => 100,
            };
            assert_eq!(group.next_change(&check(&group, &[], delays_the_leader)), None, "{liars:?}");
        }
    }

    #[test]
    fn voters_are_demoted_only_as_far_as_it_gives_a_fast_quorum() {
        let ranking = Ranking { slow: nodes(5..=9), fast: (1..=4).map(NodeId).collect() };
        assert_eq!(group(8).next_change(&ranking), Some(Change::Demote(NodeId(5))));
        assert_eq!(group(7).next_change(&ranking), None);
        assert!(!group(7).may_promote(NodeId(8), &ranking.slow));
        assert!(group(6).may_promote(NodeId(8), &ranking.slow));

        for slow_voters in
            [SlowVoters::Stay, SlowVoters::AreReplaced, SlowVoters::AreDemoted { min_voters: 8 }]
        {
            assert_eq!(Group { slow_voters, ..group(9) }.next_change(&ranking), None, "{slow_voters:?}");
        }
    }
}
