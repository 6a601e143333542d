//! Applications that run on a replicated checkpoint store. The benchmark suite uses them to compare
//! replication backends under realistic load and failures.
//!
//! | Module | Application | Load on the store |
//! |---|---|---|
//! | [`federated`] | Federated learning (FedAvg) on CIFAR-10 | A few large checkpoints per round |
//! | [`keyvalue`] | A key-value store, load generator and linearizability checker | Many small batches |
//! | [`leaderboard`] | An HTTP voting service on the key-value store | One command per vote |
//!
//! In addition, [`tensors`] writes model parameters as `.safetensors` files.
//!
//! Each workload is written against the [`replication::CheckpointStore`] trait. The store elects a leader,
//! called the *aggregator*, and replicates its checkpoints. After a failover, the new aggregator resumes from
//! the newest acknowledged checkpoint. The caller supplies the store and the network transport, so the same
//! code runs on Raft, gossip or the ledger, over QUIC or an in-process network.
//!
//! # Example
//!
//! A two-node leaderboard keeps its votes when the leader crashes, and counts a retried vote only once. The
//! example uses the in-memory store; [`replication::Node::start`] opens a replicated one.
//!
//! ```
//! use std::sync::Arc;
//!
//! use replication::NodeId;
//! use replication::testkit::memory::MemoryCluster;
//! use replication::net::transport::channel::{ChannelNetwork, LinkSpec};
//! use workloads::keyvalue::Server;
//! use workloads::leaderboard::{VoteError, VoteService};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), VoteError> {
//!     let nodes = [NodeId(1), NodeId(2)];
//!     let cluster = MemoryCluster::new(nodes);
//!     let network = ChannelNetwork::new(1, LinkSpec::default(), nodes);
//!
//!     // Each node runs a key-value server, with the leaderboard on top.
//!     let [first, second] = nodes.map(|node| {
//!         let server = Server::new(node, cluster.store(node), String::new());
//!         let transport = network.join(node);
//!         transport.serve(Arc::new(server.clone()));
//!         let nonce = node.0; // Use a random number in production.
//!         let service = VoteService::new(server.clone(), transport, nonce);
//!         tokio::spawn(async move { server.run().await });
//!         service
//!     });
//!
//!     // Node 1 is the leader. It acknowledges a vote and then crashes.
//!     assert_eq!(first.vote("ada", Some("vote-1".into())).await?.votes, 1);
//!     cluster.crash(NodeId(1));
//!
//!     // Node 2 restores the state from the store and recognises the retry by its idempotency key.
//!     assert_eq!(second.vote("ada", Some("vote-1".into())).await?.votes, 1);
//!     assert_eq!(second.vote("ada", Some("vote-2".into())).await?.votes, 2);
//!     Ok(())
//! }
//! ```
//!
//! # Where to start
//!
//! - To train a model, build a [`federated::Participant`] on each node and pass it to [`federated::run`].
//!   Implement [`federated::Learner`] to supply your own training code.
//! - To store keys and values, run a [`keyvalue::Server`] on each node and connect a [`keyvalue::Client`].
//! - To serve the leaderboard over HTTP, pass a [`leaderboard::VoteService`] to [`leaderboard::router`].
//!
//! # Feature flags
//!
//! - `torch` adds a training engine based on libtorch 2.16. The default engine is pure Rust.
//! - `fuzz` exposes private decoders to fuzz targets.

pub mod federated;
pub mod keyvalue;
pub mod leaderboard;
pub mod tensors;
