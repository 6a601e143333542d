//! Checks for the Linux capabilities that this process needs, and explains how to grant them.

use rustix::thread::{CapabilitySet, capabilities};

/// Needed to open raw sockets.
pub const NET_RAW: Capability = Capability("CAP_NET_RAW", CapabilitySet::NET_RAW);
/// Needed to create and configure interfaces.
pub const NET_ADMIN: Capability = Capability("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN);
/// Needed to create namespaces.
pub const SYS_ADMIN: Capability = Capability("CAP_SYS_ADMIN", CapabilitySet::SYS_ADMIN);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capability(&'static str, CapabilitySet);

/// Returns the names of the `needed` capabilities that this thread lacks, joined by "and", or `None` if it
/// has them all.
#[must_use]
pub fn missing(needed: &[Capability]) -> Option<String> {
    let effective = capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    let missing: Vec<&str> =
        needed.iter().filter(|capability| !effective.contains(capability.1)).map(|lack| lack.0).collect();
    (!missing.is_empty()).then(|| missing.join(" and "))
}

/// The command that grants the capabilities for packet capture. The program's path follows it.
pub const CAPTURE_SETCAP: &str = "sudo setcap cap_net_raw,cap_net_admin=ep";

#[must_use]
pub fn capture_remedy() -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| "harness".into());
    let program = schema::shell::line(&[program.display().to_string()]);
    format!("run as root, or grant the capabilities once: {CAPTURE_SETCAP} {program}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_capabilities_are_reported_missing() {
        assert_eq!(missing(&[]), None);
        let unknown = Capability("CAP_OF_TOMORROW", CapabilitySet::from_bits_retain(1 << 63));
        assert_eq!(missing(&[unknown, unknown]).unwrap(), "CAP_OF_TOMORROW and CAP_OF_TOMORROW");
    }

    #[test]
    fn the_remedy_names_the_program() {
        let remedy = capture_remedy();
        assert!(remedy.contains("setcap cap_net_raw,cap_net_admin=ep /"), "{remedy}");
    }
}
