//! What the ledger says of itself.

use super::chain::{LEAST_MEMBERS, quorum_of};
use crate::config::Payload;
use crate::settings::{
    Description, Holders, Medium, Membership, Messages, Quorum, Refusal, Rules, Shared, Why,
};

pub const LEDGER: Description = Description {
    name: "ledger",
    about: "More than two thirds of the nodes sign every checkpoint, so that a third may lie. From 4 nodes on.",
    options: &[],
    payload: Payload::Digest,
    heartbeat_ns: 100_000_000,
    idle_memory_bytes: 37_000_000,
    put_round_trips: 4.0,
    elects: true,
    medium: Medium::Either,
    has_log: true,
    ranks_nodes: false,
    replaces_voters: false,
    removes_members: false,
    stores_signatures: true,
};

/// The rules of the ledger.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Everyone;

/// From a proposer that is given up to the block of the next one: some round trips of a busy network, as transport estimates them.
const NEXT_ROUND_NS: u64 = 200_000_000;

impl Rules for Everyone {
    fn check(&self, shared: &Shared, nodes: u64) -> Result<(), Refusal> {
        if nodes < LEAST_MEMBERS as u64 {
            let wrong = "a ledger outvotes a node that lies only with three others";
            return Err(Refusal::new("nodes", nodes, wrong, "use 4 or more, or another --backend"));
        }
        Refusal::unless_by_digest(shared.payload, &LEDGER, "its blocks name checkpoints")
    }

    fn detection_ns(&self, shared: &Shared) -> (u64, u64) {
        (shared.window_lo_ns, shared.window_lo_ns)
    }

    fn describe(&self, shared: &Shared) -> String {
        format!("an aggregator is given up at the start of the window; {}", shared.timers())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = &membership.members;
        Quorum { of, what: "nodes", needed: quorum_of(of.len()), why: Why::TwoThirds }
    }

    fn holders(&self, membership: &Membership) -> Holders {
        Holders::Nodes(membership.alive.clone())
    }

    fn stores_everywhere(&self) -> bool {
        true
    }

    /// A proposal, and two votes of every node to every other one.
    fn messages(&self, shared: &Shared, nodes: u64) -> Messages {
        let nodes = nodes as f64;
        let heartbeats = Messages::of_heartbeats(shared, nodes - 1.0, 24.5);
        Messages { per_checkpoint: 4.0 * nodes * (nodes - 1.0), checkpoint_bytes: 75.0, ..heartbeats }
    }

    fn succession_ns(&self, shared: &Shared, _nodes: u64) -> Option<u64> {
        Some(shared.window_lo_ns.saturating_sub(shared.heartbeat_ns / 2) + NEXT_ROUND_NS)
    }

    fn least_members(&self, _founders: u64) -> u64 {
        LEAST_MEMBERS as u64
    }
}
