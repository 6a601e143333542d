//! The places at which a peer may be reached, and why it was not.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use support::NodeId;

/// The targets of each peer, the preferred one first. A peer without any may connect, but is never dialled.
pub type Peers = BTreeMap<NodeId, Vec<Target>>;

/// One place at which a peer may be reached. A wrong one does no harm, because only its key identifies the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// An IP address, or a name that is resolved for each attempt.
    pub host: String,
    pub port: u16,
    pub via: Via,
}

/// What carries the datagrams of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Via {
    Udp,
    /// A TCP connection, which is used only if UDP gets no answer. The peer must
    /// [accept it](super::QuicTransport::listen_on_tcp).
    Tcp(Option<Proxy>),
}

/// An HTTP proxy that supports the method CONNECT (RFC 9110, section 9.3.6).
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    pub host: String,
    pub port: u16,
    /// The value of the header `Proxy-Authorization`. It is never printed.
    pub authorization: Option<String>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&authority(&self.host, self.port))
    }
}

/// Joins a host and a port as in a URL.
pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Undoes the mapping of an IPv4 address by a dual-stack socket.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
        IpAddr::V6(_) => address,
    }
}

/// Returns `address` as a socket for both IP versions names it.
pub(super) fn as_ipv6(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(address) => (address.ip().to_ipv6_mapped(), address.port()).into(),
        SocketAddr::V6(_) => address,
    }
}

/// Returns whether `address` stands for a tunnel. Those have multicast addresses, which no real peer can have.
pub(super) fn is_alias(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_multicast()
}

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port(), via: Via::Udp }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = authority(&self.host, self.port);
        match &self.via {
            Via::Udp => write!(f, "UDP {place}"),
            Via::Tcp(None) => write!(f, "TCP {place}"),
            Via::Tcp(Some(proxy)) => write!(f, "TCP {place} through {proxy:?}"),
        }
    }
}

/// Why an attempt to connect to a peer has failed. A later variant says more about the peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum ConnectFailure {
    #[error("no such name")]
    NoSuchName,
    /// The socket is bound to an IPv4 address and the peer has only IPv6, or the other way round.
    #[error("of the other IP version")]
    OtherIpVersion,
    /// The peer is down, or packets do not get through.
    #[error("no answer")]
    NoAnswer,
    /// Nothing listens at the port, or a firewall rejects the packets.
    #[error("refused")]
    PortClosed,
    /// The proxy itself was not reached.
    #[error("{0} (the proxy)")]
    NoProxy(Box<Self>),
    /// The proxy has answered with this HTTP status instead of connecting.
    #[error("refused by the proxy with status {0}")]
    ProxyStatus(u16),
    /// Another program, or the other plane, answers at the peer's address.
    #[error("another service answers")]
    Protocol,
    /// Whoever answers at the peer's address does not have the peer's key.
    #[error("wrong key")]
    WrongKey,
    #[error("it does not know this machine's key")]
    UnknownToPeer,
    /// The peer has [revoked](crate::identity::Revoked) this node's key.
    #[error("it has removed this machine from the cluster")]
    Revoked { generation: u32 },
    #[error("it has wire format {theirs}, and this machine {ours}")]
    Version { ours: u8, theirs: u8 },
    /// The keys are valid, but one node refused the other for the given reason.
    #[error("the connection was refused ({0})")]
    Refused(String),
    /// The peer is connected to another process with this node's id. The text says where that process runs.
    #[error("{0}")]
    AlreadyRunning(String),
}
