//! Measures the memory and CPU usage of processes.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use support::work::{self, WorkTime};

use crate::clock;

/// The unit of processor time in `/proc`: a hundredth of a second, whatever the kernel's own tick is.
const TICK_NS: u64 = 10_000_000;

/// The disk writes of this process that serve a measurement.
static UNCOUNTED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Memory and processor time of one process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub rss_bytes: u64,
    pub rss_peak_bytes: u64,
    /// Processor time so far, all threads, in nanoseconds.
    pub cpu_ns: u64,
    /// Bytes that were written to block devices so far, in whole pages.
    #[serde(default)]
    pub written_bytes: u64,
    /// The part of the CPU time that was spent on hashing, encoding and decoding.
    pub work: WorkTime,
}

/// Returns the memory of this process, and the processor time and writes of it and its descendants.
/// The time for hashing, encoding and decoding is counted
/// from the earlier reading `before`. Memory is 0 if `/proc` does not report it. In a simulation all values
/// are 0, because the nodes share one process.
#[must_use]
pub fn usage(before: WorkTime) -> Usage {
    if clock::virtual_time().is_some() {
        return Usage::default();
    }

    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let cpu_ns = clock::process_cpu_ns() + spent_ns(&stat).map_or(0, |[_, reaped_ns]| reaped_ns);
    let mut usage = Usage { cpu_ns, work: since(before, work::spent()), ..counters("self") };
    usage.written_bytes = usage.written_bytes.saturating_sub(UNCOUNTED_BYTES.load(Ordering::Relaxed));
    for descendant in descendants(std::process::id()).into_iter().filter_map(usage_of) {
        usage.cpu_ns += descendant.cpu_ns;
        usage.written_bytes += descendant.written_bytes;
    }
    usage
}

/// Runs `write`, and leaves what it writes to disk out of [`usage`].
pub(crate) fn uncounted<T>(write: impl FnOnce() -> T) -> T {
    let before = counters("thread-self").written_bytes;
    let outcome = write();
    UNCOUNTED_BYTES
        .fetch_add(counters("thread-self").written_bytes.saturating_sub(before), Ordering::Relaxed);
    outcome
}

/// Returns the memory and CPU usage of another process, or `None` if it has exited. The time for hashing,
/// encoding and decoding is not known from outside, and is left at 0.
#[must_use]
pub fn usage_of(pid: u32) -> Option<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let usage = Usage { cpu_ns: spent_ns(&stat)?.iter().sum(), ..counters(&pid.to_string()) };
    // A process that has exited stays in `/proc` until it is reaped, so recognise it by its lack of memory.
    Some(usage).filter(|usage| usage.rss_bytes > 0)
}

/// Returns the living descendants of the process `ancestor`. Parents come first, so that a child that is reaped
/// meanwhile is not also counted in its parent's usage.
pub(crate) fn descendants(ancestor: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{ancestor}/task")).into_iter().flatten().flatten();
    let listed: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    let children = listed.split_whitespace().filter_map(|child| child.parse().ok());
    children.flat_map(|child| [child].into_iter().chain(descendants(child))).collect()
}

/// Reads the memory and the writes of `process`, which is a pid, `self` or `thread-self`.
fn counters(process: &str) -> Usage {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let rss_bytes = field_bytes(&status, "VmRSS:");
    let rss_peak_bytes = field_bytes(&status, "VmHWM:");

    let io = fs::read_to_string(format!("/proc/{process}/io")).unwrap_or_default();
    let written_bytes = field(&io, "write_bytes:").saturating_sub(field(&io, "cancelled_write_bytes:"));
    Usage { rss_bytes, rss_peak_bytes, written_bytes, ..Usage::default() }
}

/// Parses the CPU time of all threads, and that of the reaped children, from `/proc/PID/stat`: fields 14 to 17.
fn spent_ns(stat: &str) -> Option<[u64; 2]> {
    // Split after the last parenthesis, because the second field is the program name in parentheses, which
    // may contain spaces.
    let (_, from_third) = stat.rsplit_once(") ")?;
    let mut ticks = from_third.split(' ').skip(11).map_while(|field| field.parse::<u64>().ok());
    let mut user_and_system_ns = || Some((ticks.next()? + ticks.next()?) * TICK_NS);
    Some([user_and_system_ns()?, user_and_system_ns()?])
}

fn since(before: WorkTime, now: WorkTime) -> WorkTime {
    WorkTime {
        hash_ns: now.hash_ns.saturating_sub(before.hash_ns),
        encode_ns: now.encode_ns.saturating_sub(before.encode_ns),
        decode_ns: now.decode_ns.saturating_sub(before.decode_ns),
    }
}

/// Parses a `Name:  123 kB` line of a `/proc` file into bytes. Returns 0 if the line is missing.
pub fn field_bytes(text: &str, name: &str) -> u64 {
    field(text, name) * 1024
}

fn field(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("");
    value.split_whitespace().next().and_then(|number| number.parse::<u64>().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_nonzero_usage() {
        let usage = usage(WorkTime::default());
        assert!(usage.rss_bytes > 100_000 && usage.rss_peak_bytes >= usage.rss_bytes, "{usage:?}");
        assert!(usage.cpu_ns > 0);
    }

    #[test]
    fn another_process_has_usage_until_it_exits() {
        let usage = usage_of(std::process::id()).unwrap();
        assert!(usage.rss_bytes > 100_000 && usage.rss_peak_bytes >= usage.rss_bytes, "{usage:?}");
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 3 0 250 50 9 9 20 0 8 0 100";
        assert_eq!(spent_ns(stat), Some([3_000_000_000, 180_000_000]));
        assert_eq!(spent_ns("7 (a) S 1"), None);
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert_eq!(usage_of(child.id()), None);
    }

    #[test]
    fn the_processor_time_of_a_child_still_counts_after_its_exit() {
        // The kernel kills the shell after one second of processor time.
        let busy = "ulimit -t 1; while :; do :; done";
        std::process::Command::new("sh").args(["-c", busy]).status().unwrap();

        let own_ns = clock::process_cpu_ns();
        let cpu_ns = usage(WorkTime::default()).cpu_ns;
        assert!(cpu_ns > own_ns + 500_000_000, "{cpu_ns} and {own_ns} ns");
    }

    #[test]
    fn work_is_counted_from_the_baseline() {
        let before = WorkTime { hash_ns: 5, encode_ns: 1, decode_ns: 9 };
        let now = WorkTime { hash_ns: 7, encode_ns: 1, decode_ns: 10 };
        assert_eq!(since(before, now), WorkTime { hash_ns: 2, encode_ns: 0, decode_ns: 1 });
    }

    #[test]
    fn a_missing_field_is_zero() {
        assert_eq!(field_bytes("VmRSS:\t  12 kB\n", "VmRSS:"), 12 * 1024);
        assert_eq!(field_bytes("VmRSS:\n", "VmRSS:"), 0);
        assert_eq!(field_bytes("", "VmRSS:"), 0);
    }
}
