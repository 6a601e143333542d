//! The options of each workload, the options that repeat a trial, and their scopes. No I/O.

pub mod elections;
pub mod federated;
pub mod flower;
pub mod kv;
mod scope;

use replication::backend::backends;
use replication::config::COMMON_OPTIONS;
pub use scope::{Exceptions, Scope};
use support::options::{Argument, word};

use super::{Durability, Trial, WorkloadPlan};
use crate::inventory::{Inventory, Source};
use crate::shell;

/// The options of [`COMMON_OPTIONS`] that make up a store's design. All others are shared. Each store derives its
/// `election-timeout` from the shared `detection-time`, and its `min-voters` from its kind of quorum.
const COMMON_SCOPES: Exceptions =
    &[(Scope::Store, &["election-timeout", "payload", "replicas", "delivery", "fan-out", "min-voters"])];

/// The options of the cluster, which are in no table. All others belong to the job.
const CLUSTER_SCOPES: Exceptions = &[
    (Scope::Shared, &["durability", "detection-time"]),
    (Scope::Store, &["backend", "survive", "suitability"]),
    (Scope::Incidental, &["seed", "out", "capture", "network", "learning-port", "replication-port"]),
    (Scope::Incidental, &["host-program", "ssh-config", "launcher"]),
];

/// The options whose scope is not that of their table.
pub const EXCEPTIONS: [Exceptions; 3] = [COMMON_SCOPES, CLUSTER_SCOPES, federated::SCOPES];

/// Returns the scope of an option of `harness run`. A new option has that of its table, and otherwise belongs to the
/// job, so no comparison can overlook it.
#[must_use]
pub fn scope_of(option: &str) -> Scope {
    if let Some((scope, _)) = EXCEPTIONS.into_iter().flatten().find(|(_, names)| names.contains(&option)) {
        *scope
    } else if COMMON_OPTIONS.options.iter().any(|common| common.name == option) {
        Scope::Shared
    } else if is_backend_flag(option) {
        Scope::Store
    } else {
        Scope::Job
    }
}

/// Returns whether only some backends have `option`.
#[must_use]
pub fn is_backend_flag(option: &str) -> bool {
    backends().iter().flat_map(|backend| backend.description.flags).any(|flag| flag.name == option)
}

impl Trial {
    /// Returns the command that repeats the trial.
    #[must_use]
    pub fn command(&self) -> String {
        let subcommand = if self.plan.is_idle() { "election" } else { "run" };
        let mut words = vec![shell::program().to_owned(), subcommand.to_owned()];
        for (name, value) in self.options() {
            words.push(format!("--{name}"));
            words.extend(value);
        }
        shell::line(&words)
    }

    /// Returns every option that affects the trial. Options at their default values are included, so that the
    /// list still describes the same trial if a default changes later. `--store` is left out, because a
    /// repetition must start with empty stores and that folder holds the final state of this run.
    #[must_use]
    pub fn options(&self) -> Vec<Argument> {
        let mut options = self.store_options();
        options.push(argument("nodes", self.plan.initial_members));
        options.push(argument("seed", self.plan.seed()));
        options.extend(workload_options(&self.plan.workload));

        // The election benchmark chooses these itself.
        if !self.plan.is_idle() {
            let durability = if self.durability == Durability::Memory { "memory" } else { "disk" };
            options.push(argument("durability", durability));
            options.extend(self.faults.iter().map(|fault| argument("fault", fault)));
            options.extend(self.changes.iter().map(|change| argument("member", change)));
        }

        options.extend(self.placement_options());
        options.push(argument("out", self.out.display()));
        options
    }

    fn store_options(&self) -> Vec<Argument> {
        let plan = &self.plan;
        let backend = plan.system().map_or_else(|| plan.backend.name().into(), |system| system.selector());
        let mut options = vec![argument("backend", backend)];
        options.extend(plan.backend.to_options());

        let from_inventory = self.inventory.as_ref().map(Inventory::resources).unwrap_or_default();
        for resources in plan.suitability.iter().filter(|resources| !from_inventory.contains(resources)) {
            options.push(argument("suitability", resources));
        }
        options
    }

    fn placement_options(&self) -> Vec<Argument> {
        let plan = &self.plan;
        let mut options = vec![argument("placement", word(plan.placement))];
        if let Some(inventory) = &self.inventory {
            options.extend(host_options(inventory));
        } else if let Some(first) = plan.members.first() {
            let [a, b, c, _] = first.ip.octets();
            options.push(argument("network", format_args!("{a}.{b}.{c}.0")));
        }

        options.extend(plan.link.to_option().map(|link| argument("link", link)));
        options.extend(plan.topology.as_ref().map(|topology| argument("topology", &topology.source)));
        options.extend(plan.shuffle_ids.then_some(("shuffle-ids", None)));
        options.push(argument("capture", word(plan.capture)));
        options.push(argument("learning-port", plan.learning_port));
        options.push(argument("replication-port", plan.replication_port));
        options
    }
}

fn workload_options(workload: &WorkloadPlan) -> Vec<Argument> {
    let selected = |own| [vec![argument("workload", workload.settings().name())], own].concat();
    match workload {
        WorkloadPlan::Federated(job) => federated::OPTIONS.print(job),
        WorkloadPlan::Elections(settings) => elections::OPTIONS.print(settings),
        WorkloadPlan::Flower(settings) => selected(flower::OPTIONS.print(settings)),
        WorkloadPlan::Service(service) if service.board.is_some() => {
            selected(kv::LEADERBOARD_OPTIONS.print(service))
        }
        WorkloadPlan::Service(service) => selected(kv::OPTIONS.print(service)),
    }
}

/// Returns the options that name the hosts of `inventory`, and the way to reach them.
#[must_use]
pub fn host_options(inventory: &Inventory) -> Vec<Argument> {
    let mut options = Vec::new();
    match &inventory.source {
        Source::File { file, group } => {
            options.push(argument("inventory", file.display()));
            options.extend(group.as_ref().map(|group| argument("group", group)));
        }
        Source::Names { names, program } => {
            options.push(argument("hosts", names));
            options.push(argument("host-program", program));
        }
    }
    options.extend(inventory.launcher.as_ref().map(|launcher| argument("launcher", launcher)));
    options.extend(inventory.ssh_config.as_ref().map(|file| argument("ssh-config", file.display())));
    options
}

fn argument(name: &'static str, value: impl ToString) -> Argument {
    (name, Some(value.to_string()))
}
