//! Defaults and quorum rules of the ledger backend.

use super::chain::{LEAST_MEMBERS, quorum_of};
use crate::config::Payload;
use crate::settings::{
    Description, InvalidSetting, Membership, Quorum, QuorumRule, Replicas, Rules, Shared, StorageMedium,
};

/// Describes the `ledger` backend: Byzantine fault-tolerant consensus among all nodes. It has no options of
/// its own, and requires at least four nodes and [`Payload::Digest`].
pub const LEDGER: Description = Description {
    name: "ledger",
    about: "More than two thirds of the nodes sign every checkpoint; fewer than a third may be Byzantine. Needs 4 or more nodes.",
    options: &[],
    payload: Payload::Digest,
    heartbeat_ns: 100_000_000,
    elects: true,
    medium: StorageMedium::Either,
    has_log: true,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: true,
};

/// Quorum rules of the `ledger` backend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LedgerRules;

impl Rules for LedgerRules {
    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), InvalidSetting> {
        if nodes < LEAST_MEMBERS as u64 {
            let wrong = "a ledger needs three correct nodes to outvote a Byzantine one";
            return Err(InvalidSetting::new("nodes", nodes, wrong, "use 4 or more, or another --backend"));
        }
        InvalidSetting::unless_by_digest(shared.payload, &LEDGER, "its blocks contain only digests")
    }

    fn detection_ns(&self, shared: &Shared) -> (u64, u64) {
        (shared.election_timeout_lo_ns, shared.election_timeout_lo_ns)
    }

    fn describe(&self, shared: &Shared) -> String {
        format!("uses the minimum election timeout; {}", shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = &membership.members;
        Quorum { of, what: "nodes", needed: quorum_of(of.len()), why: QuorumRule::TwoThirds }
    }

    fn replicas(&self, membership: &Membership) -> Replicas {
        Replicas::Nodes(membership.alive.clone())
    }

    fn stores_everywhere(&self) -> bool {
        true
    }

    fn least_members(&self, _initial_members: u64) -> u64 {
        LEAST_MEMBERS as u64
    }
}
