//! Options of `harness advise`.

use clap::Args;
use workloads::federated::FitTime;
use workloads::federated::model::PARAMETERS;

use super::values::Size;

/// Options of `harness advise`: the user's job and network, and the failures that the job must survive.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct AdviseArgs {
    /// Number of nodes [default: 10, or the number of machines in --topology or --availability].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(3..=schema::plan::MAX_SIMULATED_NODES))]
    pub nodes: Option<u64>,
    /// Size of your model's parameters, such as 12MB [default: 248024 bytes, a small CIFAR-10 CNN].
    #[arg(long, value_name = "SIZE", default_value_t = Size(4 * PARAMETERS as u64), hide_default_value = true)]
    pub parameters: Size,
    /// Time that a worker needs to train one round (seconds unless a unit is given).
    ///
    /// For workers of unequal speed, give a distribution or a time per node as for `simulate --fit-time`, such
    /// as lognormal:1m:0.5 or per-node:1m,1m,5m.
    #[arg(long, visible_alias = "fit-time", value_name = "TIME", default_value = "1m")]
    pub round_every: FitTime,
    /// Fraction of the workers that trains in each round, above 0 and at most 1.
    #[arg(long, value_name = "SHARE", default_value_t = 1.0)]
    pub fraction_train: f64,
    /// Send the model separately for training and for replication.
    ///
    /// By default, a worker that receives the model for training also keeps it as its copy of the checkpoint,
    /// which saves one transfer.
    #[arg(long)]
    pub no_reuse: bool,
    /// Network links to simulate: lan, wifi-pi3, cellular, a file or KEY=VALUE,... [default: lan, unless
    /// --topology is given].
    ///
    /// lan is 1 Gbit/s Ethernet, wifi-pi3 is 27 Mbit/s shared by all nodes, and cellular is a mobile network
    /// with outages. For another link, give settings such as delay_ms=25,loss=0.01, a .toml file with such
    /// settings, or a bandwidth trace in Mahimahi format. See docs/NETWORKS.md.
    #[arg(long, value_name = "LINK")]
    pub link: Option<String>,
    /// Network layout to simulate: mesh, chain, regions, or the path of your own layout.
    ///
    /// The built-in examples are mesh (a multi-hop radio network), chain (radios in a row, with one bad link)
    /// and regions (ten cloud regions). Your own
    /// layout describes either a radio mesh or the round-trip times between all nodes. See docs/NETWORKS.md.
    #[arg(long, value_name = "PATH")]
    pub topology: Option<String>,
    /// Number of simultaneous node failures that the job must survive.
    ///
    /// The simulation kills this many nodes at once, including the aggregator.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=schema::plan::MAX_SIMULATED_NODES))]
    pub survive: u64,
    /// Instead of killing nodes, replay this record of when machines joined and failed.
    ///
    /// --availability spot replays a built-in example, in which a cloud provider reclaims spot instances
    /// every few minutes. See docs/NETWORKS.md for the file format.
    #[arg(long, value_name = "FILE")]
    pub availability: Option<String>,
    /// Speed up the replay of the --availability trace by this factor.
    #[arg(long, value_name = "FACTOR", requires = "availability")]
    pub availability_speed: Option<f64>,
    /// Rounds to simulate [default: 3, or 10 with --availability].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..))]
    pub rounds: Option<u64>,
    /// Simulations per store, each with a different seed [default: as many as fit into 15 s, from 1 to 5].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub seeds: Option<u64>,
}
