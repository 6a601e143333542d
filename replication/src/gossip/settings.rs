//! Gossip options and defaults.

use serde::{Deserialize, Serialize};

use super::{Detector, replicas_among};
use crate::config::Payload;
use crate::settings::{
    Description, GivenOptions, InvalidSetting, Membership, Quorum, QuorumRule, Replicas, Rules, Setting,
    Shared, StorageMedium, ValueKind, exact_ms, majority_of,
};

/// Lower bound of `--suspicion`, in thousandths of the heartbeat interval. With a shorter detection time, one
/// late probe would get a node declared dead.
const MIN_SUSPICION_MILLI: u32 = 2000;

/// Name, options and defaults of the gossip backend.
pub const GOSSIP: Description = Description {
    name: "gossip",
    about: "Checkpoints are announced by gossip and pulled from any replica.",
    options: &[
        Setting {
            name: "replicas",
            value: "K",
            about: "Nodes that store a checkpoint before it is acknowledged, including the writer [default: a majority].",
            kind: ValueKind::Count,
            elsewhere: "it has no configurable number of replicas",
        },
        Setting {
            name: "fan-out",
            value: "N",
            about: "Peers that a node passes news to per interval [default: 2].",
            kind: ValueKind::Count,
            elsewhere: "it does not gossip",
        },
        Setting {
            name: "suspicion",
            value: "INTERVALS",
            about: "Mean time to detect a failure, in heartbeat intervals [default: the middle of --election-timeout].",
            kind: ValueKind::Thousandths,
            elsewhere: "its election timeout is set by --election-timeout",
        },
        Setting {
            name: "detector",
            value: "NAME",
            about: "Failure detector: swim has a fixed timeout; eventually-perfect lengthens it after each false suspicion [default: swim].",
            kind: ValueKind::Word(&["swim", "eventually-perfect"]),
            elsewhere: "its election timeout is set by --election-timeout",
        },
    ],
    payload: Payload::Digest,
    heartbeat_ns: 250_000_000,

    elects: true,
    medium: StorageMedium::Either,
    has_log: false,
    ranks_nodes: true,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// Returns the default of `--suspicion`: the middle of the election timeout range, in thousandths of the
/// heartbeat interval. Returns 0 if the interval is zero.
fn middle_milli(shared: &Shared) -> u32 {
    let doubled = u128::from(shared.election_timeout_lo_ns) + u128::from(shared.election_timeout_hi_ns);
    let milli = (doubled * 1000).checked_div(2 * u128::from(shared.heartbeat_ns)).unwrap_or(0);
    u32::try_from(milli).unwrap_or(u32::MAX)
}

/// Settings of the gossip backend.
///
/// If `replicas` is a majority of the nodes, the backend gives the same guarantees as Raft. With fewer
/// replicas, it keeps working after a majority of the nodes has failed, but a network partition can lose
/// acknowledged checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// Number of nodes that must hold a checkpoint before it is acknowledged, including the writer.
    pub replicas: u32,
    /// Number of peers to which a node passes on updates, such as a new checkpoint, in each heartbeat
    /// interval.
    pub fan_out: u32,
    /// Mean time to detect a failure, in thousandths of the heartbeat interval; at least 2000.
    pub suspicion_milli: u32,
    /// Whether the failure detection timeout is fixed, or grows for a peer that was wrongly declared dead.
    #[serde(default)]
    pub detector: Detector,
}

impl Gossip {
    /// Builds the settings for a cluster of `nodes` from the given options and the defaults.
    pub(crate) fn with(given: &GivenOptions, shared: &Shared, nodes: u64) -> Self {
        let suspicion =
            given.0.get("suspicion").map(|suspicion| u32::try_from(*suspicion).unwrap_or(u32::MAX));
        Self {
            replicas: given.count("replicas", majority_of(nodes as usize) as u64, nodes),
            fan_out: given.count("fan-out", 2, nodes - 1),
            suspicion_milli: suspicion.unwrap_or_else(|| middle_milli(shared)),
            detector: match given.0.get("detector") {
                Some(1) => Detector::EventuallyPerfect,
                _ => Detector::Swim,
            },
        }
    }

    /// Returns how many replicas a write needs with the current members. If the configured number was a
    /// majority of the initial members, it grows with the cluster to remain a majority.
    fn awaited(&self, membership: &Membership) -> usize {
        replicas_among(self.replicas, membership.initial_members, membership.members.len()) as usize
    }
}

impl Rules for Gossip {
    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("replicas", self.replicas.into()),
            ("fan-out", self.fan_out.into()),
            ("suspicion", self.suspicion_milli.into()),
            ("detector", u64::from(self.detector == Detector::EventuallyPerfect)),
        ]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), InvalidSetting> {
        let none = "no node would store a checkpoint";
        InvalidSetting::unless_possible("replicas", self.replicas, (nodes, nodes), none)?;
        InvalidSetting::unless_possible("fan-out", self.fan_out, (nodes - 1, nodes), "no node would gossip")?;
        InvalidSetting::unless_by_digest(
            shared.payload,
            &GOSSIP,
            "gossip messages are small, and a large value would delay later ones",
        )?;
        if self.suspicion_milli < MIN_SUSPICION_MILLI {
            let suspicion = ValueKind::Thousandths.show(self.suspicion_milli.into());
            let wrong = "one late probe would declare a node dead";
            let remedy = "use 2 or more, a longer --election-timeout or a shorter --heartbeat";
            return Err(InvalidSetting::new("suspicion", suspicion, wrong, remedy));
        }
        Ok(())
    }

    fn detection_ns(&self, shared: &Shared) -> (u64, u64) {
        let timeout = u128::from(shared.heartbeat_ns) * u128::from(self.suspicion_milli) / 1000;
        let timeout = u64::try_from(timeout).unwrap_or(u64::MAX);
        (timeout, timeout)
    }

    fn uses_election_timeout(&self) -> bool {
        false
    }

    fn is_partition_safe(&self, nodes: u64) -> bool {
        u64::from(self.replicas) > nodes / 2
    }

    fn tolerated_losses(&self, nodes: u64) -> u64 {
        u64::from(self.replicas).saturating_sub(1).min(nodes.saturating_sub(self.replicas.into()))
    }

    fn describe(&self, shared: &Shared) -> String {
        let (timeout, interval) = (exact_ms(self.detection_ns(shared).0), exact_ms(shared.heartbeat_ns));
        let later = match self.detector {
            Detector::Swim => "",
            Detector::EventuallyPerfect => ", later after each false suspicion",
        };
        format!(
            "{} replicas, fan-out {}, probe every {interval}, failure detected after about {timeout}{later}",
            self.replicas, self.fan_out,
        )
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.awaited(membership);
        Quorum { of: &membership.members, what: "nodes", needed, why: QuorumRule::Replicas }
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::AnyOf(self.awaited(membership).min(membership.alive.len()))
    }

    fn eventual_replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn least_members(&self, initial_members: u64) -> u64 {
        let suffice = |left: &u64| {
            u64::from(replicas_among(self.replicas, initial_members as usize, *left as usize)) <= *left
        };
        (1..=initial_members).find(suffice).unwrap_or(initial_members)
    }
}
