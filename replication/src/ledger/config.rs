//! Configuration of the ledger backend and its validation.

use super::LedgerRules;
use super::chain::LEAST_MEMBERS;
use crate::config::{ConfigError, Resolved};

/// The ledger's configuration, with all defaults filled in. The node with the lowest id is the first
/// aggregator. Members always use the minimum election timeout instead of a random one: they propose in a
/// fixed order, so they cannot split the vote.
pub(super) type LedgerConfig = Resolved<LedgerRules>;

impl LedgerConfig {
    /// Checks the number of nodes and the timers.
    ///
    /// # Errors
    /// There are fewer than [`LEAST_MEMBERS`] nodes, or the timers are inconsistent.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.nodes.len() < LEAST_MEMBERS {
            let (count, nodes) = (LEAST_MEMBERS as u32, self.nodes.len() as u32);
            return Err(ConfigError::OutOfRange { what: "members of a ledger", count, nodes });
        }
        self.election_timeout.validate(self.heartbeat_ms)
    }
}
