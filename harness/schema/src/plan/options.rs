//! Converts a trial back to command-line options, for repeating it and for grouping results. No I/O.

use external::External;
use replication::Settings;
use serde::Serialize;
use workloads::federated::Policy;

use super::{Durability, Trial};
use crate::inventory::Source;
use crate::shell;
use crate::units::exact_ms;

pub(super) const NS_PER_MS: u64 = 1_000_000;

/// An option name without its dashes, and its value (`None` for a flag).
pub type Given = (&'static str, Option<String>);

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
    pub fn options(&self) -> Vec<Given> {
        let plan = &self.plan;
        let mut options = Options(Vec::new());
        options.store(&plan.backend);
        options.flag("adaptive-timeout", plan.backend.common.adaptive);
        options.flag("fast-failover", plan.backend.common.fast_failover);
        let of_hosts = self.inventory.as_ref().map(|inventory| inventory.resources()).unwrap_or_default();
        for given in plan.suitability.iter().filter(|given| !of_hosts.contains(given)) {
            options.add("suitability", given);
        }
        options.add("nodes", plan.initial_members);
        options.add("seed", plan.seed());
        plan.workload.settings().add_options(&mut options);
        // Omit the following options for the election benchmark, which has its own settings for them.
        if !plan.is_idle() {
            options.add("durability", if self.durability == Durability::Memory { "memory" } else { "disk" });
            options.add("learning-port", plan.learning_port);
            for fault in &self.faults {
                options.add("fault", fault);
            }
            for change in &self.changes {
                options.add("member", change);
            }
        }
        options.add("placement", word(plan.placement));
        match (&self.inventory, plan.members.first()) {
            (Some(inventory), _) => {
                match &inventory.source {
                    Source::File { file, group } => {
                        options.add("inventory", file.display());
                        options.maybe("group", group.as_ref());
                    }
                    Source::Names { names, program } => {
                        options.add("hosts", names);
                        options.add("host-program", program);
                    }
                }
                options.maybe("launcher", inventory.launcher.as_ref());
                options.maybe("ssh-config", inventory.ssh_config.as_ref().map(|file| file.display()));
            }
            (None, Some(first)) => {
                let [a, b, c, _] = first.ip.octets();
                options.add("network", format_args!("{a}.{b}.{c}.0"));
            }
            (None, None) => {}
        }
        options.maybe("link", plan.link.to_option());
        options.maybe("topology", plan.topology.as_ref().map(|topology| &topology.source));
        options.add("capture", word(plan.capture));
        options.add("replication-port", plan.replication_port);
        options.add("out", self.out.display());
        options.0
    }
}

/// A builder for a list of command-line options.
#[derive(Debug)]
pub struct Options(Vec<Given>);

impl Options {
    pub(super) fn add(&mut self, name: &'static str, value: impl ToString) {
        self.0.push((name, Some(value.to_string())));
    }

    pub(super) fn maybe(&mut self, name: &'static str, value: Option<impl ToString>) {
        self.0.extend(value.map(|value| (name, Some(value.to_string()))));
    }

    pub(super) fn flag(&mut self, name: &'static str, given: bool) {
        self.0.extend(given.then_some((name, None)));
    }

    fn store(&mut self, settings: &Settings) {
        let backend = settings.description();
        let (low, high) = (
            exact_ms(settings.common.election_timeout_lo_ns),
            exact_ms(settings.common.election_timeout_hi_ns),
        );
        let system = settings.options.downcast().map(|External { system, .. }| system.selector());
        self.add("backend", system.unwrap_or(backend.name.into()));
        self.add("election-timeout", format_args!("{low}-{high}"));
        if backend.elects {
            self.add("payload", settings.common.payload);
            self.add("exchange", word(settings.common.exchange));
            self.add("compression", settings.common.compression);
        }
        self.add("heartbeat", exact_ms(settings.common.heartbeat_ns));
        if let Some(autopilot) = settings.common.autopilot {
            self.add("voter-grace", exact_ms(autopilot.voter_grace_ns));
            self.add("min-voters", autopilot.min_voters);
        } else if backend.demotes_voters {
            self.add("voter-grace", "never");
        }
        settings.options.flags().for_each(|(name, value)| self.add(name, value));
    }
}

/// Returns the command-line spelling of an enum variant.
pub(super) fn word(name: impl Serialize) -> String {
    let name = serde_json::to_value(name).unwrap_or_default();
    name.as_str().unwrap_or_default().replace('_', "-")
}

/// Formats the aggregator policy as on the command line.
#[must_use]
pub fn policy(policy: Policy) -> String {
    match policy {
        Policy::Rotate { every_ms } => format!("rotate:{every_ms}ms"),
        Policy::First | Policy::Latency | Policy::Suitability => word(policy),
    }
}
