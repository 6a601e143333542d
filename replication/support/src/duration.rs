//! Durations as users write them. Also a serde format: `#[serde(with = "support::duration")]`.

use std::ops::Range;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};

/// The unit to assume when a duration is written without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bare {
    /// `90` means 90 s.
    Seconds,
    /// `90` means 90 ms.
    Milliseconds,
}

impl Bare {
    const fn suffix(self) -> &'static str {
        match self {
            Self::Seconds => "s",
            Self::Milliseconds => "ms",
        }
    }
}

/// Nanoseconds per millisecond.
pub const NS_PER_MS: u64 = 1_000_000;

/// Longest accepted duration: one day. Anything longer is most likely a typo.
pub const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Parses `90`, `1.5s`, `100ms` or `2m`.
///
/// # Errors
/// If the text is not a duration of at most a day. The error lists the valid forms.
pub fn parse_duration(text: &str, bare: Bare) -> Result<Duration, String> {
    parse_duration_up_to(text, bare, MAX_DURATION)
}

/// Like [`parse_duration`], with the limit `longest`, in whole days.
///
/// # Errors
/// If the text is not a duration of at most `longest`.
pub fn parse_duration_up_to(text: &str, bare: Bare, longest: Duration) -> Result<Duration, String> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = if digits.len() == text.len() { bare.suffix() } else { &text[digits.len()..] };
    let invalid = || {
        format!(
            "not a duration; write for example 90s, 1500ms, 2m or 1h (a bare number means {})",
            bare.suffix()
        )
    };

    let seconds_per_unit = match unit {
        "ms" => 0.001,
        "s" => 1.0,
        "m" | "min" => 60.0,
        "h" => 3600.0,
        _ => return Err(invalid()),
    };
    let number: f64 = digits.trim().parse().map_err(|_| invalid())?;
    let seconds = number * seconds_per_unit;

    if !seconds.is_finite() || seconds < 0.0 {
        return Err(invalid());
    }
    if seconds > longest.as_secs_f64() {
        let hours = longest.as_secs() / 3600;
        let days = if hours == 24 { "a day".into() } else { format!("{} days", hours / 24) };
        return Err(format!("longer than {days}; use at most {hours}h"));
    }
    Ok(Duration::from_nanos((seconds * 1e9).round() as u64))
}

/// Like [`parse_duration`], but returns nanoseconds.
///
/// # Errors
/// Those of [`parse_duration`].
pub fn parse_ns(text: &str, bare: Bare) -> Result<u64, String> {
    parse_duration(text, bare).map(|duration| duration.as_nanos() as u64)
}

/// Parses a range such as `1000-2000ms` or `1s-2s` into nanoseconds. A lower bound without a unit has that of the
/// upper bound, whose own default is milliseconds.
///
/// # Errors
/// Fails if `text` is not two durations with a dash between them.
pub fn parse_range_ns(text: &str) -> Result<Range<u64>, String> {
    let (low, high) =
        text.split_once('-').ok_or("not a range; write LO-HI with a unit, for example 1000-2000ms")?;
    let is_letter = |c: char| c.is_ascii_alphabetic();
    let unit = if low.ends_with(is_letter) { "" } else { high.trim_start_matches(|c| !is_letter(c)) };

    let low_ns = parse_ns(&format!("{low}{unit}"), Bare::Milliseconds)?;
    let high_ns = parse_ns(high, Bare::Milliseconds)?;
    Ok(low_ns..high_ns)
}

/// Formats `ns` as milliseconds without rounding: `100ms`, `1.5ms`.
#[must_use]
pub fn exact_ms(ns: u64) -> String {
    if ns.is_multiple_of(1_000_000) {
        format!("{}ms", ns / 1_000_000)
    } else {
        format!("{}ms", ns as f64 / 1e6)
    }
}

/// Writes `duration` with [`exact_ms`].
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&exact_ms(duration.as_nanos() as u64))
}

/// Reads a text with [`parse_duration`]. A number without a unit means seconds.
///
/// # Errors
/// The value is not a duration.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    parse_duration(&String::deserialize(deserializer)?, Bare::Seconds).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_uses_the_unit_of_its_upper_bound() {
        for (text, low_ms, high_ms) in [
            ("1000-2000ms", 1000, 2000),
            ("150-300", 150, 300),
            ("1-2s", 1000, 2000),
            ("500ms-2s", 500, 2000),
        ] {
            assert_eq!(parse_range_ns(text), Ok(low_ms * NS_PER_MS..high_ms * NS_PER_MS));
        }
        for text in ["", "1000", "-", "a-b", "1000-", "-2000ms", "1-2-3"] {
            assert!(parse_range_ns(text).is_err(), "{text}");
        }
    }
}
