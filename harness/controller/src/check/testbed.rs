//! The links and disks of the nodes. With root, each node has a network namespace and a volume. Without, the nodes
//! use loopback addresses and plain folders, and the faults of this module have no effect.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use external::{Peer, System};
use node::namespace;
use replication::NodeId;
use schema::link::Link;
use schema::plan::{Member, Plan};

use crate::host::capability::{self, NET_ADMIN, SYS_ADMIN};
use crate::place::netns::network::{self, Network};
use crate::store::volume::{self, PrivateMounts, Volume};

pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 0);
/// One copy of a megabyte takes a second, which is much longer than it takes to inject a fault.
const SLOW_MBIT_PER_S: f64 = 8.0;
const FAST_MBIT_PER_S: f64 = 1000.0;

/// Returns all nodes but `node`.
pub(super) fn others(node: NodeId) -> Vec<NodeId> {
    NODES.into_iter().filter(|other| *other != node).collect()
}

/// What a scenario needs to control.
#[derive(Debug, Clone, Copy)]
pub(super) enum Feature {
    Network,
    Power,
}

pub(super) struct Testbed {
    dir: PathBuf,
    members: Vec<Member>,
    /// The network, or why there is none.
    network: Result<Network>,
    /// The volumes of the nodes and of the shared folder, or why there are none.
    volumes: Result<Vec<Volume>>,
}

impl Testbed {
    pub(super) fn build(system: &System, dir: &Path) -> Result<Self> {
        let mut members = Plan::members_in(SUBNET, NODES.len() as u64);
        let network = build_network(&members);
        if network.is_err() {
            members = loopback_members(system)?;
        }

        let mut testbed = Self { dir: dir.into(), members, network, volumes: Ok(Vec::new()) };
        testbed.volumes = testbed.mount_volumes();
        Ok(testbed)
    }

    fn mount_volumes(&self) -> Result<Vec<Volume>> {
        volume::check()?;
        let mounts = PrivateMounts::enter()?;
        let dirs = NODES.into_iter().map(|node| self.node_dir(node)).chain([self.shared_dir()]);
        dirs.map(|dir| mounts.volume(&dir)).collect()
    }

    /// Returns why one of `features` is not available.
    pub(super) fn lacks(&self, features: &[Feature]) -> Option<String> {
        let reason = features.iter().find_map(|feature| match feature {
            Feature::Network => self.network.as_ref().err(),
            Feature::Power => self.volumes.as_ref().err(),
        });
        reason.map(|reason| format!("{reason:#}"))
    }

    pub(super) fn peers(&self) -> Vec<Peer> {
        self.members.iter().map(|member| Peer { node: member.node, address: member.ip }).collect()
    }

    pub(super) fn node_dir(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub(super) fn shared_dir(&self) -> PathBuf {
        self.dir.join("shared")
    }

    /// Moves this thread into the network namespace of `node`, where the processes that it starts will then run.
    pub(super) fn enter(&self, node: NodeId) -> Result<()> {
        let Some(inside) = self.network.iter().find_map(|network| network.namespace(node)) else {
            return Ok(());
        };
        namespace::enter(&inside.handle()?).context("cannot enter a network namespace")
    }

    pub(super) fn slow_down(&self) -> Result<()> {
        self.limit(SLOW_MBIT_PER_S)
    }

    pub(super) fn speed_up(&self) -> Result<()> {
        self.limit(FAST_MBIT_PER_S)
    }

    fn limit(&self, rate_mbit_per_s: f64) -> Result<()> {
        self.network.iter().try_for_each(|network| network.change_rate(&link(rate_mbit_per_s)))
    }

    /// Drops all traffic from and to `node`.
    pub(super) fn isolate(&self, node: NodeId) -> Result<()> {
        let Ok(network) = &self.network else { return Ok(()) };
        network.cut(node, &others(node))?;
        others(node).into_iter().try_for_each(|other| network.cut(other, &[node]))
    }

    /// Restores all links.
    pub(super) fn heal(&self) -> Result<()> {
        let Ok(network) = &self.network else { return Ok(()) };
        NODES.into_iter().try_for_each(|node| network.cut(node, &[]))
    }

    /// Flushes all disks, as the kernel would in time.
    pub(super) fn flush(&self) -> Result<()> {
        self.volumes.iter().flatten().try_for_each(Volume::flush)
    }

    /// Discards the unflushed writes of all nodes, which must be dead.
    pub(super) fn cycle_power(&self) -> Result<()> {
        self.volumes.iter().flatten().try_for_each(Volume::cut_power)?;
        self.volumes.iter().flatten().try_for_each(Volume::restore_power)
    }
}

fn link(rate_mbit_per_s: f64) -> Link {
    Link { rate_mbit_per_s: Some(rate_mbit_per_s), ..Link::default() }
}

fn build_network(members: &[Member]) -> Result<Network> {
    ensure!(capability::missing(&[SYS_ADMIN, NET_ADMIN]).is_none(), "slow links and partitions need root");
    network::check_tools().map_err(|_| anyhow!("slow links and partitions need iproute2"))?;
    Network::build(members, &link(FAST_MBIT_PER_S), 0, false)
}

/// Returns loopback addresses at which the ports of `system` are free.
fn loopback_members(system: &System) -> Result<Vec<Member>> {
    // Addresses that follow from the process id let several checks run at once.
    let [.., high, low] = std::process::id().to_be_bytes();
    let members = Plan::members_in(Ipv4Addr::new(127, high | 0x80, low, 0), NODES.len() as u64);
    for Member { ip, .. } in &members {
        for port in system.ports() {
            TcpListener::bind((*ip, port)).with_context(|| format!("cannot use {ip}:{port}"))?;
        }
    }
    Ok(members)
}
