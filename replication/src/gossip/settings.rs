//! What gossip says of itself.

use serde::{Deserialize, Serialize};

use super::{Detector, holders_among};
use crate::config::Payload;
use crate::settings::{
    Description, Given, Holders, Kind, Medium, Membership, Messages, Quorum, Refusal, Rules, Setting, Shared,
    Why, exact_ms, majority_of,
};

/// Fewest intervals of silence, in thousandths, after which a node may be suspected.
const MIN_PHI_MILLI: u32 = 2000;

pub const GOSSIP: Description = Description {
    name: "gossip",
    about: "Bytes are pulled from whoever has them.",
    options: &[
        Setting {
            name: "holders",
            value: "K",
            about: "How many nodes, the writer included, hold a checkpoint before it is acknowledged [default: a majority].",
            kind: Kind::Count,
            elsewhere: "its guarantee is not a number of holders",
        },
        Setting {
            name: "fan-out",
            value: "N",
            about: "Peers a node gossips with each time [default: 2].",
            kind: Kind::Count,
            elsewhere: "it does not gossip",
        },
        Setting {
            name: "phi",
            value: "INTERVALS",
            about: "A node is suspected after a silence of about so many heartbeat intervals [default: the middle of --window].",
            kind: Kind::Thousandths,
            elsewhere: "it suspects within --window",
        },
        Setting {
            name: "detector",
            value: "NAME",
            about: "Who suspects a node: phi, as chitchat does, or eventually-perfect, a timeout that begins with --phi intervals \
                    and grows with each suspicion that was false [default: phi].",
            kind: Kind::Word(&["phi", "eventually-perfect"]),
            elsewhere: "it suspects within --window",
        },
    ],
    payload: Payload::Digest,
    heartbeat_ns: 250_000_000,
    idle_memory_bytes: 37_000_000,
    put_round_trips: 2.5,
    elects: true,
    medium: Medium::Either,
    has_log: false,
    ranks_nodes: true,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: false,
};

/// How many thousandths of the interval the middle of the detection window is; 0 where there is no interval.
fn middle_milli(shared: &Shared) -> u32 {
    let doubled = u128::from(shared.window_lo_ns) + u128::from(shared.window_hi_ns);
    let milli = (doubled * 1000).checked_div(2 * u128::from(shared.heartbeat_ns)).unwrap_or(0);
    u32::try_from(milli).unwrap_or(u32::MAX)
}

/// Settings of gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossip {
    /// Nodes, the writer included, that hold a checkpoint before it is acknowledged.
    pub holders: u32,
    /// Peers a node gossips with each time.
    pub fan_out: u32,
    /// A node is suspected after a silence of this many thousandths of the interval.
    pub phi_milli: u32,
    #[serde(default)]
    pub detector: Detector,
}

impl Gossip {
    /// With the options that were given, and defaults for the others, in a cluster of so many nodes.
    pub(crate) fn with(given: &Given, shared: &Shared, nodes: u64) -> Self {
        let phi = given.0.get("phi").map(|phi| u32::try_from(*phi).unwrap_or(u32::MAX));
        Self {
            holders: given.count("holders", majority_of(nodes as usize) as u64, nodes),
            fan_out: given.count("fan-out", 2, nodes - 1),
            phi_milli: phi.unwrap_or_else(|| middle_milli(shared)),
            detector: match given.0.get("detector") {
                Some(1) => Detector::EventuallyPerfect,
                _ => Detector::Phi,
            },
        }
    }

    /// Holders that a write awaits now: they remain a majority, if they were one at the beginning.
    fn awaited(&self, membership: &Membership) -> usize {
        holders_among(self.holders, membership.founders, membership.members.len()) as usize
    }
}

impl Rules for Gossip {
    fn options(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("holders", self.holders.into()),
            ("fan-out", self.fan_out.into()),
            ("phi", self.phi_milli.into()),
            ("detector", u64::from(self.detector == Detector::EventuallyPerfect)),
        ]
    }

    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), Refusal> {
        let none = "a checkpoint would be on no node";
        Refusal::unless_possible("holders", self.holders, (nodes, nodes), none)?;
        Refusal::unless_possible("fan-out", self.fan_out, (nodes - 1, nodes), "nobody would gossip")?;
        Refusal::unless_by_digest(
            shared.payload,
            &GOSSIP,
            "it is capped, and one large value holds back later ones",
        )?;
        if self.phi_milli < MIN_PHI_MILLI {
            let phi = Kind::Thousandths.show(self.phi_milli.into());
            let wrong = "one late sign of life would make a node suspected";
            let remedy = "use 2 or more, a later --window or a shorter --heartbeat";
            return Err(Refusal::new("phi", phi, wrong, remedy));
        }
        Ok(())
    }

    fn detection_ns(&self, shared: &Shared) -> (u64, u64) {
        let timeout = u128::from(shared.heartbeat_ns) * u128::from(self.phi_milli) / 1000;
        let timeout = u64::try_from(timeout).unwrap_or(u64::MAX);
        (timeout, timeout)
    }

    fn suspects_within_window(&self) -> bool {
        false
    }

    /// In every interval each node exchanges three messages with two to three others, which list all nodes. A rumour is passed on by
    /// everybody who hears it first, and everybody tells the writer that it has the bytes.
    fn messages(&self, shared: &Shared, nodes: u64) -> Messages {
        let nodes = nodes as f64;
        Messages {
            idle_per_s: 7.9 * nodes * 1e9 / shared.heartbeat_ns as f64,
            idle_bytes: 34.0 + 21.6 * nodes,
            idle_pairs: nodes * (nodes - 1.0) / 2.0,
            per_checkpoint: 2.0 * f64::from(self.fan_out) * nodes + 2.0 * (nodes - 1.0),
            checkpoint_bytes: 58.0,
        }
    }

    fn tolerated_losses(&self, nodes: u64) -> u64 {
        u64::from(self.holders).saturating_sub(1).min(nodes.saturating_sub(self.holders.into()))
    }

    fn succession_ns(&self, shared: &Shared, _nodes: u64) -> Option<u64> {
        Some(self.detection_ns(shared).0 + shared.heartbeat_ns / 4)
    }

    fn describe(&self, shared: &Shared) -> String {
        let (timeout, interval) = (exact_ms(self.detection_ns(shared).0), exact_ms(shared.heartbeat_ns));
        let later = match self.detector {
            Detector::Phi => "",
            Detector::EventuallyPerfect => ", later after each false suspicion",
        };
        format!(
            "{} holders; gossip every {interval} with {} peers; suspected after about {timeout} ({interval} x phi {}){later}",
            self.holders,
            self.fan_out,
            Kind::Thousandths.show(self.phi_milli.into()),
        )
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let needed = self.awaited(membership);
        Quorum { of: &membership.members, what: "nodes", needed, why: Why::Holders }
    }

    fn holders(&self, membership: &Membership) -> Holders {
        Holders::AnyOf(self.awaited(membership).min(membership.alive.len()))
    }

    fn least_members(&self, founders: u64) -> u64 {
        let suffice =
            |left: &u64| u64::from(holders_among(self.holders, founders as usize, *left as usize)) <= *left;
        (1..=founders).find(suffice).unwrap_or(founders)
    }
}
