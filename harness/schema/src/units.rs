//! Parses and formats quantities such as `90s` and `248.0 kB`. Values are rounded only here,
//! for display.

use std::time::Duration;

pub use replication::store::settings::exact_ms;
pub use replication::support::duration::{Bare, MAX_DURATION, NS_PER_MS, parse_duration, parse_ns};

/// Parses `248024`, `64kB`, `45MB` (powers of 1000), `64KiB`, `4MiB` or `1GiB` (powers of 1024).
///
/// # Errors
/// If the text is not a whole number of bytes. The error lists the valid forms.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let problem = || "not a number of bytes; write for example 248024, 64kB, 45MB or 4MiB".to_owned();
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit: f64 = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 1.0,
        "kb" => 1e3,
        "mb" => 1e6,
        "gb" => 1e9,
        "kib" => 1024.0,
        "mib" => 1_048_576.0,
        "gib" => 1_073_741_824.0,
        _ => return Err(problem()),
    };
    let number: f64 = digits.trim().parse().map_err(|_| problem())?;
    let bytes = number * unit;

    // The value must be an integer that a float represents exactly.
    if !(bytes >= 0.0 && bytes <= 2f64.powi(53) && bytes.fract() == 0.0) {
        return Err(problem());
    }
    Ok(bytes as u64)
}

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

/// Formats a size for display, in powers of 1000: `248.0 kB`.
#[must_use]
pub fn show_bytes(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes} B"),
        1_000..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.2} GB", bytes as f64 / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_of_both_kinds() {
        let sizes = ["248024", "64kB", "64 KB", "4MiB", "1.5MB", "0"].map(|text| parse_bytes(text).unwrap());
        assert_eq!(sizes, [248_024, 64_000, 64_000, 4_194_304, 1_500_000, 0]);
        for text in ["", "MB", "-1", "1.5", "1e400", "nan", "3 apples"] {
            assert!(parse_bytes(text).unwrap_err().contains("45MB"), "{text}");
        }
    }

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
