//! Whether records carry their bytes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How Raft replicates the bytes of a checkpoint. Gossip and the ledger require
/// [`Digest`](Self::Digest).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// The bytes are part of the log entry, as in Dautov and Husom (2024).
    Inline,
    /// The bytes are transferred separately. The log entry carries only the id, digest and size.
    Digest,
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inline => "inline",
            Self::Digest => "digest",
        })
    }
}
