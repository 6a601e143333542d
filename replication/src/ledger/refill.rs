//! Rebuilds a lost store: the newest state on which more donors agree than may lie.
//!
//! Votes about later blocks are not restored. If the node contradicts one, it counts as one of the Byzantine nodes
//! for that block.

use std::collections::BTreeSet;

use super::chain::{Position, quorum_of};
use super::config::LedgerConfig;
use super::journal::{BLOCKS, LOG, POSITION, POSITION_KEY};
use crate::archive::{CHECKPOINTS, NODE_STATE};
use crate::checkpoint::{Digest, NodeId};
use crate::refill::{Donors, Refill, Seed};
use crate::transport::Refusal;

impl Refill for LedgerConfig {
    fn protocol(&self) -> &'static str {
        "ledger"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE, POSITION, BLOCKS, LOG]
    }

    fn byzantine_nodes(&self) -> usize {
        self.nodes.len() - quorum_of(self.nodes.len())
    }

    fn seed(&self, _local: NodeId, donors: &Donors, _lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let mut states = Vec::new();
        for donor in donors.values() {
            states
                .push(((donor.get::<Position>(POSITION, POSITION_KEY)?, donor.records(CHECKPOINTS)?), donor));
        }
        let agreed =
            |state| states.iter().filter(|(other, _)| other == state).count() > self.byzantine_nodes();
        let best = states.iter().max_by_key(|(state, _)| (agreed(state), &state.0));
        let mut seed = Seed::default();
        let Some((state @ (position, records), donor)) = best else { return Ok(seed) };

        for table in [NODE_STATE, POSITION, BLOCKS] {
            seed.copy(donor, table);
        }
        seed.keep(CHECKPOINTS, records.iter().cloned(), usize::MAX);
        let members = position.as_ref().map_or(&self.nodes, |(.., members)| members);
        let answered = members.iter().filter(|node| donors.contains_key(node)).count();
        seed.complete = agreed(state) && answered >= quorum_of(members.len());
        Ok(seed)
    }
}
