//! Reads the current hardware status of this machine: model, CPU governor, temperature, throttling and free
//! resources. Values that are unavailable are omitted.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::meter::field_bytes;
use crate::resources;

/// Hardware status of a single-board computer or any other machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Board {
    /// Model, as the device tree names it.
    pub model: Option<String>,
    /// The CPU frequency governor.
    pub governor: Option<String>,
    /// Temperature of the processor in thousandths of a degree Celsius.
    pub temperature_millicelsius: Option<i64>,
    /// A Raspberry Pi's flags for throttling, now or within the last 2 s (bits 0 to 3) and since boot (bits 16 to 19).
    pub throttled_bits: Option<u64>,
    pub wifi: Option<Wifi>,
    /// Whether the machine has no battery or is plugged in.
    pub mains_power: bool,
    /// Memory that is free or can be freed, in bytes.
    pub memory_available_bytes: u64,
    /// Free disk space in the folder [`STORES`], in bytes.
    pub disk_available_bytes: u64,
}

/// Status of a Wi-Fi link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wifi {
    pub interface: String,
    pub signal_dbm: Option<i64>,
    /// Transmit rate in bit/s, as reported by `iw`.
    pub sent_bits_per_s: Option<u64>,
}

/// The folder in which remote hosts keep the nodes' stores during a run. It is used instead of /tmp, which
/// may be in memory.
pub const STORES: &str = "/var/tmp";

const MODEL: &str = "proc/device-tree/model";
const KERNEL_FLAGS: &str = "sys/devices/platform/soc/soc:firmware/get_throttled";

/// The bits of `throttled_bits` that describe the current state: under-voltage, capped frequency, throttling
/// and temperature limit.
const THROTTLED_NOW: u64 = 0xf;
/// The same bits, shifted by this much, say that it has happened earlier.
const HISTORY_SHIFT: u32 = 16;
/// Half of the time for which the kernel shows an episode of throttling.
const THROTTLING_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout and polling interval for the programs that report hardware status.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRAM_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of bytes read from the output of a program that reports hardware status.
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;

impl Board {
    #[must_use]
    pub fn this() -> Self {
        Self::at(Path::new("/"))
    }

    fn at(root: &Path) -> Self {
        let text = |path: &str| text(root, path);
        let disk = rustix::fs::statvfs(STORES);
        Self {
            model: text(MODEL),
            governor: text("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
            temperature_millicelsius: text("sys/class/thermal/thermal_zone0/temp")
                .and_then(|text| text.parse().ok()),
            throttled_bits: throttled_bits(root),
            wifi: text("proc/net/wireless").and_then(|table| wireless(&table)).map(|wifi| Wifi {
                sent_bits_per_s: output_of(&["iw", "/usr/sbin/iw"], &["dev", &wifi.interface, "link"])
                    .and_then(|words| sent_bits_per_s(&words)),
                ..wifi
            }),
            mains_power: resources::mains_power(&root.join("sys/class/power_supply")),
            memory_available_bytes: field_bytes(&text("proc/meminfo").unwrap_or_default(), "MemAvailable:"),
            disk_available_bytes: disk.map_or(0, |disk| disk.f_bavail * disk.f_frsize),
        }
    }

    /// Returns whether the machine is currently throttled or limited by power or temperature.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.throttled_bits.is_some_and(|bits| bits & THROTTLED_NOW != 0)
    }

    /// Returns whether this is a Raspberry Pi whose throttling could not be read.
    #[must_use]
    pub fn lacks_throttling_flags(&self) -> bool {
        self.throttled_bits.is_none() && is_raspberry_pi(self.model.as_deref())
    }
}

fn is_raspberry_pi(model: Option<&str>) -> bool {
    model.is_some_and(|model| model.starts_with("Raspberry Pi"))
}

fn text(root: &Path, path: &str) -> Option<String> {
    let text = fs::read_to_string(root.join(path)).ok()?;
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\0').to_owned();
    (!text.is_empty()).then_some(text)
}

/// Combines both sources of the firmware's flags. A Pi 5 has only `vcgencmd`, which needs the group `video`.
fn throttled_bits(root: &Path) -> Option<u64> {
    let parse = |text: &str| u64::from_str_radix(text.trim_start_matches("throttled=0x"), 16).ok();
    let of_firmware = output_of(&["vcgencmd"], &["get_throttled"]).and_then(|text| parse(&text));
    // The kernel refreshes this file every 2 s, and clears the history each time (raspberrypi-hwmon.c). So its history
    // means "just now".
    let of_kernel = text(root, KERNEL_FLAGS).and_then(|text| parse(&text));
    let of_kernel = of_kernel.map(|bits| (bits | (bits >> HISTORY_SHIFT)) & THROTTLED_NOW);
    of_firmware.into_iter().chain(of_kernel).reduce(|a, b| a | b)
}

/// Runs the first of `programs` that exists and returns its output. Uses a timeout, because some of them
/// hang.
fn output_of(programs: &[&str], arguments: &[&str]) -> Option<String> {
    let start = |program: &&str| {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()
    };

    let mut child = programs.iter().find_map(start)?;
    let deadline = Instant::now() + PROGRAM_TIMEOUT;
    // Wait for the exit first and read the output afterwards. This cannot deadlock, because the output fits
    // into the pipe's buffer.
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < deadline => thread::sleep(PROGRAM_POLL_INTERVAL),
            _ => {
                let _ = child.kill();
                let _ = child.wait();
                return None;
            }
        }
    };
    let mut words = String::new();
    child.stdout.take()?.take(MAX_OUTPUT_BYTES).read_to_string(&mut words).ok()?;
    status.success().then(|| words.trim().to_owned())
}

/// Parses the first link in `/proc/net/wireless`.
fn wireless(table: &str) -> Option<Wifi> {
    let line = table.lines().find(|line| line.contains(':') && !line.contains('|'))?;
    let (interface, rest) = line.split_once(':')?;
    let level = rest.split_whitespace().nth(2).map(|level| level.trim_end_matches('.'));
    // Accept only negative values, because some drivers report a positive quality value instead of a signal
    // strength in dBm.
    let signal_dbm = level.and_then(|level| level.parse().ok()).filter(|level| *level < 0);
    Some(Wifi { interface: interface.trim().into(), signal_dbm, sent_bits_per_s: None })
}

/// Parses the rate from the output of `iw dev ... link`: `tx bitrate: 72.2 MBit/s MCS 7 short GI`.
fn sent_bits_per_s(words: &str) -> Option<u64> {
    let line = words.lines().find_map(|line| line.trim().strip_prefix("tx bitrate:"))?;
    let mbit_per_s: f64 = line.split_whitespace().next()?.parse().ok()?;
    (mbit_per_s >= 0.0).then_some((mbit_per_s * 1e6) as u64)
}

/// What the readings of `throttled_bits` have shown so far.
#[derive(Debug, Default)]
struct Readings {
    /// The firmware's history at the first reading. Only flags that are set later count.
    history_before: Option<u64>,
    is_throttled: bool,
}

impl Readings {
    fn note(&mut self, bits: Option<u64>) {
        let Some(bits) = bits else {
            self.is_throttled = true;
            return;
        };
        let history = bits >> HISTORY_SHIFT;
        let history_before = *self.history_before.get_or_insert(history);
        self.is_throttled |= bits & THROTTLED_NOW != 0 || history & !history_before != 0;
    }
}

/// Watches a Raspberry Pi for throttling until it is dropped. A missing reading counts as throttling.
///
/// It has its own thread, because the rest of a [`Board`] is too slow to read that often.
#[derive(Debug)]
pub struct Watch(Option<Arc<Mutex<Readings>>>);

impl Watch {
    /// Starts to watch this machine, if it is a Raspberry Pi.
    #[must_use]
    pub fn start() -> Self {
        let root = Path::new("/");
        if !is_raspberry_pi(text(root, MODEL).as_deref()) && text(root, KERNEL_FLAGS).is_none() {
            return Self(None);
        }

        let readings = Arc::<Mutex<Readings>>::default();
        let watched = Arc::downgrade(&readings);
        thread::spawn(move || {
            while let Some(readings) = watched.upgrade() {
                let bits = throttled_bits(root);
                readings.lock().note(bits);
                thread::sleep(THROTTLING_INTERVAL);
            }
        });
        Self(Some(readings))
    }

    /// Adds a reading. Returns whether the board has been throttled at any time since the start.
    #[must_use]
    pub fn note(&self, board: &Board) -> bool {
        let Some(readings) = &self.0 else { return board.is_throttled() };
        let mut readings = readings.lock();
        readings.note(board.throttled_bits);
        readings.is_throttled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raspberry_pi_is_read() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/device-tree/model", "Raspberry Pi 3 Model B Plus Rev 1.3\0");
        write("proc/meminfo", "MemTotal: 948304 kB\nMemAvailable: 700000 kB\n");
        write("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "ondemand\n");
        write("sys/class/thermal/thermal_zone0/temp", "61376\n");
        write("sys/devices/platform/soc/soc:firmware/get_throttled", "50005\n");
        let board = Board::at(root.path());
        assert_eq!(board.model.as_deref(), Some("Raspberry Pi 3 Model B Plus Rev 1.3"));
        assert_eq!(board.governor.as_deref(), Some("ondemand"));
        assert_eq!((board.temperature_millicelsius, board.throttled_bits), (Some(61_376), Some(0x5)));
        assert_eq!(board.memory_available_bytes, 700_000 * 1024);
        assert!(board.is_throttled());
        write(
            "proc/net/wireless",
            "Inter-| sta-|   Quality        |   Discarded packets\n face | tus | link level noise |  nwid\n wlan0: 0000   70.  -39.  -256        0\n",
        );
        let wifi = Board::at(root.path()).wifi.unwrap();
        assert_eq!((wifi.interface.as_str(), wifi.signal_dbm), ("wlan0", Some(-39)));
        assert_eq!(sent_bits_per_s("Connected\n\ttx bitrate: 72.2 MBit/s MCS 7\n"), Some(72_200_000));
        assert_eq!(sent_bits_per_s("Not connected."), None);
        write("sys/devices/platform/soc/soc:firmware/get_throttled", "50000\n");
        assert!(Board::at(root.path()).is_throttled(), "between two polls of the kernel");
        write(KERNEL_FLAGS, "0\n");
        let board = Board::at(root.path());
        assert!(!board.is_throttled() && !board.lacks_throttling_flags());
        assert!(Board { throttled_bits: None, ..board }.lacks_throttling_flags());
        assert_eq!(Board::at(&root.path().join("nothing")).model, None);
    }

    #[test]
    fn a_program_that_hangs_times_out() {
        assert_eq!(output_of(&["/nonexistent/iw", "echo"], &["hello"]).as_deref(), Some("hello"));
        assert_eq!(output_of(&["false"], &[]), None);
        let begun = Instant::now();
        assert_eq!(output_of(&["sleep"], &["1000"]), None);
        assert!(begun.elapsed() >= PROGRAM_TIMEOUT);
    }

    #[test]
    fn throttling_after_the_first_reading_counts_and_so_does_a_missing_reading() {
        let is_throttled = |all: &[Option<u64>]| {
            let mut readings = Readings::default();
            all.iter().for_each(|bits| readings.note(*bits));
            readings.is_throttled
        };
        assert!(!is_throttled(&[Some(0x4_0000), Some(0x4_0000)]), "before the first reading");
        assert!(is_throttled(&[Some(0x4_0000), Some(0x5_0000)]), "in between");
        assert!(is_throttled(&[Some(0x4), Some(0)]), "it is remembered");
        assert!(is_throttled(&[Some(0), None, Some(0)]));
    }
}
