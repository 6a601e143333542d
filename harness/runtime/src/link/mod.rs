//! The link model of a run. Combines the [`Link`] settings, the bandwidth traces and the [`Topology`] into a
//! route for each pair of nodes. A simulation applies all properties of a route. Real node processes apply
//! only the route's delay, and the kernel limits their rates.

mod mesh;

use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::NodeId;
use replication::net::transport::route::{Bottleneck, Capacity, LinkModel, Queue, Route, Trace};
use schema::exit::Usage;
use schema::link::{Link, Shape, Topology};
use schema::plan::Plan;

use self::mesh::MeshRoutes;

/// The default rate of each radio in a mesh, used if `--link` sets no rate. It is about what 802.11n achieves
/// with one antenna.
const RADIO_BITS_PER_S: u64 = 20_000_000;

#[derive(Debug)]
enum Paths {
    Direct,
    RoundTripsUs(Vec<Vec<u64>>),
    Mesh(MeshRoutes),
}

/// The network path between each pair of nodes, with its delay and rate limits. The delay, jitter and loss of
/// [`Link`] are not included: they are the same for all pairs, and are applied separately.
#[derive(Debug)]
pub(crate) struct Routes {
    /// For each node, the rate limits on its outgoing and its incoming traffic, if any.
    interfaces: Vec<[Option<Bottleneck>; 2]>,
    paths: Paths,
}

impl Routes {
    /// Builds the link model of `plan`. Fails if a trace cannot be read.
    pub(crate) fn of(plan: &Plan) -> Result<Self, Usage> {
        Self::new(&plan.link, plan.topology.as_ref(), plan.members.len(), plan.seed())
    }

    /// Builds the link model for `nodes` nodes, and reads the bandwidth traces that `link` names. `seed`
    /// determines the position in the traces at which each node starts.
    ///
    /// # Errors
    /// Returns an error if a trace cannot be read.
    fn new(link: &Link, topology: Option<&Topology>, nodes: usize, seed: u64) -> Result<Self, Usage> {
        let traces = link.traces()?;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let interfaces =
            (0..nodes).map(|index| interface(&link.at(index, nodes, seed), index, &traces, rng.random()));
        let paths = match topology.map(|topology| (topology.names.len(), &topology.shape)) {
            None => Paths::Direct,
            Some((_, Shape::RoundTripsUs(times))) => Paths::RoundTripsUs(times.clone()),
            Some((nodes, Shape::Mesh(links))) => {
                let bytes_per_s = link.rate_bits_per_s().unwrap_or(RADIO_BITS_PER_S) / 8;
                Paths::Mesh(MeshRoutes::new(nodes, links, Capacity::Rate { bytes_per_s }))
            }
        };
        Ok(Self { interfaces: interfaces.collect(), paths })
    }
}

/// Returns the rate limits on the outgoing and the incoming traffic of the node at `index`. The node starts
/// replaying `traces` at the fraction `position` (0 to 1) of their length. Each node gets a different
/// position, so that the nodes do not all lose coverage at once.
fn interface(
    link: &Link,
    index: usize,
    traces: &[Option<Arc<Trace>>; 2],
    position: f64,
) -> [Option<Bottleneck>; 2] {
    let node = NodeId(index as u64 + 1);
    let rate = link.rate_bits_per_s().map(|bits| Capacity::Rate { bytes_per_s: bits / 8 });
    let bottleneck = |queue, trace: &Option<Arc<Trace>>| {
        let traced =
            trace.clone().map(|trace| Capacity::Trace { offset: trace.period().mul_f64(position), trace });
        let limited = || {
            Some(Bottleneck { buffer_bytes: link.buffer_bytes(), ..Bottleneck::new(queue, rate.clone()?) })
        };
        traced.map(|traced| Bottleneck::new(queue, traced)).or_else(limited)
    };
    if link.shared_air {
        [bottleneck(Queue::Air, &None), None]
    } else {
        [bottleneck(Queue::Uplink(node), &traces[0]), bottleneck(Queue::Downlink(node), &traces[1])]
    }
}

impl LinkModel for Routes {
    fn link(&self, from: NodeId, to: NodeId) -> Route {
        let [from, to] = [from, to].map(|node| node.0 as usize - 1);
        let delay = match &self.paths {
            Paths::Mesh(mesh) => return mesh.route(from, to),
            Paths::RoundTripsUs(times) => Duration::from_micros(times[from][to]) / 2,
            Paths::Direct => Duration::ZERO,
        };
        let bottlenecks = [&self.interfaces[from][0], &self.interfaces[to][1]].into_iter().flatten();
        Route { delay, bottlenecks: bottlenecks.cloned().collect(), ..Route::default() }
    }
}

#[cfg(test)]
mod tests {
    use schema::link::load;

    use super::*;

    #[test]
    fn a_route_combines_the_topology_with_the_interfaces_of_both_ends() {
        let topology = Topology::load("regions").unwrap();
        let Shape::RoundTripsUs(times) = topology.shape.clone() else { panic!("not a matrix") };
        let links = Routes::new(&load("cellular").unwrap(), Some(&topology), 10, 1).unwrap();
        let route = links.link(NodeId(1), NodeId(4));
        assert_eq!(route.delay * 2, Duration::from_micros(times[0][3]));
        let queues: Vec<Queue> = route.bottlenecks.iter().map(|bottleneck| bottleneck.queue).collect();
        assert_eq!(queues, [Queue::Uplink(NodeId(1)), Queue::Downlink(NodeId(4))]);
        let other = links.link(NodeId(2), NodeId(4));
        assert_ne!(other.bottlenecks[0].capacity, route.bottlenecks[0].capacity, "another offset");
    }
}
