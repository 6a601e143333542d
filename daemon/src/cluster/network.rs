//! Tells the transports where the hosts are, and keeps this host's own address in the roster true.
//!
//! A host that has moved still reaches those that have not. They report where they see it, so that the others can dial
//! it even without a leader, and so that it can have the leader record its new address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::node::Addresses;
use tokio::net::TcpListener;
use tokio::time::sleep;
use transport::identity::Plane;
use transport::quic::{Peers, QuicTransport};

use super::dialling::{distinct, udp_targets};
use super::{Address, AddressList, Cluster, Host, Operation, Ports, Roster};
use crate::Error;

/// The pause before a change of address is requested again, or a TCP port is bound again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A NAT may show a host at another port to each peer.
const MAX_SIGHTINGS: usize = 4;

/// The hosts that one host is connected to on both planes, each with the address from which it has proved its key.
pub(super) type Links = BTreeMap<NodeId, Addresses>;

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

/// Returns the local addresses that `host` binds: `bind`, or else all interfaces, because DHCP may change its address.
/// It binds only its own address if that is a loopback address, or another host on this machine needs the same ports.
pub(crate) fn bind_addresses(roster: &Roster, host: &Host, bind: Option<&Address>) -> Addresses {
    let own = host.current_address();
    let ports = own.ports(roster.ports);
    let others = roster.hosts.iter().map(Host::current_address).filter(|other| *other != own);

    let shares_ports = others
        .clone()
        .any(|other| other.fixed_ip().is_some_and(is_local) && other.ports(roster.ports) == ports);
    let reaches_all =
        |ip: &IpAddr| others.filter_map(|other| other.ip()).all(|other| other.is_ipv4() == ip.is_ipv4());
    let loopback = own.fixed_ip().filter(IpAddr::is_loopback);
    let only = loopback.or(own.ip().filter(|ip| shares_ports && is_local(*ip)).filter(reaches_all));
    with_ports(
        bind.and_then(Address::ip).or(only).unwrap_or_else(any_interface),
        bind.map_or(ports, |bind| bind.ports(ports)),
    )
}

/// Returns the hosts of `roster` with their targets on `plane`. Those include the addresses in the cluster file, `seed`,
/// because only an operator knows where the hosts are if all have moved at once.
pub(super) fn peers_of(roster: &Roster, seed: &Roster, plane: Plane) -> Peers {
    let targets = |host: &Host| {
        let listed = [roster, seed]
            .into_iter()
            .filter_map(|roster| Some((roster.host(host.node)?.addresses(), roster.ports)));
        distinct(listed.flat_map(|(addresses, ports)| Vec::from_iter(udp_targets(&addresses, ports, plane))))
    };
    roster.hosts.iter().map(|host| (host.node, targets(host))).collect()
}

impl Cluster {
    /// Makes the transports use `roster`, unless they have a newer one.
    pub(super) fn apply(&self, roster: &Roster) -> Result<(), Error> {
        {
            let mut applied = self.applied.lock();
            if roster.position() <= applied.position() {
                return Ok(());
            }
            applied.clone_from(roster);
        }
        self.connect()
    }

    pub(super) fn quic(&self, plane: Plane) -> &Arc<QuicTransport> {
        let Some(transport) = self.planes.quic(plane) else { unreachable!("a daemon binds its own sockets") };
        transport
    }

    /// Configures the transports with the current peers and keys.
    pub(crate) fn connect(&self) -> Result<(), Error> {
        let roster = self.applied.lock();
        if roster.host(self.local.node).is_none() {
            return Ok(());
        }

        let sightings = self.sightings.borrow().clone();
        let peers = |plane| {
            let mut peers = peers_of(&roster, &self.local.seed, plane);
            for (node, targets) in &mut peers {
                let seen = sightings.get(node).into_iter().flatten().map(|seen| seen.on(plane).into());
                *targets = distinct(targets.drain(..).chain(seen));
            }
            if plane == Plane::Learning {
                peers.extend(roster.trainers.nodes().map(|trainer| (trainer, Vec::new())));
            }
            peers
        };
        let identity = roster.identity(self.local.node, self.local.key.clone());
        self.planes.reconfigure(&identity, peers).map_err(|error| Error::Unavailable(error.to_string()))
    }

    pub(super) fn links(&self) -> Links {
        let link = |node| {
            let learning = self.quic(Plane::Learning).udp_address_of(node)?;
            let replication = self.quic(Plane::Replication).udp_address_of(node)?;
            Some((node, Addresses { learning, replication }))
        };
        self.planes.replication.peers().into_iter().filter_map(link).collect()
    }

    /// Takes from the peers' `links` where they see this host, and the hosts that it is not connected to.
    pub(super) fn learn_sightings<'a>(&self, links: impl Iterator<Item = &'a Links>) -> Result<(), Error> {
        let own = self.links();
        let mut sightings = BTreeMap::<NodeId, Vec<Addresses>>::new();
        for (node, seen) in links.flatten().filter(|(node, _)| !own.contains_key(node)) {
            let known = sightings.entry(*node).or_default();
            if known.len() < MAX_SIGHTINGS && !known.contains(seen) {
                known.push(*seen);
            }
        }

        if *self.sightings.borrow() == sightings {
            return Ok(());
        }
        self.sightings.send_replace(sightings);
        self.connect()
    }

    /// Has the leader record the `advertised` addresses of this host, and from then on where its peers see it.
    pub(crate) async fn publish_address(&self, advertised: Option<AddressList>) -> ! {
        let node = self.local.node;
        if let Some(address) = advertised {
            let is_pending = || self.roster().host(node).is_some_and(|own| own.address != address);
            while is_pending() && self.operate(Operation::SetAddress(node, address.clone())).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
        }

        let mut sightings = self.sightings.subscribe();
        let mut file = self.file.subscribe();
        loop {
            if let Some(operation) = self.relocation() {
                // If this fails, the next turn repeats it.
                let _ = self.operate(operation).await;
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                _ = sightings.changed() => {}
                _ = file.changed() => {}
            }
        }
    }

    /// Waits until an operator gives this host an address for which it needs other sockets. `listed` is its address so
    /// far, and `bind` the option of `serve`. A change to a port that is taken is undone, because the host could not start.
    pub(crate) async fn until_other_sockets(&self, mut listed: AddressList, bind: Option<&Address>) {
        let node = self.local.node;
        let mut file = self.file.subscribe();
        loop {
            let roster = file.borrow_and_update().roster.clone();
            let Some(own) = roster.host(node).filter(|own| own.address != listed) else {
                // Waiting cannot fail, because `self` owns the sender.
                let _ = file.changed().await;
                continue;
            };

            let wanted = bind_addresses(&roster, own, bind);
            if wanted == self.local.bind {
                listed = own.address.clone();
                continue;
            }
            let Some(error) = self.bind_error(wanted) else { return };

            (self.local.log)(format!(
                "cannot bind the ports of {} ({error}); going back to {listed}",
                own.address
            ));
            while self.operate(Operation::SetAddress(node, listed.clone())).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Tries those of the `wanted` ports that this host does not hold itself.
    fn bind_error(&self, wanted: Addresses) -> Option<std::io::Error> {
        let held = [self.local.bind.learning.port(), self.local.bind.replication.port()];
        let mut new =
            [wanted.learning, wanted.replication].into_iter().filter(|new| !held.contains(&new.port()));
        new.find_map(|address| UdpSocket::bind(address).err())
    }

    /// Returns the operation that corrects where the roster says that this host was seen, if that is wrong.
    fn relocation(&self) -> Option<Operation> {
        let own = self.roster().host(self.local.node)?.clone();
        let mut seen = self.sightings.borrow().get(&own.node)?.clone();
        // Otherwise one of the connections is from before a move.
        seen.retain(|seen| seen.learning.ip() == seen.replication.ip());
        let mut sightings: Vec<IpAddr> = seen.iter().map(|seen| seen.replication.ip()).collect();
        // A machine with several interfaces may send from another address than the one at which it is dialled.
        let binds_all = self.local.bind.replication.ip().is_unspecified();
        sightings.extend(own.address.first().ip().filter(|ip| binds_all && is_local(*ip)));

        let seen_at = own.located(&sightings);
        (seen_at != own.seen_at).then_some(Operation::SeenAt(seen_at))
    }

    /// Returns the TCP ports for trainers whose UDP gets no answer. A cluster without trainers opens none.
    fn tcp_ports(&self, roster: &Roster) -> BTreeSet<u16> {
        let own = roster.host(self.local.node).filter(|_| !roster.trainers.public_keys.is_empty());
        own.into_iter()
            .flat_map(|own| own.address.tcp_ports().chain([self.local.bind.learning.port()]))
            .collect()
    }

    pub(crate) async fn accept_tunnels(&self) -> ! {
        let mut file = self.file.subscribe();
        loop {
            let ports = self.tcp_ports(&self.roster());
            let changed = async { drop(file.wait_for(|file| self.tcp_ports(&file.roster) != ports).await) };
            tokio::select! {
                () = changed => {}
                _ = join_all(ports.iter().map(|port| self.listen_on_tcp(*port))), if !ports.is_empty() => {}
            }
        }
    }

    /// A port that cannot be bound does not stop the host, because most trainers do not need it.
    async fn listen_on_tcp(&self, port: u16) -> ! {
        let address = SocketAddr::new(self.local.bind.learning.ip(), port);
        let mut has_warned = false;
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => self.quic(Plane::Learning).listen_on_tcp(listener).await,
                Err(error) if !std::mem::replace(&mut has_warned, true) => (self.local.log)(format!(
                    "warning: cannot listen on TCP port {port} for trainers without UDP ({error}); if they need it, free \
                     or forward it, or name another with `checkpoint-store member address`"
                )),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}
