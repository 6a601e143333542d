//! Options, defaults and quorum rules of the `raft` and `raft-subset` backends.

use std::sync::Arc;

use replication::NodeId;
use replication::backend::{Options, Rules};
use replication::config::{CommonOptions, Conditions, Config, Description, Flag, InvalidSetting, Payload};
use replication::protocol::{
    Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas, majority_of,
};
use replication::store::ReadLog;
use replication::store::refill::Refill;
use serde::{Deserialize, Serialize};

use super::config::{Electorate, RaftConfig};
use super::{RaftProtocol, recover};

/// The `raft` backend, in which every node votes and stores checkpoints. It has no options of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raft;

replication::register!(Raft);
replication::register!(RaftSubset);

impl Options for Raft {
    const DESCRIPTION: Description = Description {
        position: 2,
        heartbeat_ns: Description::SPARSE_HEARTBEAT_NS,
        payload: Payload::Inline,
        has_log: true,
        demotes_voters: true,
        changes_members: true,
        removes_members: true,
        ..Description::new("raft", "Full Raft: every node votes and stores checkpoints.")
    };
    const READ_LOG: Option<ReadLog> = Some(recover::read);

    fn defaults(_common: &CommonOptions, _conditions: &Conditions) -> Self {
        Self
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(RaftProtocol::start(Electorate::AllNodes, context))
    }

    fn refill(&self, common: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(RaftConfig { electorate: Electorate::AllNodes, common }))
    }
}

/// The options of the `raft-subset` backend.
///
/// Only the `voters` nodes with the best resources form the Raft group. The other nodes store nothing, read
/// from the voters, and serve as spares. Replication traffic thus depends on the number of voters rather than
/// on the cluster size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftSubset {
    /// Number of nodes that vote and store checkpoints (`--voters`), from 1 to the number of nodes. Tolerates
    /// `(voters - 1) / 2` simultaneous failures. Defaults to `2 * --survive + 1`, capped at the number of
    /// nodes.
    pub voters: u32,
}

impl Options for RaftSubset {
    const DESCRIPTION: Description = Description {
        name: "raft-subset",
        about: "Raft among the most suitable nodes; the others store nothing.",
        flags: &[Flag {
            name: "voters",
            value: "K",
            about: "Number of nodes that vote and store checkpoints; the most suitable are chosen [default: 2 x --survive + 1].",
        }],
        position: 3,
        ranks_nodes: true,
        replaces_voters: true,
        removes_members: false,
        ..Raft::DESCRIPTION
    };

    fn defaults(_common: &CommonOptions, conditions: &Conditions) -> Self {
        Self { voters: (2 * conditions.losses + 1).min(conditions.nodes) as u32 }
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(RaftProtocol::start(self.selection(), context))
    }

    fn refill(&self, common: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(RaftConfig { electorate: self.selection(), common }))
    }
}

impl RaftSubset {
    fn selection(self) -> Electorate {
        Electorate::MostSuitable { voters: self.voters }
    }
}

fn majority<'a>(of: &'a [NodeId], what: &'static str) -> Quorum<'a> {
    Quorum { of, what, needed: majority_of(of.len()), why: QuorumRule::Majority }
}

impl Rules for Raft {
    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        // Nodes that are still joining or were demoted do not count towards the quorum.
        majority(membership.voters_or_members(), membership.voters_noun())
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn stores_everywhere(&self) -> bool {
        true
    }
}

impl Rules for RaftSubset {
    fn check(&self, _common: &CommonOptions, nodes: u64) -> Result<(), InvalidSetting> {
        InvalidSetting::check_count("voters", self.voters, nodes, nodes, "no node would vote")
    }

    fn describe(&self, common: &CommonOptions) -> String {
        format!("{} voters; {}", self.voters, common.timers())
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
