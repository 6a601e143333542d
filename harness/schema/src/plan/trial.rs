//! What can be wrong with a trial beyond its plan: durability, faults, and members that come and go. Pure, as [`validate`].
//!
//! [`validate`]: super::validate

use replication::settings::Medium;

use super::{CaptureMode, Durability, PlacementKind, Trial, workers_of};
use crate::exit::Usage;
use crate::fault::{Change, Fault, Kind, When, Who};
use crate::inventory::Host;

impl Trial {
    /// Checks the plan and the faults.
    ///
    /// # Errors
    /// The first contradiction, by option, with its remedy.
    pub fn validate(&self) -> Result<(), Usage> {
        self.plan.validate()?;
        self.plan.workload.settings().validate(self)?;
        self.validate_wipes()?;
        let backend = self.plan.backend.description();
        if self.durability != Durability::Memory && backend.medium == Medium::Memory {
            let wrong = format!("{} keeps its state in memory only", backend.name);
            let remedy = "use --durability memory, or another --backend";
            return Err(Usage::option("--durability", "disk", wrong, remedy));
        }
        if self.durability == Durability::Memory && backend.medium == Medium::Disk {
            let wrong = "at level 1 the aggregator goes on from its own disk";
            let remedy = "use --durability disk, or --backend none for an aggregator without a disk";
            return Err(Usage::option("--durability", "memory", wrong, remedy));
        }
        self.validate_hosts()?;
        self.validate_simulated()?;
        for fault in &self.faults {
            if let When::Every(every_ns) = fault.when
                && (fault.duration_ns() == 0 && !matches!(fault.kind, Kind::Kill | Kind::PowerOff)
                    || fault.duration_ns() >= every_ns)
            {
                let wrong = "it has to end before it comes again";
                return Err(Usage::option(
                    "--fault",
                    fault,
                    wrong,
                    "give it a shorter for:T, or a longer every:T",
                ));
            }
            self.validate_restart(fault)?;
            self.validate_moment("--fault", fault, fault.when, Some(fault.who))?;
        }
        self.validate_changes()
    }

    /// What nodes on other hosts cannot do, and what only they can.
    fn validate_hosts(&self) -> Result<(), Usage> {
        let is_remote = self.plan.placement.is_remote();
        if let (true, Durability::Disk { dir: Some(dir) }) = (is_remote, &self.durability) {
            let wrong = "hosts keep no files after a run";
            return Err(Usage::option("--store", dir.display(), wrong, "leave it out"));
        }
        for fault in self.faults.iter().filter(|fault| fault.kind == Kind::PowerOff) {
            let Some(inventory) = &self.inventory else {
                let wrong = "only hosts of an inventory have power of their own";
                return Err(Usage::option("--fault", fault, wrong, "use kill, or --placement ssh"));
            };
            let affected = |(at, _): &(usize, &Host)| match fault.who {
                Who::Node(node) => node.0 == *at as u64 + 1,
                _ => *at < self.plan.devices().len(),
            };
            let hosts = inventory.hosts.iter().enumerate().filter(affected);
            if let Some((_, host)) = hosts.into_iter().find(|(_, host)| host.power_off.is_none()) {
                let wrong = format!("nobody knows how to cut the power of {}", host.name);
                return Err(Usage::option(
                    "--fault",
                    fault,
                    wrong,
                    "give it harness_power_off in the inventory",
                ));
            }
        }
        Ok(())
    }

    /// What needs a process, a file or a socket.
    fn validate_simulated(&self) -> Result<(), Usage> {
        let plan = &self.plan;
        if plan.placement != PlacementKind::Simulated {
            return Ok(());
        }
        let refuse = |option: &str, value: &dyn std::fmt::Display, wrong: &str, remedy: &str| {
            Err(Usage::option(option, value, wrong, remedy))
        };
        plan.workload.settings().validate_simulated()?;
        if let Durability::Disk { dir: Some(dir) } = &self.durability {
            return refuse("--store", &dir.display(), "simulated disks are in memory", "leave it out");
        }
        if plan.capture == CaptureMode::Required {
            return refuse("--capture", &"required", "a simulation has no packets", "leave it out");
        }
        if let Some(at) = plan.metrics {
            return refuse("--metrics", &at, "nobody can ask in virtual time", "leave it out");
        }
        if plan.link.reorder > 0.0 {
            let wrong = "simulated messages overtake each other by their jitter";
            return refuse("--link", &"with reorder", wrong, "use jitter_ms in its place");
        }
        Ok(())
    }

    /// A wipe needs a store that the controller can delete, and replicas to refill it from.
    fn validate_wipes(&self) -> Result<(), Usage> {
        let Some(fault) = self.faults.iter().find(|fault| fault.kind.wipes()) else { return Ok(()) };
        let (wrong, remedy) = if !self.plan.backend.description().elects {
            ("this backend has no replicas to refill a node from", "use for example --backend raft")
        } else if self.durability == Durability::Memory {
            ("there is no store on disk to delete", "use --durability disk")
        } else if self.plan.placement.is_remote() {
            ("stores on other hosts cannot be wiped", "use restart, or --placement process or netns")
        } else {
            return Ok(());
        };
        Err(Usage::option("--fault", fault, wrong, remedy))
    }

    /// Without its memory a node may come back only under another id, in a group that is still there.
    fn validate_restart(&self, fault: &Fault) -> Result<(), Usage> {
        if !matches!(fault.kind, Kind::Restart { .. }) || self.durability != Durability::Memory {
            return Ok(());
        }
        let backend = self.plan.backend.description();
        let remedy =
            if backend.medium == Medium::Memory { "use kill" } else { "use --durability disk, or kill" };
        // Nobody comes back under another id where no job is learned.
        let takes_newcomers = self.plan.workload.settings().takes_newcomers();
        if !takes_newcomers || !backend.elects {
            let taker = if takes_newcomers { backend.name } else { "this workload" };
            let wrong = format!(
                "a node that lost its memory, and its votes with it, must not come back under its id, and {taker} \
                 takes in no other"
            );
            return Err(Usage::option("--fault", fault, wrong, remedy));
        }
        if matches!(fault.who, Who::All | Who::Majority) {
            let wrong = "a majority that lost its memory is gone, and with it the group that could be joined";
            return Err(Usage::option("--fault", fault, wrong, remedy));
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
            let wrong = format!("{} replaces no voters", backend.name);
            return Err(Usage::option(option, given, wrong, "use --backend raft-subset or round:N"));
        }
        if let When::Round(round) | When::Random(round) = when
            && let Some(job) = self.plan.job().filter(|job| round > job.rounds)
        {
            let wrong = format!("the run has {} rounds", job.rounds);
            return Err(Usage::option(option, given, wrong, "name an earlier round or use more --rounds"));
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

    /// Changes happen in the order given, so it is known how many nodes there are after each.
    fn validate_changes(&self) -> Result<(), Usage> {
        let plan = &self.plan;
        let Some(job) = plan.job() else { return Ok(()) };
        let mut nodes = plan.founders;
        for change in &self.changes {
            if !plan.backend.description().elects {
                let wrong = format!("nobody joins or leaves with --backend {}", plan.backend.name());
                return Err(Usage::option("--member", change, wrong, "use a backend that elects"));
            }
            self.validate_moment("--member", change, change.when(), change.leaver())?;
            match change {
                Change::Join { .. } => nodes += 1,
                Change::Leave { .. } => nodes = nodes.saturating_sub(1),
            }
            let least = plan.backend.rules().least_members(plan.founders);
            if nodes < least {
                let wrong = format!("it leaves {nodes} nodes, and {least} hold a checkpoint");
                let remedy = "have fewer leave, or have fewer hold it";
                return Err(Usage::option("--member", change, wrong, remedy));
            }
            let workers = workers_of(nodes, job.aggregator_trains);
            if nodes < 2 || workers < u64::from(job.min_fit_clients) {
                let wrong = format!("it leaves {nodes} nodes, {workers} of them workers");
                let remedy = "have fewer leave, or use a lower --min-fit-clients";
                return Err(Usage::option("--member", change, wrong, remedy));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use replication::gossip::{Detector, Gossip};
    use replication::{Payload, Scheme, backup::Backup};

    use super::super::Plan;
    use super::*;
    use crate::example::{job, plan};
    use crate::inventory::{self, Inventory, Source};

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
        assert!(message.contains("a majority that lost its memory is gone"), "{message}");
        assert_eq!(trial("restart@worker,round:2").validate(), Ok(()), "it comes back as another one");
        let disk = Durability::Disk { dir: None };
        assert_eq!(Trial { durability: disk.clone(), ..restart }.validate(), Ok(()));
        let mut other = Trial { durability: disk, ..trial("kill@node:4,round:3") };
        other.plan.backend.scheme =
            Scheme::Gossip(Gossip { holders: 3, fan_out: 2, phi_milli: 6000, detector: Detector::Phi });
        other.plan.backend.shared.payload = Payload::Digest;
        assert_eq!(other.validate(), Ok(()));
        other.plan.backend.scheme = Scheme::None;
        let message = other.validate().unwrap_err().to_string();
        assert!(message.starts_with("--durability disk: none keeps its state in memory only;"), "{message}");
        assert!(trial("kill@node:5,round:3").validate().unwrap_err().to_string().contains("no node 5"));
        assert!(
            trial("kill@aggregator,round:4").validate().unwrap_err().to_string().contains("has 3 rounds")
        );
    }

    #[test]
    fn power_is_cut_only_where_a_hook_says_how() {
        let faults = vec!["power-off@aggregator,round:2".parse().unwrap()];
        let (durability, changes, out) = (Durability::Memory, Vec::new(), "out".into());
        let plan = plan(2);
        let mut trial = Trial { plan, durability, faults, changes, inventory: None, out };
        let refused = |trial: &Trial| trial.validate().unwrap_err().to_string();
        assert!(refused(&trial).ends_with("use kill, or --placement ssh"));
        let text = "10.0.0.1 harness_power_off='plug 1 off'\n10.0.0.2\n";
        let hosts = inventory::parse(text, false, None).unwrap();
        let source = Source::File { file: "boards.ini".into(), group: None };
        trial.inventory = Some(Inventory { source, ssh_config: None, launcher: None, hosts });
        trial.plan.placement = PlacementKind::Ssh;
        assert!(refused(&trial).contains("how to cut the power of 10.0.0.2; give it harness_power_off"));
        trial.faults = vec!["power-off@node:1,round:2".parse().unwrap()];
        assert_eq!(trial.validate(), Ok(()));
        trial.durability = Durability::Disk { dir: Some("stores".into()) };
        assert!(refused(&trial).starts_with("--store stores: hosts keep no files after a run"));
    }

    #[test]
    fn members_must_be_able_to_come_and_go() {
        let trial = |changes: &[&str]| Trial {
            plan: Plan { founders: 3, ..plan(4) },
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
        shrinks.plan.backend.shared.payload = Payload::Digest;
        for scheme in [
            Scheme::Gossip(Gossip { holders: 3, fan_out: 2, phi_milli: 6000, detector: Detector::Phi }),
            Scheme::Backup(Backup { backups: 2 }),
        ] {
            shrinks.plan.backend.scheme = scheme;
            let message = refused(&shrinks);
            assert!(message.contains("it leaves 2 nodes, and 3 hold a checkpoint"), "{message}");
        }
        shrinks.plan.backend.scheme = Scheme::Backup(Backup { backups: 1 });
        assert_eq!(shrinks.validate(), Ok(()));
        let mut fixed = trial(&["join@round:1"]);
        fixed.plan.backend.scheme = Scheme::None;
        let message = refused(&fixed);
        assert!(
            message.starts_with("--member join@round:1: nobody joins or leaves with --backend none"),
            "{message}"
        );
        let restart = "restart@worker,round:1".parse().unwrap();
        let fixed = Trial { faults: vec![restart], changes: Vec::new(), ..fixed };
        assert!(
            refused(&fixed).contains("must not come back under its id, and none takes in no other; use kill")
        );
    }
}
