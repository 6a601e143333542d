//! Pointers: small checkpoints that stand for bytes which only some nodes hold.
//!
//! A protocol replicates a pointer like any other checkpoint. Its blob follows from the digest of the real bytes, so
//! two pointers have the same digest exactly if their checkpoints do. Its metadata names those bytes and their holders.

use std::collections::BTreeSet;

use super::{Blob, Checkpoint, Digest, NodeId, Record};

/// The metadata key of a pointer. The value is the digest, the size and the holders, separated by spaces.
const KEY: &str = ".pointer";

/// Says where the bytes of a checkpoint were stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pointer {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    /// The holders at the time of the write. Repairs do not change the record, so others may have replaced them.
    pub(crate) holders: BTreeSet<NodeId>,
}

fn blob_for(digest: Digest) -> Blob {
    Blob::new([KEY.as_bytes(), &digest.0].concat().into())
}

impl Record {
    /// Returns the pointer that stands for this checkpoint.
    pub(crate) fn to_pointer(&self, holders: &BTreeSet<NodeId>) -> Checkpoint {
        let mut words = vec![self.digest.to_hex(), self.bytes.to_string()];
        words.extend(holders.iter().map(NodeId::to_string));

        let mut metadata = self.metadata.clone();
        metadata.insert(KEY.into(), words.join(" "));
        Checkpoint::of_blob(self.id, blob_for(self.digest), metadata)
    }

    /// Returns what this record points to, if it is the record of a pointer.
    pub(crate) fn pointer(&self) -> Option<Pointer> {
        let mut words = self.metadata.get(KEY)?.split(' ');
        let digest = Digest::from_hex(words.next()?)?;
        let bytes = words.next()?.parse().ok()?;
        let holders = words.map(|word| word.parse().ok().map(NodeId)).collect::<Option<_>>()?;
        (blob_for(digest).digest() == self.digest).then_some(Pointer { digest, bytes, holders })
    }

    /// Returns the digest of the bytes that the application wrote.
    pub(crate) fn content_digest(&self) -> Digest {
        self.pointer().map_or(self.digest, |pointer| pointer.digest)
    }

    /// Returns the size of the bytes that the application wrote.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.pointer().map_or(self.bytes, |pointer| pointer.bytes)
    }

    /// Returns the record as the application wrote it.
    pub(crate) fn resolved(mut self) -> Self {
        let Some(Pointer { digest, bytes, .. }) = self.pointer() else { return self };
        self.metadata.remove(KEY);
        Self { digest, bytes, ..self }
    }
}

#[cfg(test)]
mod tests {
    use support::Epoch;

    use super::*;
    use crate::checkpoint::CheckpointId;

    fn record() -> Record {
        let id = CheckpointId::of_round(1, Epoch::default());
        Checkpoint::new(id, "weights".into(), [("loss".into(), "0.5".into())].into()).record().clone()
    }

    #[test]
    fn a_pointer_resolves_to_its_record() {
        let holders = [NodeId(2), NodeId(17)].into();
        let (pointer, _) = record().to_pointer(&holders).into_parts();
        assert_eq!(pointer.pointer().unwrap().holders, holders);
        assert_eq!(pointer.resolved(), record());
    }

    #[test]
    fn metadata_alone_makes_no_pointer() {
        let metadata = record().to_pointer(&BTreeSet::new()).metadata().clone();
        assert_eq!(Record { metadata, ..record() }.pointer(), None);
    }
}
