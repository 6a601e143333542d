//! The `checkpoint-store` daemon and its command line. The daemon replicates the checkpoints of training
//! jobs, whichever framework they use.
//!
//! ```text
//!   cli       the subcommands                  client    the HTTP client that they use
//!   daemon    one host, from start to stop     http      the local API and the status page
//!   jobs      checkpoints and leases           cluster   the cluster file, membership, keys, health
//!   flower    runs a Flower app on the hosts    folder    checkpoints on a local disk, and as tar
//!   view      what operators see               durable   writes that survive a power cut
//! ```
//!
//! Replication itself is in the crate `replication`. The daemon always uses Raft, but `jobs` and `flower` run on
//! every backend, for benchmarks and tests. Checkpoints are opaque bytes to this crate.

pub mod cli;
mod client;
pub mod cluster;
pub mod daemon;
mod durable;
mod error;
pub mod flower;
mod folder;
pub mod http;
pub mod jobs;
mod rpc;
mod view;

pub use error::{BadInput, Error};
