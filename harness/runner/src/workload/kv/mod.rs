//! The key-value workload. The nodes serve a key-value store, and clients in the controller's process send it
//! requests and check the responses for consistency. This module also has the commands for administering a
//! running cluster.
//!
//! ```text
//!   node          the server on each node
//!   run           the controller side of the workload
//!   load, thread  the clients and their stages
//!   outcome       saves, checks and counts the clients' operations
//!   record        result rows and statistics
//!   etcd          runs etcd under the same load
//!   leaderboard   votes over HTTP, behind a load balancer
//!   cluster       the file that lets external clients connect
//!   prompt        interactive commands
//! ```
//!
//! The workload is independent of the backend and relies only on the guarantees that the store reports.

pub mod cluster;
pub mod etcd;
pub mod leaderboard;
pub mod load;
pub(super) mod node;
mod outcome;
pub mod prompt;
pub mod record;
pub mod run;
pub mod thread;
