//! Counts packets and bytes by port, from captured packet headers. Accepts arbitrary bytes without panicking.
//!
//! A packet's size is the total length in its IP header, even if fewer bytes were captured. The packet counts
//! for its destination port if that is one of the selected ports, otherwise for its source port. Only the
//! first fragment of a datagram contains the ports, so later fragments count for the same port as the first,
//! if the first was captured.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Direction;
use super::head::{self, Datagram, Head, Piece};

/// The port number under which all remaining packets are counted: those on ports that were not selected, and
/// those without ports.
pub const OTHER_PORT: u16 = 0;

/// The ethertype of IPv4. The kernel uses ethertypes on all kinds of interfaces.
pub const IPV4: u16 = 0x0800;
/// The ethertype of IPv6.
pub const IPV6: u16 = 0x86dd;

/// Maximum number of fragmented datagrams whose port is remembered for their later fragments.
const MAX_FRAGMENTED: usize = 1024;

/// Packets and bytes of one port in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// The port, or [`OTHER_PORT`].
    pub port: u16,
    pub direction: Direction,
    /// Number of packets. Each fragment of a datagram counts as one packet.
    pub packets: u64,
    /// Total size of the packets, including IP headers. For packets that are not IP, the bytes after the
    /// link-layer header.
    pub bytes: u64,
}

/// A packet as the kernel delivers it, without the link-layer header.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    pub direction: Direction,
    /// The ethertype of the packet, for example IPv4.
    pub protocol: u16,
    /// The captured bytes, from the start of the packet.
    pub head: &'a [u8],
    /// The length of the whole packet, including the bytes that were not captured.
    pub length_bytes: u64,
}

/// Counts packets by port and direction.
#[derive(Debug)]
pub struct Tally {
    ports: Vec<u16>,
    others: bool,
    counts: BTreeMap<(u16, Direction), (u64, u64)>,
    longest_bytes: u64,
    fragmented: BTreeMap<Datagram, u16>,
    /// The keys of `fragmented`, oldest first.
    order: VecDeque<Datagram>,
}

impl Tally {
    /// Creates a packet counter that counts each of `ports` separately. If `others` is set, all remaining
    /// traffic is counted under [`OTHER_PORT`].
    #[must_use]
    pub fn new(ports: &[u16], others: bool) -> Self {
        Self {
            ports: ports.to_vec(),
            others,
            counts: BTreeMap::new(),
            longest_bytes: 0,
            fragmented: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    pub fn packet(&mut self, packet: Packet<'_>) {
        let head = match packet.protocol {
            IPV4 => head::ipv4(packet.head),
            IPV6 => head::ipv6(packet.head),
            _ => None,
        };
        let (port, bytes) = match head {
            Some(head) => (self.port_of(&head), head.bytes),
            None => (OTHER_PORT, packet.length_bytes),
        };
        if port == OTHER_PORT && !self.others {
            return;
        }
        let count = self.counts.entry((port, packet.direction)).or_default();
        count.0 += 1;
        count.1 += bytes;
        self.longest_bytes = self.longest_bytes.max(bytes);
    }

    /// Returns the length of the longest packet so far. If it exceeds the MTU, the capture has seen merged
    /// packets instead of those on the wire.
    #[must_use]
    pub const fn longest_bytes(&self) -> u64 {
        self.longest_bytes
    }

    /// Returns the counts since the last call.
    pub fn take(&mut self) -> Vec<Count> {
        let counts = std::mem::take(&mut self.counts).into_iter();
        counts
            .map(|((port, direction), (packets, bytes))| Count { port, direction, packets, bytes })
            .collect()
    }

    fn port_of(&mut self, head: &Head) -> u16 {
        if let Piece::Later { datagram, last } = head.piece {
            let port = self.fragmented.get(&datagram).copied();
            if last && port.is_some() {
                self.fragmented.remove(&datagram);
                self.order.retain(|other| *other != datagram);
            }
            return port.unwrap_or(OTHER_PORT);
        }
        let Some((from, to)) = head.ports else { return OTHER_PORT };
        let port = [to, from].into_iter().find(|port| self.ports.contains(port)).unwrap_or(OTHER_PORT);
        if let Piece::First(datagram) = head.piece {
            self.remember(datagram, port);
        }
        port
    }

    fn remember(&mut self, datagram: Datagram, port: u16) {
        if self.fragmented.insert(datagram, port).is_none() {
            self.order.push_back(datagram);
        }
        if self.order.len() > MAX_FRAGMENTED
            && let Some(oldest) = self.order.pop_front()
        {
            self.fragmented.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use Direction::{Egress, Ingress};
    use proptest::prelude::*;

    use super::*;

    /// Counts a UDP packet of any length from its header alone.
    fn udp(tally: &mut Tally, direction: Direction, length: u16, id: u16, fragment: u16, ports: (u16, u16)) {
        let mut head = vec![0x45, 0];
        for word in [length, id, fragment] {
            head.extend(word.to_be_bytes());
        }
        head.extend([64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        for word in [ports.0, ports.1, 0, 0] {
            head.extend(word.to_be_bytes());
        }
        tally.packet(Packet { direction, protocol: IPV4, head: &head, length_bytes: 1500 });
    }

    fn tally(others: bool) -> Tally {
        Tally::new(&[8080, 5000], others)
    }

    fn count(port: u16, direction: Direction, packets: u64, bytes: u64) -> Count {
        Count { port, direction, packets, bytes }
    }

    #[test]
    fn a_packet_counts_once_with_its_total_length() {
        let mut tally = tally(true);
        udp(&mut tally, Egress, 1500, 1, 0, (8080, 8080));
        udp(&mut tally, Egress, 40, 2, 0, (40_000, 5000));
        udp(&mut tally, Ingress, 60, 3, 0, (5000, 40_000));
        udp(&mut tally, Egress, 100, 4, 0, (53, 54));
        let expected = [
            count(OTHER_PORT, Egress, 1, 100),
            count(5000, Egress, 1, 40),
            count(5000, Ingress, 1, 60),
            count(8080, Egress, 1, 1500),
        ];
        assert_eq!(tally.take(), expected);
        assert_eq!(tally.take(), [], "what was taken is not counted again");
    }

    #[test]
    fn later_fragments_belong_to_the_first() {
        let mut tally = tally(true);
        udp(&mut tally, Egress, 1500, 9, 0x2000, (40_000, 8080));
        udp(&mut tally, Egress, 1500, 9, 0x2000 | 185, (1, 1));
        udp(&mut tally, Egress, 200, 9, 370, (1, 1));
        assert_eq!(tally.take(), [count(8080, Egress, 3, 3200)]);
        udp(&mut tally, Egress, 200, 9, 370, (8080, 8080));
        assert_eq!(tally.take(), [count(OTHER_PORT, Egress, 1, 200)], "the datagram was complete");
    }

    #[test]
    fn fragments_of_two_datagrams_may_alternate() {
        let mut tally = tally(true);
        udp(&mut tally, Egress, 1500, 1, 0x2000, (40_000, 8080));
        udp(&mut tally, Egress, 1500, 2, 0x2000, (40_000, 5000));
        udp(&mut tally, Egress, 300, 1, 185, (1, 1));
        udp(&mut tally, Egress, 400, 2, 185, (1, 1));
        let expected = [count(5000, Egress, 2, 1900), count(8080, Egress, 2, 1800)];
        assert_eq!(tally.take(), expected);
    }

    #[test]
    fn fragments_of_others_are_not_counted_under_a_filter() {
        let mut tally = tally(false);
        udp(&mut tally, Egress, 1500, 1, 370, (8080, 8080));
        udp(&mut tally, Egress, 100, 4, 0, (53, 54));
        assert_eq!(tally.take(), []);
    }

    #[test]
    fn the_memory_of_fragments_is_bounded() {
        let mut tally = tally(true);
        for id in 0..u16::MAX {
            udp(&mut tally, Egress, 1500, id, 0x2000, (40_000, 8080));
        }
        assert_eq!((tally.fragmented.len(), tally.order.len()), (MAX_FRAGMENTED, MAX_FRAGMENTED));
    }

    #[test]
    fn non_ip_packets_count_with_their_full_length() {
        let mut tally = tally(true);
        tally.packet(Packet { direction: Egress, protocol: 0x0806, head: &[0; 28], length_bytes: 28 });
        assert_eq!(tally.take(), [count(OTHER_PORT, Egress, 1, 28)]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_counted(
            heads in prop::collection::vec((any::<bool>(), prop::collection::vec(any::<u8>(), 0..100)), 0..20)
        ) {
            let mut tally = tally(true);
            for (is_ipv6, head) in &heads {
                let protocol = if *is_ipv6 { IPV6 } else { IPV4 };
                tally.packet(Packet { direction: Ingress, protocol, head, length_bytes: head.len() as u64 });
            }
            let packets: u64 = tally.take().iter().map(|count| count.packets).sum();
            prop_assert_eq!(packets, heads.len() as u64);
        }
    }
}
