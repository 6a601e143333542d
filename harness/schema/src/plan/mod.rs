//! The plan of a run: one validated, serializable value that is the same on every node.
//!
//! Validation (`validate`) does no I/O. Checks that depend on the machine (ports, files) are in the command
//! line's `preflight`.

mod estimate;
mod file;
mod inputs;
pub mod options;
mod places;
mod resolved;
mod system;
mod trial;
mod validate;
pub mod workload;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use clap::ValueEnum;
use external::{External, System};
pub use inputs::Inputs;
pub use places::Places;
use replication::config::{Description, Exchange, StorageMedium};
use replication::protocol::{Membership, QuorumRule, Shortfall};
use replication::{NodeId, Settings};
pub use resolved::{ON, Resolved, abbreviated, first_timeout_ns, mean_detection_ns};
use serde::{Deserialize, Serialize};
pub use validate::validate_nodes;
use workload::kv::KvPlan;
pub use workload::{WorkloadPlan, WorkloadSettings, elections, kv};
use workloads::federated::{Config, Profile};

use crate::fault::{Change, Fault, Kind};
use crate::inventory::Inventory;
use crate::link::{Link, Topology};
use crate::resources::Override;

/// Number of training samples in CIFAR-10 and in the synthetic dataset.
pub const TRAIN_EXAMPLES: u64 = 50_000;
/// Number of test samples in CIFAR-10 and in the synthetic dataset.
pub const TEST_EXAMPLES: u64 = 10_000;
/// Determines the last byte of a node's IPv4 address: node i has the address `x.y.z.(10 + i)`.
pub const HOST_BYTE_BASE: u8 = 10;
/// Maximum number of real nodes. All nodes share one /24 network, in which they use the addresses .11 to
/// .254.
pub const MAX_NODES: u64 = 254 - HOST_BYTE_BASE as u64;
/// Maximum number of simulated nodes. They need not fit in one /24 network, because no socket is bound to
/// their addresses.
pub const MAX_SIMULATED_NODES: u64 = 2000;
pub const MAX_ROUNDS: u64 = 1_000_000;

/// Where nodes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum PlacementKind {
    /// Processes on this machine, at loopback addresses.
    Process,
    /// Processes in network namespaces, with emulated link rates.
    Netns,
    /// One host per node (--inventory or --hosts), over ssh.
    Ssh,
    /// One host per node, with --launcher (Slurm, Kubernetes).
    Command,
    /// In this process, in virtual time.
    Simulated,
}

impl PlacementKind {
    #[must_use]
    pub const fn most_nodes(self) -> u64 {
        match self {
            Self::Process | Self::Netns | Self::Ssh | Self::Command => MAX_NODES,
            Self::Simulated => MAX_SIMULATED_NODES,
        }
    }

    #[must_use]
    pub const fn is_remote(self) -> bool {
        matches!(self, Self::Ssh | Self::Command)
    }
}

/// Whether packets are captured in a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum CaptureMode {
    /// Never capture; use the transport's traffic counters.
    Off,
    /// Capture with --placement netns; otherwise use the transport's counters and mark the results
    /// accordingly.
    #[default]
    Auto,
    /// Capture, and refuse to run if that is not possible.
    Required,
}

/// A node and its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's id, starting at 1.
    pub node: NodeId,
    /// The node's IP address, used for both the learning plane and the replication plane.
    pub ip: Ipv4Addr,
}

/// The location of the nodes' on-disk stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStore {
    pub dir: PathBuf,
    /// A unique cluster name, which prevents a node from opening another cluster's store.
    pub cluster: String,
}

impl DiskStore {
    #[must_use]
    pub fn file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.redb"))
    }

    /// Returns the data folder of a member of an external system such as etcd.
    #[must_use]
    pub fn folder(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }
}

/// A TCP port on which every node listens, at its own address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpPort {
    pub port: u16,
    /// The option that sets the port.
    pub option: &'static str,
}

/// Whether stored data survives a restart of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    #[default]
    Memory,
    Disk {
        /// The folder of the stores; `None` uses a subfolder of the results folder.
        dir: Option<PathBuf>,
    },
}

/// The description of a run that every node receives.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    #[serde(flatten)]
    pub workload: WorkloadPlan,
    pub backend: Settings,
    /// Values from `--suitability` that replace what nodes measure about their own hardware.
    pub suitability: Vec<Override>,
    pub placement: PlacementKind,
    /// All potential nodes in ascending order: initial members, then nodes that join later, then spares.
    pub members: Vec<Member>,
    /// Number of initial members.
    pub initial_members: u64,
    /// Number of spare nodes, which are listed at the end of `members`. When a node restarts without its
    /// state, a spare joins in its place and uses its training data.
    pub spares: u64,
    /// UDP port of the learning plane on every node.
    pub learning_port: u16,
    /// UDP port of the replication plane on every node.
    pub replication_port: u16,
    pub link: Link,
    /// A mesh or a matrix of round-trip times that gives each pair of nodes its own link conditions; `None`
    /// if all pairs have the same conditions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topology: Option<Topology>,
    /// Whether the seed assigns the initial members to their [`Places`].
    #[serde(default)]
    pub shuffle_ids: bool,
    pub capture: CaptureMode,
    /// Location of the on-disk stores; `None` keeps them in memory.
    pub disk: Option<DiskStore>,
}

/// The controller's description of a run: everything needed to repeat it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    pub plan: Plan,
    /// Whether and where stores are on disk. `plan.disk` is set once the folder exists.
    pub durability: Durability,
    /// Faults, in order.
    #[serde(with = "texts")]
    pub faults: Vec<Fault>,
    /// Membership changes, in order.
    #[serde(rename = "members", with = "texts")]
    pub changes: Vec<Change>,
    /// The remote hosts that nodes run on, if any.
    pub inventory: Option<Inventory>,
    /// The folder in which the run creates its results folder (`--out`).
    pub out: PathBuf,
}

/// Serializes a list through the `Display` and `FromStr` implementations of its items.
mod texts {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(list: &[impl Display], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(list.iter().map(ToString::to_string))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

/// Returns how many spare node ids the `restart` faults need in a cluster of up to `most` nodes. A node that
/// restarts without a disk loses its state, so it must rejoin under a spare id.
#[must_use]
pub fn spares_for(faults: &[Fault], durability: &Durability, most: u64) -> u64 {
    if *durability != Durability::Memory {
        return 0;
    }
    let restarts = faults.iter().filter(|fault| matches!(fault.kind, Kind::Restart { .. }));
    restarts.map(|fault| fault.who.most_of(most as usize) as u64).sum()
}

impl Plan {
    /// Returns the members of a run in the /24 of `network`: node i (from 1) is at `.(10+i)`.
    #[must_use]
    pub fn members_in(network: Ipv4Addr, nodes: u64) -> Vec<Member> {
        let first = (network.to_bits() & !0xff) + u32::from(HOST_BYTE_BASE);
        let numbered = (1..=nodes.min(MAX_SIMULATED_NODES)).zip(first.saturating_add(1)..);
        numbered.map(|(node, ip)| Member { node: NodeId(node), ip: Ipv4Addr::from_bits(ip) }).collect()
    }

    #[must_use]
    pub fn seed(&self) -> u64 {
        self.workload.settings().seed()
    }

    /// Returns whether nodes run only their stores, without a job, as in the election benchmark.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.workload, WorkloadPlan::Elections(_))
    }

    /// Returns the federated job, if the workload has one.
    #[must_use]
    pub fn job(&self) -> Option<&Config> {
        self.workload.settings().job()
    }

    /// Returns the settings of the key-value or leaderboard workload, if the plan has one.
    #[must_use]
    pub fn service(&self) -> Option<&KvPlan> {
        match &self.workload {
            WorkloadPlan::Service(kv) => Some(kv),
            _ => None,
        }
    }

    /// Returns the external system in which the nodes store their checkpoints, if any.
    #[must_use]
    pub fn system(&self) -> Option<&System> {
        self.backend.options.downcast().map(|External { system, .. }| system)
    }

    /// Returns the name of the backend, or of the external system that replaces it.
    #[must_use]
    pub fn server(&self) -> String {
        self.system().map_or(self.backend.name(), System::name).to_owned()
    }

    /// Returns the backend's effective settings as one line.
    #[must_use]
    pub fn describe_server(&self) -> String {
        match self.system() {
            Some(system) => {
                let common = &self.backend.common;
                let mut parts =
                    vec![format!("backend {}: {}", system.name(), self.backend.rules().describe(common))];
                parts.extend(system.differences(common));
                parts.join("; it ")
            }
            None => self.backend.describe(),
        }
    }

    fn aggregator_trains(&self) -> bool {
        self.job().is_some_and(|job| job.aggregator_trains)
    }

    /// Returns the number of nodes that train in a round, before any membership change.
    #[must_use]
    pub fn workers(&self) -> u64 {
        workers_of(self.initial_members, self.aggregator_trains())
    }

    /// If too few workers are alive to complete a round, returns how many are alive and how many are needed.
    /// Otherwise returns `None`.
    #[must_use]
    pub fn shortfall_of_workers(&self, membership: &Membership) -> Option<Shortfall> {
        let workers = |nodes: &[NodeId]| workers_of(nodes.len() as u64, self.aggregator_trains()) as usize;
        let alive = workers(&membership.alive);
        let of = workers(&membership.members);
        let needed = self.job()?.min_fit_clients as usize;
        (alive < needed).then_some(Shortfall { alive, of, what: "workers", needed, why: QuorumRule::Workers })
    }

    /// Returns the plan's self-recovery level, a scale of how much of the job survives a crash: from 0
    /// (nothing) to 4 (even the workers' state). The levels are defined in docs/RECOVERY.md, after Dautov and
    /// Husom (2024, Table 1).
    #[must_use]
    pub fn level(&self) -> u8 {
        match self.backend.description() {
            Description { elects: false, medium: StorageMedium::Memory, .. } => 0,
            Description { elects: false, .. } => 1,
            _ if self.job().is_some_and(|job| job.stateless) => 2,
            _ if self.job().is_some_and(|job| job.profile == Profile::Workers) => 4,
            _ => 3,
        }
    }

    /// Returns the values that replace the hardware measurements of `node`, if any.
    #[must_use]
    pub fn override_of(&self, node: NodeId) -> Option<Override> {
        self.suitability.iter().find(|given| given.node == node).copied()
    }

    /// Returns the ids of all potential nodes, in ascending order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }

    /// Returns the initial members.
    #[must_use]
    pub fn initial_members(&self) -> Vec<NodeId> {
        let mut nodes = self.nodes();
        nodes.truncate(self.initial_members as usize);
        nodes
    }

    /// Returns the nodes that have their own training data: all except the spares.
    #[must_use]
    pub fn devices(&self) -> Vec<NodeId> {
        let mut nodes = self.nodes();
        nodes.truncate(nodes.len().saturating_sub(self.spares as usize));
        nodes
    }

    /// Returns whether the job reads a dataset that only the remote hosts have.
    #[must_use]
    pub fn has_remote_data(&self) -> bool {
        self.placement.is_remote() && self.job().is_some_and(|job| job.data.is_some())
    }

    /// Returns the nodes that join later, in order.
    #[must_use]
    pub fn newcomers(&self) -> Vec<NodeId> {
        self.devices().split_off(self.initial_members as usize)
    }

    /// Returns the spare nodes, which replace nodes that restart without their state.
    #[must_use]
    pub fn spare_nodes(&self) -> Vec<NodeId> {
        self.nodes().split_off(self.members.len().saturating_sub(self.spares as usize))
    }

    /// Returns the UDP ports of every node, each with the option that sets it.
    #[must_use]
    pub fn udp_ports(&self) -> Vec<(&'static str, u16)> {
        vec![("--learning-port", self.learning_port), ("--replication-port", self.replication_port)]
    }

    /// Returns the TCP ports that nodes listen on.
    #[must_use]
    pub fn tcp_ports(&self) -> Vec<TcpPort> {
        let mut ports = Vec::new();
        if self.service().is_some_and(|kv| kv.board.is_some()) {
            ports.push(TcpPort { port: self.learning_port, option: "--learning-port" });
        }
        if self.backend.common.fast_failover {
            ports.push(TcpPort { port: self.replication_port, option: "--replication-port" });
        }
        ports
    }

    /// Returns the strategy for sending a blob to several nodes. On a shared medium, a star takes turns.
    #[must_use]
    pub fn exchange(&self) -> Exchange {
        match self.backend.common.exchange {
            Exchange::Star if self.link.shared_air => Exchange::Turns,
            asked => asked,
        }
    }

    #[must_use]
    pub fn learning_address(&self, node: NodeId) -> Option<SocketAddrV4> {
        self.address(node, self.learning_port)
    }

    #[must_use]
    pub fn replication_address(&self, node: NodeId) -> Option<SocketAddrV4> {
        self.address(node, self.replication_port)
    }

    fn address(&self, node: NodeId, port: u16) -> Option<SocketAddrV4> {
        let member = self.members.iter().find(|member| member.node == node)?;
        Some(SocketAddrV4::new(member.ip, port))
    }
}

/// Returns how many of `nodes` train in a round.
#[must_use]
pub fn workers_of(nodes: u64, aggregator_trains: bool) -> u64 {
    if aggregator_trains { nodes } else { nodes.saturating_sub(1) }
}

#[cfg(test)]
mod tests {
    use protocols::{Local, Memory, Raft};
    use replication::protocol::majority_of;

    use super::*;
    use crate::example::{job, plan};

    #[test]
    fn addresses_count_from_eleven() {
        let plan = plan(3);
        assert_eq!(plan.learning_address(NodeId(1)).unwrap().to_string(), "127.9.9.11:8080");
        assert_eq!(plan.replication_address(NodeId(3)).unwrap().to_string(), "127.9.9.13:5000");
        assert_eq!(plan.replication_address(NodeId(4)), None);
        assert_eq!(Plan::members_in(Ipv4Addr::LOCALHOST, MAX_NODES).last().unwrap().ip.octets()[3], 254);
    }

    #[test]
    fn members_are_ordered_initial_then_joining_then_spare() {
        let plan = Plan { initial_members: 3, spares: 1, ..plan(6) };
        let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect::<Vec<_>>();
        assert_eq!((ids(plan.initial_members()), ids(plan.newcomers())), (vec![1, 2, 3], vec![4, 5]));
        assert_eq!((ids(plan.devices()), ids(plan.spare_nodes())), (vec![1, 2, 3, 4, 5], vec![6]));
        assert_eq!(plan.workers(), 2);
    }

    #[test]
    fn the_recovery_level_follows_from_the_settings() {
        let level = |options, stateless, profile| {
            let mut plan = plan(3);
            plan.backend.options = options;
            let job = job(&mut plan);
            job.stateless = stateless;
            job.profile = profile;
            plan.level()
        };
        let workers = Profile::Workers;
        assert_eq!(
            [Memory::default().into(), Local::default().into()].map(|options| level(options, false, workers)),
            [0, 1]
        );
        assert_eq!(level(Raft.into(), true, Profile::Once), 2);
        assert_eq!([Profile::Paper, workers].map(|profile| level(Raft.into(), false, profile)), [3, 4]);
    }

    #[test]
    fn a_plan_is_read_back_as_written() {
        let plan = plan(10);
        let text = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<Plan>(&text).unwrap(), plan);
        assert_eq!((plan.workers(), majority_of(plan.members.len())), (9, 6));
    }
}
