//! What follows from a backend's settings.

use std::fmt;

use support::NodeId;

use crate::config::{CommonOptions, InvalidSetting};
use crate::protocol::{Membership, Quorum, QuorumRule, Replicas, majority_of};

/// The properties of a backend that depend on its settings: validation, quorums and failure detection.
///
/// The defaults describe a protocol that stores each checkpoint on a majority. Obtain the rules with [`Settings::rules`](crate::Settings::rules).
pub trait Rules: fmt::Debug {
    /// Validates the settings for a cluster of the given size.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    fn check(&self, _common: &CommonOptions, _nodes: u64) -> Result<(), InvalidSetting> {
        Ok(())
    }

    /// Returns the effective shortest and longest time from the last contact with the aggregator until it is
    /// suspected, in nanoseconds. Both are 0 for backends without failover.
    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        (common.election_timeout.lo_ns(), common.election_timeout.hi_ns())
    }

    /// Returns whether failures are detected by the election timeout, rather than by a number of missed
    /// heartbeats.
    fn uses_election_timeout(&self) -> bool {
        true
    }

    /// Formats the effective settings for display.
    fn describe(&self, common: &CommonOptions) -> String {
        common.timers()
    }

    /// Returns the nodes that must be alive for a write to be acknowledged.
    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = &membership.members;
        Quorum { of, what: "nodes", needed: majority_of(of.len()), why: QuorumRule::Majority }
    }

    /// Returns the live nodes that are expected to hold an acknowledged checkpoint.
    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::AnyOf(self.quorum(membership).needed.min(membership.alive.len()))
    }

    /// Returns those of `members` that are voters, assuming that no voter has failed and been replaced.
    fn electorate<'a>(&self, members: &'a [NodeId]) -> &'a [NodeId] {
        members
    }

    /// Returns whether every node stores checkpoints.
    fn stores_everywhere(&self) -> bool {
        false
    }

    /// Returns the smallest size to which a cluster with the given number of initial members can shrink and
    /// still keep its guarantees.
    fn least_members(&self, _initial_members: u64) -> u64 {
        1
    }

    /// Returns whether acknowledged checkpoints survive every network partition of a cluster of `nodes`
    /// nodes.
    fn is_partition_safe(&self, _nodes: u64) -> bool {
        true
    }

    /// Returns the nodes that hold a checkpoint once background replication has finished. Unlike
    /// [`replicas`](Self::replicas), these include nodes that usually get a copy but are not guaranteed one.
    fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        self.replicas(membership)
    }

    /// Returns whether the backend's fault tolerance is temporarily reduced, because it has not yet replaced
    /// a dead node.
    fn is_repairing(&self, _membership: &Membership) -> bool {
        false
    }

    /// Returns how many nodes can fail at once while the rest continue without losing acknowledged
    /// checkpoints.
    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let members: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let membership = Membership {
            alive: members.clone(),
            members,
            voters: Vec::new(),
            initial_members: nodes as usize,
        };
        let Quorum { of, needed, .. } = self.quorum(&membership);
        (self.electorate(of).len().saturating_sub(needed)) as u64
    }

    /// Returns a one-line warning for each setting that is valid but not advisable.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}
