//! Starts a node's part of an external system, and measures its memory and traffic.

use std::fs;
use std::sync::Arc;

use anyhow::Context as _;
use external::{Host, Peer, Setup, Tuning};
use schema::rows::DATAGRAM_HEADER_BYTES;
use transport::Traffic;

use crate::control::{Start, Status};
use crate::meter;

/// The adapter and the servers on this node.
#[derive(Debug, Clone)]
pub(super) struct LocalSystem {
    pub(super) host: Arc<Host>,
    /// The namespace's counters when this process started. They survive a restart of the node.
    before: Volume,
}

impl LocalSystem {
    /// Starts the plan's external system, if it has one. Call it before the node binds its own sockets.
    pub(super) async fn start(start: &Start) -> anyhow::Result<Option<Self>> {
        let plan = &start.plan;
        let Some(system) = plan.system() else { return Ok(None) };
        // The controller cannot check this for a remote host.
        system.check_installed()?;
        let disk = plan.disk.as_ref().context("the plan has no folder for the store")?;
        let setup = Setup {
            node: start.node,
            nodes: plan.members.iter().map(|member| Peer { node: member.node, address: member.ip }).collect(),
            dir: disk.folder(start.node),
            shared_dir: disk.dir.join("shared"),
            secret: start.identity.shared_secret().context("the node was given no secret")?.into(),
            tuning: Tuning::of(&plan.backend.common),
            checkpoint_bytes: plan.job().map_or(0, |job| job.parameter_bytes),
            log: None,
        };
        let before = Volume::read().context("cannot read the network counters in /proc")?;
        Ok(Some(Self { host: Arc::new(Host::start(system, setup).await?), before }))
    }

    /// Adds the memory of the system's processes to `status`.
    pub(super) fn add_usage(&self, status: &mut Status) {
        for usage in meter::descendants(std::process::id()).into_iter().filter_map(meter::usage_of) {
            status.usage.rss_bytes += usage.rss_bytes;
            status.usage.rss_peak_bytes += usage.rss_peak_bytes;
        }
    }

    /// Adds the system's traffic to the bulk lane of the replication plane in `status`. It is what this node has
    /// exchanged with others, minus the payload of its own transports.
    pub(super) fn add_traffic(&self, status: &mut Status) {
        let Some(now) = Volume::read() else { return };
        let lanes = |traffic: &Traffic| [traffic.control, traffic.bulk, traffic.unconnected];
        let own = [lanes(&status.learning), lanes(&status.replication)].concat();
        let own_sent_bytes: u64 = own.iter().map(|lane| lane.sent_bytes).sum();
        let own_received_bytes: u64 = own.iter().map(|lane| lane.received_bytes).sum();
        let bulk = &mut status.replication.bulk;
        bulk.sent_bytes += now.sent_bytes.saturating_sub(self.before.sent_bytes + own_sent_bytes);
        bulk.received_bytes +=
            now.received_bytes.saturating_sub(self.before.received_bytes + own_received_bytes);
    }
}

/// The bytes of the IP packets that this network namespace has exchanged with others, without the headers of UDP
/// datagrams. The counters of the IP layer are used because, like the transports, they include the packets that a
/// full queue then drops. An interface's counters do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Volume {
    sent_bytes: u64,
    received_bytes: u64,
}

impl Volume {
    fn read() -> Option<Self> {
        let [devices, netstat, snmp] =
            ["dev", "netstat", "snmp"].map(|file| fs::read_to_string(format!("/proc/self/net/{file}")).ok());
        Self::parse(&devices?, &netstat?, &snmp?)
    }

    fn parse(devices: &str, netstat: &str, snmp: &str) -> Option<Self> {
        let loopback = devices.lines().find_map(|line| line.trim_start().strip_prefix("lo:"))?;
        let loopback_bytes: u64 = loopback.split_whitespace().next()?.parse().ok()?;
        let bytes = |octets, datagrams| {
            let header_bytes = counter(snmp, "Udp:", datagrams)? * DATAGRAM_HEADER_BYTES;
            Some(counter(netstat, "IpExt:", octets)?.saturating_sub(loopback_bytes + header_bytes))
        };
        Some(Self {
            sent_bytes: bytes("OutOctets", "OutDatagrams")?,
            received_bytes: bytes("InOctets", "InDatagrams")?,
        })
    }
}

/// Finds a counter in a `/proc` file that has, for each `group`, a line of names and then a line of values.
fn counter(text: &str, group: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix(group)).map(str::split_whitespace);
    let names = lines.next()?;
    let values = lines.next()?;
    let (_, value) = names.zip(values).find(|(known, _)| *known == name)?;
    value.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_traffic_and_udp_headers_are_left_out() {
        let devices = "Inter-| Receive\n    lo: 500 5 0 0 0 0 0 0 500 5\n  eth0: 9 9 0";
        let netstat = "TcpExt: InOctets\nTcpExt: 1\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 2000 3000";
        let snmp = "Udp: InDatagrams NoPorts OutDatagrams\nUdp: 10 0 20\nUdpLite: InDatagrams\nUdpLite: 7";
        let expected = Volume { sent_bytes: 3000 - 500 - 20 * 28, received_bytes: 2000 - 500 - 10 * 28 };
        assert_eq!(Volume::parse(devices, netstat, snmp), Some(expected));
        assert!(Volume::read().is_some());
    }
}
