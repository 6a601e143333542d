//! The `checkpoint-store` daemon and its command line: replicated checkpoints for training jobs in any framework.
//!
//! ```text
//!   cli       the subcommands                  client    the HTTP client that they use
//!   daemon    one host, from start to stop     http      the local interface, its OpenAPI document, the status page
//!   jobs      checkpoints and leases           cluster   the cluster file, membership, secrets, health
//!   flower    runs a Flower app on the hosts

//! ```
//!
//! Replication itself is in the crate `replication`. This crate knows no backend by name, and does not look into checkpoints.

#[cfg(target_pointer_width = "64")]
pub mod allocator;
pub mod cli;
mod client;
pub mod cluster;
pub mod daemon;
mod error;
pub mod flower;
pub mod http;
pub mod jobs;
mod rpc;

pub use error::{BadInput, Error};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex`, also after a panic: a panicking task must not take the daemon's other requests with it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
