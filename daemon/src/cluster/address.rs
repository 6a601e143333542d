//! The network addresses of a host.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use transport::identity::Plane;

const MAX_ADDRESSES: usize = 8;
const TCP_PREFIX: &str = "tcp://";

/// A host name or an IP address, optionally with a port: `pi-1`, `10.0.0.1:7000`, `[fd00::1]:7000`. A host
/// needs two UDP ports, so an address with port P stands for the ports P and P + 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    host: String,
    port: Option<u16>,
}

/// The two UDP ports of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// The port for elections and checkpoint replication.
    pub replication: u16,
    /// The port for other requests between daemons, such as status queries and Flower messages.
    pub learning: u16,
}

impl Default for Ports {
    fn default() -> Self {
        Self { replication: 5000, learning: 8080 }
    }
}

impl Ports {
    pub(crate) fn on(self, plane: Plane) -> u16 {
        match plane {
            Plane::Learning => self.learning,
            Plane::Replication => self.replication,
        }
    }
}

impl Address {
    /// Returns the host name or IP address, without the port.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the IP address, or `None` if the address is a host name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the host's two UDP ports, or `default` if the address does not specify a port.
    #[must_use]
    pub fn ports(&self, default: Ports) -> Ports {
        self.port.map_or(default, |port| Ports { replication: port, learning: port + 1 })
    }

    /// Like [`ip`](Self::ip), but also knows the names that mean this machine everywhere (RFC 6761, section 6.3).
    /// Other names are not resolved, because Debian maps a machine's own name to a loopback address.
    pub(super) fn fixed_ip(&self) -> Option<IpAddr> {
        match self.host.as_str() {
            "ip6-localhost" | "ip6-loopback" => Some(Ipv6Addr::LOCALHOST.into()),
            "localhost" | "localhost.localdomain" => Some(Ipv4Addr::LOCALHOST.into()),
            name if name.ends_with(".localhost") => Some(Ipv4Addr::LOCALHOST.into()),
            _ => self.ip(),
        }
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.fixed_ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Returns the URL of an HTTP server that listens at `socket` on this host, unless that is out of others' reach.
    pub(super) fn url_of(&self, socket: SocketAddr) -> Option<String> {
        if socket.ip().is_unspecified() {
            return Some(format!("http://{}/", Self { host: self.host.clone(), port: Some(socket.port()) }));
        }
        (self.is_loopback() || !socket.ip().is_loopback()).then(|| format!("http://{socket}/"))
    }

    pub(crate) fn shares_a_port_with(&self, other: &Self, default: Ports) -> bool {
        let [own, others] = [self, other]
            .map(|address| address.ports(default))
            .map(|ports| [ports.replication, ports.learning]);
        self.host == other.host && own.iter().any(|port| others.contains(port))
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if text.parse::<Ipv6Addr>().is_err() && !text.ends_with(']') => {
                (host, Some(port))
            }
            _ => (text, None),
        };

        let port = port.map(|port| port.parse().ok().filter(|port| (1..u16::MAX).contains(port)));
        let port = port.map(|port| port.ok_or("the port must be from 1 to 65534")).transpose()?;

        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        // Require a letter, so that a mistyped IPv4 address is not accepted as a name.
        let is_name = host.len() < 254
            && host.split('.').all(is_label)
            && host.contains(|c: char| c.is_ascii_alphabetic());

        match host.parse::<IpAddr>() {
            Ok(ip) => Ok(Self { host: ip.to_canonical().to_string(), port }),
            Err(_) if is_name => Ok(Self { host: host.to_ascii_lowercase(), port }),
            Err(_) => {
                Err("expected a host name or an IP address, such as pi-1, 10.0.0.1:7000 or [fd00::1]:7000"
                    .into())
            }
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map_err(|problem| format!("{text:?}: {problem}"))
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

/// All addresses of a host, separated by commas: `10.0.0.1,vpn.example.org:7000,tcp://example.org:443`.
///
/// The first one has the ports that the host binds. A trainer whose UDP gets no answer dials the entries with
/// `tcp://`, or if there are none, the second port of each address over TCP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressList {
    /// Never empty.
    udp: Vec<Address>,
    /// Each has a port.
    tcp: Vec<Address>,
}

impl AddressList {
    /// Returns the host's own address, as opposed to those that are forwarded to it.
    #[must_use]
    pub fn first(&self) -> &Address {
        &self.udp[0]
    }

    pub(crate) fn udp(&self) -> &[Address] {
        &self.udp
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Address> {
        self.udp.iter().chain(&self.tcp)
    }

    /// Returns the hosts and ports that a trainer dials over TCP.
    pub(super) fn tcp(&self, default: Ports) -> Vec<(&str, u16)> {
        if self.tcp.is_empty() {
            return self
                .udp
                .iter()
                .map(|address| (address.host(), address.ports(default).learning))
                .collect();
        }
        self.tcp.iter().filter_map(|address| Some((address.host(), address.port?))).collect()
    }

    /// Returns the ports of the entries with `tcp://`.
    pub(super) fn tcp_ports(&self) -> impl Iterator<Item = u16> {
        self.tcp.iter().filter_map(|address| address.port)
    }

    /// Follows the first address to `ip`, also in the entries with `tcp://`. The old one stays second if there is room.
    pub(super) fn move_to(&mut self, ip: IpAddr) {
        let old = self.first().clone();
        for address in self.tcp.iter_mut().filter(|address| address.host == old.host) {
            address.host = ip.to_string();
        }

        if self.all().count() == MAX_ADDRESSES {
            self.udp.remove(0);
        }
        self.udp.insert(0, Address { host: ip.to_string(), ..old });
    }
}

impl FromStr for AddressList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.split(',').count() > MAX_ADDRESSES {
            return Err(format!("a host has at most {MAX_ADDRESSES} addresses"));
        }

        let mut list = Self { udp: Vec::new(), tcp: Vec::new() };
        for entry in text.split(',').map(str::trim) {
            match entry.strip_prefix(TCP_PREFIX) {
                Some(address) => list.tcp.push(address.parse()?),
                None => list.udp.push(entry.parse()?),
            }
        }

        if list.udp.is_empty() || list.tcp.iter().any(|address| address.port.is_none()) {
            return Err(
                "a TCP address needs a port, and a plain address before it: pi-1,tcp://pi-1:443".into()
            );
        }
        Ok(list)
    }
}

impl fmt::Display for AddressList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let udp = self.udp.iter().map(Address::to_string);
        let tcp = self.tcp.iter().map(|address| format!("{TCP_PREFIX}{address}"));
        f.write_str(&Vec::from_iter(udp.chain(tcp)).join(","))
    }
}

impl TryFrom<String> for AddressList {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map_err(|problem| format!("{text:?}: {problem}"))
    }
}

impl From<AddressList> for String {
    fn from(list: AddressList) -> Self {
        list.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_uses_the_learning_port_unless_the_list_names_another() {
        let list = |text: &str| text.parse::<AddressList>();
        assert_eq!(list("a, b:7000").unwrap().tcp(Ports::default()), [("a", 8080), ("b", 7001)]);
        assert_eq!(list("a,tcp://b:443").unwrap().tcp(Ports::default()), [("b", 443)]);
        for text in ["a,", "tcp://a:443", "a,tcp://a", "a,b,c,d,e,f,g,h,i"] {
            assert!(list(text).is_err(), "{text}");
        }

        let mut full = list("a,b,c,d,e,f,g,tcp://a:443").unwrap();
        full.move_to("::1".parse().unwrap());
        assert_eq!(full.to_string(), "::1,b,c,d,e,f,g,tcp://[::1]:443");
    }

    #[test]
    fn a_url_never_leads_to_the_loopback_address_of_another_machine() {
        for (host, socket, url) in [
            ("pi-1:7000", "0.0.0.0:9466", Some("http://pi-1:9466/")),
            ("fd00::1", "[::]:9466", Some("http://[fd00::1]:9466/")),
            ("pi-1", "10.0.0.1:80", Some("http://10.0.0.1:80/")),
            ("127.0.0.2", "127.0.0.2:9465", Some("http://127.0.0.2:9465/")),
            ("pi-1", "127.0.0.1:9465", None),
        ] {
            assert_eq!(host.parse::<Address>().unwrap().url_of(socket.parse().unwrap()).as_deref(), url);
        }
    }

    #[test]
    fn names_and_both_address_families_are_read_with_and_without_a_port() {
        for text in
            ["pi-1", "pi-1.example.org:7000", "10.0.0.1", "10.0.0.1:7000", "fd00::1", "[fd00::1]:7000"]
        {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        assert_eq!("[FD00:0::1]".parse::<Address>(), "fd00::1".parse());
        for text in ["", "10.0.0.256", "a b", "pi:0", "pi:65535", "pi:x", "http://pi", "pi\"", ":7000"] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
