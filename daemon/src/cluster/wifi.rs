//! Detects whether this host shares a Wi-Fi network with its peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use pnet_datalink::NetworkInterface;
use replication::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Roster;
use super::network::resolve;

/// How long a name server may delay the start of a host that has Wi-Fi.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A peer's address, and the local address from which the kernel would send to it.
#[derive(Debug, Clone, Copy)]
struct Route {
    source: IpAddr,
    peer: IpAddr,
}

impl Route {
    /// Looks up the route to `peer`. Connecting a UDP socket sends nothing.
    fn to(peer: IpAddr) -> Option<Self> {
        let any: IpAddr =
            if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((peer, 1)).ok()?;
        Some(Self { source: socket.local_addr().ok()?.ip(), peer })
    }

    /// Returns whether the route leaves through `interface` and stays within its subnet.
    fn stays_on(self, interface: &NetworkInterface) -> bool {
        self.peer != self.source
            && interface.ips.iter().any(|subnet| subnet.ip() == self.source && subnet.contains(self.peer))
    }
}

/// Returns whether `local` reaches most of the other hosts of `roster` within the subnet of a Wi-Fi interface.
/// Hosts whose names do not resolve are left out.
pub(crate) async fn is_shared_with_peers(roster: &Roster, local: NodeId) -> bool {
    let mut radios = pnet_datalink::interfaces();
    radios.retain(|interface| Path::new("/sys/class/net").join(&interface.name).join("phy80211").exists());
    if radios.is_empty() {
        return false;
    }

    let lookups = roster.hosts.iter().filter(|host| host.node != local).map(|host| {
        let name = host.current_address().host().to_owned();
        timeout(RESOLVE_TIMEOUT, spawn_blocking(move || resolve(&name).into_iter().find_map(Route::to)))
    });
    let routes: Vec<Route> =
        join_all(lookups).await.into_iter().filter_map(|found| found.ok()?.ok()?).collect();
    radios.iter().any(|radio| carries_most(radio, &routes))
}

fn carries_most(interface: &NetworkInterface, routes: &[Route]) -> bool {
    2 * routes.iter().filter(|route| route.stays_on(interface)).count() > routes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_in_the_subnet_that_are_reached_by_radio_count() {
        let radio = NetworkInterface {
            name: "wlan0".into(),
            description: String::new(),
            index: 2,
            mac: None,
            ips: vec!["192.168.1.2/24".parse().unwrap()],
            flags: 0,
        };
        let route =
            |source: &str, peer: &str| Route { source: source.parse().unwrap(), peer: peer.parse().unwrap() };
        let neighbour = route("192.168.1.2", "192.168.1.3");
        let by_cable = route("192.168.1.9", "192.168.1.3");
        let behind_router = route("192.168.1.2", "10.0.0.3");
        let same_machine = route("192.168.1.2", "192.168.1.2");

        assert!(!carries_most(&radio, &[]));
        for other in [by_cable, behind_router, same_machine] {
            assert!(carries_most(&radio, &[neighbour, neighbour, other]), "{other:?}");
            assert!(!carries_most(&radio, &[neighbour, other]), "{other:?}");
        }
    }
}
