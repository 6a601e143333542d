//! The refill of a protocol that keeps versions of its [`Retained`] records on a majority, as Paxos does.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use support::{Epoch, NodeId};
use transport::Refusal;

use crate::checkpoint::Digest;
use crate::config::Config;
use crate::net::wire;
use crate::protocol::{CHECKPOINTS, NODE_STATE, Retained, majority_of};
use crate::store::refill::{Donors, Refill, Seed, intersects_quorums, node_states};

/// The name under which a node saves the latest [`Epoch`] that it has promised to follow.
pub const PROMISED: &str = "promised";
/// The name under which a node saves the [`Version`] of its records.
pub const VERSION: &str = "version";

/// Orders the states of a node's records: by the epoch of the leader that wrote them, then by its writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The number of writes in that epoch.
    pub sequence: u64,
}

/// Rebuilds a lost store from enough donors that every majority includes one. The store gets the latest promise
/// among them, and the records with the newest version.
#[derive(Debug)]
pub struct NewestOfMajority {
    /// The name of the protocol.
    pub protocol: &'static str,
    /// The configuration of the store.
    pub config: Config,
}

impl Refill for NewestOfMajority {
    fn protocol(&self) -> &'static str {
        self.protocol
    }

    fn tables(&self) -> &'static [&'static str] {
        &[CHECKPOINTS, NODE_STATE]
    }

    fn seed(&self, _local: NodeId, donors: &Donors, lacking: &BTreeSet<Digest>) -> Result<Seed, Refusal> {
        let nodes = &self.config.nodes;
        let promised = node_states::<Epoch>(donors, PROMISED)?.into_iter().max().unwrap_or_default();
        let complete = intersects_quorums(donors, nodes, majority_of(nodes.len()));
        let mut seed = Seed { epoch_counter: promised.counter, complete, ..Seed::default() };
        seed.rows.put(NODE_STATE, PROMISED, wire::encode(&promised));
        let mut newest = None;
        for donor in donors.values() {
            let version: Option<Version> = donor.get(NODE_STATE, VERSION)?;
            if version > newest.as_ref().map(|(version, _)| *version) {
                newest = version.zip(Some(donor.records(CHECKPOINTS)?));
            }
        }
        let Some((version, mut records)) = newest else { return Ok(seed) };
        // Without some of the records, the store must not claim their version: the next update then repairs it.
        if records.extract_if(.., |record| lacking.contains(&record.digest)).count() == 0 {
            seed.rows.put(NODE_STATE, VERSION, wire::encode(&version));
        }
        seed.keep(CHECKPOINTS, records, Retained::capacity(self.config.retained));
        Ok(seed)
    }
}
