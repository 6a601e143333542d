//! What a checkpoint is: its bytes with their digest, and where in a job it was taken.

mod manifest;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::manifest::{Anchor, Chunk, MAX_MANIFEST_BYTES, Manifest, Paths};
pub use self::manifest::{FileEntry, InvalidPath, MAX_CHUNK_BYTES};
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
    /// The state of one of any number of jobs; see [`Slot::named`].
    Named(Key),
}

impl Slot {
    /// The slot with this name. It follows the order rules of [`Slot::Global`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        let mut key = [0; 16];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut key);
        Self::Named(Key(key))
    }

    /// Whether a job resumes from this slot, so that a round which was written once stays as it is.
    #[must_use]
    pub fn is_state(self) -> bool {
        matches!(self, Self::Global | Self::Named(_))
    }
}

/// The name of a slot, as a 128-bit hash, so that ids have a fixed size. Put the name itself into the metadata.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key([u8; 16]);

impl fmt::Display for Key {
    /// The first 8 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({self})")
    }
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
            Slot::Named(key) => write!(f, " of key {key}"),
            Slot::Worker { node, part } => write!(f, " of worker {node} part {part}"),
        }
    }
}

/// A BLAKE3 hash: of a file of up to [`MAX_CHUNK_BYTES`], or of the list of chunks of a larger file or a folder.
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
    /// The hash of `bytes`. For the digest of a checkpoint of any size, see [`Blob::new`].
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

/// Bytes in memory with their digest. The constructors guarantee that they match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    digest: Digest,
    manifest: Option<Arc<Manifest>>,
    bytes: Bytes,
}

impl Blob {
    /// Hashes `bytes`. Above [`MAX_CHUNK_BYTES`] they are cut into chunks of equal size, so the digest differs from that
    /// of the same bytes in an [`Upload`](crate::Upload), which cuts by content.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        let manifest = (bytes.len() > MAX_CHUNK_BYTES).then(|| Arc::new(Manifest::of_fixed_chunks(&bytes)));
        let digest = manifest.as_ref().map_or_else(|| Digest::of(&bytes), |manifest| manifest.digest());
        Self { digest, manifest, bytes }
    }

    /// Checks received bytes against the digest that [`new`](Self::new) gave their sender; `None` if they do not match.
    #[must_use]
    pub fn verified(expected: Digest, bytes: Bytes) -> Option<Self> {
        Some(Self::new(bytes)).filter(|blob| blob.digest == expected)
    }

    /// Checks received bytes against `manifest`; `None` if they do not match.
    pub(crate) fn of_manifest(manifest: Manifest, bytes: Bytes) -> Option<Self> {
        manifest.matches(&bytes).then(|| Self {
            digest: manifest.digest(),
            manifest: Some(Arc::new(manifest)),
            bytes,
        })
    }

    /// Bytes that were verified as they arrived.
    pub(crate) fn already_verified(digest: Digest, manifest: Option<Arc<Manifest>>, bytes: Bytes) -> Self {
        Self { digest, manifest, bytes }
    }

    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(crate) fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.manifest.as_ref()
    }
}

/// Key-value pairs stored with the parameters (loss, examples, ...). At most [`MAX_METADATA_BYTES`] in total.
pub type Metadata = BTreeMap<String, String>;

/// Limit on the keys and values of one checkpoint's metadata, in bytes.
pub const MAX_METADATA_BYTES: u64 = 64 * 1024;

/// Limit on a checkpoint that is streamed to a store with a disk, in bytes: 128 GiB.
pub const MAX_CHECKPOINT_BYTES: u64 = 128 << 30;

/// Limit on a checkpoint that is one buffer in memory, in bytes.
pub const MAX_PARAMETER_BYTES: u64 = 256 * 1024 * 1024;

/// Default number of checkpoints that a store retains per slot. Older ones are discarded.
pub const DEFAULT_RETAINED: usize = 8;

/// The metadata key with which a checkpoint decides the retention of its slot. Its value is a comma-separated list of
/// digests in hexadecimal, possibly empty. The newest earlier checkpoint with each of these digests is retained, and no
/// other earlier one. Without this key, a slot retains a fixed number of its newest checkpoints.
pub const RETAIN_KEY: &str = "retain";

/// The digests that `metadata` lists under [`RETAIN_KEY`].
pub(crate) fn retained_digests(metadata: &Metadata) -> Option<BTreeSet<Digest>> {
    Some(metadata.get(RETAIN_KEY)?.split(',').filter_map(Digest::from_hex).collect())
}

/// A checkpoint without its bytes: what the nodes of a backend agree on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its key (the slot), version (round and phase) and epoch.
    pub id: CheckpointId,
    /// Digest of its bytes.
    pub digest: Digest,
    /// Size in bytes.
    pub bytes: u64,
    /// Key-value pairs stored with the bytes.
    pub metadata: Metadata,
}

/// The state of a job at one point of one round. Its bytes are a [`Blob`] in memory, or a
/// [`PinnedBlob`](crate::PinnedBlob) of any size in a node's chunk store. They always match the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint<B = Blob> {
    record: Record,
    body: B,
}

impl<B> Checkpoint<B> {
    pub(crate) fn with_body(record: Record, body: B) -> Self {
        Self { record, body }
    }

    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.record.id
    }

    /// Digest of its bytes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.record.digest
    }

    /// Key-value pairs stored with the bytes.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.record.metadata
    }

    /// Its bytes.
    #[must_use]
    pub fn blob(&self) -> &B {
        &self.body
    }

    /// Drops everything but the bytes and their digest.
    #[must_use]
    pub fn into_blob(self) -> B {
        self.body
    }

    #[must_use]
    pub fn into_parts(self) -> (Record, B) {
        (self.record, self.body)
    }
}

impl Checkpoint {
    /// Creates a checkpoint and hashes its parameters.
    #[must_use]
    pub fn new(id: CheckpointId, parameters: Bytes, metadata: Metadata) -> Self {
        Self::of_blob(id, Blob::new(parameters), metadata)
    }

    /// Creates a checkpoint from bytes whose digest is known.
    #[must_use]
    pub fn of_blob(id: CheckpointId, blob: Blob, metadata: Metadata) -> Self {
        Self::with_body(Record { id, digest: blob.digest, bytes: blob.bytes.len() as u64, metadata }, blob)
    }

    /// The model parameters, opaque to the store.
    #[must_use]
    pub fn parameters(&self) -> &Bytes {
        &self.body.bytes
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub id: CheckpointId,
    /// Digest of its parameters.
    pub digest: Digest,
}
