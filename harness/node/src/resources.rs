//! Measures the resources of the machine that a node runs on.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use replication::Digest;
use replication::config::Resources;

use crate::{clock, meter};

/// The bandwidth that is assumed for loopback and for any other link of unknown speed: 1 Gbit/s.
pub const DEFAULT_BANDWIDTH_BITS_PER_S: u64 = 1_000_000_000;
/// The CPU speed is measured by repeatedly hashing a buffer of this size.
const HASHED_BYTES: usize = 1 << 20;
/// How much CPU time the measurement of the CPU speed takes.
const HASHING_NS: u64 = 20_000_000;

/// Measures this machine's CPU speed, memory and power source, and the bandwidth of the interface that has
/// `address`. Takes about 20 ms of CPU time.
#[must_use]
pub fn measure(address: Ipv4Addr) -> Resources {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    Resources {
        cpu_mb_per_s: rounded(hashing_mb_per_s()).saturating_mul(cores),
        memory_bytes: meter::field_bytes(&memory, "MemTotal:"),
        bandwidth_bits_per_s: bandwidth(address).unwrap_or(DEFAULT_BANDWIDTH_BITS_PER_S),
        mains_power: mains_power(Path::new("/sys/class/power_supply")),
    }
}

/// Measures the hashing speed of one core as the best of many samples. Uses CPU time, so that other nodes on
/// the same cores do not lower the result.
fn hashing_mb_per_s() -> u64 {
    let bytes = vec![0x5a_u8; HASHED_BYTES];
    let begun = clock::thread_cpu_ns();
    let mut fastest_ns = u64::MAX;
    let mut before = begun;
    while before - begun < HASHING_NS {
        std::hint::black_box(Digest::of(std::hint::black_box(&bytes)));
        let now = clock::thread_cpu_ns();
        fastest_ns = fastest_ns.min((now - before).max(1));
        before = now;
    }
    HASHED_BYTES as u64 * 1000 / fastest_ns
}

/// Rounds to the nearest power of two, so that identical machines get the same score despite measurement
/// noise.
fn rounded(mb_per_s: u64) -> u64 {
    let below = 1_u64 << mb_per_s.max(1).ilog2();
    // Round on a logarithmic scale: round up if the speed is at least `below` times the square root of two.
    if u128::from(mb_per_s).pow(2) >= 2 * u128::from(below).pow(2) { below.saturating_mul(2) } else { below }
}

/// Returns the speed of the link that has `address`, if the kernel knows it.
fn bandwidth(address: Ipv4Addr) -> Option<u64> {
    if address.is_loopback() {
        return None;
    }
    let routes = fs::read_to_string("/proc/net/route").ok()?;
    let interface = interface_of(&routes, address)?;
    let speed = fs::read_to_string(Path::new("/sys/class/net").join(interface).join("speed")).ok()?;
    let mbit_per_s: u64 = speed.trim().parse().ok()?;
    Some(mbit_per_s.saturating_mul(1_000_000)).filter(|speed| *speed > 0)
}

/// Finds the interface with the most specific direct route to `address` in `/proc/net/route`.
fn interface_of(routes: &str, address: Ipv4Addr) -> Option<&str> {
    // The file prints network-order bytes as native-endian integers.
    let address = u32::from_ne_bytes(address.octets());
    let matching = routes.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |index: usize| u32::from_str_radix(fields.get(index)?, 16).ok();
        let network = number(1)?;
        let gateway = number(2)?;
        let mask = number(7)?;
        (gateway == 0 && mask != 0 && address & mask == network).then(|| (mask.count_ones(), fields[0]))
    });
    matching.max_by_key(|(bits, _)| *bits).map(|(_, interface)| interface)
}

/// Returns whether the machine has no battery or is plugged in.
pub(crate) fn mains_power(supplies: &Path) -> bool {
    let Ok(found) = fs::read_dir(supplies) else { return true };
    let mut battery = false;
    let mut plugged = false;
    for supply in found.flatten() {
        let read = |name: &str| fs::read_to_string(supply.path().join(name)).unwrap_or_default();
        // Ignore batteries with the scope "Device". They power a peripheral such as a mouse, not the machine.
        match (read("type").trim(), read("scope").trim()) {
            ("Battery", scope) => battery |= scope != "Device",
            ("Mains" | "USB", _) => plugged |= read("online").trim() == "1",
            _ => {}
        }
    }
    plugged || !battery
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_nonzero_resources() {
        let measured = measure(Ipv4Addr::new(127, 0, 0, 11));
        assert!(measured.cpu_mb_per_s > 10 && measured.memory_bytes > 1_000_000, "{measured:?}");
        assert_eq!(measured.bandwidth_bits_per_s, DEFAULT_BANDWIDTH_BITS_PER_S);
    }

    #[test]
    fn speeds_that_differ_a_little_are_the_same() {
        for (measured, expected) in [(0, 1), (1, 1), (900, 1024), (1024, 1024), (1400, 1024), (1500, 2048)] {
            assert_eq!(rounded(measured), expected, "{measured}");
        }
        assert_eq!(rounded(u64::MAX), u64::MAX);
    }

    #[test]
    fn the_interface_is_that_of_the_most_specific_network() {
        let hex = |octets: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(octets));
        let line = |interface: &str, network, gateway, mask| {
            let network = hex(network);
            let gateway = hex(gateway);
            let mask = hex(mask);
            format!("{interface}\t{network}\t{gateway}\t0001\t0\t0\t0\t{mask}\t0\t0\t0\n")
        };
        let routes = "Iface\tDestination\n".to_owned()
            + &line("eth0", [0; 4], [10, 0, 0, 1], [0; 4])
            + &line("eth0", [10, 0, 0, 0], [0; 4], [255, 0, 0, 0])
            + &line("wlan0", [10, 1, 2, 0], [0; 4], [255, 255, 255, 0])
            + "broken\n";
        assert_eq!(interface_of(&routes, Ipv4Addr::new(10, 1, 2, 3)), Some("wlan0"));
        assert_eq!(interface_of(&routes, Ipv4Addr::new(10, 9, 2, 3)), Some("eth0"));
        assert_eq!(interface_of(&routes, Ipv4Addr::new(11, 9, 2, 3)), None, "beyond a gateway");
    }

    #[test]
    fn an_unplugged_battery_is_not_mains_power() {
        let dir = tempfile::tempdir().unwrap();
        let supply = |name: &str, files: &[(&str, &str)]| {
            let folder = dir.path().join(name);
            fs::create_dir_all(&folder).unwrap();
            for (file, text) in files {
                fs::write(folder.join(file), format!("{text}\n")).unwrap();
            }
        };
        assert!(mains_power(&dir.path().join("none")) && mains_power(dir.path()));
        supply("mouse", &[("type", "Battery"), ("scope", "Device")]);
        assert!(mains_power(dir.path()), "a battery that is not the machine's own");
        supply("BAT0", &[("type", "Battery")]);
        assert!(!mains_power(dir.path()));
        supply("AC", &[("type", "Mains"), ("online", "0")]);
        assert!(!mains_power(dir.path()));
        supply("AC", &[("online", "1")]);
        assert!(mains_power(dir.path()));
    }
}
