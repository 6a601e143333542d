//! Maintains the set of voters: completes changes that an earlier leader left unfinished, and, if only the
//! most suitable nodes vote, has spares replace the voters that are dead, slow or missing, or that leave.
//!
//! [`GroupState::next`] decides what to do, and [`run`] carries it out on the leader. A voter is replaced in three
//! steps. First, the most suitable connected non-voter becomes a learner. Then it catches up until it has the
//! bytes of every retained checkpoint. Finally it takes the voter's place in a joint configuration change
//! (Ongaro's dissertation, section 4.3). If the leader fails in between, the next leader removes the learner
//! or completes the joint change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{ChangeMembers, EmptyNode};
use replication::NodeId;
use replication::config::ranked;
use replication::event::StoreEvent;
use replication::protocol::majority_of;
use replication::store::VoterChange;
use tokio::time::Instant;

use super::bootstrap::reports;
use super::config::Electorate;
use super::group::configurations;
use super::proposer::{Proposer, Retirement};
use super::types::TypeConfig;

/// How long the learner that is to replace a voter may make no progress in catching up. After that, the
/// leader tries another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's view of its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct GroupState {
    /// One configuration, or two during a joint change.
    configurations: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
    /// Voters that are dead or slow, or want to leave.
    retiring: BTreeSet<NodeId>,
    /// Whether the newest membership is committed.
    committed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Nothing to do, or a change is in progress.
    Wait,
    /// Complete a joint change of an earlier leader.
    CompleteJointChange,
    /// Remove the learners that an unfinished replacement of a voter left behind.
    RemoveLearners(BTreeSet<NodeId>),
    /// Give a spare a vote, in place of this voter if there is one.
    Replace(Option<NodeId>),
}

impl GroupState {
    fn next(&self, electorate: Electorate) -> Step {
        match (&self.configurations[..], electorate) {
            _ if !self.committed => Step::Wait,
            ([_, _, ..], _) => Step::CompleteJointChange,
            ([voters], Electorate::MostSuitable { voters: wanted }) if !voters.is_empty() => {
                let lost = self.retiring.intersection(voters).next().copied();
                if !self.learners.is_empty() {
                    Step::RemoveLearners(self.learners.clone())
                } else if lost.is_some() || voters.len() < wanted as usize {
                    Step::Replace(lost)
                } else {
                    Step::Wait
                }
            }
            // If all nodes vote, learners are nodes that are joining or were demoted.
            _ => Step::Wait,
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
    let mut manager = VoterManager { proposer, known_voters: BTreeSet::new(), failed: BTreeSet::new() };
    let mut metrics = manager.proposer.raft.server_metrics();
    loop {
        // Report during the pause too. A job can begin within it, and only the first leader reports the initial voters.
        let pause = manager.proposer.context.retry_pause();
        if tokio::time::timeout(pause, manager.report_until_stopped()).await.is_ok() {
            return;
        }
        let committed = *metrics.borrow_watched().committed_membership_config.log_id();
        manager.tick().await;

        // A follower has nothing to do until it leads or the membership changes.
        let has_work = |now: &RaftServerMetrics<TypeConfig>| {
            now.current_leader == Some(now.id) || *now.committed_membership_config.log_id() != committed
        };
        while !has_work(&metrics.borrow_and_update()) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

struct VoterManager {
    proposer: Arc<Proposer>,
    /// The last committed voters that this node saw.
    known_voters: BTreeSet<NodeId>,
    /// Nodes that were chosen to replace a voter but failed to catch up. They are skipped until all other
    /// non-voters have been tried.
    failed: BTreeSet<NodeId>,
}

impl VoterManager {
    async fn tick(&mut self) {
        self.report_changes();
        let Some(state) = self.state() else { return self.proposer.retiring().clear() };
        match state.next(self.proposer.config.electorate) {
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
        let server = self.proposer.raft.server_metrics();
        let server = server.borrow_watched();
        if server.current_leader != Some(server.id) {
            return None;
        }
        let membership = server.membership_config.membership();
        let mut retiring = self.proposer.retiring();
        retiring.retain(|voter, why| match why {
            Retirement::Leaves => true,
            Retirement::Demoted(at) => {
                self.proposer.context.slow_nodes().contains(voter)
                    || self.proposer.last_contact().get(voter) < Some(at)
            }
        });
        Some(GroupState {
            configurations: configurations(membership),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            retiring: retiring.keys().copied().collect(),
            committed: server.membership_config == server.committed_membership_config,
        })
    }

    /// Reports each change of voters at once. Returns when Raft has stopped.
    async fn report_until_stopped(&mut self) {
        let mut metrics = self.proposer.raft.server_metrics();
        self.report_changes();
        while metrics.changed().await.is_ok() {
            self.report_changes();
        }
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
        self.proposer.retiring().retain(|voter, _| voters.contains(voter));
        // Emit no event for the initial voters if all nodes vote, because the configuration already lists
        // them.
        let report = !initial || self.proposer.config.electorate != Electorate::AllNodes;
        if report && metrics.current_leader == Some(metrics.id) {
            let voters = voters.into_iter().collect();
            self.proposer.context.observer.observe(StoreEvent::VotersChanged { lost, joined, voters });
        }
    }

    /// Whether this node still leads, and `lost` is still dead, slow or leaving.
    fn must_replace(&self, lost: Option<NodeId>) -> bool {
        self.state().is_some_and(|state| lost.is_none_or(|lost| state.retiring.contains(&lost)))
    }

    /// Gives the most suitable connected non-voter a vote, in place of the voter `lost`. If this fails midway, a
    /// later `tick` removes the leftover learner and tries again.
    async fn replace(&mut self, lost: Option<NodeId>, state: &GroupState) {
        let Some(voters) = state.configurations.first() else { return };
        let Some(successor) = self.successor().await else {
            // The request to remove the voter is repeated, and may then succeed without a replacement.
            return self.postpone(lost);
        };
        let swap = VoterChange { voters: voters.clone(), added: Some(successor), removed: lost };
        if !self.is_safe(&swap).await {
            return self.postpone(lost);
        }

        let timeout = Duration::from_millis(self.proposer.config.common.min_put_timeout_ms);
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
        // Another voter may have failed while the successor caught up.
        if !self.is_safe(&swap).await {
            return self.postpone(lost);
        }

        let mut change = vec![ChangeMembers::AddVoterIds([successor.0].into())];
        change.extend(lost.map(|lost| ChangeMembers::RemoveVoters([lost.0].into())));
        self.change(ChangeMembers::Batch(change)).await;
    }

    /// Leaves the voter `lost` in place until its replacement is requested again.
    fn postpone(&self, lost: Option<NodeId>) {
        self.proposer.retiring().retain(|voter, _| Some(*voter) != lost);
    }

    /// Returns whether `change` may be made. A voter that is dead or wants to leave may always be replaced.
    async fn is_safe(&self, change: &VoterChange) -> bool {
        let context = &self.proposer.context;
        let must_go = change.removed.is_some_and(|voter| {
            let leaves = self.proposer.retiring().get(&voter) == Some(&Retirement::Leaves);
            leaves || !context.slow_nodes().contains(&voter)
        });
        must_go || change.is_safe(context, &self.proposer.last_contact(), majority_of).await
    }

    async fn successor(&mut self) -> Option<NodeId> {
        let outside = self.proposer.outsiders();
        if outside.is_subset(&self.failed) {
            self.failed.clear();
        }
        let spares = self.proposer.spares(&outside - &self.failed).await;
        let by_hardware = ranked(spares.iter().map(|(node, report)| (*node, report.resources.score())));
        let slow = self.proposer.context.slow_nodes();
        by_hardware.into_iter().min_by_key(|node| slow.contains(node))
    }

    /// Waits until `successor` has applied log entry `added`, which made it a learner, and has the bytes of
    /// all checkpoints. Returns false if `successor` stalls or turns out to be slow, `lost` is reachable again,
    /// or this node no longer leads.
    async fn caught_up(&mut self, successor: NodeId, lost: Option<NodeId>, added: u64) -> bool {
        let mut deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut seen = 0;
        let context = self.proposer.context.clone();
        let is_slow = || context.slow_nodes().contains(&successor);
        let was_slow = is_slow();

        while self.must_replace(lost) && (was_slow || !is_slow()) {
            let progress = self.proposer.context.timers.progress(Some(successor));
            if progress != seen {
                deadline = Instant::now() + CATCH_UP_TIMEOUT;
                seen = progress;
            }
            let reports = reports(&self.proposer.context.transport, [successor]).await;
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
            tokio::time::sleep(self.proposer.context.retry_pause()).await;
        }
        false
    }

    async fn change(&self, change: ChangeMembers<u64, EmptyNode>) {
        let _changing = self.proposer.changing.lock().await;
        // An unfinished change may have been a demotion. A node that was leaving instead repeats its request.
        self.proposer.change(change, self.proposer.demoted()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: Electorate = Electorate::MostSuitable { voters: 3 };

    fn set<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
        nodes.map(NodeId).into()
    }

    fn state() -> GroupState {
        GroupState { configurations: vec![set([1, 2, 3])], committed: true, ..GroupState::default() }
    }

    #[test]
    fn unfinished_changes_of_an_earlier_leader_are_completed_first() {
        let mut left = GroupState { learners: set([4]), ..state() };
        assert_eq!(left.next(THREE), Step::RemoveLearners(set([4])));
        left.committed = false;
        assert_eq!(left.next(THREE), Step::Wait);
        let joint = GroupState { configurations: vec![set([1, 2, 3]), set([1, 2, 4])], ..state() };
        assert_eq!(joint.next(THREE), Step::CompleteJointChange);
    }

    #[test]
    fn a_retiring_or_missing_voter_is_replaced_only_if_voters_are_chosen() {
        assert_eq!(state().next(THREE), Step::Wait);
        assert_eq!(state().next(Electorate::MostSuitable { voters: 5 }), Step::Replace(None));
        let leaving = GroupState { retiring: set([3, 9]), ..state() };
        assert_eq!(leaving.next(THREE), Step::Replace(Some(NodeId(3))));
        let joining = GroupState { learners: set([4]), ..leaving };
        assert_eq!(joining.next(Electorate::AllNodes), Step::Wait, "it catches up");
    }

    #[test]
    fn an_event_names_the_removed_and_the_added_voter() {
        assert_eq!(difference(&set([1, 2, 3]), &set([1, 3, 7])), (Some(NodeId(2)), Some(NodeId(7))));
        assert_eq!(difference(&set([]), &set([1, 3, 7])), (None, None));
    }
}
