//! Validates a trial whose store is an external system. No I/O.

use support::options::word;
use workloads::federated::{Policy, Profile};

use super::{Durability, PlacementKind, Trial, WorkloadPlan};
use crate::exit::Usage;
use crate::fault::Kind;

impl Trial {
    /// Rejects the settings that only this program's own stores support.
    pub(super) fn validate_system(&self) -> Result<(), Usage> {
        let plan = &self.plan;
        let Some(system) = plan.system() else { return Ok(()) };
        let name = system.name();
        let unsupported = |option: &str, value: &dyn std::fmt::Display, remedy: &str| {
            Err(Usage::option(option, value, format!("not supported with {name}"), remedy))
        };

        let WorkloadPlan::Federated(job) = &plan.workload else {
            let problem = "an external system runs only the federated workload";
            return Err(Usage::option("--backend", system.selector(), problem, "use for example raft"));
        };
        let refuse = |problem, remedy| Err(Usage::option("--backend", system.selector(), problem, remedy));
        match plan.placement {
            PlacementKind::Simulated => {
                return refuse(
                    "a real system cannot be simulated",
                    "run it on real processes, with --placement netns",
                );
            }
            PlacementKind::Process => {
                return refuse(
                    "its traffic cannot be counted on loopback",
                    "use --placement netns, or remote hosts",
                );
            }
            PlacementKind::Netns | PlacementKind::Ssh | PlacementKind::Command => {}
        }

        if plan.link.impairment().is_some() {
            let problem = format!("{name} cannot delay or drop its own packets");
            return Err(Usage::option(
                "--link",
                "with delay or loss",
                problem,
                "add netem=true, or give only a rate",
            ));
        }
        if let Some(topology) = &plan.topology {
            return unsupported("--topology", &topology.source, "leave it out");
        }

        if self.durability == Durability::Memory {
            return unsupported("--durability", &"memory", "leave it out");
        }
        if let Some(limit) = system.max_checkpoint_bytes().filter(|limit| job.parameter_bytes > *limit) {
            return unsupported("--parameter-bytes", &job.parameter_bytes, &format!("use at most {limit}"));
        }
        if !matches!(job.profile, Profile::Once | Profile::Paper) {
            return unsupported("--profile", &word(job.profile), "use once or paper");
        }
        if job.policy != Policy::First {
            return unsupported("--policy", &job.policy, "leave it out");
        }
        if plan.backend.common.fast_failover {
            return unsupported("--fast-failover", &"", "leave it out");
        }

        // These faults are injected by a node's own transport, which the system does not use.
        let needs_transport = |kind| {
            matches!(
                kind,
                Kind::Loss { .. } | Kind::Delay { .. } | Kind::Corrupt { .. } | Kind::Byzantine { .. }
            )
        };
        if let Some(fault) = self.faults.iter().find(|fault| needs_transport(fault.kind)) {
            return unsupported("--fault", fault, "use kill, restart, wipe, stop, partition or cut");
        }

        // The links of a system are cut in the virtual network, which remote hosts do not have.
        let needs_namespaces =
            |kind| !matches!(kind, Kind::Kill | Kind::Restart { .. } | Kind::Stop | Kind::PowerOff);
        match self.faults.iter().find(|fault| plan.placement.is_remote() && needs_namespaces(fault.kind)) {
            Some(fault) => {
                let problem = format!("not supported with {name} on remote hosts");
                Err(Usage::option("--fault", fault, problem, "use kill, restart, stop or power-off"))
            }
            None => Ok(()),
        }
    }
}
