//! Takes a [`Snapshot`] of the node at each scrape and converts it to named metrics.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use replication::NodeId;
use replication::net::transport::{DatagramCount, FrameCount, Traffic};
use replication::support::work::WorkTime;
use schema::plan::Plan;

use super::observed::Observed;
use super::status::{NodeStatus, Snapshot};
use crate::control::Status;
use crate::meter;

/// A function that takes a snapshot of the node.
pub type Source = Arc<dyn Fn() -> Snapshot + Send + Sync>;

/// A collector that takes a snapshot at each scrape.
#[derive(Clone)]
pub(super) struct NodeCollector {
    pub(super) plan: Arc<Plan>,
    pub(super) node: NodeId,
    pub(super) source: Source,
    pub(super) observed: Arc<Observed>,
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Asked").finish_non_exhaustive()
    }
}

impl NodeCollector {
    pub(super) fn status(&self) -> NodeStatus {
        self.status_at(&(self.source)())
    }

    fn status_at(&self, snapshot: &Snapshot) -> NodeStatus {
        NodeStatus::of(&self.plan, self.node.0, snapshot, &self.observed.last())
    }
}

impl Collector for NodeCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let mut to = Metrics(encoder);
        let snapshot = (self.source)();
        let status = self.status_at(&snapshot);
        to.role(&status)?;
        to.checkpoint(&status)?;
        to.traffic(&snapshot.status)?;
        to.connections(&snapshot)
    }
}

/// A collector for process metrics, under the standard Prometheus names.
#[derive(Debug)]
pub(super) struct Process;

impl Collector for Process {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let (mut to, usage) = (Metrics(encoder), meter::usage(WorkTime::default()));
        to.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", usage.rss_bytes as f64)?;
        to.counter(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds.",
            usage.cpu_ns as f64 / 1e9,
        )
    }
}

/// Encodes a snapshot as metrics.
struct Metrics<'a>(DescriptorEncoder<'a>);

impl Metrics<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        ConstGauge::new(value).encode(self.0.encode_descriptor(name, help, None, MetricType::Gauge)?)
    }

    fn counter(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        ConstCounter::new(value).encode(self.0.encode_descriptor(name, help, None, MetricType::Counter)?)
    }

    fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: &[([(&'static str, &'static str); N], u64)],
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in values {
            ConstCounter::new(*value).encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn role(&mut self, status: &NodeStatus) -> fmt::Result {
        self.gauge(
            "is_aggregator",
            "1 if this node considers itself the aggregator (leader), else 0",
            f64::from(u8::from(status.aggregates())),
        )?;
        // Node ids and epochs start at 1, so 0 can mean none.
        let (counter, node) = status.epoch.map_or((0, 0), |epoch| (epoch.counter, epoch.node.0));
        let help = "Counter of the current epoch as known to this node; 0 if none";
        self.gauge("epoch", help, counter as f64)?;
        let help = "Id of the aggregator as known to this node; 0 if none";
        self.gauge("aggregator", help, node as f64)
    }

    fn checkpoint(&mut self, status: &NodeStatus) -> fmt::Result {
        self.gauge(
            "round",
            "Newest round that this node started, trained in or stored (key-value store: newest batch)",
            status.round as f64,
        )?;
        if let Some(age_ns) = status.checkpoint_age_ns {
            self.gauge(
                "checkpoint_age_seconds",
                "Time since this node learned of the newest acknowledged checkpoint that it has",
                age_ns as f64 / 1e9,
            )?;
        }
        if let Some(replicas) = status.replicas {
            self.gauge(
                "checkpoint_holders",
                "Known replicas of the last checkpoint that this node wrote, when it was acknowledged",
                replicas as f64,
            )?;
        }
        let help = "Duration of the last successful operation";
        let mut encoder =
            self.0.encode_descriptor("operation_last_seconds", help, None, MetricType::Gauge)?;
        for (operation, took_ns) in &status.last_took_ns {
            let labels = [("operation", operation.as_str())];
            ConstGauge::new(*took_ns as f64 / 1e9).encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn traffic(&mut self, status: &Status) -> fmt::Result {
        let planes = [("learning", &status.learning), ("replication", &status.replication)];
        let mut bytes = frames(planes, |count| [count.sent_bytes, count.received_bytes]);
        let liveness = &status.liveness;
        for (direction, count) in [("sent", liveness.sent_bytes), ("received", liveness.received_bytes)] {
            bytes.push(([("plane", "replication"), ("class", "lifeline"), ("direction", direction)], count));
        }
        self.counters(
            "bytes",
            "Encoded message bytes by class, without QUIC, TLS and IP; TCP payload for liveness connections",
            &bytes,
        )?;
        let messages = frames(planes, |count| [count.sent_frames, count.received_frames]);
        self.counters("messages", "Messages by class", &messages)?;
        let lanes = lanes(planes, |count| [count.sent_bytes, count.received_bytes]);
        self.counters("datagram_bytes", "Payload bytes of UDP datagrams", &lanes)?;
        let lost: Vec<_> = planes
            .map(|(plane, traffic)| {
                ([("plane", plane)], traffic.control.lost_packets + traffic.bulk.lost_packets)
            })
            .into();
        self.counters("lost_packets", "QUIC packets that were declared lost", &lost)
    }

    fn connections(&mut self, snapshot: &Snapshot) -> fmt::Result {
        let help = "Peers with live connections";
        let mut encoder = self.0.encode_descriptor("connected_peers", help, None, MetricType::Gauge)?;
        for (plane, peers) in ["learning", "replication"].into_iter().zip(snapshot.connected) {
            ConstGauge::new(peers as i64).encode(encoder.encode_family(&[("plane", plane)])?)?;
        }
        if snapshot.suspicions.is_empty() {
            return Ok(());
        }
        let help = "Suspicion level of a peer (silence divided by the timeout); the peer is suspected at 1 or \
                    more";
        let mut encoder = self.0.encode_descriptor("suspicion_level", help, None, MetricType::Gauge)?;
        for suspicion in &snapshot.suspicions {
            let labels = [("peer", suspicion.node.to_string())];
            ConstGauge::new(suspicion.level).encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// One value of a traffic counter, with its Prometheus labels: plane, message class or connection, and
/// direction.
type ByClass = ([(&'static str, &'static str); 3], u64);

/// Returns sent and received message counts by plane and class. Omits classes that a plane has not carried.
fn frames(planes: [(&'static str, &Traffic); 2], count: fn(&FrameCount) -> [u64; 2]) -> Vec<ByClass> {
    let mut all = Vec::new();
    for (plane, traffic) in planes {
        for (class, counted) in traffic.frames.iter().filter(|(_, counted)| *counted != FrameCount::default())
        {
            for (direction, count) in ["sent", "received"].into_iter().zip(count(counted)) {
                all.push(([("plane", plane), ("class", class.name()), ("direction", direction)], count));
            }
        }
    }
    all
}

fn lanes(planes: [(&'static str, &Traffic); 2], count: fn(&DatagramCount) -> [u64; 2]) -> Vec<ByClass> {
    let mut all = Vec::new();
    for (plane, traffic) in planes {
        for (lane, counted) in [("control", &traffic.control), ("bulk", &traffic.bulk)] {
            for (direction, count) in ["sent", "received"].into_iter().zip(count(counted)) {
                all.push(([("plane", plane), ("lane", lane), ("direction", direction)], count));
            }
        }
    }
    all
}
