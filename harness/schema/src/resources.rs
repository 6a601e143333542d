//! The `--suitability` option. Each node measures its own hardware, and better-equipped nodes are preferred
//! as aggregator or voter. This option replaces the measurements with given values.

use std::fmt;
use std::str::FromStr;

use replication::NodeId;
use replication::config::Resources;
use serde::{Deserialize, Serialize};

/// Values that replace a node's measured resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Override {
    pub node: NodeId,
    /// Processor speed, in MB hashed with BLAKE3 per second.
    pub cpu_mb_per_s: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub bandwidth_bits_per_s: Option<u64>,
    pub mains_power: Option<bool>,
}

impl Override {
    /// Returns whether any value is overridden.
    #[must_use]
    pub const fn has_values(&self) -> bool {
        self.cpu_mb_per_s.is_some()
            || self.memory_bytes.is_some()
            || self.bandwidth_bits_per_s.is_some()
            || self.mains_power.is_some()
    }

    /// Returns `measured` with the overrides applied.
    #[must_use]
    pub fn apply(&self, measured: Resources) -> Resources {
        Resources {
            cpu_mb_per_s: self.cpu_mb_per_s.unwrap_or(measured.cpu_mb_per_s),
            memory_bytes: self.memory_bytes.unwrap_or(measured.memory_bytes),
            bandwidth_bits_per_s: self.bandwidth_bits_per_s.unwrap_or(measured.bandwidth_bits_per_s),
            mains_power: self.mains_power.unwrap_or(measured.mains_power),
        }
    }
}

impl fmt::Display for Override {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = [
            ("cpu", self.cpu_mb_per_s),
            ("memory", self.memory_bytes),
            ("bandwidth", self.bandwidth_bits_per_s),
        ];
        let mut parts: Vec<String> =
            numbers.iter().filter_map(|(name, value)| Some(format!("{name}={}", (*value)?))).collect();
        if let Some(mains) = self.mains_power {
            parts.push(format!("mains={}", if mains { "yes" } else { "no" }));
        }
        write!(f, "{}:{}", self.node, parts.join(","))
    }
}

impl FromStr for Override {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "write NODE:cpu=MB/s,memory=BYTES,bandwidth=BITS,mains=yes|no (any subset)";
        let (node, parts) = text.split_once(':').ok_or(FORM)?;
        let node = node.parse().map_err(|_| format!("'{node}' is not a node id; {FORM}"))?;
        let mut found = Self {
            node: NodeId(node),
            cpu_mb_per_s: None,
            memory_bytes: None,
            bandwidth_bits_per_s: None,
            mains_power: None,
        };
        for part in parts.split(',') {
            let (name, value) = part.split_once('=').ok_or(FORM)?;
            let number =
                || value.parse::<u64>().map_err(|_| format!("'{value}' is not a whole number; {FORM}"));
            let twice = match name {
                "cpu" => found.cpu_mb_per_s.replace(number()?).is_some(),
                "memory" => found.memory_bytes.replace(number()?).is_some(),
                "bandwidth" => found.bandwidth_bits_per_s.replace(number()?).is_some(),
                "mains" => match value {
                    "yes" => found.mains_power.replace(true).is_some(),
                    "no" => found.mains_power.replace(false).is_some(),
                    _ => return Err(format!("'{value}' is neither yes nor no; {FORM}")),
                },
                _ => return Err(format!("unknown resource '{name}'; {FORM}")),
            };
            if twice {
                return Err(format!("{name} is given twice"));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_round_trip_and_replace_measurements() {
        for text in ["3:cpu=500", "1:memory=1,mains=no", "7:cpu=1,memory=2,bandwidth=3,mains=yes"] {
            assert_eq!(text.parse::<Override>().unwrap().to_string(), text);
        }
        for text in ["", "3", "3:", "x:cpu=1", "3:cpu", "3:cpu=-1", "3:disk=1", "3:mains=1", "3:cpu=1,cpu=2"]
        {
            assert!(text.parse::<Override>().is_err(), "{text}");
        }
        let given: Override = "2:memory=5,mains=no".parse().unwrap();
        let measured = Resources::default();
        assert_eq!(given.apply(measured), Resources { memory_bytes: 5, mains_power: false, ..measured });
    }
}
