//! Defaults and quorum rules of the ledger backend.

use std::sync::Arc;

use replication::backend::{Contradict, Options, Rules};
use replication::config::{CommonOptions, Conditions, Config, Description, InvalidSetting};
use replication::protocol::{Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas};
use replication::store::refill::Refill;
use serde::{Deserialize, Serialize};

use super::chain::{LEAST_MEMBERS, quorum_of};
use super::refill::LedgerRefill;
use super::{LedgerProtocol, byzantine};

/// The `ledger` backend: Byzantine fault-tolerant consensus among all nodes. It has no options of its own.
///
/// A write is acknowledged once more than two thirds of the members store its bytes and have signed its
/// block. `n` members tolerate `(n - 1) / 3` crashed or Byzantine nodes, and at least four are required. Each
/// block takes a number of messages that is quadratic in `n`. Members use the minimum election timeout instead
/// of a random one: they propose in a fixed order, so they cannot split the vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger;

replication::register!(Ledger);

impl Options for Ledger {
    const DESCRIPTION: Description = Description {
        position: 6,
        heartbeat_ns: Description::SPARSE_HEARTBEAT_NS,
        has_log: true,
        demotes_voters: true,
        changes_members: true,
        is_byzantine_tolerant: true,
        stores_signatures: true,
        ..Description::new(
            "ledger",
            "More than two thirds of the nodes sign every checkpoint; fewer than a third may be Byzantine. Needs 4 or more nodes.",
        )
    };
    const CONTRADICT: Option<Contradict> = Some(byzantine::contradict);

    fn defaults(_common: &CommonOptions, _conditions: &Conditions) -> Self {
        Self
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(LedgerProtocol::start(context))
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        Some(Box::new(LedgerRefill(config)))
    }
}

impl Rules for Ledger {
    fn check(&self, _common: &CommonOptions, nodes: u64) -> Result<(), InvalidSetting> {
        if nodes < LEAST_MEMBERS as u64 {
            let problem = "a ledger needs three correct nodes to outvote a Byzantine one";
            return Err(InvalidSetting::new("nodes", nodes, problem, "use 4 or more, or another --backend"));
        }
        Ok(())
    }

    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        (common.election_timeout.lo_ns(), common.election_timeout.lo_ns())
    }

    fn describe(&self, common: &CommonOptions) -> String {
        format!("uses the minimum election timeout; {}", common.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = membership.voters_or_members();
        Quorum { of, what: membership.voters_noun(), needed: quorum_of(of.len()), why: QuorumRule::TwoThirds }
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
