//! Counts the packets that leave and enter an interface, by port, direction and second, at IP level.
//!
//! ```text
//!   filter     the BPF filter: which packets the kernel delivers, and how much of each
//!   head       parses IPv4 and IPv6 headers
//!   tally      turns packet headers into counts
//!   ring       an AF_PACKET socket that delivers headers through shared memory and reports drops
//!   sniff      the thread that reads the ring
//!   interface  lists interfaces and reads their counters
//! ```
//!
//! This module is independent of runs and of what the ports are used for.

pub mod filter;
pub mod head;
pub mod interface;
pub mod ring;
pub mod sniff;
pub mod tally;

use std::net::Ipv4Addr;

pub use interface::{InterfaceCounts, interfaces};
pub use schema::rows::Direction;
use serde::{Deserialize, Serialize};
pub use sniff::{Capture, CaptureError};
pub use tally::{Count, OTHER_PORT, Tally};

/// Settings of a capture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub interface: String,
    /// Ports that are counted separately, at most [`filter::MAX_PORTS`].
    pub ports: Vec<u16>,
    /// Whether to count all other traffic as port [`OTHER_PORT`]. Not supported on loopback.
    pub others: bool,
    /// If set, only packets from this address are counted. This separates one node's traffic on loopback,
    /// which all nodes share.
    pub only_from: Option<Ipv4Addr>,
    /// Size of the ring buffer shared with the kernel, in bytes.
    pub buffer_bytes: usize,
}

impl Settings {
    /// Returns settings that count every packet on `interface`, and `ports` separately.
    #[must_use]
    pub fn everything(interface: &str, ports: &[u16]) -> Self {
        Self {
            interface: interface.into(),
            ports: ports.to_vec(),
            others: true,
            only_from: None,
            buffer_bytes: sniff::BUFFER_BYTES,
        }
    }
}

/// The packet counts of one capture interval, which lasts about a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interval {
    /// Start of the interval, on CLOCK_MONOTONIC_RAW.
    pub from_ns: u64,
    /// End of the interval, on CLOCK_MONOTONIC_RAW.
    pub until_ns: u64,
    /// The packets and bytes of this interval, sorted by port and direction. Zero counts are omitted.
    pub counts: Vec<Count>,
    /// Packets that the kernel dropped because the ring was full. If nonzero, the counts are too low.
    pub dropped_packets: u64,
    /// Whether the captured packets match those on the wire. That is the case if the interface's offloads,
    /// which merge or split packets, were off and no packet exceeded the MTU. Always false on loopback.
    pub exact: bool,
    /// The packets and bytes that the kernel has counted for the interface since the capture began.
    pub interface: InterfaceCounts,
    /// The error that ended the capture, if any.
    pub failure: Option<String>,
    pub last: bool,
}
