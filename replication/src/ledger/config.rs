//! Parameters of the ledger, and which of them can work together.

use super::Everyone;
use super::chain::LEAST_MEMBERS;
use crate::config::{ConfigError, Resolved};

/// The lowest node leads first. Members give up on an aggregator at the start of the window: turns are fixed, so a random moment
/// would gain nothing.
pub(super) type LedgerConfig = Resolved<Everyone>;

impl LedgerConfig {
    /// Checks that the parameters can work together.
    ///
    /// # Errors
    /// The contradiction.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.nodes.len() < LEAST_MEMBERS {
            let (count, nodes) = (LEAST_MEMBERS as u32, self.nodes.len() as u32);
            return Err(ConfigError::OutOfRange { what: "members of a ledger", count, nodes });
        }
        self.window.validate(self.heartbeat_ms)
    }
}
