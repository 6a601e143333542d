//! Deterministic inputs for this crate's benchmarks.

#![allow(dead_code, reason = "each benchmark uses only some of this module")]

use node::capture::tally::{IPV4, Packet};
use node::capture::{Direction, Tally};

/// Length of a packet: a full datagram of the replication plane.
const PACKET_BYTES: u16 = 20 + 8 + 1_452;

/// Returns a packet counter for the learning port, the replication port and all other traffic.
pub(crate) fn tally() -> Tally {
    Tally::new(&[5_000, 8_080], true)
}

/// Turns the header bytes `head` into a packet like those from the kernel's ring buffer. Every second packet
/// is outgoing.
pub(crate) fn packet(head: &[u8]) -> Packet<'_> {
    let direction = if head[5].is_multiple_of(2) { Direction::Egress } else { Direction::Ingress };
    Packet { direction, protocol: IPV4, head, length_bytes: PACKET_BYTES.into() }
}

/// Returns captured headers of UDP packets, on the ports of both planes and on another port.
pub(crate) fn packets(count: u32) -> Vec<Vec<u8>> {
    let packet = |number: u32| {
        let port: u16 = [5_000, 8_080, 53][number as usize % 3];
        let mut head = vec![0x45, 0];
        head.extend(PACKET_BYTES.to_be_bytes());
        head.extend((number as u16).to_be_bytes());
        head.extend([0x40, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        head.extend(40_000_u16.to_be_bytes());
        head.extend(port.to_be_bytes());
        head.extend((PACKET_BYTES - 20).to_be_bytes());
        head.extend([0, 0]);
        head
    };
    (0..count).map(packet).collect()
}

/// Returns latencies between 50 us and 50 ms.
pub(crate) fn samples_ns(count: u64) -> Vec<u64> {
    (0..count).map(|number| 50_000 + number * 7_919 % 50_000 * 1_000).collect()
}
