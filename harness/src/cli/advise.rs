//! Options of `harness advise`.

use clap::Args;
use workloads::federated::model::PARAMETERS;

use super::values::{Size, Span, seconds};

/// `harness advise`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct AdviseArgs {
    /// Number of nodes [default: 10, or those of --topology or --availability].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(3..=schema::plan::MAX_SIMULATED_NODES))]
    pub nodes: Option<u64>,
    /// Model size, such as 12MB [default: 248024, the paper's model].
    #[arg(long, value_name = "SIZE", default_value_t = Size(4 * PARAMETERS as u64), hide_default_value = true)]
    pub parameters: Size,
    /// Training time per round (seconds unless a unit is given).
    #[arg(long, value_name = "DURATION", value_parser = seconds, default_value = "1m")]
    pub round_every: Span,
    /// Fraction of the workers that trains in each round.
    #[arg(long, value_name = "SHARE", default_value_t = 1.0)]
    pub fraction_train: f64,
    /// Make the store send its own copy of the model, even to workers that already receive it for training.
    #[arg(long)]
    pub no_reuse: bool,
    /// Links between nodes: lan, wifi-pi3, cellular, a trace, a .toml file or KEY=VALUE,... [default: lan,
    /// unless there is a --topology].
    #[arg(long, value_name = "LINK")]
    pub link: Option<String>,
    /// Network layout: the path of a radio mesh or of a matrix of round-trip times, or the name of a built-in
    /// example (mesh or regions).
    #[arg(long, value_name = "PATH")]
    pub topology: Option<String>,
    /// Kill this many nodes at once, including the aggregator.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=schema::plan::MAX_SIMULATED_NODES))]
    pub survive: u64,
    /// Replay this trace of departures and outages instead of killing nodes. The name spot selects a built-in
    /// example.
    #[arg(long, value_name = "FILE")]
    pub availability: Option<String>,
    /// Replay the --availability trace this many times as fast as it was recorded.
    #[arg(long, value_name = "FACTOR", requires = "availability")]
    pub availability_speed: Option<f64>,
    /// Rounds to simulate [default: 3, or 10 with --availability].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..))]
    pub rounds: Option<u64>,
    /// Runs per store [default: as many as fit into 15 s, from 1 to 5].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub seeds: Option<u64>,
}
