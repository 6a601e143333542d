//! Gossip options and defaults.

use std::sync::Arc;

use replication::backend::{Options, Rules};
use replication::config::{CommonOptions, Conditions, Config, Delivery, Description, Flag, InvalidSetting};
use replication::protocol::{
    Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas, majority_of,
};
use replication::store::refill::Refill;
use serde::{Deserialize, Serialize};
use support::duration::exact_ms;

use super::GossipProtocol;
use super::config::{GossipConfig, replicas_among};

/// Lower bound of [`Gossip::suspicion`], in thousandths of the heartbeat interval. With a shorter detection time, one
/// late probe would get a node declared dead.
const MIN_SUSPICION_MILLI: u32 = 2000;

/// Returns the default of [`Gossip::suspicion`]: the middle of the election timeout range, in thousandths of the
/// heartbeat interval. Returns 0 if the interval is zero.
fn middle_milli(common: &CommonOptions) -> u32 {
    let doubled = u128::from(common.election_timeout.lo_ns()) + u128::from(common.election_timeout.hi_ns());
    let milli = (doubled * 1000).checked_div(2 * u128::from(common.heartbeat_ns)).unwrap_or(0);
    u32::try_from(milli).unwrap_or(u32::MAX)
}

/// A decimal number that is stored exactly, in thousandths: `Thousandths(6500)` is written as `6.5`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "f64", into = "f64")]
pub struct Thousandths(pub u32);

impl From<Thousandths> for f64 {
    fn from(number: Thousandths) -> Self {
        Self::from(number.0) / 1000.0
    }
}

impl TryFrom<f64> for Thousandths {
    type Error = &'static str;

    fn try_from(number: f64) -> Result<Self, Self::Error> {
        let is_in_range = (0.0..=f64::from(Self(u32::MAX))).contains(&number);
        is_in_range
            .then(|| Self((number * 1000.0).round() as u32))
            .ok_or("not a positive number below 4 million")
    }
}

/// The options of the gossip backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// Number of nodes that must hold a checkpoint before it is acknowledged, including the writer. At least a
    /// majority.
    #[serde(alias = "replicas")]
    pub write_quorum: u32,
    /// Mean time to detect a failure, in heartbeat intervals; at least 2. By default it is the middle of the
    /// election timeout.
    pub suspicion: Thousandths,
}

replication::register!(Gossip);

impl Options for Gossip {
    const DESCRIPTION: Description = Description {
        flags: &[Flag::WRITE_QUORUM],
        position: 4,
        heartbeat_ns: Description::SPARSE_HEARTBEAT_NS,
        ranks_nodes: true,
        demotes_voters: true,
        changes_members: true,
        forwards_writes: false,
        delivery: Delivery::Epidemic,
        ..Description::new("gossip", "Checkpoints spread between random peers.")
    };

    fn defaults(common: &CommonOptions, &Conditions { nodes, .. }: &Conditions) -> Self {
        Self {
            write_quorum: majority_of(nodes as usize) as u32,
            suspicion: Thousandths(middle_milli(common)),
        }
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(GossipProtocol::start(*self, context))
    }

    fn refill(&self, common: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(GossipConfig { options: *self, common }))
    }
}

impl Gossip {
    /// Returns the [replicas that a write needs](replicas_among) with the current voters.
    fn awaited(&self, membership: &Membership) -> usize {
        let voters = membership.voters_or_members().len();
        replicas_among(self.write_quorum, membership.initial_members, voters) as usize
    }
}

impl Rules for Gossip {
    fn check(&self, common: &CommonOptions, nodes: u64) -> Result<(), InvalidSetting> {
        let majority = majority_of(nodes as usize) as u64;
        if u64::from(self.write_quorum) < majority {
            let remedy = format!("use {majority} to {nodes}, or --backend chitchat");
            return Err(InvalidSetting::new(
                "write-quorum",
                self.write_quorum,
                "gossip needs a majority",
                remedy,
            ));
        }
        if u64::from(self.write_quorum) > nodes {
            let problem = format!("there are only {nodes} nodes");
            return Err(InvalidSetting::new(
                "write-quorum",
                self.write_quorum,
                problem,
                format!("use {majority} to {nodes}"),
            ));
        }
        if self.suspicion.0 < MIN_SUSPICION_MILLI {
            let problem = "one late probe would declare a node dead";
            let remedy = "use at most half of the mean election timeout";
            return Err(InvalidSetting::new("heartbeat", exact_ms(common.heartbeat_ns), problem, remedy));
        }
        Ok(())
    }

    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        let timeout = u128::from(common.heartbeat_ns) * u128::from(self.suspicion.0) / 1000;
        let timeout = u64::try_from(timeout).unwrap_or(u64::MAX);
        (timeout, timeout)
    }

    fn uses_election_timeout(&self) -> bool {
        false
    }

    fn describe(&self, common: &CommonOptions) -> String {
        let timeout = exact_ms(self.detection_ns(common).0);
        let interval = exact_ms(common.heartbeat_ns);
        format!(
            "write quorum {}, probe every {interval}, failure detected after about {timeout}",
            self.write_quorum,
        )
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.awaited(membership);
        Quorum {
            of: membership.voters_or_members(),
            what: membership.voters_noun(),
            needed,
            why: QuorumRule::Replicas,
        }
    }

    fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn least_members(&self, initial_members: u64) -> u64 {
        let suffice = |left: &u64| {
            u64::from(replicas_among(self.write_quorum, initial_members as usize, *left as usize)) <= *left
        };
        (1..=initial_members).find(suffice).unwrap_or(initial_members)
    }
}
