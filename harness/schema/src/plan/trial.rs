//! Validates the parts of a trial outside of its plan: durability, faults and membership changes. Like
//! [`validate`], it does no I/O.
//!
//! [`validate`]: super::validate

use replication::config::StorageMedium;

use super::{CaptureMode, Durability, PlacementKind, Trial, WorkloadPlan, workers_of};
use crate::exit::Usage;
use crate::fault::{Change, Fault, Kind, When, Who};
use crate::inventory::Host;

impl Trial {
    /// Checks the plan and the faults.
    ///
    /// # Errors
    /// Returns the first invalid setting, with its option and a remedy.
    pub fn validate(&self) -> Result<(), Usage> {
        self.validate_system()?;
        self.plan.validate()?;
        self.plan.workload.settings().validate(self)?;
        self.validate_wipes()?;
        self.validate_power_cycles()?;
        self.validate_durability()?;
        self.validate_hosts()?;
        self.validate_simulated()?;
        self.faults.iter().try_for_each(|fault| self.validate_fault(fault))?;
        self.validate_changes()
    }

    fn validate_durability(&self) -> Result<(), Usage> {
        let backend = self.plan.backend.description();
        if self.durability != Durability::Memory && backend.medium == StorageMedium::Memory {
            let problem = format!("{} keeps its state in memory only", backend.name);
            let remedy = "use --durability memory, or another --backend";
            return Err(Usage::option("--durability", "disk", problem, remedy));
        }
        if self.durability == Durability::Memory && backend.medium == StorageMedium::Disk {
            let problem = "this backend resumes from the aggregator's own disk";
            let remedy = "use --durability disk, or --backend none for an aggregator without a disk";
            return Err(Usage::option("--durability", "memory", problem, remedy));
        }
        Ok(())
    }

    fn validate_fault(&self, fault: &Fault) -> Result<(), Usage> {
        let ends = fault.duration_ns() > 0 || matches!(fault.kind, Kind::Kill | Kind::PowerOff);
        if let When::Every(every_ns) = fault.when
            && (!ends || fault.duration_ns() >= every_ns)
        {
            let problem = "a repeated fault must end before its next injection";
            return Err(Usage::option(
                "--fault",
                fault,
                problem,
                "give it a shorter for:T, or a longer every:T",
            ));
        }
        if matches!(fault.when, When::Poisson(_)) && !ends {
            return Err(Usage::option("--fault", fault, "a repeated fault must end", "add for:T"));
        }

        self.validate_restart(fault)?;
        if let Kind::Cut(links) = fault.kind {
            links.nodes().try_for_each(|node| {
                self.validate_moment("--fault", fault, fault.when, Some(Who::Node(node)))
            })?;
        }
        self.validate_moment("--fault", fault, fault.when, Some(fault.who))
    }

    /// Rejects `--store` with remote hosts, and a fault that cuts the power of a host without a power-off
    /// command.
    fn validate_hosts(&self) -> Result<(), Usage> {
        if let Durability::Disk { dir: Some(dir) } = &self.durability
            && self.plan.placement.is_remote()
        {
            let problem = "remote hosts keep no files after a run";
            return Err(Usage::option("--store", dir.display(), problem, "leave it out"));
        }

        for fault in self.faults.iter().filter(|fault| fault.kind == Kind::PowerOff) {
            let Some(inventory) = &self.inventory else {
                let problem = "power can be cut only on hosts of an inventory";
                return Err(Usage::option("--fault", fault, problem, "use kill, or --placement ssh"));
            };
            let affected = |(at, _): &(usize, &Host)| match fault.who {
                Who::Node(node) => node.0 == *at as u64 + 1,
                _ => *at < self.plan.devices().len(),
            };
            let hosts = inventory.hosts.iter().enumerate().filter(affected);
            if let Some((_, host)) = hosts.into_iter().find(|(_, host)| host.power_off.is_none()) {
                let problem = format!("no power-off command for host {}", host.name);
                return Err(Usage::option(
                    "--fault",
                    fault,
                    problem,
                    "set harness_power_off in the inventory",
                ));
            }
        }
        Ok(())
    }

    /// Rejects settings that need a real process, file or socket in a simulation.
    fn validate_simulated(&self) -> Result<(), Usage> {
        let plan = &self.plan;
        if plan.placement != PlacementKind::Simulated {
            if plan.backend.description().is_ideal {
                let remedy = "simulate the job, or use --backend none";
                return Err(Usage::option("--backend", plan.server(), "it can only be simulated", remedy));
            }
            return Ok(());
        }
        let refuse = |option: &str, value: &dyn std::fmt::Display, problem: &str, remedy: &str| {
            Err(Usage::option(option, value, problem, remedy))
        };
        plan.workload.settings().validate_simulated()?;
        if let Durability::Disk { dir: Some(dir) } = &self.durability {
            return refuse("--store", &dir.display(), "simulated disks are in memory", "leave it out");
        }
        if plan.capture == CaptureMode::Required {
            return refuse("--capture", &"required", "a simulation has no packets", "leave it out");
        }
        if plan.link.reorder > 0.0 {
            let problem = "a simulation reorders messages only through jitter";
            return refuse("--link", &"with reorder", problem, "use jitter_ms instead");
        }
        Ok(())
    }

    /// Checks `wipe` faults. A wipe needs a store that the controller can delete, and replicas on other nodes
    /// from which the wiped node can restore its data.
    fn validate_wipes(&self) -> Result<(), Usage> {
        let Some(fault) = self.faults.iter().find(|fault| fault.kind.wipes()) else { return Ok(()) };
        let refuse = |problem, remedy| Err(Usage::option("--fault", fault, problem, remedy));

        if !self.plan.backend.description().elects {
            return refuse(
                "this backend has no replicas to refill a node from",
                "use for example --backend raft",
            );
        }
        if self.durability == Durability::Memory {
            return refuse("there is no store on disk to delete", "use --durability disk");
        }
        if self.plan.placement.is_remote() {
            return refuse(
                "stores on other hosts cannot be wiped",
                "use restart, or --placement process or netns",
            );
        }
        Ok(())
    }

    /// Returns the first fault for which each store needs a temporary file system of its own. Simulated disks can
    /// always lose power.
    #[must_use]
    pub fn fault_that_needs_volumes(&self) -> Option<&Fault> {
        let is_real = self.plan.placement != PlacementKind::Simulated;
        self.faults.iter().find(|fault| is_real && fault.kind.cycles_power())
    }

    fn validate_power_cycles(&self) -> Result<(), Usage> {
        let Some(fault) = self.faults.iter().find(|fault| fault.kind.cycles_power()) else { return Ok(()) };
        let refuse = |problem, remedy| Err(Usage::option("--fault", fault, problem, remedy));

        if self.plan.placement.is_remote() {
            return refuse("it cannot be emulated on other hosts", "use restart or power-off");
        }
        match self.durability {
            Durability::Memory => refuse("there is no store on disk", "use --durability disk, or restart"),
            Durability::Disk { dir: Some(_) } => {
                refuse("it needs temporary disks", "leave out --store and --resume, or use restart")
            }
            Durability::Disk { dir: None } => Ok(()),
        }
    }

    /// Checks a `restart` fault in a run whose stores are in memory. The restarted node loses its state and
    /// must rejoin under a new id, so enough other nodes must survive to admit it.
    fn validate_restart(&self, fault: &Fault) -> Result<(), Usage> {
        if !matches!(fault.kind, Kind::Restart { .. }) || self.durability != Durability::Memory {
            return Ok(());
        }
        let backend = self.plan.backend.description();
        let remedy = if backend.medium == StorageMedium::Memory {
            "use kill"
        } else {
            "use --durability disk, or kill"
        };

        // Rejoining under a new id needs a workload that accepts new members, which only the federated job
        // does.
        let takes_newcomers = self.plan.workload.settings().takes_newcomers();
        if !takes_newcomers || !backend.changes_members {
            let taker = if takes_newcomers { backend.name } else { "this workload" };
            let problem = format!(
                "a node without a disk forgets its votes and must rejoin under a new id, but {taker} \
                 accepts no new members"
            );
            return Err(Usage::option("--fault", fault, problem, remedy));
        }

        if fault.when.repeats() {
            let problem =
                "a node without a disk rejoins under a new id, and repeated faults would use up the ids";
            return Err(Usage::option("--fault", fault, problem, remedy));
        }
        if matches!(fault.who, Who::All | Who::Majority) {
            let problem = "restarting a majority without disks leaves no cluster to rejoin";
            return Err(Usage::option("--fault", fault, problem, remedy));
        }
        Ok(())
    }

    fn validate_moment(
        &self,
        option: &str,
        given: impl std::fmt::Display,
        when: When,
        who: Option<Who>,
    ) -> Result<(), Usage> {
        let backend = self.plan.backend.description();
        if when == When::VotersChanged && !backend.replaces_voters {
            let problem = format!("{} replaces no voters", backend.name);
            return Err(Usage::option(option, given, problem, "use --backend raft-subset or round:N"));
        }
        if matches!(when, When::Put(_)) && !matches!(self.plan.workload, WorkloadPlan::Federated(_)) {
            let problem = "only the federated workload reports the start of a put";
            return Err(Usage::option(option, given, problem, "use ack:N or random:N"));
        }
        if let When::Round(round) | When::Random(round) | When::Put(round) | When::Ack(round) = when
            && let Some(job) = self.plan.job().filter(|job| round > job.rounds)
        {
            let problem = format!("the run has {} rounds", job.rounds);
            return Err(Usage::option(option, given, problem, "name an earlier round or use more --rounds"));
        }

        let devices = self.plan.devices();
        if let Some(Who::Node(node)) = who
            && !devices.contains(&node)
        {
            let remedy = format!("nodes are 1 to {}", devices.len());
            return Err(Usage::option(option, given, format_args!("there is no node {node}"), remedy));
        }
        Ok(())
    }

    /// Checks the membership changes. They happen in order, so the cluster size after each one is known.
    fn validate_changes(&self) -> Result<(), Usage> {
        let plan = &self.plan;
        let Some(job) = plan.job() else { return Ok(()) };
        let mut nodes = plan.initial_members;
        for change in &self.changes {
            if !plan.backend.description().changes_members {
                let problem = format!("--backend {} has a fixed membership", plan.server());
                return Err(Usage::option("--member", change, problem, "use for example --backend raft"));
            }
            if change.when().repeats() {
                let remedy = "give --member once for each change, for example with time:T";
                return Err(Usage::option("--member", change, "a membership change cannot repeat", remedy));
            }
            self.validate_moment("--member", change, change.when(), change.leaver())?;

            match change {
                Change::Join { .. } => nodes += 1,
                Change::Leave { .. } => nodes = nodes.saturating_sub(1),
            }
            let least = plan.backend.rules().least_members(plan.initial_members);
            let least = least.max(plan.backend.common.replicas.unwrap_or(0).into());
            if nodes < least {
                let problem = format!("it leaves {nodes} nodes, but a checkpoint needs {least} replicas");
                let remedy = "remove fewer nodes, or use fewer replicas";
                return Err(Usage::option("--member", change, problem, remedy));
            }
            let workers = workers_of(nodes, job.aggregator_trains);
            if nodes < 2 || workers < u64::from(job.min_fit_clients) {
                let problem = format!("it leaves {nodes} nodes, {workers} of them workers");
                let remedy = "remove fewer nodes, or use a lower --min-fit-clients";
                return Err(Usage::option("--member", change, problem, remedy));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use protocols::gossip::Thousandths;
    use protocols::{Gossip, Memory};
    use replication::config::Payload;

    use super::super::Plan;
    use super::*;
    use crate::example::{job, plan};
    use crate::inventory::{Inventory, Source};

    #[test]
    fn faults_must_be_possible() {
        let trial = |fault: &str| Trial {
            plan: plan(4),
            durability: Durability::Memory,
            faults: vec![fault.parse().unwrap()],
            changes: Vec::new(),
            inventory: None,
            out: "out".into(),
        };
        assert_eq!(trial("kill@node:4,round:3").validate(), Ok(()));
        assert!(
            trial("kill@aggregator,voters-changed")
                .validate()
                .unwrap_err()
                .to_string()
                .contains("replaces no voters")
        );
        let restart = trial("restart@all,round:2");
        let message = restart.validate().unwrap_err().to_string();
        assert!(message.contains("leaves no cluster to rejoin"), "{message}");
        assert_eq!(trial("restart@worker,round:2").validate(), Ok(()), "it rejoins under a new id");
        let disk = Durability::Disk { dir: None };
        assert_eq!(Trial { durability: disk.clone(), ..restart }.validate(), Ok(()));
        let mut other = Trial { durability: disk, ..trial("kill@node:4,round:3") };
        other.plan.backend.options = Gossip { write_quorum: 3, suspicion: Thousandths(6000) }.into();
        other.plan.backend.common.payload = Payload::Digest;
        assert_eq!(other.validate(), Ok(()));
        other.plan.backend.options = Memory::default().into();
        let message = other.validate().unwrap_err().to_string();
        assert!(message.starts_with("--durability disk: none keeps its state in memory only;"), "{message}");
        assert!(trial("kill@node:5,round:3").validate().unwrap_err().to_string().contains("no node 5"));
        assert!(
            trial("kill@aggregator,round:4").validate().unwrap_err().to_string().contains("has 3 rounds")
        );
    }

    #[test]
    fn power_off_needs_a_command_for_each_affected_host() {
        let faults = vec!["power-off@aggregator,round:2".parse().unwrap()];
        let mut trial = Trial { faults, ..crate::example::trial(plan(2)) };
        let refused = |trial: &Trial| trial.validate().unwrap_err().to_string();
        assert!(refused(&trial).ends_with("use kill, or --placement ssh"));
        let hosts = ["10.0.0.1 harness_power_off='plug 1 off'", "10.0.0.2"].map(crate::example::host).into();
        let source = Source::File { file: "boards.ini".into(), group: None };
        trial.inventory = Some(Inventory { source, ssh_config: None, launcher: None, hosts });
        trial.plan.placement = PlacementKind::Ssh;
        assert!(refused(&trial).contains("no power-off command for host 10.0.0.2; set harness_power_off"));
        trial.faults = vec!["power-off@node:1,round:2".parse().unwrap()];
        assert_eq!(trial.validate(), Ok(()));
        trial.durability = Durability::Disk { dir: Some("stores".into()) };
        assert!(refused(&trial).starts_with("--store stores: remote hosts keep no files after a run"));
    }

    #[test]
    fn impossible_membership_changes_are_rejected() {
        let trial = |changes: &[&str]| Trial {
            plan: Plan { initial_members: 3, ..plan(4) },
            durability: Durability::Memory,
            faults: Vec::new(),
            changes: changes.iter().map(|text| text.parse().unwrap()).collect(),
            inventory: None,
            out: "out".into(),
        };
        let refused = |trial: &Trial| trial.validate().unwrap_err().to_string();
        assert_eq!(
            trial(&["join@round:1", "leave@node:4,round:2", "leave@worker,round:3"]).validate(),
            Ok(())
        );
        let message = refused(&trial(&["leave@worker,round:1", "leave@worker,round:2"]));
        assert!(message.starts_with("--member leave@worker,round:2: it leaves 1 nodes"), "{message}");
        assert!(refused(&trial(&["leave@node:5,round:1"])).contains("there is no node 5; nodes are 1 to 4"));
        assert!(refused(&trial(&["join@round:4"])).contains("the run has 3 rounds"));
        let mut shrinks = trial(&["leave@worker,round:1"]);
        job(&mut shrinks.plan).min_fit_clients = 1;
        shrinks.plan.backend.common.payload = Payload::Digest;
        let gossip = |replicas| Gossip { write_quorum: replicas, suspicion: Thousandths(6000) };
        shrinks.plan.backend.options = gossip(3).into();
        let message = refused(&shrinks);
        assert!(message.contains("it leaves 2 nodes, but a checkpoint needs 3 replicas"), "{message}");
        shrinks.plan.backend.options = gossip(2).into();
        assert_eq!(shrinks.validate(), Ok(()));
        let mut fixed = trial(&["join@round:1"]);
        fixed.plan.backend.options = Memory::default().into();
        let message = refused(&fixed);
        assert!(
            message.starts_with("--member join@round:1: --backend none has a fixed membership"),
            "{message}"
        );
        let restart = "restart@worker,round:1".parse().unwrap();
        let fixed = Trial { faults: vec![restart], changes: Vec::new(), ..fixed };
        assert!(
            refused(&fixed).contains("must rejoin under a new id, but none accepts no new members; use kill")
        );
    }
}
