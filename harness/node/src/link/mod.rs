//! The link model of a run. Combines the [`Link`] settings, the bandwidth traces and the [`Topology`] into a
//! route for each pair of nodes. A simulation applies all properties of a route. Real node processes apply
//! only the route's delay, and the kernel limits their rates.

mod mesh;

use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::NodeId;
use schema::exit::Usage;
use schema::link::{Link, Shape, Topology};
use schema::plan::{Places, Plan};
use transport::channel::LinkSpec;
use transport::route::{Bottleneck, Capacity, LinkModel, Queue, Route, Trace};

use self::mesh::MeshRoutes;

/// The default rate of each radio in a mesh, used if `--link` sets no rate. It is about what 802.11n achieves
/// with one antenna.
const RADIO_BITS_PER_S: u64 = 20_000_000;

/// Minimum one-way delay of a simulated link, for the network stacks of both hosts.
const LEAST_DELAY: Duration = Duration::from_micros(500);

/// Returns the properties of `link` that are the same for all pairs of simulated nodes.
#[must_use]
pub fn link_spec(link: &Link) -> LinkSpec {
    let milliseconds = |value: f64| Duration::from_secs_f64(value / 1000.0);
    LinkSpec {
        delay: milliseconds(link.delay_ms).max(LEAST_DELAY),
        jitter: milliseconds(link.jitter_ms),
        loss: link.loss,
        ..LinkSpec::default()
    }
}

#[derive(Debug)]
enum Paths {
    Direct,
    RoundTripsUs(Vec<Vec<u64>>),
    Mesh(MeshRoutes),
}

/// The network path between each pair of nodes, with its delay and rate limits. The delay, jitter and loss of
/// [`Link`] are not included: they are the same for all pairs, and are applied separately.
#[derive(Debug)]
pub struct Routes {
    /// For each node, the rate limits on its outgoing and its incoming traffic, if any.
    interfaces: Vec<[Option<Bottleneck>; 2]>,
    /// The shared channel. With one, the interfaces have no queues, and only give the rate of each station.
    air: Option<Bottleneck>,
    paths: Paths,
    /// Where each node is in `paths`.
    places: Places,
}

impl Routes {
    /// Builds the link model of `plan`. Fails if a trace cannot be read.
    pub(crate) fn of(plan: &Plan) -> Result<Self, Usage> {
        let routes = Self::new(&plan.link, plan.topology.as_ref(), plan.members.len(), plan.seed())?;
        Ok(Self { places: Places::of(plan), ..routes })
    }

    /// Builds the link model for `nodes` nodes, and reads the bandwidth traces that `link` names. `seed`
    /// determines the position in the traces at which each node starts.
    ///
    /// # Errors
    /// Returns an error if a trace cannot be read.
    pub fn new(link: &Link, topology: Option<&Topology>, nodes: usize, seed: u64) -> Result<Self, Usage> {
        let traces = link.traces()?;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let interfaces =
            (0..nodes).map(|index| interface(&link.at(index, nodes, seed), index, &traces, rng.random()));
        let paths = match topology.map(|topology| (topology.names.len(), &topology.shape)) {
            None => Paths::Direct,
            Some((_, Shape::RoundTripsUs(times))) => Paths::RoundTripsUs(times.clone()),
            Some((nodes, Shape::Mesh(links))) => {
                let bytes_per_s = link.rate_bits_per_s().unwrap_or(RADIO_BITS_PER_S) / 8;
                Paths::Mesh(MeshRoutes::new(
                    nodes,
                    links,
                    Capacity::Rate { bytes_per_s },
                    link.buffer_bytes(bytes_per_s),
                ))
            }
        };
        Ok(Self { interfaces: interfaces.collect(), air: air(link), paths, places: Places::default() })
    }

    /// Estimates how long `from` needs to send `bytes` to one of `peers` after another.
    pub(crate) fn time_to_reach(&self, from: NodeId, peers: &[NodeId], bytes: u64) -> Duration {
        let time_to = |peer: &NodeId| {
            let route = self.link(from, *peer);
            let bytes_per_s =
                route.bottlenecks.iter().map(Bottleneck::mean_bytes_per_s).fold(f64::MAX, f64::min);
            route.delay + Duration::from_secs_f64(bytes as f64 / bytes_per_s.max(1.0))
        };
        peers.iter().filter(|peer| **peer != from).map(time_to).sum()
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
    let bottleneck = |queue, link: Link, trace: &Option<Arc<Trace>>| {
        let rate = link.rate_bits_per_s().map(|bits| Capacity::Rate { bytes_per_s: bits / 8 });
        let traced =
            trace.clone().map(|trace| Capacity::Trace { offset: trace.period().mul_f64(position), trace });
        let capacity = traced.or(rate)?;
        let buffer_bytes = Some(link.buffer_bytes(capacity.mean_bytes_per_s()));
        Some(Bottleneck { buffer_bytes, ..Bottleneck::new(queue, capacity) })
    };
    [
        bottleneck(Queue::Uplink(node), link.uplink(), &traces[0]),
        bottleneck(Queue::Downlink(node), link.downlink(), &traces[1]),
    ]
}

/// Returns the channel that all nodes share, if there is one.
fn air(link: &Link) -> Option<Bottleneck> {
    let bytes_per_s = link.rate_bits_per_s().filter(|_| link.shared_air)? / 8;
    Some(Bottleneck {
        buffer_bytes: Some(link.buffer_bytes(bytes_per_s)),
        access_time: Duration::from_secs_f64(link.access_ms / 1000.0),
        ..Bottleneck::new(Queue::Air, Capacity::Rate { bytes_per_s })
    })
}

/// Returns `air` as a packet between two `stations` uses it. Its two hops, to and from the access point, each go at
/// the rate of their station.
fn between_stations(air: &Bottleneck, stations: &[Bottleneck]) -> Bottleneck {
    let rate = |at: &Bottleneck| at.capacity.mean_bytes_per_s() as f64;
    let transmissions = stations.iter().map(|station| rate(air) / rate(station) / 2.0).sum();
    Bottleneck { transmissions, ..air.clone() }
}

impl LinkModel for Routes {
    fn link(&self, from: NodeId, to: NodeId) -> Route {
        let [source, target] = [from, to].map(|node| self.places.place_of(node).0 as usize - 1);
        let [from, to] = [from, to].map(|node| node.0 as usize - 1);
        let delay = match &self.paths {
            Paths::Mesh(mesh) => {
                let mut route = mesh.route(source, target);
                route.relays.iter_mut().for_each(|relay| *relay = self.places.node_at(*relay));
                return route;
            }
            Paths::RoundTripsUs(times) => Duration::from_micros(times[source][target]) / 2,
            Paths::Direct => Duration::ZERO,
        };
        let ends = [&self.interfaces[from][0], &self.interfaces[to][1]];
        let mut bottlenecks: Vec<Bottleneck> = ends.into_iter().flatten().cloned().collect();
        if let Some(air) = &self.air {
            bottlenecks = vec![between_stations(air, &bottlenecks)];
        }
        Route { delay, bottlenecks, ..Route::default() }
    }
}

#[cfg(test)]
mod tests {
    use schema::link::load;

    use super::*;

    #[test]
    fn each_direction_may_have_its_own_rate() {
        let links =
            Routes::new(&load("rate_mbit_per_s=80,uplink_mbit_per_s=8").unwrap(), None, 2, 1).unwrap();
        let route = links.link(NodeId(1), NodeId(2));
        let rates = route.bottlenecks.iter().map(|bottleneck| bottleneck.capacity.mean_bytes_per_s());
        assert_eq!(Vec::from_iter(rates), [1_000_000, 10_000_000]);
    }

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
