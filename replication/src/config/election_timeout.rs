//! How long a node waits for the leader.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use support::duration::{NS_PER_MS, parse_range_ns};

/// The range of the election timeout. A node suspects the aggregator after a random time in this range has
/// passed without contact.
///
/// Timers have a resolution of one millisecond, so parsing rounds down to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct ElectionTimeout {
    /// Lower bound, in milliseconds. At least 10 ms, and at least two heartbeat intervals.
    pub from_ms: u64,
    /// Upper bound (exclusive), in milliseconds. At most one hour.
    pub to_ms: u64,
}

impl ElectionTimeout {
    /// Returns a range that, on average, outlasts an outage of `outage_ms`.
    ///
    /// The timeout runs from the last heartbeat, which is on average half an interval old when an outage begins. With
    /// [sparse heartbeats](super::Description::SPARSE_HEARTBEAT_NS), that uses up a fifth of the lower bound.
    pub(super) const fn outlasting(outage_ms: u64) -> Self {
        Self { from_ms: outage_ms * 5 / 4, to_ms: 2 * outage_ms }
    }

    /// Returns the lower bound in nanoseconds, the unit of results.
    #[must_use]
    pub fn lo_ns(self) -> u64 {
        self.from_ms.saturating_mul(NS_PER_MS)
    }

    /// Returns the upper bound in nanoseconds.
    #[must_use]
    pub fn hi_ns(self) -> u64 {
        self.to_ms.saturating_mul(NS_PER_MS)
    }
}

impl FromStr for ElectionTimeout {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range_ns = parse_range_ns(text)?;
        Ok(Self { from_ms: range_ns.start / NS_PER_MS, to_ms: range_ns.end / NS_PER_MS })
    }
}

impl fmt::Display for ElectionTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms-{}ms", self.from_ms, self.to_ms)
    }
}

/// The fields of a manifest.
#[derive(Serialize, Deserialize)]
struct Stored {
    election_timeout_lo_ns: u64,
    election_timeout_hi_ns: u64,
}

impl From<Stored> for ElectionTimeout {
    fn from(stored: Stored) -> Self {
        Self {
            from_ms: stored.election_timeout_lo_ns / NS_PER_MS,
            to_ms: stored.election_timeout_hi_ns / NS_PER_MS,
        }
    }
}

impl From<ElectionTimeout> for Stored {
    fn from(timeout: ElectionTimeout) -> Self {
        Self { election_timeout_lo_ns: timeout.lo_ns(), election_timeout_hi_ns: timeout.hi_ns() }
    }
}
