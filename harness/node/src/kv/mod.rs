//! The clients of the key-value and leaderboard workloads. They run in the controller's process.
//!
//! ```text
//!   load, thread  the clients and their stages
//!   voters        the clients of a leaderboard
//!   history       saves the clients' operations
//!   cluster       the file that lets external clients connect
//! ```

pub mod cluster;
pub mod history;
mod http_client;
pub mod load;
pub mod thread;
pub mod voters;
