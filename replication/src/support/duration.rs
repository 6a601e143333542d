//! Durations as users write them. Also a serde format: `#[serde(with = "replication::support::duration")]`.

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

/// Longest accepted duration: one day. Anything longer is most likely a typo.
pub const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Parses `90`, `1.5s`, `100ms` or `2m`.
///
/// # Errors
/// If the text is not a duration of at most a day. The error lists the valid forms.
pub fn parse_duration(text: &str, bare: Bare) -> Result<Duration, String> {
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
    if seconds > MAX_DURATION.as_secs_f64() {
        return Err("longer than a day; use at most 24h".into());
    }
    Ok(Duration::from_nanos((seconds * 1e9).round() as u64))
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
