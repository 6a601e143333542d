//! Resolves the addresses in the roster (the list of hosts), and configures the QUIC transports with them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::node::Addresses;
use tokio::time::timeout;

use super::{Address, Cluster, Host, Ports, Roster};
use crate::{Error, lock};

/// How often the name of a disconnected host is resolved again. This leaves time for one attempt to connect
/// to the previous address, which takes up to 2 s.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(3);

/// Resolves a host name to its IP addresses. If `host` is already an IP address, returns that address.
/// Blocks.
pub(crate) fn resolve(host: &str) -> Vec<IpAddr> {
    let found: BTreeSet<IpAddr> =
        (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect();
    found.into_iter().collect()
}

pub(crate) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns the wildcard address: dual-stack if this machine supports IPv6, otherwise IPv4.
pub(crate) fn any_interface() -> IpAddr {
    if is_local(Ipv6Addr::UNSPECIFIED.into()) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

fn with_ports(ip: IpAddr, ports: Ports) -> Addresses {
    Addresses::new(ip, ports.learning, ports.replication)
}

/// Returns the local addresses that `host` binds. The first choice is `bind`, the second is the host's
/// address in the roster if that is an IP address of this machine, and the fallback is all interfaces. A host
/// name is not resolved here, because Debian resolves a machine's own name to the loopback address 127.0.1.1.
pub(crate) fn bind_addresses(roster: &Roster, host: &Host, bind: Option<&Address>) -> Addresses {
    let ports = host.address.ports(roster.ports);
    let one_family = |own: &IpAddr| {
        roster.hosts.iter().filter_map(|host| host.address.ip()).all(|ip| ip.is_ipv4() == own.is_ipv4())
    };
    let advertised = host.address.ip().filter(|ip| is_local(*ip) && one_family(ip));
    with_ports(
        bind.and_then(Address::ip).or(advertised).unwrap_or_else(any_interface),
        bind.map_or(ports, |bind| bind.ports(ports)),
    )
}

impl Cluster {
    /// Makes the transports use `roster`, unless they have a newer one.
    pub(super) fn apply(&self, roster: &Roster) -> Result<(), Error> {
        {
            let mut applied = lock(&self.applied);
            if roster.position() <= applied.position() {
                return Ok(());
            }
            applied.clone_from(roster);
        }
        self.connect()
    }

    /// Configures the transports with the current peers and keys.
    pub(crate) fn connect(&self) -> Result<(), Error> {
        let resolved = lock(&self.resolved);
        let local = self.local.node;
        let roster = lock(&self.applied);
        if roster.host(local).is_none() {
            return Ok(());
        }

        let addresses =
            |host: &Host| match host.address.ip().or_else(|| *resolved.get(host.address.host())?) {
                _ if host.node == local => self.local.bind,
                Some(ip) if !roster.is_displaced(host) => with_ports(ip, host.address.ports(roster.ports)),
                _ => Addresses::UNKNOWN,
            };
        let changed = self.planes.reconfigure(|network| {
            network.identity = roster.identity(local, self.local.key.clone());
            network.hosts = roster.hosts.iter().map(|host| (host.node, addresses(host))).collect();
            network.peers = network.hosts.keys().copied().collect();
            network.guests = roster.trainers.nodes().collect();
        });
        changed.map_err(|error| Error::Unavailable(error.to_string()))
    }

    /// Returns the reason if the address of `host` cannot be dialled from this host.
    pub(super) fn address_problem(&self, host: &Host) -> Option<String> {
        let own = self.local.bind.replication.ip();
        match host.address.ip() {
            Some(ip) if !self.can_dial(ip) => Some(format!(
                "this host is bound to {own}, of the other IP version; restart it with --bind ::"
            )),
            None if lock(&self.resolved).get(host.address.host()) == Some(&None) => {
                Some(format!("its name does not resolve to an address that {own} can reach"))
            }
            _ => None,
        }
    }

    fn can_dial(&self, ip: IpAddr) -> bool {
        let own = self.local.bind.replication.ip();
        own.is_ipv4() == ip.is_ipv4() || own == Ipv6Addr::UNSPECIFIED
    }

    /// Resolves the names of disconnected hosts. If a name has several addresses, they are tried in turn.
    pub(crate) async fn resolve_names(&self) -> Infallible {
        let mut file = self.file.subscribe();
        loop {
            let connected: Vec<NodeId> = self.planes.replication.connected().borrow().clone();
            let is_known =
                |host: &Host| lock(&self.resolved).get(host.address.host()).is_some_and(Option::is_some);
            let hosts = file.borrow_and_update().roster.hosts.clone().into_iter();
            let named = hosts.filter(|host| host.node != self.local.node && host.address.ip().is_none());
            let wanted = named.filter(|host| !connected.contains(&host.node) || !is_known(host));
            let names: BTreeSet<String> = wanted.map(|host| host.address.host().to_owned()).collect();
            join_all(names.into_iter().map(|name| self.resolve_name(name))).await;
            let _ = timeout(RESOLVE_INTERVAL, file.changed()).await;
        }
    }

    async fn resolve_name(&self, name: String) {
        let asked = name.clone();
        let mut found = tokio::task::spawn_blocking(move || resolve(&asked)).await.unwrap_or_default();
        found.retain(|ip| self.can_dial(*ip));
        let has_changed = {
            let mut resolved = lock(&self.resolved);
            let current = resolved.entry(name).or_default();
            // If the lookup found nothing, keep the previous address: the DNS server may be down.
            let next = found.iter().find(|ip| Some(**ip) > *current).or(found.first()).copied().or(*current);
            std::mem::replace(current, next) != next
        };
        if has_changed && let Err(error) = self.connect() {
            tracing::warn!(%error, "cannot apply a resolved address");
        }
    }
}
