//! What Raft says of itself, among all nodes and among the most suitable ones.

use serde::{Deserialize, Serialize};

use super::notice::REPEATED_AFTER_HEARTBEATS;
use super::{Electorate, Voting};
use crate::checkpoint::NodeId;
use crate::config::Payload;
use crate::settings::{
    Conditions, Description, Given, Holders, Kind, Medium, Membership, Messages, Quorum, Refusal, Rules,
    Setting, Shared, Why, exact_ms, first_suspicion_ns, majority_of,
};

/// How long a voter may be away, unless asked for otherwise.
const LEAST_GRACE_NS: u64 = 10_000_000_000;

/// Raft among all nodes.
pub const EVERYONE: Description = Description {
    name: "raft",
    about: "Full Raft: every node votes and stores. Level 3; 2 with --stateless, 4 with --profile workers.",
    options: &[],
    payload: Payload::Inline,
    heartbeat_ns: 100_000_000,
    idle_memory_bytes: 64_000_000,
    put_round_trips: 3.5,
    elects: true,
    medium: Medium::Either,
    has_log: true,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: true,
    stores_signatures: false,
};

/// Raft among the most suitable nodes.
pub const SUBSET: Description = Description {
    name: "raft-subset",
    about: "Raft among the most suitable nodes; the others store nothing.",
    options: &[
        Setting {
            name: "voters",
            value: "K",
            about: "How many nodes vote and store, the most suitable ones [default: 2 x --survive + 1].",
            kind: Kind::Count,
            elsewhere: "it does not choose who votes",
        },
        Setting {
            name: "voter-grace",
            value: "DURATION",
            about: "A voter that is away for longer is replaced (seconds unless a unit is given) [default: 10s, or twice the end of --window].",
            kind: Kind::Duration,
            elsewhere: "it replaces no voters",
        },
    ],
    ranks_nodes: true,
    replaces_voters: true,
    removes_members: false,
    ..EVERYONE
};

/// The rules of Raft among all nodes.
#[derive(Debug)]
pub(crate) struct Everyone;

/// Settings of Raft among the most suitable nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    pub voters: u32,
    /// A voter that is away for longer is replaced.
    pub voter_grace_ns: u64,
}

impl Subset {
    /// With the options that were given. Unless asked for otherwise, those who survive the losses are a majority.
    pub(crate) fn with(given: &Given, shared: &Shared, conditions: &Conditions) -> Self {
        // A voter that is away is missed first.
        let grace_ns = LEAST_GRACE_NS.max(2 * shared.window_hi_ns);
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
    Quorum { of, what, needed: majority_of(of.len()), why: Why::Majority }
}

impl Rules for Everyone {
    fn describe(&self, shared: &Shared) -> String {
        shared.timers()
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        // The group votes as it is, whatever is about to join.
        majority(if membership.voters.is_empty() { &membership.members } else { &membership.voters }, "nodes")
    }

    fn holders(&self, membership: &Membership) -> Holders {
        Holders::Nodes(membership.alive.clone())
    }

    fn stores_everywhere(&self) -> bool {
        true
    }

    fn messages(&self, shared: &Shared, nodes: u64) -> Messages {
        among(shared, nodes)
    }

    fn succession_ns(&self, shared: &Shared, nodes: u64) -> Option<u64> {
        Some(first_suspicion_ns(shared, nodes as f64 - 1.0))
    }
}

/// What `voters` send each other. An entry is appended and committed with a request to each follower.
fn among(shared: &Shared, voters: u64) -> Messages {
    let followers = voters as f64 - 1.0;
    let heartbeats = Messages::of_heartbeats(shared, followers, 28.0);
    Messages { per_checkpoint: 4.0 * followers, checkpoint_bytes: 48.0, ..heartbeats }
}

impl Rules for Subset {
    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![("voters", self.voters.into()), ("voter-grace", self.voter_grace_ns)]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), Refusal> {
        Refusal::unless_possible("voters", self.voters, (nodes, nodes), "nobody would vote")?;
        let least = shared.heartbeat_ns.saturating_mul(2);
        if self.voter_grace_ns < least {
            let wrong = "a voter would be replaced for one late heartbeat";
            let remedy = format!("use {} or more", exact_ms(least));
            return Err(Refusal::new("voter-grace", exact_ms(self.voter_grace_ns), wrong, remedy));
        }
        Ok(())
    }

    fn describe(&self, shared: &Shared) -> String {
        let grace = exact_ms(self.voter_grace_ns);
        format!("{} voters, replaced after {grace}; {}", self.voters, shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        if membership.voters.is_empty() {
            // Nobody has told who they are.
            let needed = majority_of(self.voters as usize);
            return Quorum { of: &membership.members, what: "nodes", needed, why: Why::Majority };
        }
        majority(&membership.voters, "voters")
    }

    fn holders(&self, membership: &Membership) -> Holders {
        if membership.voters.is_empty() {
            return Holders::AnyOf(majority_of(self.voters as usize));
        }
        membership.living(&membership.voters)
    }

    /// The leader also says at times to every other node who votes.
    fn messages(&self, shared: &Shared, nodes: u64) -> Messages {
        let (voters, others) = (u64::from(self.voters), nodes.saturating_sub(self.voters.into()) as f64);
        let among = among(shared, voters);
        let notices =
            Messages::of_heartbeats(shared, others, 0.0).idle_per_s / REPEATED_AFTER_HEARTBEATS as f64;
        Messages { idle_per_s: among.idle_per_s + notices, idle_pairs: among.idle_pairs + others, ..among }
    }

    fn succession_ns(&self, shared: &Shared, _nodes: u64) -> Option<u64> {
        (self.voters > 1).then(|| first_suspicion_ns(shared, f64::from(self.voters) - 1.0))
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
            "--voters {voters}: an even number tolerates no more losses than one less; {} would do the same for less",
            voters.saturating_sub(1)
        )]
    }
}
