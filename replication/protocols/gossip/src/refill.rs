//! Rebuilds a node's lost store from the stores of its peers (the *donors*). The new store gets their newest
//! checkpoints. It also gets the highest epoch that any of them has promised, so that the node cannot break a
//! promise that it has forgotten.

use std::collections::BTreeSet;

use replication::net::wire;
use replication::protocol::{CHECKPOINTS, NODE_STATE, majority_of};
use replication::store::refill::{Donors, Refill, Seed, all_records, intersects_quorums, node_states};
use replication::{Digest, NodeId};
use transport::Refusal;

use super::config::GossipConfig;
use super::election::Promises;
use super::recovery::PROMISES;

impl Refill for GossipConfig {
    fn protocol(&self) -> &'static str {
        "gossip"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE]
    }

    fn seed(&self, _local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let highest = |a: Promises, b: Promises| Promises {
            promised: a.promised.max(b.promised),
            counter: a.counter.max(b.counter),
        };
        let promises = node_states(donors, PROMISES)?.into_iter().fold(Promises::default(), highest);
        let mut seed = Seed { epoch_counter: promises.promised.counter, ..Seed::default() };
        seed.rows.put(NODE_STATE, PROMISES, wire::encode(&promises));

        let mut records = all_records(donors, CHECKPOINTS)?;
        records.retain(|record| !lacking.contains(&record.digest));
        seed.keep(CHECKPOINTS, records, self.common.retained);

        let members = seed.keep_members(donors, &self.common.nodes)?;
        seed.complete = intersects_quorums(donors, &members, majority_of(members.len()));
        Ok(seed)
    }
}
