//! Runs a plan: starts its nodes, monitors them, injects faults and records the results.
//!
//! ```text
//!   workload                     what runs on the store: federated, kv (also leaderboard), elections
//!   run, launch                  the controller and the `Workload` trait; setting up a trial
//!   place, reach, doctor         where nodes run: processes, network namespaces, remote hosts, a simulation
//!   record, progress             the results folder; terminal output
//! ```
//!
//! This crate learns about a run only from the events that the nodes report. It does not know how a
//! checkpoint is replicated or what a round computes. Release builds do not optimise it, so code whose speed
//! affects measurements belongs in [`runtime`].

pub mod capability;
pub mod cluster;
pub mod data;
pub mod disk;
pub mod doctor;
pub mod host_info;
mod launch;
pub mod machine;
pub mod place;
pub mod probe;
pub mod progress;
pub mod reach;
pub mod record;
pub mod recovery;
pub mod resume;
pub mod run;
pub mod shards;
pub mod workload;

// Registers the backends.
#[cfg(test)]
use protocols as _;
