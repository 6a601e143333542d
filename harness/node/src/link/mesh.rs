//! Routing in a multi-hop radio mesh.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use replication::NodeId;
use schema::link::{Hop, RadioLink, neighbours};
use transport::route::{Bottleneck, Capacity, Queue, Route};

/// How often a radio sends a frame before it gives up: the short retry limit of IEEE 802.11.
const MAX_ATTEMPTS: i32 = 7;

/// The delay assumed for a hop whose link specifies none.
const HOP_DELAY: Duration = Duration::from_millis(1);

/// Returns each node's first hop towards `to`, on the path with the fewest expected transmissions (ETX; De
/// Couto and others, 2003).
fn shortest_paths(neighbours: &[Vec<Hop>], links: &[RadioLink], to: usize) -> Vec<Option<Hop>> {
    let mut costs = vec![f64::INFINITY; neighbours.len()];
    let mut hops = vec![None; neighbours.len()];
    costs[to] = 0.0;
    // Dijkstra's priority queue. Costs are stored as their bit patterns, because `f64` is not `Ord` and
    // non-negative floats sort in the same order as their bits.
    let mut open = BTreeSet::from([(0, to)]);
    while let Some((_, node)) = open.pop_first() {
        for &Hop { next, link } in &neighbours[node] {
            let RadioLink { quality, loss, .. } = links[link];
            let cost = costs[node] + 1.0 / (quality * (1.0 - loss.unwrap_or(0.0)).powi(2));
            if cost < costs[next] {
                costs[next] = cost;
                hops[next] = Some(Hop { next: node, link });
                open.insert((cost.to_bits(), next));
            }
        }
    }
    hops
}

/// The routing tables of a mesh.
#[derive(Debug)]
pub(super) struct MeshRoutes {
    links: Vec<RadioLink>,
    neighbours: Vec<Vec<Hop>>,
    /// The next hop of each route, indexed first by the destination and then by the current node. A destination is
    /// routed when it is first used, because most nodes of a large mesh only relay.
    next_hops: Vec<OnceLock<Vec<Option<Hop>>>>,
    radio: Capacity,
    buffer_bytes: u64,
}

impl MeshRoutes {
    pub(super) fn new(nodes: usize, links: &[RadioLink], radio: Capacity, buffer_bytes: u64) -> Self {
        Self {
            links: links.to_vec(),
            neighbours: neighbours(nodes, links),
            next_hops: vec![OnceLock::new(); nodes],
            radio,
            buffer_bytes,
        }
    }

    /// Returns the route from node index `from` to node index `to`. Every transmission attempt on a hop,
    /// including retries, uses the capacity of both the sending and the receiving radio.
    pub(super) fn route(&self, from: usize, to: usize) -> Route {
        let id = |index: usize| NodeId(index as u64 + 1);
        let radio = |index, transmissions| Bottleneck {
            transmissions,
            buffer_bytes: Some(self.buffer_bytes),
            ..Bottleneck::new(Queue::Radio(id(index)), self.radio.clone())
        };
        let next_hops = self.next_hops[to].get_or_init(|| shortest_paths(&self.neighbours, &self.links, to));
        let radio_mbit_per_s = self.radio.mean_bytes_per_s() as f64 * 8e-6;

        let mut route = Route::default();
        let mut at = from;
        let mut received = 0.0;
        while let Some(Hop { next, link }) = next_hops[at] {
            let RadioLink { quality, rate_mbit_per_s, delay_ms, loss, .. } = self.links[link];
            let given_up = (1.0 - quality).powi(MAX_ATTEMPTS);
            let attempts = (1.0 - given_up) / quality;
            // On a link with half of the radios' rate, an attempt takes as long as two.
            let sent = attempts * rate_mbit_per_s.map_or(1.0, |rate| radio_mbit_per_s / rate);

            route.bottlenecks.push(radio(at, received + sent));
            route.relays.extend((at != from).then_some(id(at)));
            route.loss += (1.0 - route.loss) * given_up;
            route.loss += (1.0 - route.loss) * loss.unwrap_or(0.0);
            route.delay += delay_ms.map_or(HOP_DELAY, |ms| Duration::from_secs_f64(ms / 1000.0));
            at = next;
            received = sent;
        }
        route.bottlenecks.push(radio(to, received));
        route
    }
}

#[cfg(test)]
mod tests {
    use schema::link::{Shape, Topology, parse_topology};

    use super::*;

    #[test]
    fn a_mesh_is_routed_around_a_poor_link_and_the_relay_works_twice() {
        let mesh = parse_topology(
            r#"{"links": [{"source": 7, "target": "b"}, {"source": "b", "target": 3, "source_tq": 1, "target_tq": 1},
            {"source": 7, "target": 3, "source_tq": 0.5, "target_tq": 0.5, "type": "wifi"}]}"#,
        );
        let Topology { names, shape: Shape::Mesh(links), .. } = mesh.unwrap() else { panic!("not a mesh") };
        assert_eq!(names, ["7", "b", "3"]);
        let rate = Capacity::Rate { bytes_per_s: 1 };
        let route = MeshRoutes::new(3, &links, rate.clone(), 0).route(0, 2);
        let load: Vec<_> = route.bottlenecks.iter().map(|it| (it.queue, it.transmissions)).collect();
        let radio = |node| Queue::Radio(NodeId(node));
        assert_eq!(load, [(radio(1), 1.0), (radio(2), 2.0), (radio(3), 1.0)]);
        assert_eq!((route.relays, route.delay, route.loss), (vec![NodeId(2)], HOP_DELAY * 2, 0.0));

        let direct = MeshRoutes::new(3, &links[2..], rate, 0).route(0, 2);
        assert!(
            (direct.loss - 0.1335).abs() < 1e-3 && (direct.bottlenecks[0].transmissions - 3.466).abs() < 1e-3
        );
    }

    #[test]
    fn a_route_has_the_rates_delays_and_losses_of_its_links() {
        let mesh = parse_topology(
            r#"{"links": [{"source": 1, "target": 2, "bandwidth_mbit": 2, "latency_ms": 250, "loss_pc": 50},
            {"source": 2, "target": 3, "loss_pc": 10}]}"#,
        );
        let Shape::Mesh(links) = mesh.unwrap().shape else { panic!("not a mesh") };
        let route = MeshRoutes::new(3, &links, Capacity::Rate { bytes_per_s: 1_000_000 }, 0).route(0, 2);

        let rates = route.bottlenecks.iter().map(|radio| radio.mean_bytes_per_s().round());
        assert_eq!(Vec::from_iter(rates), [250_000.0, 200_000.0, 1_000_000.0]);
        assert_eq!(route.delay, Duration::from_millis(250) + HOP_DELAY);
        assert!((route.loss - 0.55).abs() < 1e-9, "{}", route.loss);
    }
}
