//! Lists network interfaces and reads their counters from `/proc`.

use std::io;

use pnet_datalink::NetworkInterface;
use serde::{Deserialize, Serialize};

use crate::offload;

/// Returns the interfaces of the calling thread's network namespace, each with all its addresses.
///
/// The system lists an address alias (`eth0:1`) as a separate interface. This function merges each alias into
/// its real interface.
#[must_use]
pub fn interfaces() -> Vec<NetworkInterface> {
    of_labels(pnet_datalink::interfaces())
}

/// Merges each address alias in `listed` (such as `eth0:1`) into its real interface (`eth0`). An alias is
/// recognised by a colon in its name or by the interface index 0.
fn of_labels(listed: Vec<NetworkInterface>) -> Vec<NetworkInterface> {
    let is_label = |listed: &NetworkInterface| listed.index == 0 || listed.name.contains(':');
    let (labels, mut real): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_label);
    for label in labels {
        let owners = real.iter_mut().filter(|interface| label.name.starts_with(&interface.name));
        if let Some(owner) = owners.max_by_key(|interface| interface.name.len()) {
            owner.ips.extend(label.ips);
        }
    }
    real
}

/// The kernel's packet and byte counters of an interface. An Ethernet header per packet is subtracted from the
/// bytes. They then equal a capture's [`Count`](super::Count) on a virtual link, but not with every driver.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceCounts {
    pub sent_packets: u64,
    pub sent_bytes: u64,
    pub received_packets: u64,
    pub received_bytes: u64,
}

impl InterfaceCounts {
    /// Reads the counters of `interface` in the calling thread's network namespace.
    ///
    /// # Errors
    /// If there is no such interface.
    pub fn of(interface: &str) -> io::Result<Self> {
        let text = std::fs::read_to_string("/proc/thread-self/net/dev")?;
        parse(&text, interface, offload::header_bytes(interface)?)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            sent_packets: self.sent_packets.saturating_sub(earlier.sent_packets),
            sent_bytes: self.sent_bytes.saturating_sub(earlier.sent_bytes),
            received_packets: self.received_packets.saturating_sub(earlier.received_packets),
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
        }
    }
}

/// Parses the line of `interface` in `/proc/net/dev`. The line has eight counters for received traffic and
/// then eight for sent traffic; each group starts with bytes and packets. Subtracts `header_bytes` of
/// link-layer header per packet.
fn parse(text: &str, interface: &str, header_bytes: u64) -> Option<InterfaceCounts> {
    let numbers = text.lines().find_map(|line| {
        let (name, numbers) = line.split_once(':')?;
        (name.trim() == interface).then_some(numbers)
    })?;
    let numbers: Vec<u64> = numbers.split_whitespace().map_while(|number| number.parse().ok()).collect();
    let &[received_bytes, received_packets, _, _, _, _, _, _, sent_bytes, sent_packets, ..] =
        numbers.as_slice()
    else {
        return None;
    };
    let behind_headers = |bytes: u64, packets: u64| bytes.saturating_sub(packets * header_bytes);
    Some(InterfaceCounts {
        sent_packets,
        sent_bytes: behind_headers(sent_bytes, sent_packets),
        received_packets,
        received_bytes: behind_headers(received_bytes, received_packets),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_parsed_and_link_headers_are_subtracted() {
        let text = "Inter-| Receive\n face |bytes packets\n  eth0: 1014 1 0 0 0 0 0 0 2028 2 0 0 0 0 0 0\n";
        let expected =
            InterfaceCounts { sent_packets: 2, sent_bytes: 2000, received_packets: 1, received_bytes: 1000 };
        assert_eq!(parse(text, "eth0", 14), Some(expected));
        assert_eq!(parse(text, "eth", 14), None);
        assert_eq!(parse("eth0: 1 2", "eth0", 14), None);
        assert_eq!(expected.since(expected), InterfaceCounts::default());
    }

    #[test]
    fn a_labelled_address_belongs_to_its_interface() {
        let listed = |name: &str, index, address: &str| NetworkInterface {
            name: name.into(),
            description: String::new(),
            index,
            mac: None,
            ips: vec![address.parse().unwrap()],
            flags: 0,
        };
        let found = of_labels(vec![
            listed("eth1", 2, "10.0.0.1/24"),
            listed("eth1:vip", 2, "10.0.0.2/24"),
            listed("eth10", 3, "10.0.1.1/24"),
            listed("eth10vip", 0, "10.0.1.2/24"),
        ]);
        let found: Vec<(&str, usize)> =
            found.iter().map(|interface| (interface.name.as_str(), interface.ips.len())).collect();
        assert_eq!(found, [("eth1", 2), ("eth10", 2)]);
    }

    #[test]
    fn a_missing_interface_is_an_error() {
        assert!(InterfaceCounts::of("nothere0").is_err());
        InterfaceCounts::of("lo").unwrap();
    }
}
