//! What can be wrong with a plan: pure. Every contradiction is named by option, value and remedy.

use std::net::Ipv4Addr;

use replication::NodeId;

use super::{MAX_SIMULATED_NODES, PlacementKind, Plan};
use crate::exit::Usage;
use crate::resources::Override;

impl Plan {
    /// Checks everything that can be checked without asking the machine.
    ///
    /// # Errors
    /// The first contradiction, by option, with its remedy.
    pub fn validate(&self) -> Result<(), Usage> {
        if let Some(wrong) = self.link.contradiction() {
            return Err(Usage::option("--link", "of the plan", wrong, "correct it"));
        }
        self.backend.check(self.founders).map_err(|refusal| Usage(refusal.to_string()))?;
        validate_suitability(&self.suitability, &self.devices())?;
        self.validate_addresses()
    }

    fn validate_addresses(&self) -> Result<(), Usage> {
        validate_ports(self.learning_port, self.replication_port)?;
        let (fits, wrong, remedy): (fn(&Ipv4Addr) -> bool, _, _) = match self.placement {
            PlacementKind::Process => (
                Ipv4Addr::is_loopback,
                "not a loopback network, which --placement process needs",
                "use 127.X.Y.0",
            ),
            PlacementKind::Netns => (
                Ipv4Addr::is_private,
                "not a private network, which --placement netns needs",
                "use for example 10.X.Y.0",
            ),
            PlacementKind::Ssh | PlacementKind::Command => {
                (is_of_host, "no address of a host", "correct harness_address in the inventory, or --hosts")
            }
            PlacementKind::Simulated => (|_| true, "", ""),
        };
        match self.members.iter().find(|member| !fits(&member.ip)) {
            None => {
                self.metrics.map_or(Ok(()), |at| at.validate(self))?;
                self.validate_link()
            }
            Some(member) if self.placement.is_remote() => {
                Err(Usage(format!("{}: {wrong}; {remedy}", member.ip)))
            }
            Some(member) => Err(Usage::option("--network", member.ip, wrong, remedy)),
        }
    }

    fn validate_link(&self) -> Result<(), Usage> {
        if self.placement != PlacementKind::Netns && self.link.netem {
            let wrong = "netem is on the interfaces of network namespaces";
            return Err(Usage::option(
                "--link",
                "with netem",
                wrong,
                "use --placement netns, or leave netem out",
            ));
        }
        if let (PlacementKind::Process | PlacementKind::Ssh | PlacementKind::Command, Some(rate)) =
            (self.placement, self.link.rate_mbit_per_s.or(self.link.slow_rate_mbit_per_s))
        {
            let wrong =
                format!("its rate of {rate} Mbit/s needs an interface for each node that is ours to set");
            return Err(Usage::option("--link", "with a rate", wrong, "use --placement netns"));
        }
        Ok(())
    }
}

/// Checks that each of `overrides` names one of `devices`, once.
///
/// # Errors
/// The first that does not.
pub fn validate_suitability(overrides: &[Override], devices: &[NodeId]) -> Result<(), Usage> {
    for (index, given) in overrides.iter().enumerate() {
        if !devices.contains(&given.node) {
            let remedy = format!("nodes are 1 to {}", devices.len());
            let wrong = format!("there is no node {}", given.node);
            return Err(Usage::option("--suitability", given, wrong, remedy));
        }
        if overrides[..index].iter().any(|other| other.node == given.node) {
            let wrong = format!("node {} was given before", given.node);
            return Err(Usage::option("--suitability", given, wrong, "give all of a node in one option"));
        }
    }
    Ok(())
}

fn validate_ports(learning_port: u16, replication_port: u16) -> Result<(), Usage> {
    for (option, port) in [("--learning-port", learning_port), ("--replication-port", replication_port)] {
        if port == 0 {
            return Err(Usage::option(option, 0, "not a port that peers can know", "use 1 to 65535"));
        }
    }
    if learning_port == replication_port {
        let remedy = "give the two planes different ports";
        return Err(Usage::option("--learning-port", learning_port, "also the --replication-port", remedy));
    }
    Ok(())
}

fn is_of_host(ip: &Ipv4Addr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast()
}

/// Checks the number of nodes, before anything is derived from it.
///
/// # Errors
/// Too few or too many.
pub fn validate_nodes(nodes: u64, placement: PlacementKind) -> Result<(), Usage> {
    let most = placement.most_nodes();
    if nodes < 2 {
        return Err(Usage::option(
            "--nodes",
            nodes,
            "an aggregator needs at least one worker",
            "use 2 or more",
        ));
    }
    if nodes <= most {
        return Ok(());
    }
    let (wrong, remedy) = if placement == PlacementKind::Simulated {
        ("more than a simulation can have", format!("use at most {most}"))
    } else {
        let remedy = format!("use at most {most}, or `harness simulate` for up to {MAX_SIMULATED_NODES}");
        ("more than a /24 of addresses has", remedy)
    };
    Err(Usage::option("--nodes", nodes, wrong, remedy))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use replication::backup::Backup;
    use replication::gossip::{Detector, Gossip};
    use replication::raft::Subset;
    use replication::{Payload, Scheme};

    use super::*;
    use workloads::federated::{Partition, Policy};

    use crate::example::{job, plan, trial};

    fn refused(change: impl FnOnce(&mut Plan)) -> String {
        let mut plan = plan(4);
        assert_eq!(trial(plan.clone()).validate(), Ok(()));
        change(&mut plan);
        trial(plan).validate().unwrap_err().to_string()
    }

    #[test]
    fn contradictions_are_named_by_option_value_and_remedy() {
        let message = refused(|plan| plan.backend.shared.heartbeat_ns = 500_000_000);
        assert!(
            message.starts_with("--heartbeat 500ms: not below half of the low end of --window 1000ms-2000ms"),
            "{message}"
        );
        assert!(
            refused(|plan| plan.backend.shared.window_hi_ns = 1_000_000_000)
                .starts_with("--window 1000ms-1000ms:")
        );
        assert!(refused(|plan| plan.backend.shared.heartbeat_ns = 0).starts_with("--heartbeat 0ms:"));
        assert!(refused(|plan| job(plan).training.batch_size = 0).starts_with("--batch-size 0:"));
        assert!(refused(|plan| job(plan).training.batch_size = 101).contains("more than the 100 examples"));
        assert!(
            refused(|plan| job(plan).partition = Partition::Dirichlet { alpha: 0.0 })
                .starts_with("--partition dirichlet:0:")
        );
        assert!(
            refused(|plan| job(plan).partition = Partition::Dirichlet { alpha: f64::NAN })
                .starts_with("--partition")
        );
        assert!(refused(|plan| job(plan).min_fit_clients = 4).contains("only 3 workers"));
        assert!(refused(|plan| job(plan).min_fit_clients = 0).starts_with("--min-fit-clients 0:"));
        assert!(refused(|plan| job(plan).training.lr = f64::INFINITY).starts_with("--lr inf:"));
        assert!(refused(|plan| job(plan).training.momentum = 1.0).starts_with("--momentum 1:"));
        assert!(refused(|plan| job(plan).rounds = 0).starts_with("--rounds 0:"));
        assert!(refused(|plan| job(plan).round_deadline_ms = 0).starts_with("--round-deadline 0s:"));
        assert!(
            refused(|plan| job(plan).policy = Policy::Rotate { every_ms: 0 })
                .starts_with("--policy rotate:0:")
        );
        assert!(refused(|plan| plan.learning_port = 5000).contains("--replication-port"));
        assert!(
            refused(|plan| plan.members[0].ip = Ipv4Addr::new(10, 0, 0, 1))
                .starts_with("--network 10.0.0.1:")
        );
    }

    #[test]
    fn the_data_bounds_the_nodes() {
        let message = refused(|plan| job(plan).examples_per_node = 20_000);
        assert!(
            message.starts_with("--nodes 4: 4 nodes with 20000 examples (--examples-per-node) need 80000"),
            "{message}"
        );
        assert!(message.contains("at most 12500 --examples-per-node or 2 --nodes"), "{message}");
        for nodes in [0, 1, PlacementKind::Process.most_nodes() + 1, u64::MAX] {
            assert!(validate_nodes(nodes, PlacementKind::Process).is_err());
        }
    }

    #[test]
    fn backends_refuse_numbers_that_cannot_be() {
        let with = |scheme| {
            refused(move |plan| {
                plan.backend.shared.payload = Payload::Digest;
                plan.backend.scheme = scheme;
            })
        };
        let subset = |voters| Scheme::RaftSubset(Subset { voters, voter_grace_ns: 10_000_000_000 });
        let gossip = |holders, fan_out, phi_milli| {
            Scheme::Gossip(Gossip { holders, fan_out, phi_milli, detector: Detector::Phi })
        };
        for (scheme, expected) in [
            (subset(0), "--voters 0: nobody would vote; use 1 to 4"),
            (subset(5), "--voters 5: there are only 4 nodes; use 1 to 4"),
            (
                Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 1_000_000 }),
                "--voter-grace 1ms: a voter would be replaced for one late heartbeat; use 200ms or more",
            ),
            (gossip(0, 2, 6000), "--holders 0:"),
            (gossip(5, 2, 6000), "--holders 5:"),
            (gossip(3, 4, 6000), "--fan-out 4:"),
            (gossip(3, 2, 1999), "--phi 1.999: one late sign of life"),
            (Scheme::Backup(Backup { backups: 0 }), "--backups 0:"),
            (Scheme::Backup(Backup { backups: 4 }), "--backups 4: there are only 4 nodes; use 1 to 3"),
        ] {
            let message = with(scheme);
            assert!(message.starts_with(expected), "{message}");
        }
        let message = refused(|plan| plan.backend.scheme = gossip(3, 2, 6000));
        assert!(message.starts_with("--payload inline: gossip does not carry"), "{message}");
    }

    #[test]
    fn resources_are_given_once_and_for_nodes_that_exist() {
        let given = |texts: &[&str]| {
            let suitability = texts.iter().map(|text| text.parse().unwrap()).collect();
            refused(move |plan| plan.suitability = suitability)
        };
        assert!(
            given(&["5:cpu=1"]).starts_with("--suitability 5:cpu=1: there is no node 5; nodes are 1 to 4")
        );
        assert!(given(&["2:cpu=1", "2:memory=1"]).contains("node 2 was given before"));
    }
}
