//! Builds the rows of capture.csv and capture_totals.csv. Also cross-checks three independent counts of the
//! same traffic: the packet capture, the kernel's interface counters and the nodes' own transport counters.

use std::collections::BTreeMap;

use node::capture::{Direction, InterfaceCounts};
use node::control::{Captured, Status};
use replication::NodeId;
use schema::rows::{self, CaptureTotal, Source};
use serde::{Deserialize, Serialize};
use transport::{DatagramCount, Traffic};

/// A run's traffic counts are invalid if a capture differs from its interface's packet counter by more than this
/// fraction.
const TOLERANCE: f64 = 0.001;
/// A driver counts a packet shortly before or after a capture sees it. So at the start and the end of a capture, a few
/// packets are in only one of the two counts.
const IN_FLIGHT_PACKETS: u64 = 8;

/// Returns the rows of one capture interval.
pub(super) fn capture_of(node: NodeId, captured: &Captured) -> impl Iterator<Item = rows::Capture> {
    let interval = &captured.interval;
    interval.counts.iter().map(move |count| rows::Capture {
        node: node.0,
        interface: captured.interface.clone(),
        from_ns: interval.from_ns,
        until_ns: interval.until_ns,
        port: count.port,
        direction: count.direction,
        packets: count.packets,
        bytes: count.bytes,
        dropped_packets: interval.dropped_packets,
        source: source_of(captured),
        exact: interval.exact,
    })
}

const fn source_of(captured: &Captured) -> Source {
    if captured.loopback { Source::Loopback } else { Source::Capture }
}

/// Returns the relative difference between the capture and the interface's counter, apart from packets in flight.
///
/// It compares packets, because drivers disagree about bytes: brcmfmac and usbnet leave out the Ethernet header of
/// received packets, and others add padding or a checksum.
fn difference(total: &CaptureTotal) -> Option<f64> {
    let interface_packets = total.interface_packets.filter(|packets| *packets > 0)?;
    let captured_packets = total.learning_packets + total.replication_packets + total.other_packets;
    let differing_packets = captured_packets.abs_diff(interface_packets);
    Some(if differing_packets <= IN_FLIGHT_PACKETS {
        0.0
    } else {
        differing_packets as f64 / interface_packets as f64
    })
}

/// Accumulates the capture counts of each node.
#[derive(Debug, Default)]
pub struct CaptureBook(BTreeMap<NodeId, Captures>);

/// The ports of the two planes.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub learning: u16,
    /// `None` if all other ports count as the replication plane, because an external system uses them.
    pub replication: Option<u16>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Volume {
    packets: u64,
    bytes: u64,
}

impl Volume {
    fn plus(self, other: Self) -> Self {
        Self { packets: self.packets + other.packets, bytes: self.bytes + other.bytes }
    }
}

#[derive(Debug, Default)]
struct Captures {
    source: Source,
    interface: String,
    counts: BTreeMap<(Direction, u16), Volume>,
    dropped_packets: u64,
    /// The interface's counters during each capture. A remote node gets a new capture when it restarts.
    counters: Vec<InterfaceCounts>,
    has_ended: bool,
    has_failed: bool,
    is_inexact: bool,
}

impl CaptureBook {
    pub fn captured(&mut self, node: NodeId, captured: &Captured) {
        let captures = self.0.entry(node).or_default();
        let interval = &captured.interval;
        captures.source = source_of(captured);
        captures.interface.clone_from(&captured.interface);
        for count in &interval.counts {
            let sum = captures.counts.entry((count.direction, count.port)).or_default();
            *sum = sum.plus(Volume { packets: count.packets, bytes: count.bytes });
        }
        captures.dropped_packets += interval.dropped_packets;
        if !captures.has_ended {
            captures.counters.pop();
        }
        captures.counters.push(interval.interface);
        captures.has_ended = interval.last;
        captures.has_failed |= interval.failure.is_some();
        captures.is_inexact |= !interval.exact;
    }

    /// Returns the capture_totals.csv rows of `node`, from its packet captures and its last status. Returns
    /// no rows if the node has neither.
    #[must_use]
    pub fn rows(&self, node: NodeId, ports: Ports, status: Option<&Status>) -> Vec<CaptureTotal> {
        if status.is_none() && !self.0.contains_key(&node) {
            return Vec::new();
        }

        let nothing = Traffic::default();
        let (learning, replication) =
            status.map_or((&nothing, &nothing), |status| (&status.learning, &status.replication));
        // Liveness connections use TCP, so the transport's UDP counters miss them. Add their payload bytes to
        // the replication plane; their headers are not counted.
        let liveness = status.map(|status| status.liveness).unwrap_or_default();

        let rows = [Direction::Egress, Direction::Ingress].map(|direction| {
            let [learning, mut replication] =
                [learning, replication].map(|traffic| at_ip_level(traffic, direction));
            replication.bytes += match direction {
                Direction::Egress => liveness.sent_bytes,
                Direction::Ingress => liveness.received_bytes,
            };
            let row = CaptureTotal {
                node: node.0,
                direction,
                transport_learning_bytes: status.map(|_| learning.bytes),
                transport_replication_bytes: status.map(|_| replication.bytes),
                ..CaptureTotal::default()
            };
            match self.0.get(&node) {
                Some(captures) => captures.row(row, direction, ports),
                None => CaptureTotal {
                    learning_packets: learning.packets,
                    learning_bytes: learning.bytes,
                    replication_packets: replication.packets,
                    replication_bytes: replication.bytes,
                    ..row
                },
            }
        });

        // On loopback only outgoing packets are captured.
        let loopback = self.0.get(&node).is_some_and(|captures| captures.source == Source::Loopback);
        rows.into_iter().filter(|row| !loopback || row.direction == Direction::Egress).collect()
    }
}

impl Captures {
    fn row(
        &self,
        row: CaptureTotal,
        direction: Direction,
        Ports { learning, replication }: Ports,
    ) -> CaptureTotal {
        let sum = |is_counted: &dyn Fn(u16) -> bool| {
            let counts = self.counts.iter().filter(|((of, port), _)| *of == direction && is_counted(*port));
            counts.map(|(_, volume)| *volume).fold(Volume::default(), Volume::plus)
        };
        let replicates = |port| replication.map_or(port != learning, |replication| port == replication);
        let of_learning = sum(&|port| port == learning);
        let of_replication = sum(&replicates);
        let of_others = sum(&|port| port != learning && !replicates(port));

        let own_interface = self.source == Source::Capture;
        let counters = self.counters.iter().map(|counters| match direction {
            Direction::Egress => Volume { packets: counters.sent_packets, bytes: counters.sent_bytes },
            Direction::Ingress => {
                Volume { packets: counters.received_packets, bytes: counters.received_bytes }
            }
        });
        let counters = counters.fold(Volume::default(), Volume::plus);

        CaptureTotal {
            source: self.source,
            interface: self.interface.clone(),
            learning_packets: of_learning.packets,
            learning_bytes: of_learning.bytes,
            replication_packets: of_replication.packets,
            replication_bytes: of_replication.bytes,
            other_packets: of_others.packets,
            other_bytes: of_others.bytes,
            interface_packets: own_interface.then_some(counters.packets),
            interface_bytes: own_interface.then_some(counters.bytes),
            dropped_packets: self.dropped_packets,
            complete: self.has_ended && !self.has_failed,
            exact: !self.is_inexact,
            ..row
        }
    }
}

/// Returns the packets and bytes, including IP and UDP headers.
fn at_ip_level(traffic: &Traffic, direction: Direction) -> Volume {
    let count = |lane: &DatagramCount| match direction {
        Direction::Egress => Volume { packets: lane.sent_datagrams, bytes: lane.sent_bytes },
        Direction::Ingress => Volume { packets: lane.received_datagrams, bytes: lane.received_bytes },
    };
    let counts = [&traffic.control, &traffic.bulk, &traffic.unconnected].map(count);
    let sum = counts.into_iter().fold(Volume::default(), Volume::plus);
    Volume { bytes: sum.bytes + rows::DATAGRAM_HEADER_BYTES * sum.packets, ..sum }
}

/// Total traffic of all nodes. Each packet is counted once, at its sender.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficSummary {
    /// How the traffic was counted: by a packet capture or by the nodes' transports. If the nodes used
    /// different methods, this is the least reliable of them.
    pub source: Source,
    /// Bytes of the learning plane at IP level.
    pub learning_bytes: u64,
    /// Bytes of the replication plane at IP level.
    pub replication_bytes: u64,
    /// Bytes of all other traffic. `None` if only the two planes were counted.
    pub other_bytes: Option<u64>,
    /// Bytes of both planes as counted by the transports, plus 28 header bytes per datagram.
    pub transport_bytes: u64,
    /// Bytes of all traffic as counted by the interfaces. `None` if nodes have no interface of their own.
    pub interface_bytes: Option<u64>,
    /// Largest relative difference between the packets that a node's capture and its interface have counted. Up
    /// to 8 packets count as no difference. `None` if nothing was compared.
    pub interface_difference: Option<f64>,
    /// How much the bytes that the nodes' transports counted differ from the captured bytes, as a fraction of
    /// the captured bytes. Covers both planes and is `None` without captures. Some difference is normal,
    /// because of liveness probes and the last packets of killed nodes.
    pub transport_difference: Option<f64>,
    /// Number of packet captures that ended early. Captures on loopback are not counted, because they end
    /// whenever their node is killed.
    pub incomplete_captures: u64,
    pub dropped_packets: u64,
    /// Whether all counts come from captures without offloads, and so match the packets on the wire.
    pub exact: bool,
    /// Whether the traffic counts passed all consistency checks. Counts that come only from the transports
    /// are valid too, although they were not measured on the wire; see `source`.
    pub valid: bool,
}

impl TrafficSummary {
    #[must_use]
    pub fn of(rows: &[CaptureTotal]) -> Self {
        let sent = || rows.iter().filter(|row| row.direction == Direction::Egress);
        let sum = |of: fn(&CaptureTotal) -> u64| sent().map(of).sum::<u64>();
        let source = sent().map(|row| row.source).max().unwrap_or_default();
        let captured = source == Source::Capture;
        // Skip incomplete captures, which cover a different period than their interface's counters.
        let differences = rows.iter().filter(|row| row.complete).filter_map(difference);

        let mut summary = Self {
            source,
            learning_bytes: sum(|row| row.learning_bytes),
            replication_bytes: sum(|row| row.replication_bytes),
            other_bytes: captured.then(|| sum(|row| row.other_bytes)),
            transport_bytes: sum(|row| {
                row.transport_learning_bytes.unwrap_or(0) + row.transport_replication_bytes.unwrap_or(0)
            }),
            interface_bytes: captured.then(|| sum(|row| row.interface_bytes.unwrap_or(0))),
            interface_difference: differences.reduce(f64::max),
            transport_difference: None,
            // Leave out captures on loopback. They run inside the node, so they end early whenever the node
            // is killed.
            incomplete_captures: sent().filter(|row| row.source == Source::Capture && !row.complete).count()
                as u64,
            dropped_packets: sum(|row| row.dropped_packets),
            exact: captured && rows.iter().all(|row| row.exact),
            valid: true,
        };

        let planes = summary.learning_bytes + summary.replication_bytes;
        summary.transport_difference =
            (captured && planes > 0).then(|| planes.abs_diff(summary.transport_bytes) as f64 / planes as f64);
        summary.valid = summary.problem().is_none();
        summary
    }

    /// Returns the reason why the counts are invalid, if they are.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        if self.dropped_packets > 0 {
            return Some(format!("the kernel dropped {} packets of the captures", self.dropped_packets));
        }
        if self.incomplete_captures > 0 {
            return Some(format!("the capture ended early on {} of the nodes", self.incomplete_captures));
        }
        let difference = self.interface_difference.filter(|difference| *difference > TOLERANCE)?;
        Some(format!("a capture differs from its interface by {:.2} % of the packets", difference * 100.0))
    }
}

#[cfg(test)]
mod tests {
    use node::capture::{Count, Interval};

    use super::*;

    fn captured(bytes: u64, dropped_packets: u64) -> Captured {
        let count = |port, direction, bytes| Count { port, direction, packets: 2, bytes };
        Captured {
            interface: "eth0".into(),
            loopback: false,
            interval: Interval {
                counts: vec![
                    count(0, Direction::Egress, 56),
                    count(5000, Direction::Egress, bytes),
                    count(8080, Direction::Egress, 500),
                    count(8080, Direction::Ingress, 700),
                ],
                dropped_packets,
                interface: InterfaceCounts {
                    sent_packets: 6,
                    sent_bytes: 100_556,
                    received_packets: 2,
                    received_bytes: 700,
                },
                last: true,
                ..Interval::default()
            },
        }
    }

    fn summary(captured: &Captured) -> TrafficSummary {
        let mut book = CaptureBook::default();
        book.captured(NodeId(1), captured);
        TrafficSummary::of(&book.rows(NodeId(1), Ports { learning: 8080, replication: Some(5000) }, None))
    }

    #[test]
    fn counts_that_agree_are_valid() {
        let summary = summary(&captured(100_000, 0));
        assert_eq!(
            (summary.learning_bytes, summary.replication_bytes, summary.other_bytes),
            (500, 100_000, Some(56))
        );
        assert_eq!((summary.interface_difference, summary.valid), (Some(0.0), true));
        assert_eq!(summary.transport_difference, Some(1.0), "no transport reported counts");
        assert_eq!(summary.source, Source::Capture);
    }

    #[test]
    fn drops_make_a_trial_invalid() {
        let dropped = summary(&captured(100_000, 3));
        assert!(!dropped.valid && dropped.problem().unwrap().contains("dropped 3 packets"));
    }

    /// Returns a capture of 1000 received packets of 1000 bytes, for which the interface has counted these numbers.
    fn received(received_packets: u64, received_bytes: u64) -> Captured {
        let mut captured = captured(0, 0);
        captured.interval.counts =
            vec![Count { port: 8080, direction: Direction::Ingress, packets: 1000, bytes: 1_000_000 }];
        captured.interval.interface =
            InterfaceCounts { received_packets, received_bytes, ..InterfaceCounts::default() };
        captured
    }

    #[test]
    fn only_packets_are_compared_with_the_interface() {
        for driver_bytes in [986_000, 1_000_000, 1_004_000] {
            let is_valid = |packets| summary(&received(packets, driver_bytes)).valid;
            assert_eq!([991, 992, 1000, 1008, 1009].map(is_valid), [false, true, true, true, false]);
        }
        let problem = summary(&received(1250, 1_000_000)).problem().unwrap();
        assert_eq!(problem, "a capture differs from its interface by 20.00 % of the packets");
    }

    #[test]
    fn the_captures_of_a_restarted_node_are_added_up() {
        let whole = received(1000, 1_000_000);
        let mut early = whole.clone();
        early.interval.last = false;
        let mut failed = whole.clone();
        failed.interval.failure = Some("the interface is down".into());
        let is_valid = |intervals: &[&Captured]| {
            let mut book = CaptureBook::default();
            intervals.iter().for_each(|captured| book.captured(NodeId(1), captured));
            TrafficSummary::of(&book.rows(NodeId(1), Ports { learning: 8080, replication: Some(5000) }, None))
                .valid
        };

        assert!(is_valid(&[&whole, &early, &received(2000, 2_000_000)]));
        assert!(!is_valid(&[&whole, &early]));
        assert!(!is_valid(&[&failed, &whole]));
    }

    #[test]
    fn a_capture_that_ended_early_makes_a_trial_invalid_and_one_offload_makes_it_inexact() {
        let mut early = captured(100_000, 0);
        early.interval.failure = Some("the interface is gone".into());
        assert_eq!(summary(&early).problem().as_deref(), Some("the capture ended early on 1 of the nodes"));
        let mut offloaded = captured(100_000, 0);
        assert!(!summary(&offloaded).exact);
        offloaded.interval.exact = true;
        assert!(summary(&offloaded).exact && summary(&offloaded).valid);
    }

    #[test]
    fn seconds_are_added_up() {
        let mut book = CaptureBook::default();
        book.captured(NodeId(1), &captured(100, 1));
        book.captured(NodeId(1), &captured(100, 2));
        let rows = book.rows(NodeId(1), Ports { learning: 8080, replication: Some(5000) }, None);
        assert_eq!((rows[0].replication_bytes, rows[0].dropped_packets), (200, 3));
        assert_eq!((rows[1].learning_packets, rows[1].learning_bytes), (4, 1400));
    }

    #[test]
    fn without_a_capture_transport_counts_plus_headers_are_used() {
        let lane = DatagramCount { sent_datagrams: 10, sent_bytes: 1000, ..DatagramCount::default() };
        let traffic = Traffic { control: lane, bulk: lane, ..Traffic::default() };
        let status = Status { learning: traffic, ..Status::default() };
        let rows = CaptureBook::default().rows(
            NodeId(1),
            Ports { learning: 8080, replication: Some(5000) },
            Some(&status),
        );
        assert_eq!((rows[0].learning_packets, rows[0].learning_bytes), (20, 2560));
        let summary = TrafficSummary::of(&rows);
        assert_eq!((summary.source, summary.learning_bytes, summary.valid), (Source::Transport, 2560, true));
        assert_eq!((summary.interface_bytes, summary.interface_difference), (None, None));
        assert_eq!(summary.transport_difference, None);
    }
}
