//! The announcements by which nodes tell each other which checkpoints they hold. An announcement has the id,
//! digest and size of a checkpoint, but not its bytes.
//!
//! Announcements are encoded as text, because the gossip library chitchat stores only strings. In chitchat,
//! an oversized value blocks all later values of the same node, so every value here is at most
//! [`MAX_VALUE_BYTES`] long. Malformed text is ignored and never causes a panic.

use std::fmt::Write as _;

use replication::checkpoint::{
    CheckpointId, Digest, Epoch, MAX_CHECKPOINT_BYTES, Metadata, NodeId, Phase, Record, Slot,
};
use replication::net::wire;
use serde::{Deserialize, Serialize};

/// Largest epoch counter accepted from a peer, so that incrementing a counter cannot overflow.
pub(super) const MAX_COUNTER: u64 = u64::MAX / 2;

/// Limit on one value in gossip state, in bytes.
pub(super) const MAX_VALUE_BYTES: usize = 256;

/// Sort key of the checkpoints in a slot: epoch, round, phase. A later epoch supersedes earlier ones.
pub(super) type Order = (Epoch, u64, Phase);

/// Identifies a checkpoint, without its bytes and metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) id: CheckpointId,
    /// Digest of the checkpoint's bytes.
    pub(super) digest: Digest,
    /// Size of the checkpoint in bytes.
    pub(super) bytes: u64,
    /// Digest of its encoded metadata.
    pub(super) metadata: Digest,
}

pub(super) fn metadata_digest(metadata: &Metadata) -> Digest {
    Digest::of(&wire::encode(metadata))
}

impl From<&Record> for Announcement {
    fn from(record: &Record) -> Self {
        let metadata = metadata_digest(&record.metadata);
        Self { id: record.id, digest: record.digest, bytes: record.bytes, metadata }
    }
}

impl Announcement {
    pub(super) fn order(&self) -> Order {
        order(self.id)
    }

    /// Returns the node that wrote the checkpoint: the owner of a worker's slot, otherwise the aggregator of
    /// the checkpoint's epoch.
    pub(super) fn writer(&self) -> NodeId {
        match self.id.slot {
            Slot::Worker { node, .. } => node,
            Slot::Global | Slot::Part(_) | Slot::Named(_) => self.id.epoch.node,
        }
    }

    /// Returns whether the announced size and epoch counter are within their limits. Does not check that the
    /// writer is still a member.
    pub(super) fn plausible(&self) -> bool {
        self.bytes <= MAX_CHECKPOINT_BYTES && self.id.epoch.counter <= MAX_COUNTER
    }

    /// Encodes the announcement as a value of gossip state.
    pub(super) fn to_text(self) -> String {
        let bytes = wire::encode(&self);
        let mut text = String::with_capacity(2 * bytes.len());
        for byte in &bytes {
            // Writing into a string does not fail.
            let _ = write!(text, "{byte:02x}");
        }
        text
    }

    /// Parses a value of gossip state.
    pub(super) fn parse(text: &str) -> Option<Self> {
        wire::decode(&unhex(text)?).ok()
    }
}

/// The order of a checkpoint in its slot.
pub(super) fn order(id: CheckpointId) -> Order {
    (id.epoch, id.round, id.phase)
}

/// Encodes an epoch as a value of gossip state; empty if there is none.
pub(super) fn epoch_to_text(epoch: Option<Epoch>) -> String {
    epoch.map_or_else(String::new, |epoch| epoch.to_string())
}

/// Parses an epoch from a value of gossip state.
pub(super) fn parse_epoch(text: &str) -> Option<Epoch> {
    let (counter, node) = text.split_once('@')?;
    Some(Epoch { counter: counter.parse().ok()?, node: NodeId(node.parse().ok()?) })
}

/// Decodes hexadecimal digits. This is a hot path: it runs for every announcement of every node in every
/// round of gossip.
fn unhex(text: &str) -> Option<Vec<u8>> {
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    if text.len() > MAX_VALUE_BYTES || !rest.is_empty() {
        return None;
    }
    let nibble = |digit: u8| char::from(digit).to_digit(16);
    let mut bytes = Vec::with_capacity(pairs.len());
    for [high, low] in pairs {
        bytes.push((nibble(*high)? << 4 | nibble(*low)?) as u8);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn announcement(counter: u64, node: u64, round: u64, part: u16, bytes: u64) -> Announcement {
        let id = CheckpointId {
            epoch: Epoch { counter, node: NodeId(node) },
            round,
            phase: Phase::ConfigureEvaluate,
            slot: Slot::Worker { node: NodeId(node), part },
        };
        Announcement { id, digest: Digest::of(b"bytes"), bytes, metadata: metadata_digest(&Metadata::new()) }
    }

    proptest! {
        #[test]
        fn an_announcement_survives_encoding(counter: u64, node: u64, round: u64, part: u16, bytes: u64) {
            let announced = announcement(counter, node, round, part, bytes);
            prop_assert_eq!(Announcement::parse(&announced.to_text()), Some(announced));
            prop_assert_eq!(parse_epoch(&epoch_to_text(Some(announced.id.epoch))), Some(announced.id.epoch));
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".*") {
            let _ = (Announcement::parse(&text), parse_epoch(&text));
        }

        #[test]
        fn parsing_any_hex_text_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            if let Some(announced) = Announcement::parse(&text) {
                prop_assert_eq!(Announcement::parse(&announced.to_text()), Some(announced));
            }
        }
    }

    #[test]
    fn the_largest_value_is_within_its_limit() {
        let largest = announcement(u64::MAX, u64::MAX, u64::MAX, u16::MAX, u64::MAX);
        let length = largest.to_text().len();
        assert!(length <= MAX_VALUE_BYTES, "{length}");
    }
}
