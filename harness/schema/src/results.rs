//! Definitions common to all results folders. No I/O.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::units::show_ns;

/// Version of the file formats in a results folder. Reports refuse a folder with a different version.
pub const LAYOUT: u32 = 2;
/// Version of the protocols' behaviour. Reports mark results that another version measured. Raise it with every change
/// to the stores that moves their times or traffic; the test `protocol_version` notices such changes.
pub const PROTOCOLS: u32 = 8;
/// File name of the trained model in a results folder.
pub const MODEL: &str = "model.safetensors";

/// The step in which a cluster lost its quorum and did not regain it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumLoss {
    /// Time since all nodes were ready, from which timed faults and availability traces count too.
    pub after_ns: u64,
    /// The newest round that had started.
    pub round: u64,
    /// The voters that failed in this step.
    pub nodes: Vec<u64>,
    /// Number of voters that were available afterwards.
    pub left: u64,
    /// Number of voters, including those that had failed earlier.
    pub voters: u64,
    /// Number of voters that form a quorum.
    pub needed: u64,
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { after_ns, round, nodes, left, voters, needed } = self;
        let ids = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        let failed = if nodes.len() == 1 {
            format!("node {ids} failed")
        } else {
            format!("nodes {ids} failed at once")
        };
        let after = show_ns(*after_ns);
        write!(
            f,
            "after {after}, in round {round}, when {failed}: {left} of {voters} voters left, {needed} needed"
        )
    }
}
