//! Runs a plan: starts its nodes, monitors them, injects faults and records the results.
//!
//! ```text
//!   check      tests an external system against the guarantees that it declares
//!   workload   what runs on the store: federated, flower, kv (also leaderboard), elections
//!   run        the controller and the `Workload` trait
//!   store      the on-disk stores: their folder, and resuming from it
//!   progress   terminal output
//!   record     the results folder
//!   cluster    the controller's view of the nodes
//!   place      where nodes run: processes, network namespaces, remote hosts, a simulation
//!   host       reaching and checking machines
//!   data       downloading and splitting CIFAR-10
//!   client     loading a user's Python client
//! ```
//!
//! This crate learns about a run only from the events that the nodes report. It does not know how a
//! checkpoint is replicated or what a round computes. Release builds do not optimise it, so code whose speed
//! affects measurements belongs in [`node`].

pub mod check;
pub mod client;
pub mod cluster;
pub mod data;
pub mod host;
pub mod place;
pub mod progress;
pub mod record;
pub mod run;
pub mod store;
pub mod workload;

// Registers the backends.
#[cfg(test)]
use protocols as _;
