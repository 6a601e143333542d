//! Options of `harness run` as data. Experiments, maps and `harness advise` describe their runs in this form,
//! so every option of the command line is available to them, under the same name and with the same checks.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Options of `harness run`, by their names without the leading dashes.
pub type Options = BTreeMap<String, Level>;

/// Returns `options` as command-line arguments.
#[must_use]
pub fn arguments(options: &Options) -> Vec<String> {
    let of_option = |(name, level): (&String, &Level)| match level {
        Level::One(Scalar::Flag(is_set)) => Vec::from_iter(is_set.then(|| format!("--{name}"))),
        // Write `--name=value` as one argument, so that a value that begins with a dash is not parsed as an
        // option.
        level => level.values().iter().map(|value| format!("--{name}={value}")).collect(),
    };
    options.iter().flat_map(of_option).collect()
}

/// One value of an option.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Scalar {
    Flag(bool),
    Integer(i64),
    Float(f64),
    /// A value that is neither a boolean nor a number.
    Text(String),
}

impl From<&str> for Scalar {
    /// Reads the value of a `--set`: `true` and `false` turn a flag on and off.
    fn from(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Text(text.into()), Self::Flag)
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(given) => write!(f, "{given}"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// The value of one option in one trial. A repeatable option, such as `--fault`, can have several values at
/// once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Level {
    One(Scalar),
    /// The values of a repeatable option, in order; possibly none.
    All(Vec<Scalar>),
}

impl Level {
    /// Returns the single value that `value` is written as on a command line.
    pub fn of(value: impl ToString) -> Self {
        Self::One(value.to_string().as_str().into())
    }

    /// Returns the option's values as they are written on a command line.
    #[must_use]
    pub fn values(&self) -> Vec<String> {
        match self {
            Self::One(value) => vec![value.to_string()],
            Self::All(values) => values.iter().map(Scalar::to_string).collect(),
        }
    }
}

/// Writes the values, separated by `; `.
impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.values().join("; "))
    }
}
