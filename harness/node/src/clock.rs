//! Access to the clocks. Timestamps of measurements use CLOCK_MONOTONIC_RAW. UTC is used for folder names and for the
//! timestamps in a run's manifest.json.

use std::cell::Cell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use schema::units;
use time::OffsetDateTime;
use tokio::time::Instant;

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `future` with this thread's clocks set to the runtime's virtual time, starting at 0.
pub(crate) async fn in_virtual_time<T>(future: impl Future<Output = T>) -> T {
    BEGAN.set(Some(Instant::now()));
    let outcome = future.await;
    BEGAN.set(None);
    outcome
}

/// Returns the virtual time if this thread runs a simulation.
#[must_use]
pub fn virtual_time() -> Option<Duration> {
    BEGAN.get().map(|began| began.elapsed())
}

/// Returns CLOCK_MONOTONIC_RAW in nanoseconds, which all processes of a host share. In a simulation, returns
/// virtual time.
///
/// NTP does not change the rate of this clock. It does change that of `Instant` and of timers, at times by several percent,
/// so an offset between the two does not last.
#[must_use]
pub fn monotonic_ns() -> u64 {
    virtual_time().map_or_else(|| nanoseconds(ClockId::MonotonicRaw), units::nanoseconds)
}

/// Returns the CPU time of all threads of this process, in nanoseconds.
#[must_use]
pub fn process_cpu_ns() -> u64 {
    nanoseconds(ClockId::ProcessCPUTime)
}

#[must_use]
pub fn thread_cpu_ns() -> u64 {
    nanoseconds(ClockId::ThreadCPUTime)
}

fn nanoseconds(clock: ClockId) -> u64 {
    let now = clock_gettime(clock);
    u64::try_from(now.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(now.tv_nsec).unwrap_or(0)
}

/// Returns the Unix time in nanoseconds.
#[must_use]
pub fn utc_ns() -> u64 {
    nanoseconds(ClockId::Realtime)
}

/// The timestamps of one clock probe: a request for another host's time, and the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSample {
    /// When the probe was sent, on the local clock.
    pub asked_ns: u64,
    /// The time that the remote clock reported.
    pub node_ns: u64,
    /// When the response arrived, on the local clock.
    pub answered_ns: u64,
}

/// How far another clock is ahead of ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offset {
    /// Remote time minus local time.
    pub offset_ns: i64,
    /// Maximum error of the offset.
    pub uncertainty_ns: u64,
}

/// Estimates the offset of a remote clock. Uses the sample with the shortest round trip, because half of the
/// round trip is the maximum error.
#[must_use]
pub fn offset(samples: &[ClockSample]) -> Option<Offset> {
    let span = |sample: &&ClockSample| sample.answered_ns.saturating_sub(sample.asked_ns);
    let best = samples.iter().min_by_key(span)?;
    let half = span(&best).div_ceil(2);
    let offset = i128::from(best.node_ns) - i128::from(best.asked_ns) - i128::from(half);
    let limit = i128::from(i64::MAX);
    let offset_ns = i64::try_from(offset.clamp(-limit, limit)).unwrap_or(i64::MAX);
    Some(Offset { offset_ns, uncertainty_ns: half })
}

/// Returns the current UTC time. A simulation starts in 1970, so that its output does not depend on when it
/// runs.
#[must_use]
pub fn utc_now() -> OffsetDateTime {
    virtual_time().map_or_else(OffsetDateTime::now_utc, |since| OffsetDateTime::UNIX_EPOCH + since)
}

/// Returns the real UTC time, even in a simulation. Used for folder names.
#[must_use]
pub fn utc_of_names() -> OffsetDateTime {
    OffsetDateTime::now_utc()
}

/// Formats a time for file names: `20261120T161500Z`.
#[must_use]
pub fn utc_compact(at: OffsetDateTime) -> String {
    let date = at.date();
    let clock = at.time();
    format!(
        "{:04}{:02}{:02}T{:02}{:02}{:02}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        clock.hour(),
        clock.minute(),
        clock.second()
    )
}

/// Formats a time for the manifest, as RFC 3339 with milliseconds: `2026-11-20T16:15:00.123Z`.
#[must_use]
pub fn utc_rfc3339(at: OffsetDateTime) -> String {
    let date = at.date();
    let clock = at.time();
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        clock.hour(),
        clock.minute(),
        clock.second(),
        clock.millisecond()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_is_written_in_both_forms() {
        let at = OffsetDateTime::from_unix_timestamp_nanos(1_795_191_300_123_000_000).unwrap();
        assert_eq!(utc_compact(at), "20261120T161500Z");
        assert_eq!(utc_rfc3339(at), "2026-11-20T16:15:00.123Z");
    }

    #[test]
    fn the_offset_is_that_of_the_shortest_exchange() {
        let sample = |asked_ns, node_ns, answered_ns| ClockSample { asked_ns, node_ns, answered_ns };
        let samples = [sample(0, 1_000_000, 500), sample(1000, 5050, 1100), sample(2000, 9000, 2400)];
        assert_eq!(offset(&samples), Some(Offset { offset_ns: 4000, uncertainty_ns: 50 }));
        let behind = [sample(1_000_000, 10, 1_000_001)];
        assert_eq!(offset(&behind), Some(Offset { offset_ns: -999_991, uncertainty_ns: 1 }));
        assert_eq!(offset(&[]), None);
    }

    #[test]
    fn timestamps_come_from_the_clock_that_ntp_does_not_slew() {
        let raw_ns = || nanoseconds(ClockId::MonotonicRaw);
        let readings = [raw_ns(), monotonic_ns(), raw_ns()];
        assert!(readings.is_sorted(), "{readings:?}");
    }
}
