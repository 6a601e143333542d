//! The link model of the simulated network: which bottlenecks a message passes between two nodes, and how
//! long that takes.
//!
//! A [`LinkModel`] returns the [`Route`] of each pair of nodes. Routes that name the same [`Queue`] share its
//! [`Capacity`], which may vary over time. This module does no I/O.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::checkpoint::NodeId;

/// Size of one packet in a recorded link [`Trace`], in bytes. Each entry of the trace lets one such packet
/// pass.
pub const TRACE_PACKET_BYTES: u64 = 1500;

/// Size of a full packet on Ethernet.
const MTU_BYTES: f64 = 1500.0;
/// QUIC's smallest congestion window (RFC 9002, section 7.2).
const MIN_WINDOW_PACKETS: f64 = 2.0;
/// Average number of packets that a sender loses per congestion window when it overfills a buffer. The value
/// is fitted to measurements of the QUIC library (quinn 0.11, CUBIC) on a link limited by Linux's token
/// bucket; see "Checking the simulator" in docs/METHODOLOGY.md.
const LOSSES_PER_WINDOW: f64 = 0.5;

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

/// Identifies a network resource at which messages queue for transmission.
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
    /// How many times each byte is transmitted over this bottleneck, on average. Exceeds 1 with relaying or
    /// link-layer retries.
    pub transmissions: f64,
    /// How many bytes can wait here before packets are dropped. `None` is unlimited.
    pub buffer_bytes: Option<u64>,
}

impl Bottleneck {
    /// Returns a bottleneck with an unlimited buffer, which transmits each byte once.
    #[must_use]
    pub const fn new(queue: Queue, capacity: Capacity) -> Self {
        Self { queue, capacity, transmissions: 1.0, buffer_bytes: None }
    }

    /// Returns the fraction of packets that overflow the buffer while `flows` connections send at full speed.
    ///
    /// Congestion control raises each sender's window until a packet is dropped. With more senders or a
    /// smaller buffer, each window reaches that point sooner, so a larger fraction is dropped.
    pub(super) fn overflow_loss(&self, flows: usize, round_trip: Duration) -> f64 {
        let Some(buffer_bytes) = self.buffer_bytes else { return 0.0 };
        let Capacity::Rate { bytes_per_s } = &self.capacity else { return 0.0 };
        let in_flight_bytes = buffer_bytes as f64 + *bytes_per_s as f64 * round_trip.as_secs_f64();
        let window_packets = (in_flight_bytes / MTU_BYTES / flows as f64).max(MIN_WINDOW_PACKETS);
        LOSSES_PER_WINDOW / window_packets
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
    fn packets_before(&self, time_ms: u64) -> u64 {
        let Some(last_ms) = time_ms.checked_sub(1) else { return 0 };
        let within = self.times_ms.partition_point(|at| *at <= last_ms % self.period_ms);
        last_ms / self.period_ms * self.times_ms.len() as u64 + within as u64
    }

    /// The time at which packet number `packet`, counted from 0, passes.
    fn time_ms(&self, packet: u64) -> u64 {
        let count = self.times_ms.len() as u64;
        packet / count * self.period_ms + self.times_ms[(packet % count) as usize]
    }
}

impl Capacity {
    /// Queues a message of `bytes` that is ready at the time `ready`, and returns the times at which its
    /// first and last byte pass. All times are measured from the start of the network.
    ///
    /// `busy_until` records how much capacity earlier messages have used, and this call advances it. Its
    /// initial value must be 0. Its unit is nanoseconds for a constant rate, and bytes for a trace.
    pub(super) fn pass(&self, busy_until: &mut u64, ready: Duration, bytes: f64) -> (Duration, Duration) {
        match self {
            Self::Rate { bytes_per_s } => {
                let first = ready.max(Duration::from_nanos(*busy_until));
                let last = first + Duration::from_secs_f64(bytes / (*bytes_per_s).max(1) as f64);
                *busy_until = last.as_nanos() as u64;
                (first, last)
            }
            Self::Trace { trace, offset } => {
                let unused = trace.packets_before((ready + *offset).as_millis() as u64) * TRACE_PACKET_BYTES;
                let first = unused.max(*busy_until);
                *busy_until = first + (bytes.ceil() as u64).max(1);
                let time = |byte: u64| {
                    let at = Duration::from_millis(trace.time_ms(byte / TRACE_PACKET_BYTES));
                    at.saturating_sub(*offset).max(ready)
                };
                (time(first), time(*busy_until - 1))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass_ms(capacity: &Capacity, busy_until: &mut u64, ready_ms: u64, bytes: f64) -> (u128, u128) {
        let (first, last) = capacity.pass(busy_until, Duration::from_millis(ready_ms), bytes);
        (first.as_millis(), last.as_millis())
    }

    #[test]
    fn messages_queue_behind_each_other_at_a_constant_rate() {
        let rate = Capacity::Rate { bytes_per_s: 1000 };
        let mut busy = 0;
        assert_eq!(pass_ms(&rate, &mut busy, 0, 500.0), (0, 500));
        assert_eq!(pass_ms(&rate, &mut busy, 100, 500.0), (500, 1000));
        assert_eq!(pass_ms(&rate, &mut busy, 3000, 250.0), (3000, 3250));
    }

    #[test]
    fn a_trace_passes_bytes_at_its_times_and_repeats() {
        let trace = Arc::new(Trace::new(vec![10, 10, 40, 100]).unwrap());
        let capacity = Capacity::Trace { trace: trace.clone(), offset: Duration::ZERO };
        let mut busy = 0;
        assert_eq!(pass_ms(&capacity, &mut busy, 0, 3000.0), (10, 10));
        assert_eq!(pass_ms(&capacity, &mut busy, 0, 1.0), (40, 40));
        assert_eq!(pass_ms(&capacity, &mut busy, 40, 1500.0), (40, 100), "small messages share a packet");
        assert_eq!(pass_ms(&capacity, &mut busy, 241, 3001.0), (300, 310), "unused capacity is lost");
        let later = Capacity::Trace { trace: trace.clone(), offset: Duration::from_millis(50) };
        assert_eq!(pass_ms(&later, &mut 0, 0, 1.0), (50, 50));
        assert_eq!(trace.mean_bytes_per_s(), 60_000);
        assert_eq!([vec![], vec![0], vec![2, 1]].map(Trace::new), [None, None, None]);
    }
}
