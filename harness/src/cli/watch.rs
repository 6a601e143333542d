//! Options of `harness watch`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::values::{Span, seconds};

/// Options of `harness watch`: which nodes to poll, and how often.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct WatchArgs {
    /// Results folder of a run in progress, or a parent folder, in which case the newest run is used
    /// [default: results/run].
    #[arg(value_name = "DIR", conflicts_with = "metrics")]
    pub of: Option<PathBuf>,
    /// Poll the nodes at these addresses (where they serve --metrics), instead of finding them through a
    /// results folder.
    #[arg(long, value_name = "IP:PORT,...", value_delimiter = ',')]
    pub metrics: Vec<SocketAddr>,
    /// Refresh interval (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = seconds, default_value = "1s")]
    pub interval: Span,
    /// Print the status once and exit, even on a terminal. This takes one --interval, because rates need two
    /// samples.
    #[arg(long)]
    pub once: bool,
}
