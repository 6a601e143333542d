//! The options of a Flower run that belong to the runtime rather than to the app.

use clap::{Args, ValueEnum};
use common::size::parse_bytes;
use serde::{Deserialize, Serialize};

const DEFAULT_REPLAY_BUDGET: &str = "4GB";
const DEFAULT_REPLAY_BUDGET_BYTES: u64 = 4_000_000_000;
const DEFAULT_RECONNECT_TIMEOUT_S: u32 = 60;
const DEFAULT_MAX_REPLY: &str = "4GB";
const DEFAULT_MAX_REPLY_BYTES: u64 = 4_000_000_000;

/// What the ServerApp sees of the stored rounds after a failover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Replay {
    /// Each round returns its own model and metrics, and is evaluated again.
    #[default]
    Faithful,
    /// Each round returns its own model and metrics, but is not evaluated again.
    Fast,
}

/// The options of a Flower run that belong to the runtime. Those of the host that runs the ServerApp apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Args)]
pub struct Settings {
    /// What the ServerApp sees of the stored rounds after a failover.
    #[arg(long, value_enum, value_name = "MODE", default_value_t)]
    pub replay: Replay,
    /// How much disk space each host may use for the models of earlier rounds, which a faithful replay needs.
    #[arg(long = "replay-budget", value_name = "SIZE", default_value = DEFAULT_REPLAY_BUDGET, value_parser = parse_bytes)]
    pub replay_budget_bytes: u64,
    /// How long a round waits for a machine that has lost its connection.
    #[arg(long = "reconnect-timeout", value_name = "SECONDS", default_value_t = DEFAULT_RECONNECT_TIMEOUT_S)]
    pub reconnect_timeout_s: u32,
    /// The largest reply that a trainer may send. A larger one fails the job.
    #[arg(long = "max-reply", value_name = "SIZE", default_value = DEFAULT_MAX_REPLY, value_parser = parse_bytes)]
    pub max_reply_bytes: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            replay: Replay::default(),
            replay_budget_bytes: DEFAULT_REPLAY_BUDGET_BYTES,
            reconnect_timeout_s: DEFAULT_RECONNECT_TIMEOUT_S,
            max_reply_bytes: DEFAULT_MAX_REPLY_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_of_the_options_are_those_of_the_settings() {
        assert_eq!(parse_bytes(DEFAULT_REPLAY_BUDGET), Ok(DEFAULT_REPLAY_BUDGET_BYTES));
        assert_eq!(parse_bytes(DEFAULT_MAX_REPLY), Ok(DEFAULT_MAX_REPLY_BYTES));
    }
}
