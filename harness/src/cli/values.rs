//! Types for command-line values. Each type prints in a form that its own parser accepts.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schema::units::{Bare, parse_duration};
use serde::{Deserialize, Serialize};

/// Parses a duration, in seconds unless it has a unit.
pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    parse_duration(text, Bare::Seconds)
}

/// The value of `--part`, such as `3/8`: the share of an experiment's repetitions that one machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Part {
    number: u64,
    /// Total number of parts.
    pub of: u64,
}

impl FromStr for Part {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let problem = || "expected K/N with K from 1 to N, for example 3/8".to_owned();
        let (number, of) = text.split_once('/').ok_or_else(problem)?;
        let read = |text: &str| text.parse().map_err(|_| problem());
        let part = Self { number: read(number)?, of: read(of)? };
        if (1..=part.of).contains(&part.number) { Ok(part) } else { Err(problem()) }
    }
}

impl TryFrom<String> for Part {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Part> for String {
    fn from(part: Part) -> Self {
        part.to_string()
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.of)
    }
}

impl Part {
    /// Returns whether this part runs repetition number `repetition`. Repetitions are assigned to the parts
    /// round-robin, so part 1/3 runs repetitions 1, 4, 7 and so on.
    #[must_use]
    pub fn has(self, repetition: u64) -> bool {
        repetition % self.of == self.number % self.of
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_repetition_belongs_to_exactly_one_part() {
        let parts: Vec<Part> = ["1/3", "2/3", "3/3"].map(|text| text.parse().unwrap()).to_vec();
        for repetition in 1..=10 {
            assert_eq!(parts.iter().filter(|part| part.has(repetition)).count(), 1);
        }
        for problem in ["0/3", "4/3", "1/0", "1", "a/b", ""] {
            assert!(problem.parse::<Part>().unwrap_err().contains("3/8"), "{problem}");
        }
        assert_eq!(parts[1].to_string(), "2/3");
    }
}
