//! Rebuilds a node's lost store from the stores of other nodes (the donors). The node adopts the highest
//! epoch that a donor knows, and merges the donors' checkpoints in the same way as during a failover.

use std::collections::BTreeSet;

use replication::acknowledged::Acknowledged;
use replication::checkpoint::{Digest, Epoch, NodeId};
use replication::net::transport::Refusal;
use replication::net::wire;
use replication::store::archive::{CHECKPOINTS, NODE_STATE};
use replication::store::refill::{
    Donors, Refill, Seed, all_records, includes_leader, intersects_quorums, node_states,
};

use super::config::BackupConfig;
use super::failover::merge;
use super::node::EPOCH;

impl Refill for BackupConfig {
    fn protocol(&self) -> &'static str {
        "backup"
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE]
    }

    fn seed(&self, _local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let mut seed = Seed::default();
        if let Some(epoch) = node_states::<Epoch>(donors, EPOCH)?.into_iter().max() {
            seed.rows.put(NODE_STATE, EPOCH, wire::encode(&epoch));
            seed.epoch_counter = epoch.counter;
        }

        let mut records = all_records(donors, CHECKPOINTS)?;
        records.retain(|record| !lacking.contains(&record.digest));
        let merged = merge(&Acknowledged::new(self.known()), self.known(), &records);
        seed.keep(CHECKPOINTS, merged.records().cloned(), self.known());

        let members = seed.keep_members(donors, &self.nodes)?;
        // The aggregator alone suffices as a donor, because it is a replica of every write.
        seed.complete = intersects_quorums(donors, &members, self.backups as usize + 1)
            || includes_leader(donors, seed.epoch_counter);
        Ok(seed)
    }
}
