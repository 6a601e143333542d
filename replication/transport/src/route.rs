//! The link model of the simulated network: which bottlenecks a packet passes between two nodes.
//!
//! A [`LinkModel`] returns the [`Route`] of each pair of nodes. Routes that name the same [`Queue`] share its
//! [`Capacity`], which may vary over time. This module does no I/O.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use support::NodeId;

/// Size of one packet in a recorded link [`Trace`], in bytes. Each entry of the trace lets one such packet
/// pass.
pub const TRACE_PACKET_BYTES: u64 = 1500;

/// Describes the network between all pairs of nodes.
pub trait LinkModel: fmt::Debug + Send + Sync {
    /// The route of messages from `from` to `to`.
    fn link(&self, from: NodeId, to: NodeId) -> Route;
}

/// The path from one node to another.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Route {
    /// One-way delay of the path.
    pub delay: Duration,
    /// Probability that the path loses a packet, from 0 to 1.
    pub loss: f64,
    /// The bottlenecks, starting at the sender.
    pub bottlenecks: Vec<Bottleneck>,
    /// The nodes that forward packets between the sender and the receiver. Each of them transmits every
    /// packet once more.
    pub relays: Vec<NodeId>,
}

/// Identifies a network resource at which packets queue for transmission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Queue {
    /// The outgoing link of a node, shared by all messages that the node sends.
    Uplink(NodeId),
    /// The incoming link of a node, shared by all messages that the node receives.
    Downlink(NodeId),
    /// A node's radio, which cannot send and receive at once.
    Radio(NodeId),
    /// A medium that all nodes share, such as one Wi-Fi channel.
    Air,
}

/// One bottleneck of a [`Route`].
#[derive(Debug, Clone, PartialEq)]
pub struct Bottleneck {
    pub queue: Queue,
    pub capacity: Capacity,
    /// How many times each byte is transmitted over this bottleneck, on average. Exceeds 1 with relaying,
    /// link-layer retries or a slow station.
    pub transmissions: f64,
    /// How many bytes can wait here before packets are dropped. `None` is unlimited.
    pub buffer_bytes: Option<u64>,
    /// The airtime of each access to a radio channel, besides that of the bytes. Packets between the same nodes
    /// that wait together share one access. Applies only to a constant rate.
    pub access_time: Duration,
}

impl Bottleneck {
    /// Returns a bottleneck with an unlimited buffer, which transmits each byte once.
    #[must_use]
    pub const fn new(queue: Queue, capacity: Capacity) -> Self {
        Self { queue, capacity, transmissions: 1.0, buffer_bytes: None, access_time: Duration::ZERO }
    }

    /// Returns the rate that a route gets from this bottleneck if nothing else uses it.
    #[must_use]
    pub fn mean_bytes_per_s(&self) -> f64 {
        self.capacity.mean_bytes_per_s() as f64 / self.transmissions
    }
}

/// How many bytes a [`Queue`] lets through over time.
#[derive(Debug, Clone, PartialEq)]
pub enum Capacity {
    /// A constant rate.
    Rate { bytes_per_s: u64 },
    /// A rate that varies as in the recorded `trace`. The replay starts `offset` into the trace.
    Trace { trace: Arc<Trace>, offset: Duration },
}

/// A recording of a link's capacity, in the format of the Mahimahi network emulator (Netravali et al., 2015).
/// Each entry is a time in milliseconds at which one packet of [`TRACE_PACKET_BYTES`] can pass. The trace
/// repeats after its last entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    times_ms: Vec<u64>,
    period_ms: u64,
}

impl Trace {
    /// Creates a trace from the times at which packets can pass. Returns `None` unless `times_ms` is sorted
    /// and its last entry is above 0.
    #[must_use]
    pub fn new(times_ms: Vec<u64>) -> Option<Self> {
        let period_ms = times_ms.last().copied().filter(|last| *last > 0)?;
        times_ms.is_sorted().then_some(Self { times_ms, period_ms })
    }

    /// The time after which the trace repeats.
    #[must_use]
    pub fn period(&self) -> Duration {
        Duration::from_millis(self.period_ms)
    }

    /// The mean rate over one period.
    #[must_use]
    pub fn mean_bytes_per_s(&self) -> u64 {
        self.times_ms.len() as u64 * TRACE_PACKET_BYTES * 1000 / self.period_ms
    }

    /// The number of packets that can pass strictly before `time_ms`.
    pub(super) fn packets_before(&self, time_ms: u64) -> u64 {
        let Some(last_ms) = time_ms.checked_sub(1) else { return 0 };
        let within = self.times_ms.partition_point(|at| *at <= last_ms % self.period_ms);
        last_ms / self.period_ms * self.times_ms.len() as u64 + within as u64
    }

    /// The time at which packet number `packet`, counted from 0, passes.
    pub(super) fn time_ms(&self, packet: u64) -> u64 {
        let count = self.times_ms.len() as u64;
        packet / count * self.period_ms + self.times_ms[(packet % count) as usize]
    }
}

impl Capacity {
    /// The constant rate, or the mean rate of the trace.
    #[must_use]
    pub fn mean_bytes_per_s(&self) -> u64 {
        match self {
            Self::Rate { bytes_per_s } => *bytes_per_s,
            Self::Trace { trace, .. } => trace.mean_bytes_per_s(),
        }
    }
}
