//! Checkpoint replication on the gossip library [chitchat](https://docs.rs/chitchat), configured by [`Chitchat`].
//!
//! The library finds the members, detects their failures, and spreads the leader's claim and its *pointers*: the
//! records of acknowledged checkpoints. It has no acknowledgements and no elections, so this crate adds those. The
//! store moves the bytes.
//!
//! Nodes do not agree on who the members are. Any group of [`write_quorum`](Chitchat::write_quorum) nodes may therefore elect
//! a leader and acknowledge writes.

mod election;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod node;
mod protocol;
mod refill;
mod socket;
#[cfg(test)]
mod tests;
mod view;

use std::sync::Arc;

use replication::prelude::*;
use replication::protocol::majority_of;
use serde::{Deserialize, Serialize};
use support::duration::exact_ms;

/// A heartbeat takes several rounds of gossip to reach every node, so a timeout must last this many.
const MIN_ROUNDS_PER_TIMEOUT: u64 = 4;

/// The options of the backend `chitchat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chitchat {
    /// Number of nodes that must hold a checkpoint before it is acknowledged, including the writer. It stays the
    /// same when nodes join or leave.
    #[serde(alias = "replicas")]
    pub write_quorum: u32,
}

replication::register!(Chitchat);

impl Options for Chitchat {
    const DESCRIPTION: Description = Description {
        flags: &[Flag::WRITE_QUORUM],
        position: 5,
        heartbeat_ns: 250_000_000,
        changes_members: true,
        ..Description::new("chitchat", "Gossip by the library chitchat, without consensus.")
    };

    fn defaults(_: &CommonOptions, conditions: &Conditions) -> Self {
        Self { write_quorum: majority_of(conditions.nodes as usize) as u32 }
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(protocol::start(*self, context))
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(refill::UnionOfDonors { write_quorum: self.write_quorum as usize, config }))
    }
}

impl Rules for Chitchat {
    fn check(&self, common: &CommonOptions, nodes: u64) -> Result<(), InvalidSetting> {
        InvalidSetting::check_count(
            "write-quorum",
            self.write_quorum,
            nodes,
            nodes,
            "no node would store a checkpoint",
        )?;
        let longest_ns = self.detection_ns(common).0 / MIN_ROUNDS_PER_TIMEOUT;
        if common.heartbeat_ns > longest_ns {
            let problem = "a node would be declared dead before gossip has spread its heartbeat";
            let remedy = format!("use at most {}, or a longer election timeout", exact_ms(longest_ns));
            return Err(InvalidSetting::new("heartbeat", exact_ms(common.heartbeat_ns), problem, remedy));
        }
        if common.fast_failover {
            let problem = "chitchat detects failures only by its heartbeats";
            return Err(InvalidSetting::new("fast-failover", true, problem, "leave it out"));
        }
        Ok(())
    }

    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        let timeout_ns = node::failure_timeout(common.election_timeout).as_nanos() as u64;
        (timeout_ns, timeout_ns)
    }

    fn uses_election_timeout(&self) -> bool {
        false
    }

    fn describe(&self, common: &CommonOptions) -> String {
        let timeout = exact_ms(self.detection_ns(common).0);
        let interval = exact_ms(common.heartbeat_ns);
        format!(
            "write quorum {}, gossip every {interval}, failure detected after about {timeout}",
            self.write_quorum
        )
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        Quorum {
            of: &membership.members,
            what: "nodes",
            needed: self.write_quorum as usize,
            why: QuorumRule::Replicas,
        }
    }

    fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn least_members(&self, _initial_members: u64) -> u64 {
        self.write_quorum.into()
    }

    fn is_partition_safe(&self, _nodes: u64) -> bool {
        false
    }

    fn tolerated_losses(&self, nodes: u64) -> u64 {
        let replicas = u64::from(self.write_quorum);
        replicas.saturating_sub(1).min(nodes.saturating_sub(replicas))
    }
}
