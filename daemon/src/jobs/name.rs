//! Names of jobs.

use std::fmt;
use std::str::FromStr;

use replication::Slot;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The maximum length of a job's name.
pub const MAX_NAME_BYTES: usize = 64;

/// The name of a job: 1 to 64 letters, digits, `.`, `_` and `-`, with a letter or digit first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
pub struct JobName(String);

impl FromStr for JobName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let begins_well = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        if name.len() <= MAX_NAME_BYTES && begins_well && name.bytes().all(allowed) {
            return Ok(Self(name.to_owned()));
        }
        let limits = format!("1 to {MAX_NAME_BYTES} letters, digits, '.', '_' and '-'");
        Err(format!("the name of a job has {limits}, and begins with a letter or digit"))
    }
}

impl TryFrom<String> for JobName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        name.parse()
    }
}

impl From<JobName> for String {
    fn from(name: JobName) -> Self {
        name.0
    }
}

impl fmt::Display for JobName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl JobName {
    /// The slot of the store that holds this job's checkpoints.
    #[must_use]
    pub fn slot(&self) -> Slot {
        Slot::named(&self.0)
    }

    pub(super) fn lease_slot(&self) -> Slot {
        Slot::named(&format!("{self}/lease"))
    }

    pub(super) fn history_slot(&self) -> Slot {
        Slot::named(&format!("{self}/history"))
    }
}
