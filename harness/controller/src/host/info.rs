//! Checks whether this host meets a node's requirements. Changes nothing, but briefly binds ports to test
//! them.

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::{fs, io};

use node::board::Board;
use node::{capture, control, offload};
use replication::Digest;
use serde::{Deserialize, Serialize};
use workloads::federated::shard::ShardId;

use crate::data;
use crate::host::capability::{self, NET_RAW};
use crate::host::machine::Machine;

/// A node's requirements on its host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Needs {
    pub address: Ipv4Addr,
    /// UDP ports that the node binds.
    pub ports: Vec<u16>,
    /// TCP ports that the node listens on.
    pub tcp_ports: Vec<u16>,
    /// Path of the dataset, if the node needs one.
    pub data: Option<PathBuf>,
    /// The shard of the dataset that the node needs.
    pub piece: Option<ShardId>,
}

/// What a host reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInfo {
    pub version: String,
    /// Version of the control protocol.
    pub protocol: u32,
    pub machine: Machine,
    /// The current hardware status.
    pub board: Board,
    pub interfaces: Vec<String>,
    /// The interface that has the node's address.
    pub interface: Option<String>,
    /// The kernel driver of that interface, unless it is virtual.
    pub driver: Option<String>,
    /// UDP ports that cannot be bound, each with the OS error.
    pub refused_ports: Vec<(u16, String)>,
    /// TCP ports that cannot be bound, each with the OS error.
    pub refused_tcp_ports: Vec<(u16, String)>,
    /// The offloads that are enabled on the interface with the node's address. With offloads on, a capture
    /// sees merged packets instead of the packets on the wire.
    pub offloads: Vec<String>,
    pub program_bytes: u64,
    /// BLAKE3 digest of the binary, which identifies the build.
    pub program_digest: Option<Digest>,
    pub has_torch: bool,
    pub data_refused: Option<String>,
    /// What the files of `--data` are, if they were accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataset: Option<data::Dataset>,
    /// The Linux capabilities that the program lacks for capturing packets. `None` if it has them all.
    pub missing_capabilities: Option<String>,
}

/// Path of this program's executable.
const PROGRAM: &str = "/proc/self/exe";

/// Returns the names of the offloads enabled on `interface`.
fn offloads(interface: &str) -> Vec<String> {
    let state = offload::state(interface).unwrap_or_default();
    state.into_iter().filter(|(_, on)| *on).map(|(name, _)| name.to_owned()).collect()
}

fn driver(interface: &str) -> Option<String> {
    let folder = fs::read_link(format!("/sys/class/net/{interface}/device/driver")).ok()?;
    Some(folder.file_name()?.display().to_string())
}

/// Returns the `ports` that cannot be bound at `address`, each with the OS error. Returns no ports if
/// `address` is `None`.
fn refused<T>(
    address: Option<Ipv4Addr>,
    ports: &[u16],
    bind: impl Fn((Ipv4Addr, u16)) -> io::Result<T>,
) -> Vec<(u16, String)> {
    let refused = |port: &u16| Some((*port, bind((address?, *port)).err()?.to_string()));
    ports.iter().filter_map(refused).collect()
}

impl HostInfo {
    /// Checks this machine against `needs`.
    #[must_use]
    pub fn of(needs: &Needs) -> Self {
        let interfaces = capture::interfaces();
        let has = |interface: &&pnet_datalink::NetworkInterface| {
            interface.ips.iter().any(|network| network.ip() == IpAddr::from(needs.address))
        };
        let own = interfaces.iter().find(has);

        // Ignore the offloads of loopback. A capture there sees merged packets whether they are on or off.
        let on_wire = own.filter(|interface| !interface.is_loopback());
        let offloads = on_wire.map(|interface| offloads(&interface.name)).unwrap_or_default();
        let interface = own.map(|interface| interface.name.clone());

        // Test the ports only if the host has the node's address. Otherwise every bind would fail, all for
        // the same reason.
        let address = interface.is_some().then_some(needs.address);
        let data = needs.data.as_deref().map(|path| data::check(path, needs.piece.as_slice()));

        Self {
            version: env!("CARGO_PKG_VERSION").into(),
            protocol: control::VERSION,
            machine: Machine::this(),
            board: Board::this(),
            refused_ports: refused(address, &needs.ports, UdpSocket::bind),
            refused_tcp_ports: refused(address, &needs.tcp_ports, TcpListener::bind),
            program_bytes: fs::metadata(PROGRAM).map_or(0, |file| file.len()),
            program_digest: fs::read(PROGRAM).ok().map(|bytes| Digest::of(&bytes)),
            has_torch: cfg!(feature = "torch"),
            offloads,
            data_refused: data.clone().and_then(Result::err).map(|error| error.to_string()),
            dataset: data.and_then(Result::ok),
            missing_capabilities: capability::missing(&[NET_RAW]),
            driver: interface.as_deref().and_then(driver),
            interface,
            interfaces: interfaces.into_iter().map(|interface| interface.name).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_address_or_a_port_in_use_is_reported() {
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let listening = TcpListener::bind("127.0.0.1:0").unwrap();
        let tcp_port = listening.local_addr().unwrap().port();
        let needs = Needs {
            address: Ipv4Addr::LOCALHOST,
            ports: vec![port],
            tcp_ports: vec![tcp_port],
            data: None,
            piece: None,
        };
        let info = HostInfo::of(&needs);
        assert_eq!(info.interface.as_deref(), Some("lo"));
        assert_eq!((info.refused_ports[0].0, info.refused_tcp_ports[0].0), (port, tcp_port));
        let info = HostInfo::of(&Needs { address: Ipv4Addr::new(192, 0, 2, 1), ..needs });
        assert_eq!((info.interface, info.refused_ports, info.refused_tcp_ports), (None, vec![], vec![]));
    }
}
