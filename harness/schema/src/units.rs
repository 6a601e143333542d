//! Parses and formats quantities such as `90s` and `248.0 kB`. Values are rounded only here,
//! for display.

use std::time::Duration;

pub use common::size::{parse_bytes, show_bytes};
pub use support::duration::{Bare, MAX_DURATION, NS_PER_MS, exact_ms, parse_duration, parse_ns};

/// Converts a duration to nanoseconds, saturating at `u64::MAX`.
#[must_use]
pub fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Formats a duration for display: `312 ms`, `4.81 s`, `2 min 05 s`.
#[must_use]
pub fn show_ns(ns: u64) -> String {
    match ns {
        0..1_000_000 => format!("{} us", ns / 1_000),
        1_000_000..10_000_000 => format!("{:.1} ms", ns as f64 / 1e6),
        10_000_000..1_000_000_000 => format!("{} ms", ns / 1_000_000),
        1_000_000_000..120_000_000_000 => format!("{:.2} s", ns as f64 / 1e9),
        120_000_000_000..7_200_000_000_000 => {
            format!("{} min {:02} s", ns / 60_000_000_000, ns / 1_000_000_000 % 60)
        }
        _ => format!("{} h {:02} min", ns / 3_600_000_000_000, ns / 60_000_000_000 % 60),
    }
}

/// Formats a duration for display, or returns `-` if it is unknown.
#[must_use]
pub fn show_known_ns(ns: Option<u64>) -> String {
    ns.map_or_else(|| "-".into(), show_ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_their_unit_or_the_default() {
        let ms = Duration::from_millis;
        for (text, bare, expected) in [
            ("90", Bare::Seconds, ms(90_000)),
            ("90", Bare::Milliseconds, ms(90)),
            ("1.5s", Bare::Seconds, ms(1_500)),
            ("100ms", Bare::Seconds, ms(100)),
            ("2m", Bare::Seconds, ms(120_000)),
            ("1h", Bare::Seconds, ms(3_600_000)),
            ("0", Bare::Seconds, ms(0)),
        ] {
            assert_eq!(parse_duration(text, bare), Ok(expected), "{text}");
        }
        for text in ["", "s", "-1s", "25h", "nan", "inf", "1 2", "é", "1e99s", "1441m"] {
            assert!(parse_duration(text, Bare::Seconds).is_err(), "{text}");
        }
    }

    #[test]
    fn numbers_are_rounded_for_people() {
        assert_eq!(show_ns(312_000_000), "312 ms");
        assert_eq!(show_ns(4_812_000_000), "4.81 s");
        assert_eq!(show_ns(125_000_000_000), "2 min 05 s");
        assert_eq!(show_bytes(248_024), "248.0 kB");
        assert_eq!(exact_ms(100_000_000), "100ms");
        assert_eq!(exact_ms(1_500_000), "1.5ms");
    }
}
