//! Parameters of the ledger, and which of them can work together.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::chain::LEAST_MEMBERS;
use crate::checkpoint::{DEFAULT_RETAINED, NodeId};
use crate::config::{ConfigError, DEFAULT_HEARTBEAT_MS, Window};
use crate::settings::PUT_TIMEOUT_MS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerConfig {
    /// The nodes that found the cluster, at least four. The lowest one leads first.
    pub nodes: BTreeSet<NodeId>,
    /// A member gives up on an aggregator after the earliest silence of this window. Turns are fixed, so that nothing is gained
    /// by a random moment.
    pub window: Window,
    /// Interval between heartbeats of the aggregator, in milliseconds.
    pub heartbeat_ms: u64,
    /// How long a `put` may make no progress, in milliseconds: a large checkpoint is given more time.
    pub min_put_timeout_ms: u64,
    /// Checkpoints kept per slot.
    pub retained: usize,
    /// Seed of the order in which holders are asked for bytes.
    pub seed: u64,
}

impl LedgerConfig {
    /// All `nodes` agree on every checkpoint; an aggregator is replaced after a second of silence.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            nodes: nodes.into_iter().collect(),
            window: Window::default(),
            heartbeat_ms: DEFAULT_HEARTBEAT_MS,
            min_put_timeout_ms: PUT_TIMEOUT_MS,
            retained: DEFAULT_RETAINED,
            seed: 0,
        }
    }

    /// Checks that the parameters can work together.
    ///
    /// # Errors
    /// The contradiction.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.nodes.len() < LEAST_MEMBERS {
            let (count, nodes) = (LEAST_MEMBERS as u32, self.nodes.len() as u32);
            return Err(ConfigError::OutOfRange { what: "members of a ledger", count, nodes });
        }
        self.window.validate(self.heartbeat_ms)
    }
}
