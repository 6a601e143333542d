//! The link model of a run. Combines the [`Link`] settings, the bandwidth traces and the [`Topology`] into a
//! route for each pair of nodes. A simulation applies all properties of a route. Real node processes apply
//! only the route's delay, and the kernel limits their rates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replication::NodeId;
use replication::net::transport::route::{Bottleneck, Capacity, LinkModel, Queue, Route, Trace};

use super::topology::{MeshRoutes, Shape};
use super::{Link, Topology, read_input};
use crate::exit::Usage;

/// The default rate of each radio in a mesh, used if `--link` sets no rate. It is about what 802.11n achieves
/// with one antenna.
const RADIO_BITS_PER_S: u64 = 20_000_000;
/// The largest timestamp accepted in a Mahimahi trace: one week.
const MAX_TRACE_MS: u64 = 7 * 24 * 3600 * 1000;

/// The built-in example traces, which are synthetic, as (name, contents).
const BUILT_IN: [(&str, &str); 2] = [
    ("cellular-up", include_str!("../../profiles/cellular.up")),
    ("cellular-down", include_str!("../../profiles/cellular.down")),
];

/// Parses a bandwidth trace in the format of the Mahimahi network emulator: each line is a time in
/// milliseconds at which the link can deliver one packet.
///
/// # Errors
/// If the input is invalid. The error gives the line number and the problem.
pub fn parse_trace(text: &str) -> Result<Trace, String> {
    let mut times_ms: Vec<u64> = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty()) {
        let time_ms = line.parse().ok().filter(|time_ms| *time_ms <= MAX_TRACE_MS);
        let time_ms = time_ms
            .ok_or_else(|| format!("line {number}: expected whole milliseconds, up to {MAX_TRACE_MS}"))?;
        if times_ms.last() > Some(&time_ms) {
            return Err(format!("line {number}: times must not decrease"));
        }
        times_ms.push(time_ms);
    }
    Trace::new(times_ms).ok_or_else(|| "it has no time above 0".into())
}

pub(super) fn is_built_in_trace(name: &str) -> bool {
    BUILT_IN.iter().any(|(built_in, _)| *built_in == name)
}

fn load_trace(name: &str) -> Result<Arc<Trace>, Usage> {
    let trace = match BUILT_IN.iter().find(|(built_in, _)| *built_in == name) {
        Some((_, text)) => parse_trace(text),
        None => read_input(Path::new(name)).and_then(|text| parse_trace(&text)),
    };
    let remedy = "use a Mahimahi trace; see docs/NETWORKS.md";
    trace.map(Arc::new).map_err(|problem| Usage::option("--link", name, problem, remedy))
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
pub struct Links {
    /// For each node, the rate limits on its outgoing and its incoming traffic, if any.
    interfaces: Vec<[Option<Bottleneck>; 2]>,
    paths: Paths,
}

impl Links {
    /// Builds the link model for `nodes` nodes, and reads the bandwidth traces that `link` names. `seed`
    /// determines the position in the traces at which each node starts.
    ///
    /// # Errors
    /// Returns an error if a trace cannot be read.
    pub fn new(link: &Link, topology: Option<&Topology>, nodes: usize, seed: u64) -> Result<Self, Usage> {
        let [uplink, downlink] = [&link.uplink_trace, &link.downlink_trace]
            .map(|name| name.as_deref().map(load_trace).transpose());
        let traces = [uplink?, downlink?];
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let interfaces =
            (0..nodes).map(|index| interface(&link.at(index, nodes), index, &traces, rng.random()));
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

impl LinkModel for Links {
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
    use super::*;
    use crate::link::load;

    #[test]
    fn an_invalid_trace_is_refused_with_its_line() {
        assert_eq!(parse_trace("3\r\n3\n\n9\n"), Ok(Trace::new(vec![3, 3, 9]).unwrap()));
        for (text, expected) in
            [("1\n2.5\n", "line 2: expected"), ("5\n\n4", "line 3: times"), ("0\n", "no time")]
        {
            assert!(parse_trace(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn a_route_combines_the_topology_with_the_interfaces_of_both_ends() {
        let topology = Topology::load("regions").unwrap();
        let Shape::RoundTripsUs(times) = topology.shape.clone() else { panic!("not a matrix") };
        let links = Links::new(&load("cellular").unwrap(), Some(&topology), 10, 1).unwrap();
        let route = links.link(NodeId(1), NodeId(4));
        assert_eq!(route.delay * 2, Duration::from_micros(times[0][3]));
        let queues: Vec<Queue> = route.bottlenecks.iter().map(|bottleneck| bottleneck.queue).collect();
        assert_eq!(queues, [Queue::Uplink(NodeId(1)), Queue::Downlink(NodeId(4))]);
        let other = links.link(NodeId(2), NodeId(4));
        assert_ne!(other.bottlenecks[0].capacity, route.bottlenecks[0].capacity, "another offset");
    }
}
