//! Targets for captured packets, etcd responses and node statuses.

use std::time::Instant;

use harness::watch::table::{Row, render};
use harness::watch::targets::Target;
use runtime::capture::tally::{OTHER_PORT, Packet, Tally};
use runtime::capture::{Direction, head};
use runtime::kv::etcd::message::{status_of, value_of, version_of};
use runtime::metrics::status::NodeStatus;

/// Ports that are counted separately.
const PORTS: [u16; 2] = [5000, 8080];

/// Fuzzes the packet counter. The input is a sequence of Ethernet frames. Each is preceded by two 16-bit
/// lengths: the bytes that were captured, and the bytes that the capture cut off.
pub(crate) fn packet(mut bytes: &[u8]) -> bool {
    let (mut all, mut some) = (Tally::new(&PORTS, true), Tally::new(&PORTS, false));
    let (mut packets, mut with_ports) = (0, 0);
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
        let (four, six) = (head::ipv4(head), head::ipv6(head));
        assert_eq!((four.is_some(), six.is_some()), (head.len() >= 20, head.len() >= 40));
        with_ports += u64::from([four, six].into_iter().flatten().any(|head| head.ports.is_some()));
    }
    let (all, some) = (all.take(), some.take());
    assert_eq!(all.iter().map(|count| count.packets).sum::<u64>(), packets);
    assert!(all.iter().all(|count| count.port == OTHER_PORT || PORTS.contains(&count.port)));
    let apart: Vec<_> = all.into_iter().filter(|count| count.port != OTHER_PORT).collect();
    assert_eq!(apart, some);
    with_ports > 0
}

/// Fuzzes the parsers of etcd's responses. The input is parsed both as the response to a read and as a
/// member's status.
pub(crate) fn etcd(bytes: &[u8]) -> bool {
    let _ = (status_of(bytes), version_of(bytes));
    value_of(bytes).is_some_and(|value| {
        assert!(value.len() <= bytes.len());
        true
    })
}

/// Fuzzes the JSON status that `harness watch` fetches from a node. An accepted status must survive
/// serializing and parsing again, and must render without a panic.
pub(crate) fn node_status(bytes: &[u8]) -> bool {
    let Ok(status) = serde_json::from_slice::<NodeStatus>(bytes) else { return false };
    let again = serde_json::to_vec(&status).expect("a status is JSON");
    assert_eq!(serde_json::from_slice::<NodeStatus>(&again).expect("it was written"), status);
    let mut row = Row::of(Target { at: ([127, 0, 0, 1], 9464).into(), node: None, joins_later: false });
    row.take(Ok((NodeStatus::default(), Instant::now())));
    row.take(Ok((status, Instant::now())));
    assert!(!render(&[row], Some(80)).is_empty());
    true
}
