//! Runs a plan: starts its nodes, monitors them, injects faults and records the results.
//!
//! ```text
//!   workload                     what runs on the store: federated, kv (also leaderboard, etcd), elections
//!   run, launch                  the controller and the `Workload` trait; setting up a trial
//!   place, agent, reach, doctor  where nodes run: processes, network namespaces, remote hosts
//!   record, progress             the results folder; terminal output
//!   node, metrics, capture       code shared by all nodes; their metrics; packet capture
//!   simulation                   all nodes in this process, over a simulated network, in virtual time
//!   control                      JSON lines between controller and node, over stdin and stdout
//! ```
//!
//! This crate learns about a run only from the events that the nodes report. It does not know how a
//! checkpoint is replicated or what a round computes.

pub mod agent;

pub mod board;
pub mod capability;
pub mod capture;
pub mod clock;
pub mod cluster;
pub mod control;

pub mod data;
pub mod disk;
pub mod doctor;
pub mod flower_memory;
pub mod host_info;
pub mod http;
pub mod identity;
mod launch;
pub mod machine;
pub mod meter;
pub mod metrics;
mod node;
pub mod offload;
pub mod place;
pub mod probe;
pub mod progress;
mod randomness;
pub mod reach;
pub mod record;
pub mod recovery;
pub mod resources;
pub mod resume;
pub mod run;
pub mod shards;
pub mod simulation;
pub mod workload;

// Registers the backends.
#[cfg(test)]
use protocols as _;
