//! The parts of the harness whose speed affects measurements: the nodes, the packet capture, the clients that
//! generate load, and the simulator.
//!
//! ```text
//!   workload          what a node does in each workload
//!   driver            runs a store and obeys the controller, in every workload
//!   control, agent    JSON lines between controller and node; their relay on a remote host
//!   capture           packet counts by port
//!   kv                the clients of a key-value store or a leaderboard
//!   link              the route between each pair of nodes
//!   histogram         HDR histograms of latencies
//!   client            a user's Python client
//!   spool             the models that wait for their evaluation
//!   simulation        all nodes in this process, in virtual time
//! ```
//!
//! Release builds optimise this crate, but not `controller` or `schema`. Generic and `async` functions are
//! compiled in the crate that uses them, so the entry points here are not generic and return boxed futures.

pub mod agent;
pub mod board;
pub mod capture;
pub mod client;
pub mod clock;
pub mod control;
mod driver;
pub mod flower_memory;
pub mod histogram;
pub mod kv;
pub mod link;
pub mod meter;
pub mod namespace;
pub mod offload;
pub mod process;
pub mod resources;
pub mod simulation;
pub mod spool;
pub mod workload;
