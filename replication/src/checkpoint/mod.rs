//! The checkpoint data model: bytes with their digest, and an id that records where in a job they were taken.

mod manifest;
mod pointer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
pub use storage::MAX_CHUNK_BYTES;
use support::{Epoch, NodeId, pool, work};

pub(crate) use self::manifest::{Anchor, Chunk, MAX_MANIFEST_BYTES};
pub use self::manifest::{FileEntry, FileKind, InvalidPath, Manifest, Paths};
pub(crate) use self::pointer::Pointer;

/// The point in a training round at which a checkpoint was taken. The phases are ordered as they occur in a
/// round, and follow Fig. 1 of Dautov and Husom (2024).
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

/// Identifies a sequence of checkpoints. Ordering and retention apply to each slot separately.
///
/// [`latest`](crate::CheckpointStoreExt::latest) reads [`Slot::Global`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slot {
    /// The global state of the job, from which a new aggregator resumes.
    Global,
    /// One part of the global state, such as a tensor, for workloads that write their state in several parts.
    Part(u16),
    /// A value that a worker checkpoints: the parameters that it trained, or one tensor of the parameters
    /// that it received.
    Worker {
        node: NodeId,
        /// Distinguishes the slots of one worker.
        part: u16,
    },
    /// The state of a named job; see [`Slot::named`].
    Named(Key),
}

impl Slot {
    /// Returns the slot with this name. It follows the same ordering rules as [`Slot::Global`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        let mut key = [0; 16];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut key);
        Self::Named(Key(key))
    }

    /// Returns whether a job resumes from this slot. In such a slot, an acknowledged round and phase is never
    /// overwritten with different bytes.
    #[must_use]
    pub fn is_state(self) -> bool {
        matches!(self, Self::Global | Self::Named(_))
    }
}

/// The 128-bit hash of a slot's name, which keeps ids at a fixed size. If you need the name itself, store it
/// in the metadata.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key([u8; 16]);

impl fmt::Display for Key {
    /// Writes the first 8 hexadecimal digits.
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
    /// The epoch in which the checkpoint was written.
    pub epoch: Epoch,
    /// The round number, starting at 1.
    pub round: u64,
    /// The point within the round.
    pub phase: Phase,
    /// The sequence that the checkpoint belongs to.
    pub slot: Slot,
}

impl CheckpointId {
    /// Returns the id for a job that writes one checkpoint per round: phase [`Phase::AggregateFit`] in
    /// [`Slot::Global`].
    #[must_use]
    pub fn of_round(round: u64, epoch: Epoch) -> Self {
        Self { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global }
    }
}

impl CheckpointId {
    /// Returns whether this id has the same round, phase and slot as `earlier`, but a later epoch.
    pub fn repeats(self, earlier: Self) -> bool {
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

/// The BLAKE3 hash that identifies a blob. For a file of up to [`MAX_CHUNK_BYTES`], it is the hash of the
/// bytes. For a larger file or a folder, it is the hash of the list of chunks. Simulations take a
/// shortcut; see [`pool`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub(crate) [u8; 32]);

/// Serialises a digest as a hexadecimal string in text formats, and as 32 bytes in binary formats.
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
    /// Hashes `bytes` as a single chunk. For the digest of a checkpoint of any size, see [`Blob::new`].
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        work::timed(work::WorkKind::Hash, || {
            Self(pool::hash(bytes).unwrap_or_else(|| blake3::hash(bytes)).into())
        })
    }

    /// Parses 64 hexadecimal digits. Returns `None` for any other input.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        blake3::Hash::from_hex(text).ok().map(|hash| Self(*hash.as_bytes()))
    }

    /// Formats the digest as 64 hexadecimal digits.
    #[must_use]
    pub fn to_hex(&self) -> String {
        blake3::Hash::from(self.0).to_hex().to_string()
    }
}

impl fmt::Display for Digest {
    /// Writes the first 16 hexadecimal digits, which is enough to distinguish checkpoints in a log.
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
    /// Hashes `bytes`. Above [`MAX_CHUNK_BYTES`] they are split into fixed-size chunks, so the digest differs
    /// from that of the same bytes in an [`Upload`](crate::blobs::Upload), which uses content-defined chunking.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        let manifest = (bytes.len() > MAX_CHUNK_BYTES).then(|| Arc::new(Manifest::of_fixed_chunks(&bytes)));
        let digest = manifest.as_ref().map_or_else(|| Digest::of(&bytes), |manifest| manifest.digest());
        Self { digest, manifest, bytes }
    }

    /// Verifies received bytes against the digest that the sender computed with [`new`](Self::new). Returns
    /// `None` if they do not match.
    #[must_use]
    pub fn verified(expected: Digest, bytes: Bytes) -> Option<Self> {
        Some(Self::new(bytes)).filter(|blob| blob.digest == expected)
    }

    /// Verifies received bytes against `manifest`. Returns `None` if they do not match.
    pub fn of_manifest(manifest: Manifest, bytes: Bytes) -> Option<Self> {
        manifest.matches(&bytes).then(|| Self {
            digest: manifest.digest(),
            manifest: Some(Arc::new(manifest)),
            bytes: pool::window(&bytes).unwrap_or(bytes),
        })
    }

    /// Wraps bytes that were already verified as they arrived.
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

    pub fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.manifest.as_ref()
    }
}

/// Key-value pairs stored with the parameters (loss, examples, ...). At most [`MAX_METADATA_BYTES`] in total.
pub type Metadata = BTreeMap<String, String>;

/// Limit on the keys and values of one checkpoint's metadata, in bytes.
pub const MAX_METADATA_BYTES: u64 = 64 * 1024;

/// Limit on a checkpoint that is streamed to a store with a disk, in bytes: 128 GiB.
pub const MAX_CHECKPOINT_BYTES: u64 = 128 << 30;

/// Maximum size of a checkpoint that is written or read as a single buffer in memory, in bytes. Larger
/// checkpoints must be streamed.
pub const MAX_PARAMETER_BYTES: u64 = transport::MAX_BODY_BYTES;

static PARAMETER_LIMIT_BYTES: AtomicU64 = AtomicU64::new(MAX_PARAMETER_BYTES);

/// Raises [`MAX_PARAMETER_BYTES`] to `bytes` for this process, which knows that its model fits into memory. The
/// limit on a single message, and so on an inline payload, stays.
pub fn allow_parameter_bytes(bytes: u64) {
    PARAMETER_LIMIT_BYTES.fetch_max(bytes, Ordering::Relaxed);
}

pub(crate) fn max_parameter_bytes() -> u64 {
    PARAMETER_LIMIT_BYTES.load(Ordering::Relaxed)
}

/// Default number of checkpoints that a store retains per slot. Older ones are discarded.
pub const DEFAULT_RETAINED: usize = 8;

/// The metadata key with which a checkpoint specifies which earlier checkpoints of its slot the store keeps.
///
/// The value is a comma-separated, possibly empty list of hexadecimal digests. For each digest, the newest
/// earlier checkpoint with that digest is retained; all other earlier checkpoints are discarded. Without this
/// key, a slot retains a fixed number of its newest checkpoints.
pub const RETAIN_KEY: &str = "retain";

/// The metadata key that marks a checkpoint as valid only in the history of the aggregator that wrote it, for
/// example because it refers to checkpoints in other slots. When a partition heals, such a checkpoint does not
/// replace those of a later epoch, even if its round is higher. The value is ignored.
pub const EPOCH_BOUND_KEY: &str = "epoch-bound";

/// Returns the digests that `metadata` lists under [`RETAIN_KEY`].
pub fn retained_digests(metadata: &Metadata) -> Option<BTreeSet<Digest>> {
    Some(metadata.get(RETAIN_KEY)?.split(',').filter_map(Digest::from_hex).collect())
}

/// The description of a checkpoint: its id, digest, size and metadata, without its bytes. Records are what
/// the nodes of a backend agree on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Identifies the checkpoint by its epoch, round, phase and slot.
    pub id: CheckpointId,
    /// Digest of the bytes.
    pub digest: Digest,
    /// Size in bytes.
    pub bytes: u64,
    /// Key-value pairs stored with the bytes.
    pub metadata: Metadata,
}

/// Where a writer wants the bytes of a checkpoint, if the store keeps a fixed number of
/// [`replicas`](crate::Settings::with_replicas). Other stores ignore it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holders {
    /// On these nodes if possible, for example because they need the bytes anyway. The store chooses the rest.
    Preferably(Vec<NodeId>),
    /// On all voters. This is for small state without which the cluster cannot work.
    Voters,
}

impl Default for Holders {
    fn default() -> Self {
        Self::Preferably(Vec::new())
    }
}

/// The state of a job at one point in a round: a [`Record`] and the bytes that match it.
///
/// The bytes are either a [`Blob`] in memory, or a [`PinnedBlob`](crate::blobs::PinnedBlob) of any size in a node's
/// chunk store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint<B = Blob> {
    record: Record,
    body: B,
    holders: Holders,
}

impl<B> Checkpoint<B> {
    pub(crate) fn with_body(record: Record, body: B) -> Self {
        Self { record, body, holders: Holders::default() }
    }

    /// Sets where a write of this checkpoint should store its bytes.
    #[must_use]
    pub fn with_holders(self, holders: Holders) -> Self {
        Self { holders, ..self }
    }

    pub(crate) fn holders(&self) -> &Holders {
        &self.holders
    }

    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.record.id
    }

    /// Returns the digest of the bytes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.record.digest
    }

    /// Returns the key-value pairs stored with the bytes.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.record.metadata
    }

    /// Returns the bytes.
    #[must_use]
    pub fn blob(&self) -> &B {
        &self.body
    }

    /// Consumes the checkpoint and returns its blob.
    #[must_use]
    pub fn into_blob(self) -> B {
        self.body
    }

    /// Splits the checkpoint into its record and its blob.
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

    /// Returns the model parameters, which are opaque to the store.
    #[must_use]
    pub fn parameters(&self) -> &Bytes {
        &self.body.bytes
    }
}

/// The id and digest of a checkpoint whose bytes are available on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldCheckpoint {
    pub id: CheckpointId,
    /// Digest of the checkpoint's bytes.
    pub digest: Digest,
}

impl From<&Record> for HeldCheckpoint {
    fn from(record: &Record) -> Self {
        Self { id: record.id, digest: record.digest }
    }
}
