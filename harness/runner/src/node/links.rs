//! The network of a node as its plan describes it, and the faults that the controller injects there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use replication::NodeId;
use replication::lies::falsify;
use replication::node::{Addresses, Faults, Network, QuicNetwork};
use schema::plan::Plan;

use super::simulated::Simulation;
use crate::control::{Impair, LinkLoss, Start};

/// Injects faults into what a node sends.
#[derive(Debug, Clone)]
pub(crate) enum Links {
    Sockets(NodeId, Faults),
    Simulated(NodeId, Simulation),
}

/// The network of the node that `start` describes: simulated if this thread runs a simulation.
pub(super) fn network(start: &Start) -> anyhow::Result<(Network, Links)> {
    if let Some(simulation) = Simulation::current() {
        return Ok((Network::Provided(simulation.join(start)), Links::Simulated(start.node, simulation)));
    }
    let plan = &start.plan;
    let faults = Faults { link: plan.link.impairment().unwrap_or_default(), ..Faults::default() };
    let network = QuicNetwork {
        identity: start.identity.decode()?,
        hosts: plan
            .members
            .iter()
            .map(|member| {
                (member.node, Addresses::new(member.ip.into(), plan.learning_port, plan.replication_port))
            })
            .collect(),
        peers: start.peers.iter().copied().collect(),
        guests: Default::default(),
        learning: plan.workload.settings().learning_plane(),
        // Keeps a connection that every round needs from being made anew for each.
        bulk_unused_after: plan.job().map(|job| Duration::from_millis(job.round_deadline_ms)),
        faults: faults.clone(),
    };
    Ok((Network::Quic(Box::new(network)), Links::Sockets(start.node, faults)))
}

impl Links {
    /// Replaces the current faults by `impair`.
    pub(crate) fn impair(&self, plan: &Plan, impair: &Impair) {
        match self {
            Self::Simulated(node, simulation) => simulation.impair(*node, impair),
            Self::Sockets(node, faults) => {
                faults.injected.set(shares(plan, &impair.losses), Duration::from_nanos(impair.delay_ns));
                let seed = plan.seed() ^ node.0;
                faults.learning.set(impair.corrupt, seed);
                faults.replication.set(impair.corrupt, seed);
                faults.replication.set_lies(impair.lie, seed, falsify);
            }
        }
    }
}

/// The share of lost datagrams by address, on both planes.
fn shares(plan: &Plan, losses: &[LinkLoss]) -> BTreeMap<SocketAddr, f64> {
    let addresses = |loss: &LinkLoss| {
        let share = loss.share;
        let planes = [plan.learning_address(loss.to), plan.replication_address(loss.to)];
        planes.into_iter().flatten().map(move |address| (address.into(), share))
    };
    losses.iter().flat_map(addresses).collect()
}
