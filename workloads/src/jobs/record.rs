//! How the checkpoints of a job map to records of the store. Pure.
//!
//! Each job has the slot of its name. Rounds of a slot only grow, so a job is deleted by a tombstone, and a later job of
//! the same name counts its rounds from there.

use std::fmt;
use std::str::FromStr;

use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId, Record, Slot};
use serde::{Deserialize, Serialize};

// Keys of a checkpoint's metadata.
const JOB: &str = "job";
const ROUND_OFFSET: &str = "round_offset";
const FOLDER: &str = "folder";

/// Longest name of a job.
pub const MAX_NAME_BYTES: usize = 64;

/// The name of a job: letters, digits, `.`, `_` and `-`, a letter or digit first. It is a part of paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

    /// Whether the Python package keeps another job's evaluations under this name.
    #[must_use]
    pub fn is_auxiliary(&self) -> bool {
        self.0.ends_with(".evaluated")
    }
}

/// A checkpoint of a job, without its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    pub job: JobName,
    /// The round, as the job counts. It is 0 only for a tombstone.
    pub round: u64,
    /// The epoch in which it was written.
    pub epoch: Epoch,
    pub digest: Digest,
    /// Size in bytes; of a folder, that of all its files.
    pub bytes: u64,
    pub is_folder: bool,
    /// Nodes that were known to hold it when it was written. Empty if it was only read.
    pub holders: Vec<NodeId>,
    /// The store's round of the last tombstone.
    pub(super) offset: u64,
}

impl Stored {
    /// `None` if `record` does not belong to a job.
    pub(super) fn of(record: &Record) -> Option<Self> {
        let Record { id, digest, bytes, ref metadata } = *record;
        let offset = metadata.get(ROUND_OFFSET).map_or(Ok(0), |offset| offset.parse()).ok()?;
        let (job, round) = (metadata.get(JOB)?.parse().ok()?, id.round.checked_sub(offset)?);
        let is_folder = metadata.contains_key(FOLDER);
        Some(Self { job, round, epoch: id.epoch, digest, bytes, is_folder, holders: Vec::new(), offset })
    }

    /// The checkpoints of existing jobs among `records`, which are oldest first. The result is ordered by job, newest first.
    pub fn all<'a>(records: impl IntoIterator<Item = &'a Record>) -> Vec<Self> {
        let mut all: Vec<Self> = records.into_iter().filter_map(Self::of).collect();
        all.reverse();
        all.sort_by(|a, b| a.job.cmp(&b.job));
        let jobs = all.chunk_by(|a, b| a.job == b.job);
        jobs.flat_map(|job| job.iter().filter(|stored| stored.round > 0 && stored.offset == job[0].offset))
            .cloned()
            .collect()
    }

    /// Its id in the store.
    #[must_use]
    pub fn id(&self) -> CheckpointId {
        CheckpointId {
            slot: self.job.slot(),
            ..CheckpointId::of_round(self.offset.saturating_add(self.round), self.epoch)
        }
    }

    pub(super) fn metadata(&self) -> Metadata {
        let mut metadata = Metadata::from([(JOB.into(), self.job.to_string())]);
        metadata.extend((self.offset > 0).then(|| (ROUND_OFFSET.into(), self.offset.to_string())));
        metadata.extend(self.is_folder.then(|| (FOLDER.into(), String::new())));
        metadata
    }
}
