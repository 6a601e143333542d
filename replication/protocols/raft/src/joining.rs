//! Adds nodes to a running group and removes nodes that leave.
//!
//! If all nodes vote, a joining node repeats its request to the leader together with its replication
//! progress. It becomes a learner, catches up (by snapshot if the log is compacted), and votes once it has
//! the bytes of every retained checkpoint. If only the most suitable nodes vote, a new node sends no request:
//! it stays outside the group, and may be chosen when a voter is replaced.
//!
//! A voter that the autopilot demotes becomes a learner, so the leader keeps sending it the log when it returns. It
//! then asks for its vote like a joining node. If only the most suitable nodes vote, a spare replaces it instead.
//!
//! A leaving node transfers leadership if it leads, then repeats its request until it is no longer a member. If all
//! other voters are leaving too, it leads until one of them has been replaced.
//! Each step is derived from the current membership, so a new leader resumes where its predecessor stopped.
//!
//! A request applies to its authenticated sender, so a node can only add or remove itself.
//! Followers reply with the current leader and do not forward requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, EmptyNode};
use replication::net::wire;
use replication::protocol::majority_of;
use replication::protocol::members::{Answer, Progress, Request};
use replication::{NodeId, StoreError};
use tokio::time::Instant;
use transport::{Class, Frame};

use super::bootstrap::{Report, reports};
use super::config::Electorate;
use super::group::Notice;
use super::proposer::{Proposer, Retirement};
use super::tag;

/// Before a voter is removed, the leader waits up to this many heartbeat intervals for the remaining voters
/// to catch up. If they do not, it postpones the removal.
const CATCH_UP_HEARTBEATS: u32 = 10;

/// The newest membership in the leader's log.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Members {
    /// One configuration, or two during a joint change.
    configurations: Vec<BTreeSet<u64>>,
    learners: BTreeSet<u64>,
    /// Index of the log entry that holds this membership.
    since: Option<u64>,
    committed: bool,
}

/// What the leader does next to fulfil a request to join or leave.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Done,
    Wait,
    AddLearner,
    Change(ChangeMembers<u64, EmptyNode>),
    /// Have a non-voter replace the leaving voter, instead of just removing the voter; see `membership`.
    Replace,
    /// Refuse to remove the node, because the remaining live voters would not be a majority.
    TooFew {
        left: u32,
        needed: u32,
    },
    /// Reject the request permanently.
    Refuse(String),
}

/// What becomes of the voters that a change removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removed {
    Dropped,
    KeptAsLearners,
}

impl Members {
    fn settled(&self) -> bool {
        self.committed && self.configurations.len() == 1
    }

    fn votes(&self, node: NodeId) -> bool {
        self.configurations.iter().any(|voters| voters.contains(&node.0))
    }

    fn joining(&self, node: NodeId, gone: Option<NodeId>, applied: Option<u64>, complete: bool) -> Step {
        let demoted = gone.filter(|gone| *gone != node && self.learners.contains(&gone.0));
        let gone = gone.filter(|gone| *gone != node && self.votes(*gone));
        let votes = self.votes(node);
        if votes && applied.is_none() {
            // Refuse a voter that has lost its state. It may already have voted in this term, and could vote
            // again for another candidate.
            return Step::Refuse(format!("node {node} is already a member but has lost its state"));
        }

        if !self.settled() {
            return Step::Wait;
        }
        if votes && gone.is_none() {
            return Step::Done;
        }
        if !votes && !self.learners.contains(&node.0) {
            return Step::AddLearner;
        }
        let caught_up = complete && applied >= self.since;
        if !votes && !caught_up {
            return Step::Wait;
        }

        let mut change = vec![ChangeMembers::AddVoterIds([node.0].into())];
        change.extend(gone.map(|gone| ChangeMembers::RemoveVoters([gone.0].into())));
        change.extend(demoted.map(|gone| ChangeMembers::RemoveNodes([gone.0].into())));
        Step::Change(ChangeMembers::Batch(change))
    }

    /// Returns the next step for a demoted `node`, which takes the vote of `dead` if that is given.
    fn promoting(&self, node: NodeId, dead: Option<NodeId>, progress: Progress) -> Step {
        match self.joining(node, dead.filter(|dead| self.votes(*dead)), progress.applied, progress.complete) {
            Step::AddLearner => Step::Refuse(format!("node {node} was removed from the cluster")),
            step => step,
        }
    }

    /// Returns the next step for a leaving `node`. `living` are the nodes that respond; `spare` is true if
    /// one of them could replace `node` as a voter.
    fn leaving(&self, node: NodeId, living: &BTreeSet<NodeId>, spare: bool) -> Step {
        if !self.settled() {
            return Step::Wait;
        }
        if !self.votes(node) {
            let learns = self.learners.contains(&node.0);
            return if learns {
                Step::Change(ChangeMembers::RemoveNodes([node.0].into()))
            } else {
                Step::Done
            };
        }
        if spare {
            return Step::Replace;
        }

        let left = self.configurations.iter().flatten().filter(|voter| **voter != node.0);
        let needed = left.clone().count() as u32 / 2 + 1;
        // Only live voters count.
        let left = left.filter(|voter| living.contains(&NodeId(**voter))).count() as u32;
        if left < needed {
            return Step::TooFew { left, needed };
        }
        Step::Change(ChangeMembers::RemoveVoters([node.0].into()))
    }
}

fn voters_after(voters: BTreeSet<u64>, change: &ChangeMembers<u64, EmptyNode>) -> BTreeSet<u64> {
    match change {
        ChangeMembers::AddVoterIds(added) => &voters | added,
        ChangeMembers::RemoveVoters(removed) => &voters - removed,
        ChangeMembers::Batch(changes) => changes.iter().fold(voters, voters_after),
        _ => voters,
    }
}

impl Proposer {
    fn members(&self) -> Members {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let membership = stored.membership();
        Members {
            configurations: membership.get_joint_config().clone(),
            learners: membership.non_write_voter_ids().collect(),
            since: stored.log_id().as_ref().map(|since| since.index),
            committed: metrics.membership_config == metrics.committed_membership_config,
        }
    }

    /// Whether `node` is connected. This does not prove that it is alive, because a crashed node stays
    /// connected until the connection's idle timeout.
    fn is_connected(&self, node: NodeId) -> bool {
        node == self.context.local() || self.context.transport.connected().borrow().contains(&node)
    }

    /// Returns the next step for a leaving `node`.
    async fn leaving(&self, node: NodeId) -> Step {
        if self.config.electorate != Electorate::AllNodes && !self.spares(self.outsiders()).await.is_empty() {
            return self.members().leaving(node, &BTreeSet::new(), true);
        }

        let connected = self.context.transport.connected().borrow().clone();
        // Being connected does not prove that a peer is alive, so ask every peer for its status and count
        // those that answer.
        let reports = reports(&self.context.transport, connected).await;
        let living = reports.into_keys().chain([self.context.local()]).collect();
        self.members().leaving(node, &living, false)
    }

    /// Returns the voter to transfer leadership to: `wanted`, or else the best one that is not leaving.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if there is none, or if it does not respond. That is checked first, because a
    /// transfer blocks writes even if it fails.
    pub(super) async fn choose_successor(&self, wanted: Option<NodeId>) -> Result<NodeId, StoreError> {
        let mut candidates = wanted.map_or_else(|| self.successors(), |node| vec![node]);
        candidates.retain(|node| *node != self.context.local() && self.group.voters().contains(node));

        for node in candidates {
            match reports(&self.context.transport, [node]).await.get(&node) {
                None => return Err(StoreError::unavailable(format!("node {node} is not ready to lead"))),
                // It would pass leadership on at once, and no leader would last long enough to replace a voter.
                Some(report) if report.leaving => {}
                Some(_) => return Ok(node),
            }
        }
        Err(StoreError::unavailable("there is no other voter to transfer leadership to"))
    }

    /// Returns the connected nodes that do not vote.
    pub(super) fn outsiders(&self) -> BTreeSet<NodeId> {
        let members = self.members();
        self.context
            .transport
            .connected()
            .borrow()
            .iter()
            .copied()
            .filter(|peer| !members.votes(*peer))
            .collect()
    }

    /// Returns the reports of those `nodes` that may be chosen as voters.
    ///
    /// Once a fast one has answered, the others get only a heartbeat interval. Nodes that have just died are still
    /// connected, and waiting for them would delay a replacement when it is most urgent.
    pub(super) async fn spares(&self, nodes: BTreeSet<NodeId>) -> BTreeMap<NodeId, Report> {
        let context = &self.context;
        let asked: FuturesUnordered<_> =
            nodes.into_iter().map(|node| reports(&context.transport, [node])).collect();
        let mut answers = asked
            .flat_map(stream::iter)
            .filter(|(node, report)| std::future::ready(!report.leaving && !context.was_removed(*node)));

        let mut spares = BTreeMap::new();
        while let Some((node, report)) = answers.next().await {
            spares.insert(node, report);
            if !context.slow_nodes().contains(&node) {
                break;
            }
        }
        let others: Vec<_> = answers.take_until(tokio::time::sleep(context.retry_pause())).collect().await;
        spares.extend(others);
        spares
    }

    /// Returns the next step for a dead or slow voter.
    async fn demoting(&self, node: NodeId) -> Step {
        let members = self.members();
        if !members.votes(node) {
            return Step::Done;
        }
        if self.retiring().contains_key(&node) {
            return Step::Wait;
        }
        let min_voters = self.config.common.autopilot.map_or(1, |autopilot| autopilot.min_voters);
        let left = self.group.size().saturating_sub(1);
        if left < min_voters && self.outsiders().is_empty() {
            return Step::Wait;
        }
        match self.leaving(node).await {
            Step::Change(_) if left < min_voters => Step::TooFew { left, needed: min_voters },
            step => step,
        }
    }

    /// Returns this node's request to join, or `None` once it votes and the node that it replaces does not.
    pub(super) async fn join_request(&self) -> Option<Request> {
        let members = self.members();
        let is_replaced =
            self.context.replaces.is_none_or(|gone| gone == self.context.local() || !members.votes(gone));
        if members.settled() && members.votes(self.context.local()) && is_replaced {
            return None;
        }
        let report = self.report().await;
        let progress = Progress { applied: report.applied, complete: report.complete, holds: None };
        Some(Request::Join { replaces: self.context.replaces, progress })
    }

    /// Tells a node that has left who leads and votes, because it may never see its removal in its own log.
    async fn notify_leaver(&self, node: NodeId, notice: &Notice) {
        if reports(&self.context.transport, [node]).await.get(&node).is_some_and(|report| report.leaving) {
            let request = self.context.transport.request(
                node,
                Class::Election,
                Frame::new(tag::NOTICE, wire::encode(notice)),
            );
            if !matches!(self.context.timers.reply(self.config.lease(), request).await, Ok(Ok(_))) {
                tracing::debug!(%node, "a notice was not answered");
            }
        }
    }

    /// Performs the next step of a request from node `from`.
    pub(super) async fn advance(&self, from: NodeId, request: Request) -> Answer {
        // The leader may be replacing a failed voter. The sender will ask again.
        let _changing = match self.changing.try_lock() {
            Err(_) if request != Request::MayLeave => return Answer::UnderWay,
            lock => lock,
        };
        let step = self.next_step(from, request).await;
        self.perform(step, from, request).await
    }

    async fn next_step(&self, from: NodeId, request: Request) -> Step {
        match request {
            _ if request.progress().is_some() && self.config.electorate != Electorate::AllNodes => {
                Step::Refuse("nodes cannot ask to vote: this group selects its own voters".into())
            }
            Request::Join { replaces: Some(gone), .. } if self.is_connected(gone) => Step::Wait,
            Request::Join { replaces, progress } => {
                self.members().joining(from, replaces, progress.applied, progress.complete)
            }
            Request::Promote(progress) => self.members().promoting(from, None, progress),
            Request::Swap { voter, progress } => self.members().promoting(from, Some(voter), progress),
            Request::Demote => self.demoting(from).await,
            Request::Leave => self.leaving(from).await,
            Request::MayLeave => match self.leaving(from).await {
                too_few @ Step::TooFew { .. } => too_few,
                _ => Step::Wait,
            },
        }
    }

    async fn perform(&self, step: Step, from: NodeId, request: Request) -> Answer {
        let timeout = Duration::from_millis(self.config.common.min_put_timeout_ms);
        match step {
            Step::Done => {
                let Some((notice, _)) = self.group.notice() else { return Answer::UnderWay };
                if request == Request::Leave && self.is_connected(from) {
                    self.notify_leaver(from, &notice).await;
                }
                return Answer::Done;
            }
            Step::TooFew { left, needed } => {
                self.retiring().remove(&from);
                return Answer::TooFew { left, needed };
            }
            Step::Wait => {}
            Step::Refuse(reason) => return Answer::Rejected(reason),
            Step::AddLearner => {
                let adding = self.raft.add_learner(from.0, EmptyNode {}, false);
                if !matches!(tokio::time::timeout(timeout, adding).await, Ok(Ok(_))) {
                    tracing::info!(%from, "the node was not added as a learner yet");
                }
            }
            Step::Replace => {
                let is_demoted = request == Request::Demote;
                let why = if is_demoted { Retirement::Demoted(Instant::now()) } else { Retirement::Leaves };
                self.retiring().insert(from, why);
            }
            Step::Change(change) => {
                let demotes = matches!(request, Request::Demote | Request::Swap { .. });
                let removed = if demotes { self.demoted() } else { Removed::Dropped };
                self.change(change, removed).await;
            }
        }
        Answer::UnderWay
    }

    /// Returns whether a majority of `voters` has the bytes of every checkpoint in this leader's log, waiting
    /// a few heartbeats for them to catch up. Raft itself only ensures that they have the entries.
    async fn majority_holds_everything(&self, voters: &BTreeSet<u64>) -> bool {
        let last = self.raft.data_metrics().borrow_watched().last_log.map(|last| last.index);
        let holds_everything = async |voter: NodeId| {
            for _ in 0..CATCH_UP_HEARTBEATS {
                let report = if voter == self.context.local() {
                    Some(self.report().await)
                } else {
                    reports(&self.context.transport, [voter]).await.remove(&voter)
                };
                match report {
                    Some(report) if report.complete && report.applied >= last => return Some(()),
                    Some(_) => tokio::time::sleep(self.context.retry_pause()).await,
                    None => break,
                }
            }
            None
        };
        let asked: FuturesUnordered<_> =
            voters.iter().map(|voter| holds_everything(NodeId(*voter))).collect();
        let needed = majority_of(voters.len());
        asked.filter_map(std::future::ready).take(needed).count().await == needed
    }

    /// Returns what becomes of a demoted voter. Outside a group of the most suitable nodes, it is a spare.
    pub(super) fn demoted(&self) -> Removed {
        if self.config.electorate == Electorate::AllNodes {
            Removed::KeptAsLearners
        } else {
            Removed::Dropped
        }
    }

    /// Changes the membership. Removes a voter only if a majority of the remaining voters has all checkpoint
    /// bytes. A failure is only logged, because the change is tried again later.
    pub(super) async fn change(&self, change: ChangeMembers<u64, EmptyNode>, removed: Removed) {
        let timeout = Duration::from_millis(self.config.common.min_put_timeout_ms);
        let voters: BTreeSet<u64> = self.group.voters().iter().map(|voter| voter.0).collect();
        let next = voters_after(voters.clone(), &change);
        let mut _writes_wait = None;
        if !next.is_superset(&voters) {
            // This check is repeated below with writes blocked. Running it first without the lock avoids
            // blocking writes while a voter is far behind.
            if !self.majority_holds_everything(&next).await {
                return tracing::info!("the remaining voters lack checkpoints");
            }
            _writes_wait = tokio::time::timeout(timeout, self.voters_stay.write()).await.ok();
            if _writes_wait.is_none() || !self.majority_holds_everything(&next).await {
                return tracing::info!("the remaining voters lack the newest checkpoints");
            }
        }
        let changing = self.raft.change_membership(change, removed == Removed::KeptAsLearners);
        match tokio::time::timeout(timeout, changing).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%error, "the membership was not changed"),
            Err(_) => tracing::info!("the membership was not changed within {timeout:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(configurations: Vec<BTreeSet<u64>>, learners: &[u64]) -> Members {
        Members {
            configurations,
            learners: learners.iter().copied().collect(),
            since: Some(7),
            committed: true,
        }
    }

    fn living<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
        nodes.map(NodeId).into()
    }

    #[test]
    fn a_node_votes_once_it_has_caught_up() {
        let four = NodeId(4);
        let three = BTreeSet::from([1, 2, 3]);
        let without = members(vec![three.clone()], &[]);
        assert_eq!(without.joining(four, None, None, true), Step::AddLearner);
        let learner = members(vec![three], &[4]);
        assert_eq!(learner.joining(four, None, Some(6), true), Step::Wait);
        assert_eq!(learner.joining(four, None, Some(7), false), Step::Wait);
        let added = ChangeMembers::AddVoterIds([4].into());
        assert_eq!(
            learner.joining(four, None, Some(7), true),
            Step::Change(ChangeMembers::Batch(vec![added.clone()]))
        );
        assert_eq!(
            learner.joining(four, Some(NodeId(2)), Some(7), true),
            Step::Change(ChangeMembers::Batch(vec![added, ChangeMembers::RemoveVoters([2].into())]))
        );
        let voter = members(vec![[1, 2, 3, 4].into()], &[]);
        assert_eq!(voter.joining(four, Some(NodeId(9)), Some(8), true), Step::Done);
        assert!(matches!(voter.joining(four, None, None, true), Step::Refuse(_)), "it has lost its votes");
    }

    #[test]
    fn a_change_waits_for_the_previous_one() {
        let joint = members(vec![[1, 2, 3].into(), [1, 2, 3, 4].into()], &[]);
        let uncommitted = Members { committed: false, ..members(vec![[1, 2, 3].into()], &[]) };
        for members in [joint, uncommitted] {
            assert_eq!(members.joining(NodeId(5), None, None, true), Step::Wait);
            for node in [3, 9] {
                assert_eq!(members.leaving(NodeId(node), &living([1, 2, 3]), false), Step::Wait);
            }
        }
    }

    #[test]
    fn a_node_that_leaves_is_removed() {
        let group = members(vec![[1, 2, 3].into()], &[4]);
        let leaving = |node| group.leaving(NodeId(node), &living([1, 2, 3, 4]), false);
        assert_eq!(leaving(3), Step::Change(ChangeMembers::RemoveVoters([3].into())));
        assert_eq!(leaving(4), Step::Change(ChangeMembers::RemoveNodes([4].into())));
        assert_eq!(leaving(5), Step::Done);
    }

    #[test]
    fn a_node_needed_for_a_majority_cannot_leave() {
        let five = members(vec![[1, 2, 3, 4, 5].into()], &[]);
        let leaving = |living| five.leaving(NodeId(3), &living, false);
        assert_eq!(leaving(living([1, 2, 3])), Step::TooFew { left: 2, needed: 3 });
        assert!(matches!(leaving(living([1, 2, 3, 4])), Step::Change(_)));
        assert_eq!(five.leaving(NodeId(3), &living([1, 2, 3, 6]), true), Step::Replace);
        let last = members(vec![[3].into()], &[]);
        assert_eq!(last.leaving(NodeId(3), &living([3]), false), Step::TooFew { left: 0, needed: 1 });
    }
}
