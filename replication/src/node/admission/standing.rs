//! A store's membership status (its *standing*), and the rules by which a starting node decides, from its
//! peers' reports, whether to start, rebuild its store or wait. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use support::NodeId;

use super::Bootstrap;
use crate::event::AdmissionState;
use crate::protocol::majority_of;

/// A random number that identifies a store until it is admitted.
pub(super) type Ticket = u64;

/// Distinguishes clusters that ran on the same hosts. Every bootstrap and every disaster recovery creates a
/// new id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterId {
    /// How many disaster recoveries led to this cluster; 0 for a newly bootstrapped one.
    pub generation: u32,
    nonce: u32,
}

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:08x}", self.generation, self.nonce)
    }
}

impl ClusterId {
    /// Returns the id that follows this one after a disaster recovery.
    pub(super) fn recovered(self, nonce: u32) -> Self {
        Self { generation: self.generation.saturating_add(1), nonce }
    }
}

/// A progress counter of a node's store, which grows with every commit. Peers remember the highest value that
/// they have seen, so a lower value reveals that the store was lost or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    /// Number of times that the store was rebuilt from its peers.
    pub(super) incarnation: u32,
    pub(super) commits: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cluster {
    pub(super) id: ClusterId,
    /// The nodes that took part in the bootstrap or recovery but have not been seen as members yet, each with
    /// the ticket of its store. These nodes have never voted in this cluster, so they can join without a
    /// quorum of intact peers.
    pub(super) invited: BTreeMap<NodeId, Ticket>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    Empty(Ticket),
    /// The store belongs to this cluster but is out of date, for example because it was restored from a
    /// backup.
    RolledBack(Ticket, ClusterId),
    Member(Cluster),
    /// The store is empty, because a damaged one was set aside.
    Damaged(Ticket),
}

impl Standing {
    fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Empty(ticket) | Self::Damaged(ticket) | Self::RolledBack(ticket, _) => Some(*ticket),
            Self::Member(_) => None,
        }
    }

    pub(super) fn cluster(&self) -> Option<&Cluster> {
        match self {
            Self::Member(cluster) => Some(cluster),
            Self::Empty(_) | Self::Damaged(_) | Self::RolledBack(..) => None,
        }
    }
}

/// A peer's answer to a starting node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) protocol: String,
    pub(super) standing: Standing,
    /// The highest progress counter (`Mark`) that the peer has seen in messages from the starting node.
    pub(super) witnessed: Option<Mark>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Start with the store as it is.
    Start(Cluster),
    /// Record that the store was rolled back.
    Demote(ClusterId),
    /// Rebuild the store from the members of this cluster.
    Refill {
        cluster: Cluster,
        needs_quorum: bool,
    },
    /// Disaster recovery: replace cluster `old` with `new`, unless enough stores of `old` are still intact to
    /// form a quorum.
    Recover {
        old: ClusterId,
        new: Cluster,
    },
    Wait(AdmissionState),
}

/// What a starting node knows after one round of asking its peers for the status of their stores.
#[derive(Debug)]
pub(super) struct Survey<'a> {
    pub(super) local: NodeId,
    pub(super) protocol: &'a str,
    pub(super) standing: Standing,
    /// The progress counter of this node's store when the node started.
    pub(super) mark: Mark,
    /// All other nodes.
    pub(super) peers: BTreeSet<NodeId>,
    pub(super) reports: BTreeMap<NodeId, Report>,
    pub(super) byzantine_nodes: usize,
    /// Whether this node has waited long enough for every running peer to connect.
    pub(super) settled: bool,
    /// Whether the same peers have answered for a while.
    pub(super) steady: bool,
}

impl Survey<'_> {
    /// Decides the node's next step. `joins` is true if the node joins a running cluster
    /// ([`NodeConfig::joins`](crate::NodeConfig::joins)). `nonce` is a random number for the new cluster id after a
    /// disaster recovery.
    pub(super) fn decide(&self, bootstrap: Bootstrap, joins: bool, nonce: u64) -> Step {
        let unreachable = self.unreachable();
        let heard_enough = self.settled || unreachable.is_empty();
        let has_majority = heard_enough && self.reports.len() + 1 >= majority_of(self.peers.len() + 1);
        let newest = self.newest_cluster();
        let own = match &self.standing {
            Standing::Empty(_) | Standing::Damaged(_) => None,
            Standing::RolledBack(_, id) | Standing::Member(Cluster { id, .. }) => Some(*id),
        };

        if let Some(peer) = own.zip(newest).and_then(|(own, newest)| self.fenced_by(own, newest)) {
            return Step::Wait(AdmissionState::OtherCluster { peer, recovered: true });
        }

        if let Standing::Member(cluster) = &self.standing
            && self.witnessed(cluster.id) > Some(self.mark)
        {
            return Step::Demote(cluster.id);
        }

        if let Some(old) = own.filter(|_| bootstrap == Bootstrap::Recover) {
            let id = old.recovered(nonce as u32);
            let recover = Step::Recover { old, new: Cluster { id, invited: self.tickets() } };
            return if heard_enough {
                recover
            } else {
                Step::Wait(AdmissionState::Connecting { unreachable })
            };
        }

        let ticket = match &self.standing {
            Standing::Member(cluster) if heard_enough => return Step::Start(cluster.clone()),
            Standing::Member(_) => return Step::Wait(AdmissionState::Connecting { unreachable }),
            Standing::Empty(ticket) | Standing::Damaged(ticket) | Standing::RolledBack(ticket, _) => *ticket,
        };
        if let Some((peer, report)) = self.reports.iter().find(|(_, report)| report.protocol != self.protocol)
        {
            return Step::Wait(AdmissionState::OtherBackend {
                peer: *peer,
                backend: report.protocol.clone(),
            });
        }

        if let Some(id) = own.or(newest) {
            let mut cluster = self.cluster(id);
            let invited = cluster.invited.remove(&self.local) == Some(ticket);
            let is_new = (invited && id.generation == 0) || (joins && self.witnessed(id).is_none());
            return if is_new && own.is_none() {
                Step::Start(cluster)
            } else {
                Step::Refill { cluster, needs_quorum: !invited }
            };
        }

        if matches!(self.standing, Standing::Damaged(_)) {
            return Step::Wait(AdmissionState::Damaged);
        }
        if !self.reports.values().all(|report| matches!(report.standing, Standing::Empty(_))) {
            return Step::Wait(self.no_quorum(ClusterId::default()));
        }
        // A peer that has just come or gone may have been heard by only some nodes. They would derive different
        // cluster ids, so wait for one of them to show its id.
        let is_forced = bootstrap == Bootstrap::Majority && has_majority && self.steady;
        if joins || !(unreachable.is_empty() || is_forced) {
            return Step::Wait(AdmissionState::Empty { unreachable });
        }

        Step::Start(self.new_cluster(ticket))
    }

    /// Returns a peer whose cluster was recovered without this node, if enough peers confirm that.
    fn fenced_by(&self, own: ClusterId, newest: ClusterId) -> Option<NodeId> {
        let members = self.members_of(newest);
        (newest.generation > own.generation && members.len() > self.byzantine_nodes).then(|| members[0])
    }

    /// Returns the cluster that the empty nodes form. `ticket` is that of this node.
    fn new_cluster(&self, ticket: Ticket) -> Cluster {
        let invited = self.tickets();
        // Derive the cluster id from the ticket of the node with the lowest id, so that nodes that bootstrap
        // concurrently choose the same cluster id.
        let lowest = invited.range(..self.local).next().map_or(ticket, |(_, ticket)| *ticket);
        Cluster { id: ClusterId { generation: 0, nonce: lowest as u32 }, invited }
    }

    /// Returns whether the nodes for which `counts` holds are a majority of each set of `voters`, or of all nodes if
    /// there is no set.
    pub(super) fn is_majority(&self, voters: &[BTreeSet<NodeId>], counts: impl Fn(&NodeId) -> bool) -> bool {
        let all = [self.peers.iter().copied().chain([self.local]).collect()];
        let sets = if voters.is_empty() { &all } else { voters };
        sets.iter().all(|set| set.iter().filter(|voter| counts(voter)).count() >= majority_of(set.len()))
    }

    pub(super) fn unreachable(&self) -> Vec<NodeId> {
        self.peers.iter().copied().filter(|peer| !self.reports.contains_key(peer)).collect()
    }

    /// Returns the peers that have an intact store of cluster `id`.
    pub(super) fn members_of(&self, id: ClusterId) -> Vec<NodeId> {
        let is_member = |report: &Report| report.standing.cluster().is_some_and(|cluster| cluster.id == id);
        self.reports.iter().filter(|(_, report)| is_member(report)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the reason for waiting that this node reports if too few members of cluster `id` are intact to
    /// rebuild its store.
    pub(super) fn no_quorum(&self, id: ClusterId) -> AdmissionState {
        AdmissionState::NoQuorum { intact: self.members_of(id), unreachable: self.unreachable() }
    }

    /// Returns the incarnation (the count of rebuilds) that this store gets after it is rebuilt: one more
    /// than the highest value known to this node or to the members of cluster `id`.
    pub(super) fn next_incarnation(&self, id: ClusterId) -> u32 {
        self.witnessed(id).unwrap_or(self.mark).max(self.mark).incarnation.saturating_add(1)
    }

    /// Returns the highest progress counter of this node's store that the members of cluster `id` have seen.
    /// The highest `byzantine_nodes` reports are ignored, because they could be false.
    fn witnessed(&self, id: ClusterId) -> Option<Mark> {
        let mut marks: Vec<Mark> =
            self.members_of(id).iter().filter_map(|peer| self.reports[peer].witnessed).collect();
        marks.sort();
        marks.into_iter().nth_back(self.byzantine_nodes)
    }

    fn tickets(&self) -> BTreeMap<NodeId, Ticket> {
        self.reports.iter().filter_map(|(peer, report)| Some((*peer, report.standing.ticket()?))).collect()
    }

    fn clusters(&self) -> impl Iterator<Item = &Cluster> {
        self.reports.values().filter_map(|report| report.standing.cluster())
    }

    /// Chooses the cluster to join if the peers belong to different ones. The criteria are, in order: more
    /// than `byzantine_nodes` peers report the cluster, so it cannot be made up; it has the highest
    /// generation; it has the most reachable members.
    fn newest_cluster(&self) -> Option<ClusterId> {
        let ids: BTreeSet<ClusterId> = self.clusters().map(|cluster| cluster.id).collect();
        ids.into_iter().max_by_key(|id| {
            let members = self.members_of(*id).len();
            (members > self.byzantine_nodes, id.generation, members)
        })
    }

    /// Merges what the reachable members of cluster `id` report about it. A node counts as `invited` (not yet
    /// seen as a member) only if all of them list it as such.
    fn cluster(&self, id: ClusterId) -> Cluster {
        let mut views = self.clusters().filter(|cluster| cluster.id == id);
        let mut invited = views.next().map(|view| view.invited.clone()).unwrap_or_default();
        views.for_each(|view| invited.retain(|node, ticket| view.invited.get(node) == Some(ticket)));
        Cluster { id, invited }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_needs_a_majority_of_the_old_and_of_the_new_voters() {
        let survey = Survey {
            local: NodeId(1),
            protocol: "raft",
            standing: Standing::Empty(1),
            mark: Mark { incarnation: 0, commits: 0 },
            peers: (2..=5).map(NodeId).collect(),
            reports: BTreeMap::new(),
            byzantine_nodes: 0,
            settled: true,
            steady: true,
        };
        let joint = [[1, 2, 3], [1, 4, 5]].map(|voters| voters.map(NodeId).into());
        let is_majority = |nodes: [u64; 3]| survey.is_majority(&joint, |node| nodes.contains(&node.0));

        assert!(is_majority([1, 2, 4]));
        assert!(!is_majority([1, 2, 3]));
        assert!(!is_majority([1, 4, 5]));
    }
}
