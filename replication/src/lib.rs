//! Interchangeable backends that replicate the state of a federated-learning job, so that it survives its
//! aggregator.
//!
//! ```text
//!   workloads, harness            callers: use [`CheckpointStore`] and [`Guarantees`], never a backend's name
//!   ------------------------------------------------------------------------------------------------
//!   node       Node::start(NodeConfig): network, disk, admission and store of one node
//!   admission  admit(): bootstraps a cluster once, and refills a lost store before its node votes
//!   backend    the list of backends; open() -> Arc<dyn CheckpointStore>
//!   raft       Raft on openraft             gossip     chitchat; bytes are pulled from any holder
//!   backup     primary-backup               local      one aggregator, no replication
//!   memory     in-process reference implementation
//!   settings   what a backend says of itself, and what follows for a cluster
//!   store      the contract: CheckpointStore, Receipt, Guarantees
//!   checkpoint what is stored: Checkpoint, Digest, Epoch
//!   suitability  ranks nodes as aggregators and holders
//!   watchdog   reports a failed disk; makes an aggregator with an unresponsive disk step down
//!   supervisor ends a node whose protocol task died
//!   timers     timeouts that follow round trips and the progress of transfers
//!   suspicion  how close a failure detector is to suspecting a node
//!   transfer   moves blobs between nodes: push, pull and swarm
//!   blobs      the content-addressed chunk store below all backends
//!   storage    persistent tables of one node
//!   work       time spent on hashing, encoding and decoding
//!   lifeline   reports a crash of the aggregator at once (TCP)
//!   recover    a new cluster from the storage of one node
//!   ------------------------------------------------------------------------------------------------
//!   transport  requests between nodes, bytes counted by class; quic (quinn) and channel (seeded, in-process)
//! ```
//!
//! This crate stores checkpoints and elects the aggregator. It knows no workload, no result file and no run.
//!
//! # A store of one's own
//!
//! `examples/three_nodes.rs`:
//!
//! ```ignore
#![doc = include_str!("../examples/three_nodes.rs")]
//! ```

pub mod admission;
mod archive;
pub mod backend;
pub mod backup;
#[cfg(feature = "bench")]
#[doc(hidden)]
pub mod bench;
pub mod blobs;
mod changes;
pub mod checkpoint;
pub mod config;
#[cfg(all(feature = "conformance", tokio_unstable))]
pub mod conformance;
#[cfg(all(feature = "conformance", not(tokio_unstable)))]
compile_error!(
    "the feature conformance repeats schedules by their seed, which takes RUSTFLAGS='--cfg tokio_unstable'; \
     in .cargo/config.toml: [build] rustflags = [\"--cfg\", \"tokio_unstable\"]"
);
mod acknowledged;

pub mod error;
pub mod event;
mod forward;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod gossip;
pub mod ledger;
pub mod lies;
pub mod lifeline;
pub mod local;
mod members;
pub mod memory;
pub mod node;
pub mod raft;
pub mod recover;
mod refill;
pub mod settings;
pub mod storage;
pub mod store;
pub mod suitability;
pub mod supervisor;
pub mod suspicion;

pub mod timers;
mod transfer;
pub mod transport;
mod watchdog;
mod wire;
pub mod work;

pub use acknowledged::Query;
pub use admission::{Bootstrap, admit};
pub use backend::{BACKENDS, Scheme, Settings, StoreConfig, described, open};
pub use blobs::{Blobs, PinnedBlob, Upload, UploadError};
pub use checkpoint::{
    Blob, Checkpoint, CheckpointId, DEFAULT_RETAINED, Digest, Epoch, FileEntry, Held, MAX_CHECKPOINT_BYTES,
    MAX_CHUNK_BYTES, MAX_PARAMETER_BYTES, Metadata, NodeId, Phase, RETAIN_KEY, Record, Slot,
};
pub use config::{Compression, ConfigError, Exchange, Payload, Site, Window};
pub use error::{Outcome, StoreError};
pub use event::{AdmissionState, Observer, Silent, StoreEvent};
pub use node::{Node, NodeConfig, NodeError};
pub use recover::Survivor;
pub use storage::{Storage, StorageError};
pub use store::{
    AnyStore, Carrier, CheckpointStore, CheckpointStoreExt, Confirmation, Guarantee, Guarantees, Receipt,
};
pub use supervisor::Supervisor;
pub use suspicion::Suspicion;
pub use timers::Timers;
pub use transfer::{BlobRef, Courier, swarm};
