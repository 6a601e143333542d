//! The keys, addresses and partitions of a test cluster that uses QUIC.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use transport::identity::KeySet;

use crate::NodeId;
use crate::node::{Network, QuicNetwork};

/// Each node has its own loopback address, and all use the same two ports, as real hosts do.
pub(super) struct Loopback {
    networks: BTreeMap<NodeId, QuicNetwork>,
    /// These sockets on 127.0.0.1 keep other clusters from getting the same ports.
    _reservations: [UdpSocket; 2],
}

impl Loopback {
    pub(super) fn new(nodes: &[NodeId]) -> Self {
        let reservations = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port"));
        let [learning_port, replication_port] =
            reservations.each_ref().map(|socket| socket.local_addr().expect("the socket is bound").port());

        // The sockets of a node that was not stopped may outlive its cluster, so no later one may use its address.
        static CLUSTERS: AtomicU16 = AtomicU16::new(0);
        let [high, low] = CLUSTERS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let addresses = (1..=u8::MAX).map(|host| IpAddr::from([127, high | 0xc0, low, host]));
        let hosts: BTreeMap<_, _> = nodes.iter().copied().zip(addresses).collect();

        let keys = KeySet::generate(nodes.iter().copied()).expect("random numbers");
        let network = |node: &NodeId| {
            let identity = keys.identity(*node).expect("the node has a key");
            (*node, QuicNetwork::new(identity, hosts.clone(), learning_port, replication_port))
        };
        Self { networks: nodes.iter().map(network).collect(), _reservations: reservations }
    }

    pub(super) fn network(&self, node: NodeId) -> Network {
        Network::Quic(Box::new(
            self.networks.get(&node).expect("only initial members have an address").clone(),
        ))
    }

    /// Drops the datagrams for which `is_lost(from, to)` holds, and no others.
    pub(super) fn drop_datagrams(&self, is_lost: impl Fn(NodeId, NodeId) -> bool) {
        for (from, network) in &self.networks {
            let unreachable = network.hosts.iter().filter(|(to, _)| is_lost(*from, **to));
            let losses = unreachable.map(|(_, addresses)| (addresses.replication, 1.0));
            network.faults.injected.set(losses.collect(), Duration::ZERO);
        }
    }
}
