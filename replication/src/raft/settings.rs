//! Options, defaults and quorum rules of the `raft` and `raft-subset` backends.

use serde::{Deserialize, Serialize};

use super::{Electorate, Voting};
use crate::checkpoint::NodeId;
use crate::config::Payload;
use crate::settings::{
    Conditions, Description, GivenOptions, InvalidSetting, Membership, Quorum, QuorumRule, Replicas, Rules,
    Setting, Shared, StorageMedium, ValueKind, exact_ms, majority_of,
};

/// The default of `--voter-grace` (how long a voter may be unreachable before it is replaced) is at least
/// this many nanoseconds.
const LEAST_GRACE_NS: u64 = 10_000_000_000;

/// Describes the `raft` backend, in which every node votes and stores checkpoints. It has no options of its
/// own.
pub const RAFT: Description = Description {
    name: "raft",
    about: "Full Raft: every node votes and stores checkpoints.",
    options: &[],
    payload: Payload::Inline,
    heartbeat_ns: 100_000_000,
    elects: true,
    medium: StorageMedium::Either,
    has_log: true,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: true,
    stores_signatures: false,
};

/// Describes the `raft-subset` backend, in which only the most suitable nodes vote and store checkpoints.
/// Configured by [`Subset`].
pub const SUBSET: Description = Description {
    name: "raft-subset",
    about: "Raft among the most suitable nodes; the others store nothing.",
    options: &[
        Setting {
            name: "voters",
            value: "K",
            about: "Number of nodes that vote and store checkpoints; the most suitable are chosen [default: 2 x --survive + 1].",
            kind: ValueKind::Count,
            elsewhere: "it does not select voters",
        },
        Setting {
            name: "voter-grace",
            value: "DURATION",
            about: "Replace a voter that is unreachable for this long (seconds unless a unit is given) [default: 10s, or twice the upper bound of --election-timeout if longer].",
            kind: ValueKind::Duration,
            elsewhere: "it does not replace voters",
        },
    ],
    ranks_nodes: true,
    replaces_voters: true,
    removes_members: false,
    ..RAFT
};

/// Quorum rules of the `raft` backend.
#[derive(Debug)]
pub(crate) struct RaftRules;

/// Settings of the `raft-subset` backend.
///
/// Only the `voters` nodes with the best resources form the Raft group. The other nodes store nothing, read
/// from the voters, and serve as spares. Replication traffic thus depends on the number of voters rather than
/// on the cluster size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    /// Number of nodes that vote and store checkpoints (`--voters`), from 1 to the number of nodes. Tolerates
    /// `(voters - 1) / 2` simultaneous failures. Defaults to `2 * --survive + 1`, capped at the number of
    /// nodes.
    pub voters: u32,
    /// How long a voter may be unreachable before the most suitable spare replaces it (`--voter-grace`), in
    /// nanoseconds.
    ///
    /// Must be at least two heartbeat intervals. A value below the maximum election timeout is raised to it.
    /// Defaults to 10 s or twice the maximum election timeout, whichever is longer.
    pub voter_grace_ns: u64,
}

impl Subset {
    /// Builds the settings from the given options. By default there are just enough voters that a majority
    /// remains after `--survive` nodes have failed.
    pub(crate) fn with(given: &GivenOptions, shared: &Shared, conditions: &Conditions) -> Self {
        // Leave time for an election before a voter is replaced.
        let grace_ns = LEAST_GRACE_NS.max(2 * shared.election_timeout_hi_ns);
        Self {
            voters: given.count("voters", 2 * conditions.losses + 1, conditions.nodes),
            voter_grace_ns: given.0.get("voter-grace").copied().unwrap_or(grace_ns),
        }
    }

    pub(crate) fn voting(self) -> Voting {
        let grace_ms = self.voter_grace_ns / 1_000_000;
        Voting { electorate: Electorate::MostSuitable { voters: self.voters, grace_ms } }
    }
}

fn majority<'a>(of: &'a [NodeId], what: &'static str) -> Quorum<'a> {
    Quorum { of, what, needed: majority_of(of.len()), why: QuorumRule::Majority }
}

impl Rules for RaftRules {
    fn describe(&self, shared: &Shared) -> String {
        shared.timers()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        // Nodes that are still joining do not count towards the quorum.
        majority(if membership.voters.is_empty() { &membership.members } else { &membership.voters }, "nodes")
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn stores_everywhere(&self) -> bool {
        true
    }
}

impl Rules for Subset {
    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![("voters", self.voters.into()), ("voter-grace", self.voter_grace_ns)]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), InvalidSetting> {
        InvalidSetting::unless_possible("voters", self.voters, (nodes, nodes), "no node would vote")?;
        let least = shared.heartbeat_ns.saturating_mul(2);
        if self.voter_grace_ns < least {
            let wrong = "one late heartbeat would get a voter replaced";
            let remedy = format!("use {} or more", exact_ms(least));
            return Err(InvalidSetting::new("voter-grace", exact_ms(self.voter_grace_ns), wrong, remedy));
        }
        Ok(())
    }

    fn describe(&self, shared: &Shared) -> String {
        let grace = exact_ms(self.voter_grace_ns);
        format!("{} voters, replaced after {grace}; {}", self.voters, shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        if membership.voters.is_empty() {
            // The voters have not been reported yet.
            let needed = majority_of(self.voters as usize);
            return Quorum { of: &membership.members, what: "nodes", needed, why: QuorumRule::Majority };
        }
        majority(&membership.voters, "voters")
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        if membership.voters.is_empty() {
            return Replicas::AnyOf(majority_of(self.voters as usize));
        }
        membership.living(&membership.voters)
    }

    fn is_repairing(&self, membership: &Membership) -> bool {
        let Membership { voters, alive, .. } = membership;
        voters.iter().any(|voter| !membership.lives(*voter))
            && alive.iter().any(|node| !voters.contains(node))
            && self.quorum(membership).shortfall(membership).is_none()
    }

    fn electorate<'a>(&self, members: &'a [NodeId]) -> &'a [NodeId] {
        members.get(..self.voters as usize).unwrap_or(members)
    }

    fn warnings(&self) -> Vec<String> {
        let voters = self.voters;
        if !voters.is_multiple_of(2) {
            return Vec::new();
        }
        vec![format!(
            "--voters {voters}: an even number of voters adds no fault tolerance; {} would tolerate as many losses at a lower cost",
            voters.saturating_sub(1)
        )]
    }
}
