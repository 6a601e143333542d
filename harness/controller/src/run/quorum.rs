//! Finds the step in which the cluster lost its quorum, so that a stalled run can name its cause.

use node::clock;
use replication::NodeId;
use replication::protocol::{Membership, QuorumRule};
use schema::results::QuorumLoss;

use super::Controller;

impl Controller {
    /// Returns the nodes that can vote and acknowledge writes now, in ascending order.
    fn available(&self) -> Vec<NodeId> {
        let mut nodes = self.cluster.with_store();
        nodes.retain(|node| !self.incarnations.is_killed(*node) && !self.timeline.is_disabled(*node));
        nodes
    }

    /// Records whether the cluster has a quorum, after a step in which faults struck the nodes in `struck`.
    /// While the quorum stays lost, later steps do not replace the one that took it.
    pub(super) fn check_quorum(&mut self, struck: &[NodeId]) {
        if self.cluster.completed || self.cluster.is_over() {
            return;
        }
        // The voters are those that the nodes last reported, because a store may change them by itself.
        let membership = Membership { alive: self.available(), ..self.cluster.membership() };
        let quorum = self.trial.plan.backend.rules().quorum(&membership);
        let Some(shortfall) = quorum.shortfall(&membership).filter(|it| it.why != QuorumRule::Aggregator)
        else {
            self.quorum_loss = None;
            return;
        };
        let has_failed = |node: &&NodeId| struck.contains(node) && !membership.lives(**node);
        let nodes: Vec<u64> = quorum.of.iter().filter(has_failed).map(|node| node.0).collect();
        if self.quorum_loss.is_none() && !nodes.is_empty() {
            self.quorum_loss = Some(QuorumLoss {
                after_ns: self.timeline.elapsed_ns(clock::monotonic_ns()),
                round: self.cluster.round,
                nodes,
                left: shortfall.alive as u64,
                voters: shortfall.of as u64,
                needed: shortfall.needed as u64,
            });
        }
    }
}
