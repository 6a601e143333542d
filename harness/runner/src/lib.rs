//! Runs a plan: places its nodes, follows and breaks them, and records what happened.
//!
//! ```text
//!   workload                     what runs over the store: federated, kv (key-value store, leaderboard, etcd), elections
//!   run, launch                  the controller, and the trait `Workload`; from a trial to its nodes
//!   place, agent, reach, doctor  where nodes run: processes, network namespaces, other hosts
//!   record, progress             the results folder; what a person sees of a run
//!   node, metrics, capture       what every node has; what it shows; its packets
//!   simulation                   all nodes in this process, over a simulated network, in virtual time
//!   control                      JSON lines between controller and node, over stdin and stdout
//! ```
//!
//! It deliberately does not know how a checkpoint is replicated or what a round computes: it sees events.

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
pub mod resources;
pub mod resume;
pub mod run;
pub mod shards;
pub mod simulation;
pub mod workload;
