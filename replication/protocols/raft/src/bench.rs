//! Exposes Raft's replication messages to the benchmarks: encoding, decoding and size on disk.

use openraft::EntryPayload;
use openraft::entry::RaftEntry as _;
use replication::Checkpoint;
use storage::Storage;
use transport::{Frame, Refusal};

use super::network::{Append, decode_append, encode_append};
use super::types::{Command, Entry, LogId, Vote};

/// One AppendEntries request.
#[derive(Debug)]
pub struct Proposal(Append);

impl Proposal {
    /// Builds a request with one log entry per checkpoint. If `inline` is set, each entry also carries the
    /// bytes of its checkpoint.
    #[must_use]
    pub fn of(checkpoints: &[Checkpoint], inline: bool) -> Self {
        let entry = |(index, checkpoint): (u64, &Checkpoint)| {
            let parameters = inline.then(|| checkpoint.blob().clone());
            let command = Command { record: checkpoint.record().clone(), inline, parameters };
            Entry::new(LogId::new_term_index(1, index), EntryPayload::Normal(command))
        };
        let entries = (1..).zip(checkpoints).map(entry).collect();
        let start = LogId::new_term_index(1, 0);
        let vote = Vote::new_committed(1, 1);
        Self(Append { vote, prev_log_id: Some(start), entries, leader_commit: Some(start) })
    }

    /// Encodes the request for the wire.
    #[must_use]
    pub fn encode(&self) -> Frame {
        encode_append(&self.0)
    }

    /// Decodes a request and verifies the bytes against their digests.
    ///
    /// # Errors
    /// The frame is malformed, or its bytes do not match their digests.
    pub fn decode(frame: Frame) -> Result<Self, Refusal> {
        decode_append(frame).map(Self)
    }

    /// Returns the encoded size of the entries in the on-disk log, in bytes.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.0.entries.iter().map(|entry| Storage::encode(entry).len()).sum()
    }
}
