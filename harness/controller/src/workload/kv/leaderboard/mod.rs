//! The leaderboard workload. Every node of a key-value store also runs a web service that counts votes for
//! players. Clients cast votes at a fixed rate through a load balancer. Afterwards a check verifies that
//! every acknowledged vote was counted exactly once.
//!
//! ```text
//!   voters  -- HTTP -->  balancer (haproxy)  -- round robin with retries -->  service (on each node)
//! ```
//!
//! The workload is independent of the backend. Votes are recorded as key-value operations, so the statistics,
//! files and reports are the same as for the key-value workload.

mod balancer;
pub mod haproxy;

pub(super) use balancer::{LoadBalancer, check};
