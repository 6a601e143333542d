//! A node's view of the Raft group, and the notices that inform nodes outside the group.
//!
//! A member of the group learns the membership from its own log. Other nodes have no log, so the leader sends
//! them *notices* that name the leader and the voters. If a node's log and a notice disagree, the membership
//! with the later log position wins. So a voter that was replaced while unreachable learns of its removal
//! from a notice. If it becomes a voter again, its log overrides that notice.

use std::collections::BTreeSet;

use openraft::async_runtime::WatchReceiver;
use openraft::{EmptyNode, Membership};
use replication::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::machine::RaftCore;
use super::types::{LogId, StoredMembership};

/// The leader's message to nodes outside the Raft group, which names the current leader and voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notice {
    pub(crate) epoch: Epoch,
    /// Position of the committed log entry that established these voters.
    pub(crate) since: Option<LogId>,
    pub(crate) voters: BTreeSet<NodeId>,
}

impl Notice {
    /// Merges two notices, taking the newer epoch and the newer membership independently. They can come from
    /// different notices, because a new leader announces an older membership until it knows that the newest
    /// one is committed.
    fn merged(known: Option<&Self>, received: Self) -> Self {
        let Some(known) = known else { return received };
        let newer = if received.since > known.since { &received } else { known };
        Self { epoch: known.epoch.max(received.epoch), since: newer.since, voters: newer.voters.clone() }
    }
}

/// Returns the voters of a membership; for a joint configuration, the union of both sets.
pub(crate) fn voters(membership: &StoredMembership) -> BTreeSet<NodeId> {
    membership.voter_ids().map(NodeId).collect()
}

/// Returns the sets of voters of a membership: two for a joint configuration.
pub(crate) fn configurations(membership: &Membership<u64, EmptyNode>) -> Vec<BTreeSet<NodeId>> {
    membership.get_joint_config().iter().map(|voters| voters.iter().copied().map(NodeId).collect()).collect()
}

fn newest_voters(own: &StoredMembership, notice: Option<&Notice>) -> BTreeSet<NodeId> {
    match notice {
        Some(notice) if notice.since > *own.log_id() => notice.voters.clone(),
        _ => voters(own),
    }
}

/// Returns the current epoch: the newer of the epoch in this node's Raft state (`own`) and the one that a
/// leader last announced to it (`notified`). A voter ignores `notified` if its own `term` is later, because
/// that epoch has then ended.
pub(crate) fn current_epoch(
    own: Option<Epoch>,
    term: u64,
    votes: bool,
    notified: Option<Epoch>,
) -> Option<Epoch> {
    own.max(notified.filter(|notified| !votes || notified.counter >= term))
}

/// Who leads and who votes, as far as this node knows from its own log and from the leader's messages. Clones
/// share their state.
#[derive(Clone)]
pub(crate) struct GroupView {
    raft: RaftCore,
    /// The newest epoch and voters that leaders have sent to this node. The election task watches this for
    /// changes.
    received: watch::Sender<Option<Notice>>,
}

impl GroupView {
    pub(crate) fn new(raft: RaftCore) -> Self {
        Self { raft, received: watch::Sender::new(None) }
    }

    /// Records the epoch and the voters in `received`, if they are newer than the known ones. The caller must
    /// have authenticated the sender.
    pub(crate) fn update(&self, received: Notice) {
        self.received.send_if_modified(|known| {
            let merged = Some(Notice::merged(known.as_ref(), received));
            let changes = *known != merged;
            *known = merged;
            changes
        });
    }

    /// The newest epoch that a leader has announced to this node in a [`Notice`].
    pub(crate) fn notified_epoch(&self) -> Option<Epoch> {
        self.received.borrow().as_ref().map(|notice| notice.epoch)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Notice>> {
        self.received.subscribe()
    }

    /// The voters, as far as this node knows.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        newest_voters(&metrics.membership_config, self.received.borrow().as_ref())
    }

    /// Returns the number of voters, or 0 before the bootstrap. In a joint configuration, returns the size of
    /// the smaller set.
    pub(crate) fn size(&self) -> u32 {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let own = &metrics.membership_config;
        let received = self.received.borrow();
        let size = match received.as_ref() {
            Some(notice) if notice.since > *own.log_id() => notice.voters.len(),
            _ => own.get_joint_config().iter().map(BTreeSet::len).min().unwrap_or(0),
        };
        size as u32
    }

    /// Whether this node votes, and therefore stores acknowledged checkpoints.
    pub(crate) fn votes(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let own = &metrics.membership_config;
        match self.received.borrow().as_ref() {
            Some(notice) if notice.since > *own.log_id() => notice.voters.contains(&NodeId(metrics.id)),
            _ => own.get_joint_config().iter().any(|voters| voters.contains(&metrics.id)),
        }
    }

    /// Whether this node's log lists it as a member without a vote.
    pub(crate) fn is_learner(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().non_write_voter_ids().any(|learner| learner == metrics.id)
    }

    /// Returns whether `replicas` include a majority of the voters (of both sets in a joint configuration).
    pub(crate) fn is_majority(&self, replicas: &BTreeSet<NodeId>) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let configurations = metrics.membership_config.get_joint_config();
        let majority_of = |voters: &BTreeSet<u64>| {
            2 * voters.iter().filter(|voter| replicas.contains(&NodeId(**voter))).count() > voters.len()
        };
        !configurations.is_empty() && configurations.iter().all(majority_of)
    }

    /// Returns the notice to send to nodes outside the group, together with the set of group members. Returns
    /// `None` if this node is not the leader.
    pub(crate) fn notice(&self) -> Option<(Notice, BTreeSet<NodeId>)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_leader != Some(metrics.id) {
            return None;
        }
        let committed = &metrics.committed_membership_config;
        let notice = Notice {
            epoch: Epoch { counter: metrics.vote.leader_id.term, node: NodeId(metrics.id) },
            since: *committed.log_id(),
            voters: voters(committed),
        };
        let members = metrics.membership_config.nodes().map(|(member, _)| NodeId(*member)).collect();
        Some((notice, members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(counter: u64, node: u64) -> Epoch {
        Epoch { counter, node: NodeId(node) }
    }

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new_term_index(term, index))
    }

    fn membership(since: Option<LogId>, voters: [u64; 3]) -> StoredMembership {
        let group = openraft::Membership::new_with_defaults(vec![BTreeSet::from(voters)], []);
        StoredMembership::new(since, group)
    }

    fn notice(counter: u64, since: Option<LogId>, voters: [u64; 3]) -> Notice {
        Notice { epoch: epoch(counter, 1), since, voters: voters.map(NodeId).into() }
    }

    #[test]
    fn the_newer_of_log_and_notice_determines_the_voters() {
        let own = membership(at(1, 0), [1, 2, 3]);
        let replaced = notice(2, at(2, 9), [1, 2, 4]);
        assert_eq!(newest_voters(&own, Some(&replaced)), replaced.voters);
        let rejoined = membership(at(3, 12), [1, 3, 4]);
        assert_eq!(newest_voters(&rejoined, Some(&replaced)), voters(&rejoined));
        assert_eq!(newest_voters(&own, None), voters(&own));
    }

    #[test]
    fn a_notice_with_an_older_membership_does_not_revert_a_newer_one() {
        let known = notice(2, at(2, 9), [1, 2, 4]);
        let merged = Notice::merged(Some(&known), notice(3, at(1, 0), [1, 2, 3]));
        assert_eq!((merged.epoch, merged.since, merged.voters), (epoch(3, 1), at(2, 9), known.voters));
    }

    #[test]
    fn only_voters_know_that_an_epoch_ended_before_the_next_begins() {
        let notified = Some(epoch(5, 2));
        assert_eq!(current_epoch(None, 6, false, notified), notified);
        assert_eq!(current_epoch(None, 6, true, notified), None);
        assert_eq!(current_epoch(None, 5, true, notified), notified);
        assert_eq!(current_epoch(Some(epoch(7, 3)), 7, true, notified), Some(epoch(7, 3)));
        assert_eq!(current_epoch(Some(epoch(4, 3)), 4, false, notified), notified);
    }
}
