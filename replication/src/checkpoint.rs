//! What a checkpoint is: its bytes with their digest, and where in a job it was taken.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::work;

/// One participant: a process, a network namespace or a board.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Fencing token of an aggregator: the counter grows with every change of aggregator, and `node` is the one
/// that leads in this epoch.
///
/// Under Raft the counter is the term. An epoch has at most one aggregator, because the node is part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// Grows with every change of aggregator.
    pub counter: u64,
    /// The aggregator of this epoch.
    pub node: NodeId,
}

impl Epoch {
    /// The epoch as text; `none` if there is none.
    #[must_use]
    pub fn describe(epoch: Option<Self>) -> String {
        epoch.map_or_else(|| "none".into(), |epoch| epoch.to_string())
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.counter, self.node)
    }
}

/// Where in a round a checkpoint was taken (Dautov and Husom 2024, Fig. 1), in the order of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Global parameters before the workers train.
    ConfigureFit,
    /// Parameters averaged from the workers' results.
    AggregateFit,
    /// Global parameters before the workers evaluate.
    ConfigureEvaluate,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConfigureFit => "configure_fit",
            Self::AggregateFit => "aggregate_fit",
            Self::ConfigureEvaluate => "configure_evaluate",
        })
    }
}

/// Which value of a phase a checkpoint holds. [`latest`](crate::CheckpointStore::latest) reads [`Slot::Global`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slot {
    /// The state the job resumes from.
    Global,
    /// One tensor or metadata key of the global state, where a profile writes them apart.
    Part(u16),
    /// A worker's value: its own parameters, or one tensor of the parameters it received.
    Worker {
        node: NodeId,
        /// Which part of it.
        part: u16,
    },
}

/// Identifies one checkpoint. Ordered by epoch, round, phase, slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CheckpointId {
    pub epoch: Epoch,
    /// The round, from 1.
    pub round: u64,
    pub phase: Phase,
    /// Which value of the phase.
    pub slot: Slot,
}

impl CheckpointId {
    /// The checkpoint of a job that takes one after every round, written in `epoch`.
    #[must_use]
    pub fn of_round(round: u64, epoch: Epoch) -> Self {
        Self { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
    }
}

impl CheckpointId {
    /// Whether this names the same round, phase and slot as `earlier`, in a later epoch.
    pub(crate) fn repeats(self, earlier: Self) -> bool {
        self.epoch > earlier.epoch && self == Self { epoch: self.epoch, ..earlier }
    }
}

impl fmt::Display for CheckpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {} {} (epoch {})", self.round, self.phase, self.epoch)?;
        match self.slot {
            Slot::Global => Ok(()),
            Slot::Part(part) => write!(f, " part {part}"),
            Slot::Worker { node, part } => write!(f, " of worker {node} part {part}"),
        }
    }
}

/// BLAKE3 digest of a checkpoint's parameters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub(crate) [u8; 32]);

/// Hexadecimal in text formats, 32 bytes in binary ones.
impl Serialize for Digest {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(&self.to_hex())
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return <[u8; 32]>::deserialize(deserializer).map(Self);
        }
        let text = String::deserialize(deserializer)?;
        let hash = blake3::Hash::from_hex(text.as_bytes()).map_err(serde::de::Error::custom)?;
        Ok(Self(*hash.as_bytes()))
    }
}

impl Digest {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        work::timed(work::Kind::Hash, || Self(*blake3::hash(bytes).as_bytes()))
    }

    /// Parses 64 hexadecimal digits; `None` if `text` is anything else.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        blake3::Hash::from_hex(text).ok().map(|hash| Self(*hash.as_bytes()))
    }

    /// The digest as 64 hexadecimal digits.
    #[must_use]
    pub fn to_hex(&self) -> String {
        blake3::Hash::from(self.0).to_hex().to_string()
    }
}

impl fmt::Display for Digest {
    /// The first 16 hexadecimal digits: enough to tell checkpoints apart in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex()[..16])
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({self})")
    }
}

/// Bytes with their digest. The constructors guarantee that they match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    digest: Digest,
    bytes: Bytes,
}

impl Blob {
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { digest: Digest::of(&bytes), bytes }
    }

    /// Checks received bytes against the digest they were announced with; `None` if they do not match.
    #[must_use]
    pub fn verified(expected: Digest, bytes: Bytes) -> Option<Self> {
        (Digest::of(&bytes) == expected).then_some(Self { digest: expected, bytes })
    }

    /// Bytes that were verified as they arrived.
    pub(crate) fn already_verified(digest: Digest, bytes: Bytes) -> Self {
        debug_assert_eq!(Digest::of(&bytes), digest, "bytes have another digest");
        Self { digest, bytes }
    }

    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// Key-value pairs stored with the parameters (loss, examples, ...). At most [`MAX_METADATA_BYTES`] in total.
pub type Metadata = BTreeMap<String, String>;

/// Limit on the keys and values of one checkpoint's metadata, in bytes.
pub const MAX_METADATA_BYTES: u64 = 64 * 1024;

/// Limit on the parameters of one checkpoint, in bytes.
pub const MAX_PARAMETER_BYTES: u64 = 256 * 1024 * 1024;

/// Default number of checkpoints that a store retains per slot. Older ones are discarded.
pub const DEFAULT_RETAINED: usize = 8;

/// Federated-learning state at one point of one round. The constructors guarantee that its bytes match its
/// digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    id: CheckpointId,
    digest: Digest,
    parameters: Bytes,
    metadata: Metadata,
}

impl Checkpoint {
    /// Creates a checkpoint and hashes its parameters.
    #[must_use]
    pub fn new(id: CheckpointId, parameters: Bytes, metadata: Metadata) -> Self {
        let digest = Digest::of(&parameters);
        Self { id, digest, parameters, metadata }
    }

    /// Creates a checkpoint from bytes whose digest is known.
    #[must_use]
    pub fn of_blob(id: CheckpointId, blob: Blob, metadata: Metadata) -> Self {
        Self { id, digest: blob.digest, parameters: blob.bytes, metadata }
    }

    /// The parameters with their digest.
    #[must_use]
    pub fn blob(&self) -> Blob {
        Blob { digest: self.digest, bytes: self.parameters.clone() }
    }

    /// Creates a checkpoint from content-addressed storage, whose bytes were verified when they were stored.
    pub(crate) fn already_verified(
        id: CheckpointId,
        digest: Digest,
        parameters: Bytes,
        metadata: Metadata,
    ) -> Self {
        debug_assert_eq!(Digest::of(&parameters), digest, "bytes were stored under another digest");
        Self { id, digest, parameters, metadata }
    }

    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.id
    }

    /// Digest of its parameters.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The model parameters, opaque to the store.
    #[must_use]
    pub fn parameters(&self) -> &Bytes {
        &self.parameters
    }

    /// Drops everything but the parameters and their digest.
    #[must_use]
    pub fn into_blob(self) -> Blob {
        Blob { digest: self.digest, bytes: self.parameters }
    }

    /// Key-value pairs stored with the parameters.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub id: CheckpointId,
    /// Digest of its parameters.
    pub digest: Digest,
}
