//! The leaderboard workload: a web service on every node of a key-value run, a load balancer, open-loop
//! voters, and a check that every acknowledged vote was counted exactly once.
//!
//! ```text
//!   voters  -- HTTP -->  balancer (haproxy)  -- round robin with retries -->  service (on each node)
//! ```
//!
//! It is independent of the backend. Votes are recorded as key-value operations, so both workloads share
//! their statistics, files and reports.

mod balancer;
pub mod haproxy;
pub(super) mod node;
mod voters;

pub(super) use balancer::{LoadBalancer, check};
pub(super) use voters::Voters;
pub use voters::{DEFAULT_RATE, Tally};
