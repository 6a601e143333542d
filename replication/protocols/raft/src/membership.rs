//! Maintains the set of voters: completes changes that an earlier leader left unfinished, and, if only the
//! most suitable nodes vote, replaces voters that are unreachable or leave.
//!
//! [`Monitor`] decides what to do, and [`run`] carries it out on the leader. A voter is replaced in three
//! steps. First, the most suitable connected non-voter becomes a learner. Then it catches up until it has the
//! bytes of every retained checkpoint. Finally it takes the voter's place in a joint configuration change
//! (Ongaro's dissertation, section 4.3). If the leader fails in between, the next leader removes the learner
//! or completes the joint change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, EmptyNode, Instant as _};
use replication::checkpoint::NodeId;
use replication::event::StoreEvent;
use replication::store::suitability::ranked;
use tokio::time::Instant;

use super::bootstrap::reports;
use super::config::Electorate;
use super::proposer::Proposer;

/// How long the learner that is to replace a voter may make no progress in catching up. After that, the
/// leader tries another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's view of its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct GroupState {
    term: u64,
    /// One configuration, or two during a joint change.
    configurations: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
    /// Voters that want to leave.
    leaving: BTreeSet<NodeId>,
    /// Whether the newest membership is committed.
    committed: bool,
    /// When each node last answered a heartbeat of this leader.
    acknowledged: BTreeMap<NodeId, Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Nothing to do, or a change is in progress.
    Wait,
    /// Complete a joint change of an earlier leader.
    CompleteJointChange,
    /// Remove the learners that an unfinished replacement of a voter left behind.
    RemoveLearners(BTreeSet<NodeId>),
    Replace(NodeId),
}

/// Detects unreachable voters, as seen by one leader.
#[derive(Debug)]
struct Monitor {
    local: NodeId,
    /// How long a voter may be unreachable before it is replaced. `None` if all nodes vote. Voters are then
    /// never replaced, and learners are left alone because they are nodes that are joining.
    grace: Option<Duration>,
    term: u64,
    /// When this leader first saw each voter in the membership. A voter's grace period starts no earlier than
    /// this, so a new leader does not replace voters that have had no time to answer it.
    seen: BTreeMap<NodeId, Instant>,
}

impl Monitor {
    fn new(local: NodeId, grace: Option<Duration>) -> Self {
        Self { local, grace, term: 0, seen: BTreeMap::new() }
    }

    /// Returns the voters that have been unreachable for longer than the grace period, starting with the one
    /// that has been silent longest.
    fn unreachable(&mut self, state: &GroupState, now: Instant) -> Vec<NodeId> {
        if state.term != self.term {
            self.term = state.term;
            self.seen.clear();
        }
        let voters: BTreeSet<NodeId> = state.configurations.iter().flatten().copied().collect();
        self.seen.retain(|voter, _| voters.contains(voter));
        let Some(grace) = self.grace else { return Vec::new() };
        let mut unreachable = Vec::new();
        for voter in voters.into_iter().filter(|voter| *voter != self.local) {
            let seen = *self.seen.entry(voter).or_insert(now);
            let last_contact = state.acknowledged.get(&voter).map_or(seen, |at| seen.max(*at));
            if now.saturating_duration_since(last_contact) > grace {
                unreachable.push((last_contact, voter));
            }
        }
        unreachable.sort();
        unreachable.into_iter().map(|(_, voter)| voter).collect()
    }

    fn next(&mut self, state: &GroupState, now: Instant) -> Step {
        let unreachable = self.unreachable(state, now);
        match &state.configurations[..] {
            _ if !state.committed => Step::Wait,
            [voters] if self.grace.is_some() && !state.learners.is_empty() && !voters.is_empty() => {
                Step::RemoveLearners(state.learners.clone())
            }
            [voters] => match unreachable.first().or(state.leaving.intersection(voters).next()) {
                // Replace a voter only while a majority is reachable, or the change could not be committed.
                Some(lost) if 2 * (voters.len() - unreachable.len()) > voters.len() => Step::Replace(*lost),
                _ => Step::Wait,
            },
            [] => Step::Wait,
            _ => Step::CompleteJointChange,
        }
    }
}

/// Returns the voter that was removed and the voter that was added between two configurations.
fn difference(before: &BTreeSet<NodeId>, after: &BTreeSet<NodeId>) -> (Option<NodeId>, Option<NodeId>) {
    if before.is_empty() {
        return (None, None);
    }
    (before.difference(after).next().copied(), after.difference(before).next().copied())
}

/// Maintains the voters while this node leads.
pub(crate) async fn run(proposer: Arc<Proposer>) {
    let grace = match proposer.config.electorate {
        Electorate::AllNodes => None,
        // Make the grace period at least as long as the maximum election timeout. The leader hears from a
        // healthy voter only once per heartbeat, so a very short period would replace healthy voters.
        Electorate::MostSuitable { grace_ms, .. } => {
            Some(Duration::from_millis(grace_ms.max(proposer.config.election_timeout.to_ms)))
        }
    };
    let monitor = Monitor::new(proposer.transport.local(), grace);
    let mut manager =
        VoterManager { proposer, monitor, known_voters: BTreeSet::new(), failed: BTreeSet::new() };
    loop {
        tokio::time::sleep(Duration::from_millis(manager.proposer.config.heartbeat_ms)).await;
        manager.tick().await;
    }
}

struct VoterManager {
    proposer: Arc<Proposer>,
    monitor: Monitor,
    /// The last committed voters that this node saw.
    known_voters: BTreeSet<NodeId>,
    /// Nodes that were chosen to replace a voter but failed to catch up. They are skipped until all other
    /// non-voters have been tried.
    failed: BTreeSet<NodeId>,
}

impl VoterManager {
    async fn tick(&mut self) {
        self.report_changes();
        let Some(state) = self.state() else { return };
        match self.monitor.next(&state, Instant::now()) {
            Step::Wait => {}
            Step::CompleteJointChange => self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await,
            Step::RemoveLearners(learners) => {
                self.change(ChangeMembers::RemoveNodes(learners.iter().map(|node| node.0).collect())).await;
            }
            Step::Replace(lost) => self.replace(lost, &state).await,
        }
        self.report_changes();
    }

    /// The state of the group, if this node leads.
    fn state(&self) -> Option<GroupState> {
        let raft = &self.proposer.raft;
        let (server, data) = (raft.server_metrics(), raft.data_metrics());
        let server = server.borrow_watched();
        if server.current_leader != Some(server.id) {
            return None;
        }
        let membership = server.membership_config.membership();
        let now = Instant::now();
        let data = data.borrow_watched();
        let acknowledged = data.heartbeat.iter().flatten();
        let acknowledged = acknowledged
            .filter_map(|(node, at)| Some((NodeId(*node), now.checked_sub(at.as_ref()?.elapsed())?)))
            .collect();
        Some(GroupState {
            term: server.vote.leader_id.term,
            configurations: membership
                .get_joint_config()
                .iter()
                .map(|voters| voters.iter().copied().map(NodeId).collect())
                .collect(),
            learners: membership.learner_ids().map(NodeId).collect(),
            leaving: self.proposer.leaving_voters.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            committed: server.membership_config == server.committed_membership_config,
            acknowledged,
        })
    }

    /// Reports a committed change of voters.
    fn report_changes(&mut self) {
        let metrics = self.proposer.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let [voters] = &metrics.committed_membership_config.get_joint_config()[..] else { return };
        let voters: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
        if voters.is_empty() || voters == self.known_voters {
            return;
        }
        let initial = self.known_voters.is_empty();
        let (lost, joined) = difference(&self.known_voters, &voters);
        self.known_voters = voters.clone();
        let mut leaving = self.proposer.leaving_voters.lock().unwrap_or_else(PoisonError::into_inner);
        leaving.retain(|voter| voters.contains(voter));
        drop(leaving);
        // Emit no event for the initial voters if all nodes vote, because the configuration already lists
        // them.
        let report = !initial || self.monitor.grace.is_some();
        if report && metrics.current_leader == Some(metrics.id) {
            let voters = voters.into_iter().collect();
            self.proposer.observer.observe(StoreEvent::VotersChanged { lost, joined, voters });
        }
    }

    /// Whether this node still leads, and `lost` is still unreachable or leaving.
    fn must_replace(&mut self, lost: NodeId) -> bool {
        let Some(state) = self.state() else { return false };
        state.leaving.contains(&lost) || self.monitor.unreachable(&state, Instant::now()).contains(&lost)
    }

    /// Replaces the voter `lost` with the most suitable connected non-voter. If this fails midway, a later
    /// `tick` removes the leftover learner and tries again.
    async fn replace(&mut self, lost: NodeId, state: &GroupState) {
        let Some(voters) = state.configurations.first() else { return };
        // Do nothing if no node can take over. A leaving voter then repeats its request, and is removed
        // without a replacement if a majority remains.
        let Some(successor) = self.successor(voters).await else { return };
        let timeout = Duration::from_millis(self.proposer.config.min_put_timeout_ms);
        let adding = self.proposer.raft.add_learner(successor.0, EmptyNode {}, false);
        let added = match tokio::time::timeout(timeout, adding).await {
            Ok(Ok(added)) => added.log_id.index,
            Ok(Err(error)) => {
                return tracing::info!(%error, %successor, "the node was not added as a learner");
            }
            Err(_) => {
                return tracing::info!(%successor, "the node was not added as a learner within {timeout:?}");
            }
        };
        if !self.caught_up(successor, lost, added).await {
            return;
        }
        let mut next: BTreeSet<u64> = voters.iter().map(|voter| voter.0).collect();
        next.remove(&lost.0);
        next.insert(successor.0);
        self.change(ChangeMembers::ReplaceAllVoters(next)).await;
    }

    async fn successor(&mut self, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let connected = self.proposer.transport.connected().borrow().clone();
        let outside: BTreeSet<NodeId> = connected.into_iter().filter(|peer| !voters.contains(peer)).collect();
        if outside.is_subset(&self.failed) {
            self.failed.clear();
        }
        let reports = reports(&self.proposer.transport, outside.difference(&self.failed).copied()).await;
        let candidates = reports.iter().filter(|(_, report)| !report.leaving);
        ranked(candidates.map(|(node, report)| (*node, report.resources.score()))).first().copied()
    }

    /// Waits until `successor` has applied log entry `added`, which made it a learner, and has the bytes of
    /// all checkpoints. Returns false if `successor` stalls, `lost` is reachable again, or this node no
    /// longer leads.
    async fn caught_up(&mut self, successor: NodeId, lost: NodeId, added: u64) -> bool {
        let (mut deadline, mut seen) = (Instant::now() + CATCH_UP_TIMEOUT, 0);
        while self.must_replace(lost) {
            let progress = self.proposer.timers.progress(Some(successor));
            if progress != seen {
                (deadline, seen) = (Instant::now() + CATCH_UP_TIMEOUT, progress);
            }
            let reports = reports(&self.proposer.transport, [successor]).await;
            match reports.get(&successor) {
                Some(report) if report.complete && report.applied >= Some(added) => {
                    self.failed.clear();
                    return self.must_replace(lost);
                }
                Some(_) if Instant::now() < deadline => {}
                _ => {
                    self.failed.insert(successor);
                    return false;
                }
            }
            tokio::time::sleep(self.proposer.heartbeat()).await;
        }
        false
    }

    async fn change(&self, change: ChangeMembers<u64, EmptyNode>) {
        let _changing = self.proposer.changing.lock().await;
        self.proposer.change(change).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    fn set<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
        nodes.map(NodeId).into()
    }

    fn state(at: Instant) -> GroupState {
        GroupState {
            term: 1,
            configurations: vec![set([1, 2, 3])],
            learners: BTreeSet::new(),
            leaving: BTreeSet::new(),
            committed: true,
            acknowledged: [2, 3].map(|node| (NodeId(node), at)).into(),
        }
    }

    fn monitor() -> Monitor {
        Monitor::new(NodeId(1), Some(GRACE))
    }

    #[test]
    fn a_voter_is_replaced_after_the_grace_period_and_not_before() {
        let (start, mut monitor) = (Instant::now(), monitor());
        let mut state = state(start);
        assert_eq!(monitor.next(&state, start), Step::Wait);
        state.acknowledged.insert(NodeId(2), start + GRACE);
        assert_eq!(monitor.next(&state, start + GRACE), Step::Wait);
        let late = start + GRACE + Duration::from_millis(1);
        assert_eq!(monitor.next(&state, late), Step::Replace(NodeId(3)));
        state.acknowledged.insert(NodeId(3), late);
        assert_eq!(monitor.next(&state, late), Step::Wait, "it is reachable again");
    }

    #[test]
    fn no_voter_is_replaced_without_a_majority() {
        let (start, mut monitor) = (Instant::now(), monitor());
        let mut state = state(start);
        monitor.next(&state, start);
        assert_eq!(monitor.next(&state, start + 2 * GRACE), Step::Wait);
        state.configurations = vec![set([1, 2, 3, 4, 5])];
        let now = start + 2 * GRACE;
        state.acknowledged.insert(NodeId(4), now);
        assert_eq!(
            monitor.next(&state, now),
            Step::Replace(NodeId(2)),
            "the longest unreachable first; 5 was seen just now"
        );
    }

    #[test]
    fn a_new_leader_grants_every_voter_the_whole_grace_period() {
        let (start, mut monitor) = (Instant::now(), monitor());
        let mut state = GroupState { acknowledged: BTreeMap::new(), ..state(start) };
        monitor.next(&state, start);
        state.term = 2;
        let now = start + 2 * GRACE;
        assert_eq!(monitor.next(&state, now), Step::Wait);
        state.acknowledged.insert(NodeId(2), now + 2 * GRACE);
        assert_eq!(monitor.next(&state, now + 2 * GRACE), Step::Replace(NodeId(3)));
    }

    #[test]
    fn unfinished_changes_of_an_earlier_leader_are_completed_first() {
        let (start, mut monitor) = (Instant::now(), monitor());
        let mut left = GroupState { learners: set([4]), ..state(start) };
        assert_eq!(monitor.next(&left, start), Step::RemoveLearners(set([4])));
        left.committed = false;
        assert_eq!(monitor.next(&left, start), Step::Wait);
        let joint = GroupState { configurations: vec![set([1, 2, 3]), set([1, 2, 4])], ..state(start) };
        assert_eq!(monitor.next(&joint, start), Step::CompleteJointChange);
    }

    #[test]
    fn a_leaving_voter_is_replaced_at_once_and_only_if_voters_are_chosen() {
        let start = Instant::now();
        let leaving = GroupState { leaving: set([3, 9]), ..state(start) };
        assert_eq!(monitor().next(&leaving, start), Step::Replace(NodeId(3)));
        let mut all_nodes = Monitor::new(NodeId(1), None);
        let joining = GroupState { learners: set([4]), ..state(start) };
        all_nodes.next(&joining, start);
        assert_eq!(all_nodes.next(&joining, start + 2 * GRACE), Step::Wait, "it catches up");
    }

    #[test]
    fn an_event_names_the_removed_and_the_added_voter() {
        assert_eq!(difference(&set([1, 2, 3]), &set([1, 3, 7])), (Some(NodeId(2)), Some(NodeId(7))));
        assert_eq!(difference(&set([]), &set([1, 3, 7])), (None, None));
    }
}
