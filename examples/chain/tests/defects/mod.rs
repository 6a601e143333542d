//! Shows that the test kit catches a defective variant of the protocol. Your own protocol does not need this file.

use std::collections::BTreeSet;
use std::sync::Arc;

use chain::Chain;
use replication::prelude::*;
use replication::store::refill::{Donors, Seed};
use replication::testkit::cluster::five_nodes;
use replication::testkit::conformance::simulate;
use replication::testkit::faults::{Kinds, in_memory, member_schedules, shows_violation};
use replication::testkit::replacement;
use serde::{Deserialize, Serialize};

/// Chain replication with one defect. Every variant also claims to support changes of members.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Defect {
    IgnoresNewMembers,
    NoRefill,
    EmptyRefill,
    Panics,
}

impl Options for Defect {
    const DESCRIPTION: Description = Description { changes_members: true, ..Chain::DESCRIPTION };

    fn defaults(_: &CommonOptions, _: &Conditions) -> Self {
        Self::IgnoresNewMembers
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        if *self == Self::Panics {
            context.spawn(async { panic!("an unrelated bug") });
        }
        Chain.start(context)
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        match self {
            Self::NoRefill => None,
            Self::EmptyRefill => Some(Box::new(EmptyRefill)),
            _ => Chain.refill(config),
        }
    }
}

impl Rules for Defect {}

struct EmptyRefill;

impl Refill for EmptyRefill {
    fn protocol(&self) -> &'static str {
        "chain"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[]
    }

    fn seed(&self, _: NodeId, _: &Donors, _: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        Ok(Seed { complete: true, ..Seed::default() })
    }
}

#[test]
#[should_panic = "the refilled disks lack the acknowledged checkpoint"]
fn a_missing_refill_is_caught() {
    simulate(1, replacement::refilled_disks_hold_what_was_acknowledged(five_nodes(Defect::NoRefill, 1)));
}

#[test]
#[should_panic = "the refilled disks lack the acknowledged checkpoint"]
fn an_empty_refill_is_caught() {
    simulate(1, replacement::refilled_disks_hold_what_was_acknowledged(five_nodes(Defect::EmptyRefill, 1)));
}

#[test]
#[should_panic = "a wiped node was admitted with only one donor"]
fn a_refill_from_too_few_donors_is_caught() {
    simulate(1, replacement::a_wiped_node_waits_for_enough_donors(five_nodes(Defect::EmptyRefill, 1)));
}

#[test]
#[should_panic = "for node 6 to become a member"]
fn ignoring_new_members_is_caught() {
    simulate(1, replacement::members_change_as_described(five_nodes(Defect::IgnoresNewMembers, 1)));
}

#[test]
#[should_panic = "no agreement"]
fn ignoring_new_members_is_caught_under_faults() {
    let test = "ignoring_new_members_is_caught_under_faults";
    member_schedules(test, |seed| in_memory(five_nodes(Defect::IgnoresNewMembers, seed)));
}

#[test]
#[should_panic = "no violation in seeds 0..3"]
fn a_panic_is_not_a_byzantine_violation() {
    let test = "a_panic_is_not_a_byzantine_violation";
    shows_violation(test, Kinds::ByzantineLeader, 0..3, |seed| in_memory(five_nodes(Defect::Panics, seed)));
}
