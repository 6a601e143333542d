//! Options of `harness watch`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::values::{Span, seconds};

/// `harness watch`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct WatchArgs {
    /// Results folder of a run in progress, or a parent folder, in which case the newest run is used
    /// [default: results/run].
    #[arg(value_name = "DIR", conflicts_with = "metrics")]
    pub of: Option<PathBuf>,
    /// Comma-separated metrics addresses of the nodes, instead of a results folder.
    #[arg(long, value_name = "IP:PORT,...", value_delimiter = ',')]
    pub metrics: Vec<SocketAddr>,
    /// Refresh interval (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = seconds, default_value = "1s")]
    pub interval: Span,
    /// Print the view once, even on a terminal. Polls twice, one interval apart, to compute rates.
    #[arg(long)]
    pub once: bool,
}
