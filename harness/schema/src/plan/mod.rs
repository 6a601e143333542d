//! What a run is: one validated value, the same on every node, that can be written down and read back.
//!
//! Validation (`validate`) is pure. What has to ask the machine (ports, files) is in the command line's `preflight`.

mod estimate;
mod file;
pub mod metrics_at;
pub mod options;
mod trial;
mod validate;
pub mod workload;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use crate::resources::Override;
use clap::ValueEnum;
pub use metrics_at::MetricsAt;
use replication::settings::{Description, Medium, Membership, Shortfall, Why};
use replication::{Exchange, NodeId, Settings};
use serde::{Deserialize, Serialize};
pub use validate::validate_nodes;
pub use validate::validate_suitability;
use workload::kv::{KvPlan, Peer};
pub use workload::{WorkloadPlan, WorkloadSettings, elections, kv};
use workloads::federated::{Config, Profile};

use crate::fault::{Change, Fault, Kind};
use crate::inventory::Inventory;
use crate::link::Link;

/// Training examples of CIFAR-10, and of the synthetic set.
pub const TRAIN_EXAMPLES: u64 = 50_000;
/// Test examples of CIFAR-10, and of the synthetic set.
pub const TEST_EXAMPLES: u64 = 10_000;
/// The last byte of node 0's address, if there were one: node i gets 10 + i.
pub const HOST_BYTE_BASE: u8 = 10;
/// Most nodes that fit into one /24 (node i at .(10+i), .255 left out).
pub const MAX_NODES: u64 = 254 - HOST_BYTE_BASE as u64;
/// Most nodes that are simulated. Their addresses count on beyond the /24; nobody listens there.
pub const MAX_SIMULATED_NODES: u64 = 2000;
pub const MAX_ROUNDS: u64 = 1_000_000;

/// Where nodes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum PlacementKind {
    /// Child processes on this machine, at loopback addresses.
    Process,
    /// Child processes on this machine, each in a network namespace of its own; needs root.
    Netns,
    /// Each on a host of its own (--inventory or --hosts), reached over ssh.
    Ssh,
    /// The same, reached by --launcher: with Slurm, Kubernetes, or whatever starts programs on hosts.
    Command,
    /// All in this process, over a simulated network, in virtual time; needs --engine none.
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
    /// No: traffic is what the transport counts.
    Off,
    /// With --placement netns; otherwise traffic is what the transport counts, and is marked as such.
    #[default]
    Auto,
    /// Yes, or nothing is run.
    Required,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node; ids count from 1.
    pub node: NodeId,
    /// Its address on both planes.
    pub ip: Ipv4Addr,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStore {
    pub dir: PathBuf,
    /// A name that no other cluster has: no node takes the store of another cluster for its own.
    pub cluster: String,
}

impl DiskStore {
    #[must_use]
    pub fn file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.redb"))
    }

    /// Where a member of another system keeps its data, which are its own affair.
    #[must_use]
    pub fn folder(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }
}

/// A TCP port at which every node listens, at its own address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpPort {
    pub port: u16,
    /// The option that says which.
    pub option: &'static str,
    /// Whose it is, in words.
    pub whose: &'static str,
}

/// Whether what nodes store survives their end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    #[default]
    Memory,
    Disk {
        /// The folder; none: one in the results folder.
        dir: Option<PathBuf>,
    },
}

/// A run, as every node is told.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    #[serde(flatten)]
    pub workload: WorkloadPlan,
    pub backend: Settings,
    /// What nodes are said to have to offer, in place of what they measure.
    pub suitability: Vec<Override>,
    pub placement: PlacementKind,
    /// Every node that there may be, in ascending order: those that found the cluster, those that join later, and spare ones.
    pub members: Vec<Member>,
    /// How many of them found the cluster.
    pub founders: u64,
    /// How many, the last ones, are spare: each comes in the place, and with the data, of a node that lost its memory.
    pub spares: u64,
    /// UDP port of the learning plane on every node.
    pub learning_port: u16,
    /// UDP port of the replication plane on every node.
    pub replication_port: u16,
    pub link: Link,
    pub capture: CaptureMode,
    /// Where stores are on disk; none: in memory.
    #[serde(default)]
    pub disk: Option<DiskStore>,
    /// Where nodes show their metrics; none: nowhere.
    #[serde(default)]
    pub metrics: Option<MetricsAt>,
}

/// A run, as the controller is told: everything that has to be known to repeat it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    pub plan: Plan,
    /// Whether stores are on disk, and where; the plan says so once the folder is there.
    #[serde(default)]
    pub durability: Durability,
    /// Faults, in order.
    #[serde(with = "texts")]
    pub faults: Vec<Fault>,
    /// Members that come and go, in order.
    #[serde(default, rename = "members", with = "texts")]
    pub changes: Vec<Change>,
    /// The hosts that nodes run on, if these are others.
    #[serde(default)]
    pub inventory: Option<Inventory>,
    /// Folder that receives the results folder.
    #[serde(default)]
    pub out: PathBuf,
}

/// Lists of what has a form in words, written in it.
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

/// How many nodes may come back under a new id, because they lost their memory, of `most` that there are.
#[must_use]
pub fn spares_for(faults: &[Fault], durability: &Durability, most: u64) -> u64 {
    if *durability != Durability::Memory {
        return 0;
    }
    let restarts = faults.iter().filter(|fault| matches!(fault.kind, Kind::Restart { .. }));
    restarts.map(|fault| fault.who.most_of(most as usize) as u64).sum()
}

impl Plan {
    /// The nodes of a run in the /24 of `network`: node i (from 1) at `.(10+i)`.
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

    /// Whether nodes keep their stores and do nothing else: elections happen to them.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.workload, WorkloadPlan::Elections(_))
    }

    /// The federated job, if the workload has one.
    #[must_use]
    pub fn job(&self) -> Option<&Config> {
        self.workload.settings().job()
    }

    /// The service, if that is the workload.
    #[must_use]
    pub fn service(&self) -> Option<&KvPlan> {
        match &self.workload {
            WorkloadPlan::Service(kv) => Some(kv),
            _ => None,
        }
    }

    /// The system that serves in place of this suite's nodes, if one does.
    #[must_use]
    pub fn peer(&self) -> Option<Peer> {
        self.service()?.peer
    }

    /// The backend, or who serves in its place.
    #[must_use]
    pub fn server(&self) -> String {
        self.peer().map_or_else(|| self.backend.name().to_owned(), |peer| peer.name().to_owned())
    }

    /// The effective settings of whoever serves, in a line.
    #[must_use]
    pub fn describe_server(&self) -> String {
        self.peer().map_or_else(|| self.backend.describe(), |peer| peer.name().to_owned())
    }

    fn aggregator_trains(&self) -> bool {
        self.job().is_some_and(|job| job.aggregator_trains)
    }

    /// How many nodes train at a time, as long as nobody has joined or left.
    #[must_use]
    pub fn workers(&self) -> u64 {
        workers_of(self.founders, self.aggregator_trains())
    }

    /// What keeps a round from counting, if too few of those who are there can train.
    #[must_use]
    pub fn shortfall_of_workers(&self, membership: &Membership) -> Option<Shortfall> {
        let workers = |nodes: &[NodeId]| workers_of(nodes.len() as u64, self.aggregator_trains()) as usize;
        let (alive, of) = (workers(&membership.alive), workers(&membership.members));
        let needed = self.job()?.min_fit_clients as usize;
        (alive < needed).then_some(Shortfall { alive, of, what: "workers", needed, why: Why::Workers })
    }

    /// The level of self-recovery (Dautov and Husom 2024, Table 1), 0 to 4.
    #[must_use]
    pub fn level(&self) -> u8 {
        match self.backend.description() {
            Description { elects: false, medium: Medium::Memory, .. } => 0,
            Description { elects: false, .. } => 1,
            _ if self.job().is_some_and(|job| job.stateless) => 2,
            _ if self.job().is_some_and(|job| job.profile == Profile::Workers) => 4,
            _ => 3,
        }
    }

    /// What `node` is said to have to offer, in place of what it measures.
    #[must_use]
    pub fn override_of(&self, node: NodeId) -> Option<Override> {
        self.suitability.iter().find(|given| given.node == node).copied()
    }

    /// Ids of all nodes that there may be, in ascending order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }

    #[must_use]
    pub fn founders(&self) -> Vec<NodeId> {
        let mut nodes = self.nodes();
        nodes.truncate(self.founders as usize);
        nodes
    }

    /// Those that have data of their own: all but the spare ones.
    #[must_use]
    pub fn devices(&self) -> Vec<NodeId> {
        let mut nodes = self.nodes();
        nodes.truncate(nodes.len().saturating_sub(self.spares as usize));
        nodes
    }

    /// Those that join later, in order.
    #[must_use]
    pub fn newcomers(&self) -> Vec<NodeId> {
        self.devices().split_off(self.founders as usize)
    }

    /// Those that come in another one's place.
    #[must_use]
    pub fn spare_nodes(&self) -> Vec<NodeId> {
        self.nodes().split_off(self.members.len().saturating_sub(self.spares as usize))
    }

    /// The UDP ports of every node, each with the option that says which. Another system has none.
    #[must_use]
    pub fn udp_ports(&self) -> Vec<(&'static str, u16)> {
        if self.peer().is_some() {
            return Vec::new();
        }
        vec![("--learning-port", self.learning_port), ("--replication-port", self.replication_port)]
    }

    /// Where nodes listen beside their UDP ports and their metrics.
    #[must_use]
    pub fn tcp_ports(&self) -> Vec<TcpPort> {
        let (learning, replication) =
            ((self.learning_port, "--learning-port"), (self.replication_port, "--replication-port"));
        let board = self.service().is_some_and(|kv| kv.board.is_some());
        let peer = self.peer().is_some();
        let listening = [
            (board, learning, "the leaderboard's"),
            (peer, learning, "the clients'"),
            (peer, replication, "the members'"),
            (self.backend.shared.fast_failover, replication, "the lifelines'"),
        ];
        let used = listening.into_iter().filter(|(is_used, ..)| *is_used);
        used.map(|(_, (port, option), whose)| TcpPort { port, option, whose }).collect()
    }

    /// How bytes reach several nodes on these links.
    #[must_use]
    pub fn exchange(&self) -> Exchange {
        match self.backend.shared.exchange {
            Exchange::Swarm if self.link.shared_air => Exchange::Turns,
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

/// How many of `nodes` train at a time.
#[must_use]
pub fn workers_of(nodes: u64, aggregator_trains: bool) -> u64 {
    if aggregator_trains { nodes } else { nodes.saturating_sub(1) }
}

#[cfg(test)]
mod tests {
    use replication::Scheme;
    use replication::settings::majority_of;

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
    fn members_are_founders_then_newcomers_then_spares() {
        let plan = Plan { founders: 3, spares: 1, ..plan(6) };
        let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect::<Vec<_>>();
        assert_eq!((ids(plan.founders()), ids(plan.newcomers())), (vec![1, 2, 3], vec![4, 5]));
        assert_eq!((ids(plan.devices()), ids(plan.spare_nodes())), (vec![1, 2, 3, 4, 5], vec![6]));
        assert_eq!(plan.workers(), 2);
    }

    #[test]
    fn every_level_is_what_its_settings_make_it() {
        let level = |scheme, stateless, profile| {
            let mut plan = plan(3);
            plan.backend.scheme = scheme;
            let job = job(&mut plan);
            (job.stateless, job.profile) = (stateless, profile);
            plan.level()
        };
        let workers = Profile::Workers;
        assert_eq!([Scheme::None, Scheme::Local].map(|scheme| level(scheme, false, workers)), [0, 1]);
        assert_eq!(level(Scheme::Raft, true, Profile::Once), 2);
        assert_eq!([Profile::Paper, workers].map(|profile| level(Scheme::Raft, false, profile)), [3, 4]);
    }

    #[test]
    fn a_plan_is_read_back_as_written() {
        let plan = plan(10);
        let text = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<Plan>(&text).unwrap(), plan);
        assert_eq!((plan.workers(), majority_of(plan.members.len())), (9, 6));
    }
}
