//! The load balancer in front of a leaderboard's nodes. It always runs on the controller's machine, next to
//! the clients.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::Context as _;
use replication::NodeId;
use schema::exit::Usage;
use schema::plan::kv::{Balancer, KvPlan};
use schema::plan::{PlacementKind, Plan};

use super::haproxy::{self, Haproxy};
use crate::place::netns::CLIENTS_HOST;
use crate::run::Controller;

const PORT: u16 = 8000;

/// A running load balancer. This value does nothing if clients contact the nodes directly, or if the workload
/// is not a leaderboard.
pub(in crate::workload::kv) struct LoadBalancer {
    haproxy: Option<Haproxy>,
    /// Name and version; empty without a load balancer.
    pub(in crate::workload::kv) version: String,
    /// The addresses to which clients send their HTTP requests. Empty if the workload is not a leaderboard.
    pub(in crate::workload::kv) targets: Vec<SocketAddr>,
}

impl LoadBalancer {
    /// Starts the load balancer that `kv` selects, in front of `nodes`.
    pub(in crate::workload::kv) fn start(
        run: &Controller,
        kv: &KvPlan,
        nodes: &BTreeMap<NodeId, SocketAddr>,
    ) -> anyhow::Result<Self> {
        let targets = match kv.board.map(|board| board.balancer) {
            None => Vec::new(),
            Some(Balancer::None) => nodes.values().copied().collect(),
            Some(Balancer::Haproxy) => {
                let at = address(&run.trial.plan).context("the load balancer has no address")?;
                let network = run.placement.clients_network()?;
                let haproxy = Haproxy::start(run.recorder.dir(), at, nodes, network)?;
                let version = haproxy::version().unwrap_or_default();
                return Ok(Self { haproxy: Some(haproxy), version, targets: vec![at] });
            }
        };
        Ok(Self { haproxy: None, version: String::new(), targets })
    }

    /// Waits until the load balancer exits, which is always a failure, and returns the reason.
    pub(in crate::workload::kv) async fn ended(&mut self) -> String {
        match &mut self.haproxy {
            Some(haproxy) => haproxy.ended().await,
            None => pending().await,
        }
    }
}

/// Returns the address on which the load balancer listens. With local nodes it is a dedicated address in
/// their network. With remote nodes it is the address from which this machine reaches them.
fn address(plan: &Plan) -> io::Result<SocketAddr> {
    let node = plan.members.first().map_or(Ipv4Addr::LOCALHOST, |member| member.ip);
    if !plan.placement.is_remote() {
        let [a, b, c, _] = node.octets();
        return Ok((Ipv4Addr::new(a, b, c, CLIENTS_HOST), PORT).into());
    }
    // Connecting a UDP socket sends nothing but makes the kernel choose the source address.
    let towards = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    towards.connect((node, PORT))?;
    let mut at = towards.local_addr()?;
    at.set_port(PORT);
    Ok(at)
}

/// Checks that the load balancer of `kv`, if any, can be started.
///
/// # Errors
/// If HAProxy is not installed or its address is unavailable.
pub(in crate::workload::kv) fn check(plan: &Plan, kv: &KvPlan) -> Result<(), Usage> {
    match kv.board.map(|board| board.balancer) {
        Some(Balancer::Haproxy) => haproxy::check()?,
        Some(Balancer::None) | None => return Ok(()),
    }
    // The namespaces are created for this run, so the address is free.
    if plan.placement == PlacementKind::Netns {
        return Ok(());
    }
    let refuse = |problem: String, remedy: &str| Usage::option("--balancer", "haproxy", problem, remedy);
    let at = address(plan).map_err(|error| {
        refuse(format!("this machine cannot reach the nodes ({error})"), "correct the hosts' addresses")
    })?;
    // Fail if the port is in use. HAProxy itself would not fail if another HAProxy of the same user has the
    // port. The two would share it, and some client requests would go to the wrong cluster.
    TcpListener::bind(at).map(drop).map_err(|error| {
        let remedy =
            format!("find the process that uses it (ss -tlpn sport = :{PORT}), or use --balancer none");
        refuse(format!("TCP address {at} cannot be used ({error})"), &remedy)
    })
}

#[cfg(test)]
mod tests {
    use schema::example::plan;

    use super::*;

    #[test]
    fn the_balancer_listens_in_the_network_of_the_nodes() {
        let mut plan = plan(3);
        assert_eq!(address(&plan).unwrap().to_string(), "127.9.9.254:8000");
        plan.placement = PlacementKind::Ssh;
        // The source address for loopback nodes is 127.0.0.1.
        assert_eq!(address(&plan).unwrap().to_string(), "127.0.0.1:8000");
    }
}
