//! The key-value workload. The nodes serve a key-value store, and clients in the controller's process send it
//! requests and check the responses for consistency.
//!
//! ```text
//!   run           the controller side of the workload
//!   outcome       saves, checks and counts the clients' operations
//!   record        result rows and statistics
//!   availability  outages, MTTF and MTTR
//!   leaderboard   votes over HTTP, behind a load balancer
//! ```
//!
//! The workload is independent of the backend and relies only on the guarantees that the store reports.

pub mod availability;
pub mod leaderboard;
mod outcome;
pub mod record;
pub mod run;
