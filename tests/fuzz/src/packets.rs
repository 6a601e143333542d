//! The target for captured packets.

use node::capture::tally::{OTHER_PORT, Packet, Tally};
use node::capture::{Direction, head};

/// Ports that are counted separately.
const PORTS: [u16; 2] = [5000, 8080];

/// Fuzzes the packet counter. The input is a sequence of Ethernet frames. Each is preceded by two 16-bit
/// lengths: the bytes that were captured, and the bytes that the capture cut off.
pub(crate) fn packet(mut bytes: &[u8]) -> bool {
    let mut all = Tally::new(&PORTS, true);
    let mut some = Tally::new(&PORTS, false);
    let mut packets = 0;
    let mut with_ports = 0;
    while let Some((&[a, b, c, d], rest)) = bytes.split_first_chunk() {
        let Some((frame, rest)) = rest.split_at_checked(usize::from(u16::from_be_bytes([a, b]))) else {
            break;
        };
        bytes = rest;
        let Some((&[.., from, high, low], head)) = frame.split_first_chunk::<14>() else { continue };
        let packet = Packet {
            direction: if from == 1 { Direction::Egress } else { Direction::Ingress },
            protocol: u16::from_be_bytes([high, low]),
            head,
            length_bytes: u64::from(u16::from_be_bytes([c, d])) + head.len() as u64,
        };
        all.packet(packet);
        some.packet(packet);
        packets += 1;
        let four = head::ipv4(head);
        let six = head::ipv6(head);
        assert_eq!((four.is_some(), six.is_some()), (head.len() >= 20, head.len() >= 40));
        with_ports += u64::from([four, six].into_iter().flatten().any(|head| head.ports.is_some()));
    }
    let all = all.take();
    let some = some.take();
    assert_eq!(all.iter().map(|count| count.packets).sum::<u64>(), packets);
    assert!(all.iter().all(|count| count.port == OTHER_PORT || PORTS.contains(&count.port)));
    let apart: Vec<_> = all.into_iter().filter(|count| count.port != OTHER_PORT).collect();
    assert_eq!(apart, some);
    with_ports > 0
}
