//! The choice of a workload. Its options are declared in [`schema::plan::options`].

use std::path::Path;

use clap::{Arg, Args, ValueEnum};
use replication::config::Description;
use schema::exit::Usage;
use schema::plan::options::{federated, flower, kv};
use schema::plan::{PlacementKind, WorkloadPlan};
use serde::Serialize;
use support::options::word;

use super::declared::{Given, OptionGroup, arguments};

/// The workload that runs on the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum WorkloadArg {
    /// Federated learning: few large checkpoints.
    #[default]
    Federated,
    /// A Flower app that survives the failure of its server.
    #[value(hide = !cfg!(feature = "flower"))]
    Flower,
    /// A key-value store under a load of small operations.
    Kv,
    /// Votes over HTTP, behind a load balancer.
    Leaderboard,
}

impl WorkloadArg {
    /// Returns the options of this workload.
    pub(super) fn own_arguments(self) -> Vec<Arg> {
        match self {
            Self::Federated => arguments(&federated::OPTIONS, "Workload federated"),
            Self::Flower => arguments(&flower::OPTIONS, "Workload flower"),
            Self::Kv => {
                let heading = "Workload kv";
                // It names an output, so it is no part of the plan.
                let cluster = Arg::new("cluster").long("cluster").value_name("FILE").help_heading(heading);
                let about =
                    "Write the connection details for `harness kv` to this file. It contains a private key";
                [arguments(&kv::OPTIONS, heading), vec![cluster.help(about)]].concat()
            }
            Self::Leaderboard => arguments(&kv::LEADERBOARD_OPTIONS, "Workload leaderboard"),
        }
    }

    fn has_option(self, name: &str) -> bool {
        self.own_arguments().iter().any(|argument| argument.get_id() == name)
    }
}

impl OptionGroup for WorkloadArg {
    fn arguments() -> Vec<Arg> {
        Self::value_variants().iter().flat_map(|workload| workload.own_arguments()).collect()
    }
}

/// The workload and its options.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(crate) struct WorkloadArgs {
    /// What runs on the store. `--workload NAME --help` shows its options.
    #[arg(id = "workload", long, value_name = "NAME", value_enum, default_value_t, help_heading = "Run")]
    kind: WorkloadArg,
    #[command(flatten)]
    pub(crate) options: Given<WorkloadArg>,
}

impl WorkloadArgs {
    /// Returns `--cluster`, the file for the connection details of a key-value store.
    pub(crate) fn cluster_file(&self) -> Option<&Path> {
        self.options.values.get("cluster").map(Path::new)
    }

    /// Returns the settings of the workload, without a seed. Fails if an option belongs to another workload.
    pub(super) fn to_plan(
        &self,
        backend: &Description,
        nodes: u64,
        placement: PlacementKind,
    ) -> Result<WorkloadPlan, Usage> {
        self.reject_foreign_options()?;

        let given = &self.options.values;
        Ok(match self.kind {
            WorkloadArg::Federated => WorkloadPlan::Federated(federated::settings(given, nodes, placement)?),
            WorkloadArg::Flower => WorkloadPlan::Flower(flower::settings(given, placement)?),
            WorkloadArg::Kv => WorkloadPlan::Service(kv::settings(&kv::OPTIONS, given, backend)?),
            WorkloadArg::Leaderboard => {
                WorkloadPlan::Service(kv::settings(&kv::LEADERBOARD_OPTIONS, given, backend)?)
            }
        })
    }

    fn reject_foreign_options(&self) -> Result<(), Usage> {
        let Some((name, _)) = self.options.values.iter().find(|(name, _)| !self.kind.has_option(name)) else {
            return Ok(());
        };
        let owners = WorkloadArg::value_variants().iter().filter(|workload| workload.has_option(name));
        let owners: Vec<String> = owners.map(word).collect();

        let problem = format!("not an option of the workload {}", word(self.kind));
        let remedy = format!("leave it out, or use --workload {}", owners.join(" or "));
        Err(Usage::option(&format!("--{name}"), "", problem, remedy))
    }
}
