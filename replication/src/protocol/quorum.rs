//! How many nodes must be alive, and which of them must hold a checkpoint.

use std::fmt;

use support::NodeId;

/// A cluster's membership as seen by an outside observer, such as the controller. Each list is in ascending
/// order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Nodes that belong to the cluster, dead ones included.
    pub members: Vec<NodeId>,
    /// Nodes that have not failed permanently.
    pub alive: Vec<NodeId>,
    /// The voters, as the cluster last reported them. Empty until the first report.
    pub voters: Vec<NodeId>,
    /// Number of initial members.
    pub initial_members: usize,
}

impl Membership {
    pub fn lives(&self, node: NodeId) -> bool {
        self.alive.binary_search(&node).is_ok()
    }

    /// Returns the voters, or all members until the cluster has reported its voters.
    #[must_use]
    pub fn voters_or_members(&self) -> &[NodeId] {
        if self.voters.is_empty() { &self.members } else { &self.voters }
    }

    /// Returns the word for [`voters_or_members`](Self::voters_or_members) in messages.
    #[must_use]
    pub fn voters_noun(&self) -> &'static str {
        if self.voters_or_members() == self.members { "nodes" } else { "voters" }
    }

    /// Returns a slice with only the member that has the lowest id.
    pub fn lowest(&self) -> &[NodeId] {
        self.members.get(..1).unwrap_or_default()
    }

    /// Returns the live subset of `nodes`.
    pub fn living(&self, nodes: &[NodeId]) -> Replicas {
        Replicas::Nodes(nodes.iter().copied().filter(|node| self.lives(*node)).collect())
    }
}

/// The condition for acknowledging a write: at least `needed` of the nodes in `of` are alive.
#[derive(Debug, Clone, Copy)]
pub struct Quorum<'a> {
    /// The nodes that count towards the quorum.
    pub of: &'a [NodeId],
    /// The word for these nodes in messages: "nodes" or "voters".
    pub what: &'static str,
    /// How many of them must be alive.
    pub needed: usize,
    /// The rule that determines `needed`.
    pub why: QuorumRule,
}

impl Quorum<'_> {
    /// Returns `None` if enough of the quorum's nodes are alive. Otherwise returns how many are alive and how
    /// many are needed.
    pub fn shortfall(self, membership: &Membership) -> Option<Shortfall> {
        let Self { of, what, needed, why } = self;
        let alive = of.iter().filter(|node| membership.lives(**node)).count();
        (alive < needed).then_some(Shortfall { alive, of: of.len(), what, needed, why })
    }
}

/// The live nodes that are expected to hold a replica of an acknowledged checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Replicas {
    /// These nodes, in ascending order.
    Nodes(Vec<NodeId>),
    /// Any set of this many live nodes.
    AnyOf(usize),
}

/// Describes a cluster in which too few nodes are alive to make progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortfall {
    /// Number of live nodes among the nodes that count towards the quorum.
    pub alive: usize,
    /// Total number of nodes that count towards the quorum, alive or not.
    pub of: usize,
    /// The word for these nodes in messages: "nodes", "voters" or "workers".
    pub what: &'static str,
    /// How many must be alive.
    pub needed: usize,
    /// The rule that determines `needed`.
    pub why: QuorumRule,
}

/// The rule that determines how many nodes must be alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumRule {
    /// The aggregator must be alive, because there is no failover.
    Aggregator,
    /// A write needs a majority.
    Majority,
    /// Byzantine agreement needs more than two thirds of the nodes.
    TwoThirds,
    /// Each checkpoint needs a fixed number of replicas.
    Replicas,
    /// Each round needs a minimum number of workers.
    Workers,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { alive, of, what, needed, why } = self;
        match why {
            QuorumRule::Aggregator => f.write_str("the aggregator is down, and this backend has no failover"),
            QuorumRule::Majority => {
                write!(f, "no majority is left: {alive} of {of} {what} alive, {needed} needed")
            }
            QuorumRule::TwoThirds => {
                write!(f, "fewer than two thirds are left: {alive} of {of} {what} alive, {needed} needed")
            }
            QuorumRule::Replicas => write!(
                f,
                "too few {what} are left to hold a checkpoint: {alive} of {of} {what} alive, {needed} needed"
            ),
            QuorumRule::Workers => write!(
                f,
                "too few {what} are left to train a round: {alive} of {of} {what} alive, {needed} needed \
                 (--min-fit-clients)"
            ),
        }
    }
}

/// Returns the size of the smallest majority of `count` nodes.
#[must_use]
pub fn majority_of(count: usize) -> usize {
    count / 2 + 1
}
