//! A replicated checkpoint store with leader election, for federated learning.
//!
//! A federated-learning job has one *aggregator*, which combines the workers' results in each round. If it
//! fails, the job's state is lost with it. This crate replicates that state across the nodes and elects a new
//! aggregator, which resumes from the newest checkpoint. Checkpoints are opaque bytes, so the store works
//! with any training framework.
//!
//! Several replication backends implement the same [`CheckpointStore`] trait. Start a node with
//! [`Node::start`], and use the store in [`Node::store`].
//!
//! # Example
//!
//! Three Raft nodes run in one process, on a simulated network and in virtual time. A checkpoint survives the
//! loss of the aggregator that wrote it.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use replication::node::{Network, Planes};
//! use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
//! use replication::{
//!     Checkpoint, CheckpointId, CheckpointStoreExt as _, Metadata, Node, NodeConfig, NodeId,
//!     Settings, StoreConfig,
//! };
//!
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Start three nodes. Each has one network for the application and one for the store.
//!     let ids = [1, 2, 3].map(NodeId);
//!     let [app_net, store_net] = [1, 2].map(|seed| ChannelNetwork::new(seed, LinkSpec::default(), ids));
//!     let raft = StoreConfig::new(Settings::new(raft::Raft), ids);
//!     let mut nodes = BTreeMap::new();
//!     for id in ids {
//!         let network = Network::Provided(Planes::new(app_net.join(id), store_net.join(id), None));
//!         nodes.insert(id, Node::start(NodeConfig::new(raft.clone(), network)).await?);
//!     }
//!
//!     // Wait for the election, then write a checkpoint on the aggregator.
//!     let epoch = nodes[&NodeId(1)].store.await_aggregator().await?;
//!     let aggregator = nodes.remove(&epoch.node).expect("the aggregator is a member");
//!     let id = CheckpointId::of_round(1, epoch);
//!     aggregator.store.put(Checkpoint::new(id, "model weights".into(), Metadata::new())).await?;
//!
//!     // Stop the aggregator. The other two nodes elect a successor.
//!     aggregator.close().await;
//!     let mut epochs = nodes.values().next().expect("two nodes remain").store.aggregator();
//!     let next = epochs.wait_for(|now| *now > Some(epoch)).await?.expect("a later epoch");
//!
//!     // The successor reads the checkpoint, and can resume the job from it.
//!     let latest = nodes[&next.node].store.latest().await?.expect("the write was acknowledged");
//!     assert_eq!(latest.id(), id);
//!     assert_eq!(latest.parameters(), "model weights");
//!     Ok(())
//! }
//! ```
//!
//! For a real cluster, use [`node::QuicNetwork`] as the network and set [`NodeConfig::disk`].
//! `examples/three_nodes.rs` runs three processes over QUIC. (`start_paused` needs tokio's `test-util`
//! feature, and is only for simulations.)
//!
//! # Concepts
//!
//! - A [`Checkpoint`] is a file or folder with [`Metadata`]. Its bytes are identified and verified by
//!   their [`Digest`].
//! - A [`Slot`] is a sequence of checkpoints, such as the state of one job. The store retains the newest
//!   few of each slot.
//! - An [`Epoch`] is one aggregator's term. Every write carries its epoch, so the store can refuse the writes
//!   of a replaced aggregator.
//! - A write that returns a [`Receipt`] is *acknowledged*: it is as safe as the store's [`Guarantees`] say.
//!   After an error, [`StoreError::outcome`] tells whether the write may still have taken effect.
//!
//! # Backends
//!
//! A backend is a [`Protocol`](protocol::Protocol) with its [`Options`](backend::Options), in a crate of its own. This project has Raft, gossip,
//! a Byzantine ledger and two backends without replication. docs/ADD-A-PROTOCOL.md adds another.
//!
//! Backends differ in how they behave during a network partition. Check [`CheckpointStore::guarantees`]
//! instead of relying on a backend's name. For unit tests, [`testkit::memory`] provides an in-process store.
//!
//! # Modules
//!
//! The names at the root are all that most programs need.
//!
//! | to | see |
//! |---|---|
//! | start a node, or recover from a disaster | [`node`] |
//! | choose a backend and its settings | [`backend`], [`config`] |
//! | follow what a node does | [`event`] |
//! | stream large checkpoints and folders | [`blobs`], [`checkpoint`] |
//! | write a protocol | [`protocol`], [`prelude`], [`net`], [`store::refill`] |
//! | test a protocol or a program | [`testkit`] |
//!
//! # Feature flags
//!
//! - `conformance`: a test suite that checks any [`CheckpointStore`] against the contract. A seed repeats its
//!   run only with `--cfg tokio_unstable`.
//! - `fuzz`: exposes decoders to this project's fuzz targets.

mod acknowledged;
pub mod backend;
pub mod blobs;
pub mod checkpoint;
mod checkpoint_store;
pub mod config;
mod error;
pub mod event;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod guarantees;
pub mod net;
pub mod node;
pub mod prelude;
pub mod protocol;
mod status;
pub mod store;
pub mod testkit;

pub use acknowledged::Query;
#[doc(inline)]
pub use backend::{Settings, StoreConfig};
#[doc(inline)]
pub use checkpoint::{Blob, Checkpoint, CheckpointId, Digest, Metadata, Phase, Record, Slot};
pub use checkpoint_store::{
    AnyStore, CheckpointStore, CheckpointStoreExt, Confirmation, MemberChange, Receipt,
};
pub use error::{Outcome, StoreError};
pub use guarantees::{Guarantee, Guarantees};
#[doc(inline)]
pub use node::{Node, NodeConfig, NodeError};
pub use status::Status;
pub use support::{Epoch, NodeId};
