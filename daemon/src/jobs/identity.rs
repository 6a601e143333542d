//! What makes a job the same job in another cluster. This module does no I/O.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The highest fencing token that a restore accepts. It leaves room below 2^53, above which some JSON parsers
/// round integers.
pub(super) const MAX_RESTORED_TOKEN: u64 = 1 << 52;

/// Tells a job from others of the same name. It is drawn at the job's first put, survives recoveries and
/// restores, and ends when the job is deleted. Its text form has 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Lineage(pub(super) u64);

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for Lineage {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

impl TryFrom<String> for Lineage {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        text.parse()
    }
}

impl From<Lineage> for String {
    fn from(lineage: Lineage) -> Self {
        lineage.to_string()
    }
}

/// What a backup keeps of a job besides its checkpoints, so that the restored job is the same job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Tells the job from others of the same name. A job has none before its first checkpoint.
    #[schema(value_type = Option<String>)]
    pub lineage: Option<Lineage>,
    /// No fencing token of the job has been greater so far, and all later ones will be.
    pub token: u64,
}

impl Identity {
    /// Returns whether this job, whose newest checkpoint is of `round`, continues the job `earlier` as it was at
    /// `earlier_round`. A job that was started anew does not. Nor does one that has gone back, until it has caught up.
    #[must_use]
    pub fn continues(&self, round: u64, earlier: &Self, earlier_round: u64) -> bool {
        self.lineage.is_some() && self.lineage == earlier.lineage && round >= earlier_round
    }
}
