//! Validates a plan, without I/O. Every error names the option, its value and a remedy.

use std::net::Ipv4Addr;

use replication::NodeId;

use super::{MAX_SIMULATED_NODES, PlacementKind, Plan};
use crate::exit::Usage;
use crate::resources::Override;
use crate::shell::program;

impl Plan {
    /// Checks everything that does not depend on the machine.
    ///
    /// # Errors
    /// Returns the first invalid setting, with its option and a remedy.
    pub fn validate(&self) -> Result<(), Usage> {
        if let Some(problem) = self.link.contradiction() {
            return Err(Usage::option("--link", "of the plan", problem, "correct it"));
        }
        self.backend.check(self.initial_members)?;
        self.validate_replicas()?;
        validate_suitability(&self.suitability, &self.devices())?;
        validate_ports(self.learning_port, self.replication_port)?;
        self.members.iter().try_for_each(|member| self.validate_address(member.ip))?;
        self.validate_topology()?;
        self.validate_link()
    }

    fn validate_replicas(&self) -> Result<(), Usage> {
        let nodes = self.initial_members;
        match (self.backend.common.replicas, self.job()) {
            (Some(replicas), None) => {
                Err(Usage::option("--replicas", replicas, "only a training job has holders", "leave it out"))
            }
            (Some(replicas), _) if u64::from(replicas) > nodes => Err(Usage::option(
                "--replicas",
                replicas,
                format!("there are only {nodes} nodes"),
                format!("use 1 to {nodes}"),
            )),
            (None, Some(job)) if job.random_holders => {
                Err(Usage("--random-holders: all voters keep a copy; also give --replicas".into()))
            }
            _ => Ok(()),
        }
    }

    fn validate_address(&self, ip: Ipv4Addr) -> Result<(), Usage> {
        match self.placement {
            PlacementKind::Process if !ip.is_loopback() => {
                let problem = "not a loopback network, which --placement process needs";
                Err(Usage::option("--network", ip, problem, "use 127.X.Y.0"))
            }
            PlacementKind::Netns if !ip.is_private() => {
                let problem = "not a private network, which --placement netns needs";
                Err(Usage::option("--network", ip, problem, "use for example 10.X.Y.0"))
            }
            PlacementKind::Ssh | PlacementKind::Command if !is_unicast(&ip) => {
                let remedy = "correct harness_address in the inventory, or --hosts";
                Err(Usage(format!("{ip}: not a unicast address; {remedy}")))
            }
            _ => Ok(()),
        }
    }

    fn validate_topology(&self) -> Result<(), Usage> {
        let Some(topology) = &self.topology else { return Ok(()) };
        let refuse =
            |problem: &str, remedy: &str| Usage::option("--topology", &topology.source, problem, remedy);
        topology.check().map_err(|problem| refuse(&problem, "see `harness docs networks`"))?;
        let places = topology.names.len();
        let nodes = self.members.len();
        let link = &self.link;

        if nodes > places {
            let problem = format!(
                "it has {places} nodes, but the run needs {nodes}, including those that join or are replaced"
            );
            return Err(refuse(&problem, "use fewer --nodes"));
        }
        if topology.is_mesh() && self.placement != PlacementKind::Simulated {
            return Err(refuse("a mesh can only be simulated", &format!("use `{} simulate`", program())));
        }
        if topology.is_mesh()
            && (link.has_trace() || link.shared_air || link.slow_nodes > 0 || link.is_asymmetric())
        {
            let remedy = "use a --link without traces, shared_air, slow_nodes and rates for one direction";
            return Err(refuse("the radios of a mesh have one constant rate", remedy));
        }
        Ok(())
    }

    fn validate_link(&self) -> Result<(), Usage> {
        let slow_nodes = self.link.slow_nodes;
        let nodes = self.members.len();
        if slow_nodes > nodes {
            let problem = format!("the run has only {nodes} nodes");
            let value = format!("with slow_nodes={slow_nodes}");
            return Err(Usage::option("--link", value, problem, "lower slow_nodes, or use more --nodes"));
        }
        if slow_nodes > 0 && self.link.shared_air && self.placement != PlacementKind::Simulated {
            let problem = "the kernel cannot give the stations of one channel different rates";
            let remedy = format!("use `{} simulate`", program());
            return Err(Usage::option("--link", "with slow_nodes and shared_air", problem, remedy));
        }
        if self.link.has_trace() {
            if self.placement != PlacementKind::Simulated {
                return Err(Usage::option(
                    "--link",
                    "with a trace",
                    "traces can only be simulated",
                    format!("use `{} simulate`", program()),
                ));
            }
            self.link.traces()?;
        }
        if self.placement != PlacementKind::Netns && self.link.netem {
            let problem = "netem needs network namespaces";
            return Err(Usage::option(
                "--link",
                "with netem",
                problem,
                "use --placement netns, or leave netem out",
            ));
        }
        if self.link.has_rate() && !matches!(self.placement, PlacementKind::Netns | PlacementKind::Simulated)
        {
            let rate = self.link.slowest_bits_per_s() / 1e6;
            let problem =
                format!("its rate of {rate} Mbit/s needs a separate virtual interface for each node");
            return Err(Usage::option("--link", "with a rate", problem, "use --placement netns"));
        }
        Ok(())
    }
}

/// Checks the `--suitability` options: each of `overrides` must name a node in `devices`, and no node may be
/// named twice.
///
/// # Errors
/// Returns the first override with an unknown or repeated node.
fn validate_suitability(overrides: &[Override], devices: &[NodeId]) -> Result<(), Usage> {
    for (index, given) in overrides.iter().enumerate() {
        if !devices.contains(&given.node) {
            let remedy = format!("nodes are 1 to {}", devices.len());
            let problem = format!("there is no node {}", given.node);
            return Err(Usage::option("--suitability", given, problem, remedy));
        }
        if overrides[..index].iter().any(|other| other.node == given.node) {
            let problem = format!("node {} is given twice", given.node);
            return Err(Usage::option("--suitability", given, problem, "combine its values in one option"));
        }
    }
    Ok(())
}

fn validate_ports(learning_port: u16, replication_port: u16) -> Result<(), Usage> {
    for (option, port) in [("--learning-port", learning_port), ("--replication-port", replication_port)] {
        if port == 0 {
            return Err(Usage::option(option, 0, "peers need a fixed port", "use 1 to 65535"));
        }
    }
    if learning_port == replication_port {
        let remedy = "give the two planes different ports";
        return Err(Usage::option("--learning-port", learning_port, "same as --replication-port", remedy));
    }
    Ok(())
}

fn is_unicast(ip: &Ipv4Addr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast()
}

/// Checks the number of nodes, before anything is derived from it.
///
/// # Errors
/// If there are too few or too many nodes.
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
    let (problem, remedy) = if placement == PlacementKind::Simulated {
        ("too many for a simulation", format!("use at most {most}"))
    } else {
        let remedy =
            format!("use at most {most}, or `{} simulate` for up to {MAX_SIMULATED_NODES}", program());
        ("too many for a /24 network", remedy)
    };
    Err(Usage::option("--nodes", nodes, problem, remedy))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use protocols::gossip::Thousandths;
    use protocols::{Gossip, RaftSubset};
    use replication::config::Payload;
    use workloads::federated::{Partition, Policy};

    use super::*;
    use crate::example::{job, plan, trial};

    fn refused(change: impl FnOnce(&mut Plan)) -> String {
        let mut plan = plan(4);
        assert_eq!(trial(plan.clone()).validate(), Ok(()));
        change(&mut plan);
        trial(plan).validate().unwrap_err().to_string()
    }

    #[test]
    fn errors_name_the_option_value_and_remedy() {
        let message = refused(|plan| plan.backend.common.heartbeat_ns = 500_000_000);
        assert!(
            message.starts_with("--heartbeat 500ms: not below half of the shortest election timeout"),
            "{message}"
        );
        assert!(
            refused(|plan| plan.backend.common.election_timeout.to_ms = 1000)
                .starts_with("--election-timeout 1000ms-1000ms:")
        );
        assert!(refused(|plan| plan.backend.common.heartbeat_ns = 0).starts_with("--heartbeat 0ms:"));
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
    fn the_dataset_size_limits_the_number_of_nodes() {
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
    fn backends_reject_out_of_range_settings() {
        let with = |options| {
            refused(move |plan| {
                plan.backend.common.payload = Payload::Digest;
                plan.backend.options = options;
            })
        };
        let subset = |voters| RaftSubset { voters }.into();
        let gossip = |replicas, suspicion_milli| {
            Gossip { write_quorum: replicas, suspicion: Thousandths(suspicion_milli) }.into()
        };
        assert_eq!(
            refused(|plan| plan.backend = plan.backend.clone().with_voter_grace(Duration::from_millis(1))),
            "--voter-grace 1ms: one late heartbeat would cost a voter its vote; use 200ms or more"
        );
        for (options, expected) in [
            (subset(0), "--voters 0: no node would vote; use 1 to 4"),
            (subset(5), "--voters 5: there are only 4 nodes; use 1 to 4"),
            (gossip(0, 6000), "--write-quorum 0:"),
            (gossip(5, 6000), "--write-quorum 5:"),
            (gossip(3, 1999), "--heartbeat 100ms: one late probe"),
        ] {
            let message = with(options);
            assert!(message.starts_with(expected), "{message}");
        }
        let message = refused(|plan| plan.backend.options = gossip(3, 6000));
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
        assert!(given(&["2:cpu=1", "2:memory=1"]).contains("node 2 is given twice"));
    }
}
