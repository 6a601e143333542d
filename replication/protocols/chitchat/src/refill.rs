//! Rebuilds a lost store from the stores of its peers.

use std::collections::BTreeSet;

use replication::prelude::*;
use replication::protocol::{CHECKPOINTS, NODE_STATE};
use replication::store::refill::{
    Donors, Seed, all_records, includes_leader, intersects_quorums, node_states,
};

/// Gives the store the newest checkpoints and the highest epoch of all donors.
pub(crate) struct UnionOfDonors {
    pub(crate) write_quorum: usize,
    pub(crate) config: Config,
}

impl Refill for UnionOfDonors {
    fn protocol(&self) -> &'static str {
        "chitchat"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE]
    }

    fn seed(&self, _local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let promised = node_states::<Epoch>(donors, PROMISED)?.into_iter().max().unwrap_or_default();
        // The leader alone is enough, because the job continues from its checkpoints in any case.
        let complete = includes_leader(donors, promised.counter)
            || intersects_quorums(donors, &self.config.nodes, self.write_quorum);
        let mut seed = Seed { epoch_counter: promised.counter, complete, ..Seed::default() };
        seed.rows.put(NODE_STATE, PROMISED, wire::encode(&promised));

        let mut records = all_records(donors, CHECKPOINTS)?;
        records.retain(|record| !lacking.contains(&record.digest));
        seed.keep(CHECKPOINTS, records, Retained::capacity(self.config.retained));
        Ok(seed)
    }
}
