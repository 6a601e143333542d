//! Builds a node's network transports from the plan, and applies the controller's network faults to them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use replication::NodeId;
use replication::backend::falsify;
use replication::node::{Addresses, Faults, Network, QuicNetwork};
use schema::identity::trainers_of;
use schema::plan::Plan;
use transport::route::LinkModel as _;

use crate::control::{Impair, LinkLoss, Start};
use crate::link::Routes;
use crate::simulation::Simulation;

/// A handle for injecting network faults into a node's outgoing traffic, on real sockets or in a simulation.
#[derive(Debug, Clone)]
pub(crate) enum Links {
    Sockets(NodeId, Faults),
    Simulated(NodeId, Simulation),
}

/// Builds the network of the node that `start` describes. It is simulated if this thread runs a simulation.
pub(super) fn network(start: &Start) -> anyhow::Result<(Network, Links)> {
    if let Some(simulation) = Simulation::current() {
        return Ok((Network::Provided(simulation.join(start)), Links::Simulated(start.node, simulation)));
    }
    let plan = &start.plan;
    let faults = Faults { link: plan.link.impairment().unwrap_or_default(), ..Faults::default() };
    if plan.topology.is_some() {
        let routes = Routes::of(plan)?;
        let delays = plan.nodes().into_iter().filter(|peer| *peer != start.node).flat_map(|peer| {
            let delay = routes.link(start.node, peer).delay;
            addresses(plan, peer).map(move |address| (address, delay))
        });
        faults.injected.set_distances(delays.collect());
    }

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
        guests: trainers_of(plan).collect(),
        learning: plan.workload.settings().learning_plane(),
        // Keep the connection for large transfers open for as long as a round may take, so that it is not
        // reopened in every round.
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
                faults.replication.set_byzantine(impair.byzantine, seed, falsify);
            }
        }
    }
}

/// Returns the datagram loss rate per address, for both planes.
fn shares(plan: &Plan, losses: &[LinkLoss]) -> BTreeMap<SocketAddr, f64> {
    losses.iter().flat_map(|loss| addresses(plan, loss.to).map(|address| (address, loss.share))).collect()
}

fn addresses(plan: &Plan, node: NodeId) -> impl Iterator<Item = SocketAddr> + use<> {
    [plan.learning_address(node), plan.replication_address(node)].into_iter().flatten().map(SocketAddr::from)
}
