//! Options of `harness election`.

use clap::{Arg, Args};
use schema::exit::Usage;
use schema::plan::options::elections;
use schema::plan::{PlacementKind, Trial, WorkloadPlan};

use super::cluster::ClusterArgs;
use super::declared::{Given, OptionGroup, arguments};
use super::run::{DurabilityArg, RunArgs};

const DEFAULT_NODES: u64 = 5;

/// Options of `harness election`.
#[derive(Debug, Clone, PartialEq, Args)]
#[command(mut_args(adapt_shared_option))]
pub struct ElectionArgs {
    #[command(flatten)]
    options: Given<ElectionOptions>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Debug, Clone, PartialEq)]
struct ElectionOptions;

impl OptionGroup for ElectionOptions {
    fn arguments() -> Vec<Arg> {
        arguments(&elections::OPTIONS, "Elections")
    }
}

/// Changes the defaults that differ from those of `harness run`.
fn adapt_shared_option(argument: Arg) -> Arg {
    match argument.get_long() {
        Some("nodes") => argument.help(format!("Number of nodes, at least 3 [default: {DEFAULT_NODES}; on remote hosts, one per host]")),
        Some("store") => argument.help(
            "Folder for the stores, from which killed nodes restart [default: a temporary folder in /dev/shm; \
             on remote hosts, in /var/tmp]",
        ),
        // A capture would slow the elections down.
        Some("capture") => argument.default_value("off"),
        Some("out") => argument.default_value("results/election"),
        _ => argument,
    }
}

impl ElectionArgs {
    /// Returns the trial that these options describe. Uses `random_seed` if no seed was given.
    ///
    /// # Errors
    /// Returns the first invalid option, with a remedy.
    pub fn to_trial(&self, random_seed: u64) -> Result<Trial, Usage> {
        let mut cluster = self.cluster.clone();
        if !cluster.placement.is_remote() && cluster.topology.is_none() {
            cluster.nodes.get_or_insert(DEFAULT_NODES);
        }
        // The trials must be independent, but an adaptive timeout would learn from each paused aggregator.
        cluster.store.options.values.set_default("adaptive-timeout", "false");

        let needs_disk = cluster.placement != PlacementKind::Simulated || cluster.store_dir.is_some();
        let durability = if needs_disk { DurabilityArg::Disk } else { DurabilityArg::Memory };
        let here = std::env::current_dir().unwrap_or_default();
        let run = RunArgs::without_faults(cluster, durability).relative_to(&here).with_hosts()?;

        let workload = WorkloadPlan::Elections(elections::OPTIONS.parse(&self.options.values)?);
        run.trial_of(workload, random_seed)
    }
}
